//! Finds the end of a response body and frames the body for the client.

use std::io::Write as _;

use bytes::Bytes;
use httparse::Status;

use super::response::Extent;
use crate::http::event_stream::EventStream;

/// What is wrong with a body.
const MALFORMED: &str = "the response has malformed chunked encoding";
/// A piece's length in hexadecimal, with what may be said of it.
const MAX_SIZE_BYTES: usize = 1024;
/// What may follow the last piece. It is dropped.
const MAX_TRAILER_BYTES: usize = 64 * 1024;
/// From that length on a body is not copied, if both sides are sockets.
const FLOOD_BYTES: u64 = 128 * 1024;
/// The last piece, which is none.
pub(super) const LAST: &[u8] = b"0\r\n\r\n";

/// What is still to come of a body.
#[derive(Debug)]
pub(super) enum Rest {
    Nothing,
    Bytes(u64),
    /// It comes in pieces, and goes on in such.
    Chunks(Chunks),
    /// It comes as long as the connection lasts, and goes on in pieces.
    Connection,
}

/// The upstream's pieces.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    at: At,
    /// A line that has begun.
    line: Vec<u8>,
    trailer_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum At {
    #[default]
    Size,
    Data(u64),
    /// The line end behind a piece.
    Behind,
    Trailer,
}

impl Rest {
    pub(super) fn new(extent: Extent) -> Self {
        match extent {
            Extent::None | Extent::Bytes(0) => Self::Nothing,
            Extent::Bytes(count) => Self::Bytes(count),
            Extent::Chunks => Self::Chunks(Chunks::default()),
            Extent::Connection => Self::Connection,
        }
    }

    pub(super) const fn is_over(&self) -> bool {
        matches!(self, Self::Nothing)
    }

    /// How much there is to come, if it is worth a pipe.
    pub(super) const fn flood(&self) -> Option<u64> {
        match self {
            Self::Bytes(left) if *left >= FLOOD_BYTES => Some(*left),
            Self::Nothing | Self::Bytes(_) | Self::Chunks(_) | Self::Connection => None,
        }
    }

    /// Whether the client gets it in pieces.
    pub(super) const fn is_in_pieces(&self) -> bool {
        matches!(self, Self::Chunks(_) | Self::Connection)
    }

    /// Takes what came off the front, if the client gets it as it is.
    pub(super) fn whole(&mut self, came: &mut Bytes) -> Option<Bytes> {
        let Self::Bytes(left) = *self else { return None };
        Some(came.split_to(self.count_down(left, came.len())))
    }

    /// Takes what came and adds what the client is to get. How many of the bytes belonged to the body.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn take(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<usize, &'static str> {
        self.take_events(bytes, out, None)
    }

    /// The same, showing the body to `events`.
    pub(super) fn take_events(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        events: Option<&mut EventStream>,
    ) -> Result<usize, &'static str> {
        match self {
            Self::Nothing => Ok(0),
            Self::Bytes(left) => {
                let left = *left;
                let taken = self.count_down(left, bytes.len());
                out.extend_from_slice(&bytes[..taken]);
                Ok(taken)
            }
            Self::Chunks(chunks) => {
                let (taken, is_over) = chunks.take(bytes, out, events)?;
                if is_over {
                    *self = Self::Nothing;
                }
                Ok(taken)
            }
            Self::Connection => {
                piece(bytes, out, events);
                Ok(bytes.len())
            }
        }
    }

    /// How many of the bytes that came are of the `left` ones.
    fn count_down(&mut self, left: u64, came: usize) -> usize {
        let taken = usize::try_from(left).unwrap_or(usize::MAX).min(came);
        *self = Self::new(Extent::Bytes(left - taken as u64));
        taken
    }

    /// The connection has ended. Whether that was the body's end.
    pub(super) fn end(&mut self, out: &mut Vec<u8>) -> bool {
        let is_end = matches!(self, Self::Connection);
        if is_end {
            out.extend_from_slice(LAST);
            *self = Self::Nothing;
        }
        is_end
    }
}

impl Chunks {
    /// How many of the bytes belonged to the body, and whether it is over.
    fn take(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        mut events: Option<&mut EventStream>,
    ) -> Result<(usize, bool), &'static str> {
        let mut rest = bytes;
        while !rest.is_empty() {
            if let At::Data(left) = self.at {
                let taken = usize::try_from(left).unwrap_or(usize::MAX).min(rest.len());
                piece(&rest[..taken], out, events.as_deref_mut());
                rest = &rest[taken..];
                let left = left - taken as u64;
                self.at = if left == 0 { At::Behind } else { At::Data(left) };
                continue;
            }
            let end = rest.iter().position(|byte| *byte == b'\n');
            let taken = end.map_or(rest.len(), |end| end + 1);
            let most = if self.at == At::Trailer { MAX_TRAILER_BYTES } else { MAX_SIZE_BYTES };
            if self.line.len() + taken > most {
                return Err(MALFORMED);
            }
            self.line.extend_from_slice(&rest[..taken]);
            rest = &rest[taken..];
            if end.is_none() {
                break;
            }
            if self.line_ended()? {
                out.extend_from_slice(LAST);
                return Ok((bytes.len() - rest.len(), true));
            }
            self.line.clear();
        }
        Ok((bytes.len() - rest.len(), false))
    }

    /// Whether that was the last.
    fn line_ended(&mut self) -> Result<bool, &'static str> {
        match self.at {
            At::Size => match httparse::parse_chunk_size(&self.line) {
                // To the parser no digit at all is 0.
                Ok(Status::Complete((length, size)))
                    if length == self.line.len() && self.line[0].is_ascii_hexdigit() =>
                {
                    self.at = if size == 0 { At::Trailer } else { At::Data(size) };
                    Ok(false)
                }
                Ok(_) | Err(_) => Err(MALFORMED),
            },
            At::Behind if self.line == b"\r\n" => {
                self.at = At::Size;
                Ok(false)
            }
            At::Trailer => {
                self.trailer_bytes += self.line.len();
                match self.line == b"\r\n" {
                    is_last if self.trailer_bytes <= MAX_TRAILER_BYTES => Ok(is_last),
                    _ => Err(MALFORMED),
                }
            }
            At::Behind | At::Data(_) => Err(MALFORMED),
        }
    }
}

fn piece(bytes: &[u8], out: &mut Vec<u8>, events: Option<&mut EventStream>) {
    let bytes = &bytes[..events.map_or(bytes.len(), |events| events.take(bytes))];
    if !bytes.is_empty() {
        // Writing to memory never fails.
        let _ = write!(out, "{:x}\r\n", bytes.len());
        out.extend_from_slice(bytes);
        out.extend_from_slice(b"\r\n");
    }
}
