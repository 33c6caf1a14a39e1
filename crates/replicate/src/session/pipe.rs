//! The bridge between a backend's blocking readers and writers and a session's asynchronous
//! stream: a bounded queue of pieces each way.
//!
//! Pieces are hashed, compressed and opened here, on the backend's thread, so that the tasks that
//! carry them never compute. What a piece claims of its length is checked before room is made for it.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use flocker_base::{BootTime, Clock};
use tokio::sync::mpsc;

use super::compression::{CompressionLevel, Spent};
use super::wire::DATA_MAX;

/// Pieces that wait between a stream and the disk.
const QUEUE: usize = 8;

/// A piece of content as it travels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Plain(Bytes),
    /// Compressed; so many bytes when opened.
    Packed(u32, Bytes),
}

impl Content {
    /// How many bytes of the stream it stands for.
    pub(crate) const fn len(&self) -> usize {
        match self {
            Self::Plain(data) => data.len(),
            Self::Packed(len, _) => *len as usize,
        }
    }

    /// How many bytes it takes on the way.
    pub(crate) const fn sent_len(&self) -> usize {
        match self {
            Self::Plain(data) | Self::Packed(_, data) => data.len(),
        }
    }
}

/// What goes through a pipe that leads to a backend.
#[derive(Debug)]
pub(crate) enum Piece {
    Content(Content),
    /// The stream is whole, its epoch is still good, and this is the hash of all that came. Without
    /// it the reader fails.
    End([u8; 32]),
}

pub(crate) fn to_backend() -> (mpsc::Sender<Piece>, PipeReader) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let hasher = blake3::Hasher::new();
    (sender, PipeReader { receiver, piece: Bytes::new(), ended: false, hasher, unpacker: None })
}

pub(crate) fn from_backend(clock: Arc<dyn Clock>) -> (PipeWriter, mpsc::Receiver<Content>) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    let writer = PipeWriter {
        sender,
        buffer: BytesMut::with_capacity(DATA_MAX),
        hasher: blake3::Hasher::new(),
        packer: Packer { effort: CompressionLevel::new(), zstd: None },
        last: clock.boot(),
        working: Duration::ZERO,
        clock,
    };
    (writer, receiver)
}

/// The backend's end of an incoming stream. Blocks.
pub(crate) struct PipeReader {
    receiver: mpsc::Receiver<Piece>,
    piece: Bytes,
    ended: bool,
    hasher: blake3::Hasher,
    unpacker: Option<zstd::bulk::Decompressor<'static>>,
}

impl PipeReader {
    fn open(&mut self, content: Content) -> io::Result<Bytes> {
        let (len, packed) = match content {
            Content::Plain(data) => return Ok(data),
            Content::Packed(len, packed) => (len as usize, packed),
        };
        let unpacker = match &mut self.unpacker {
            Some(unpacker) => unpacker,
            none => none.insert(zstd::bulk::Decompressor::new()?),
        };
        match unpacker.decompress(&packed, len) {
            Ok(data) if data.len() == len => Ok(data.into()),
            _ => Err(unsound("a block decompresses to the wrong length")),
        }
    }
}

fn unsound(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}

impl Read for PipeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            if self.ended || buffer.is_empty() {
                return Ok(0);
            }
            match self.receiver.blocking_recv() {
                Some(Piece::Content(content)) => {
                    self.piece = self.open(content)?;
                    self.hasher.update(&self.piece);
                }
                Some(Piece::End(checksum)) if self.hasher.finalize() == checksum => {
                    self.ended = true;
                }
                Some(Piece::End(_)) => {
                    return Err(unsound("the content does not match its checksum"));
                }
                None => {
                    return Err(io::Error::new(
                        io::ErrorKind::ConnectionAborted,
                        "the session ended before the stream did",
                    ));
                }
            }
        }
        let len = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// The backend's end of an outgoing stream. Blocks.
pub(crate) struct PipeWriter {
    sender: mpsc::Sender<Content>,
    buffer: BytesMut,
    hasher: blake3::Hasher,
    packer: Packer,
    clock: Arc<dyn Clock>,
    /// When the last piece was taken.
    last: BootTime,
    working: Duration,
}

impl PipeWriter {
    /// The hash of all that was written.
    pub(crate) fn checksum(&self) -> [u8; 32] {
        *self.hasher.finalize().as_bytes()
    }

    /// The time that it took to read and compress all that was written, without the waits for the link.
    pub(crate) const fn working(&self) -> Duration {
        self.working
    }
}

impl Write for PipeWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = data.len().min(DATA_MAX - self.buffer.len());
        self.buffer.extend_from_slice(&data[..len]);
        if self.buffer.len() == DATA_MAX {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let piece = self.buffer.split().freeze();
        self.buffer.reserve(DATA_MAX);
        self.hasher.update(&piece);
        let raw = piece.len();
        let content = self.packer.pack(piece);
        let packed = content.sent_len();
        let ready = self.clock.boot();
        self.sender.blocking_send(content).map_err(|_gone| {
            io::Error::new(io::ErrorKind::BrokenPipe, "the session ended before the stream did")
        })?;
        let taken = self.clock.boot();
        let (working, waiting) = (ready.saturating_since(self.last), taken.saturating_since(ready));
        self.last = taken;
        self.working += working;
        self.packer.effort.learn(Spent { raw, packed, working, waiting });
        Ok(())
    }
}

struct Packer {
    effort: CompressionLevel,
    /// The compressor and its level.
    zstd: Option<(i32, zstd::bulk::Compressor<'static>)>,
}

impl Packer {
    fn pack(&mut self, piece: Bytes) -> Content {
        let Some(level) = self.effort.level() else { return Content::Plain(piece) };
        if self.zstd.as_ref().is_none_or(|(at, _)| *at != level) {
            self.zstd = zstd::bulk::Compressor::new(level).ok().map(|zstd| (level, zstd));
        }
        let packed = self.zstd.as_mut().and_then(|(_, zstd)| zstd.compress(&piece).ok());
        match packed {
            Some(packed) if packed.len() < piece.len() => {
                Content::Packed(u32::try_from(piece.len()).unwrap_or(u32::MAX), packed.into())
            }
            _ => Content::Plain(piece),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flocker_base::SystemClock;

    /// What a reader gets of this content after someone changed the pieces on the way.
    fn carried(content: &[u8], spoil: impl FnOnce(&mut Vec<Piece>)) -> io::Result<Vec<u8>> {
        let (mut writer, mut pieces) = from_backend(Arc::new(SystemClock));
        writer.write_all(content).and_then(|()| writer.flush()).expect("there is room");
        let mut all: Vec<Piece> =
            std::iter::from_fn(|| pieces.try_recv().ok().map(Piece::Content)).collect();
        all.push(Piece::End(writer.checksum()));
        spoil(&mut all);
        let (sender, mut reader) = to_backend();
        for piece in all {
            sender.try_send(piece).expect("there is room");
        }
        drop(sender);
        let mut came = Vec::new();
        reader.read_to_end(&mut came).map(|_| came)
    }

    #[test]
    fn content_comes_as_it_went_packed_or_not() {
        let noise: Vec<u8> = (0_u64..50_000)
            .flat_map(|n| *blake3::hash(&n.to_le_bytes()).as_bytes())
            .take(300_000)
            .collect();
        for content in [Vec::new(), vec![7; 400_000], noise] {
            let came = carried(&content, |pieces| {
                let packed = |p: &&Piece| matches!(p, Piece::Content(Content::Packed(..)));
                let shrinks = content.first() == Some(&7);
                assert_eq!(pieces.iter().any(|piece| packed(&piece)), shrinks);
            });
            assert!(came.expect("it is sound") == content);
        }
    }

    #[test]
    fn what_is_not_sound_is_told_apart_from_a_cut() {
        let text: Vec<u8> = (0..50_000).flat_map(|n: u32| n.to_string().into_bytes()).collect();
        let kind = |spoil: fn(&mut Vec<Piece>)| {
            carried(&text, spoil).map(|all| all.len()).expect_err("spoilt").kind()
        };
        assert_eq!(kind(|pieces| drop(pieces.pop())), io::ErrorKind::ConnectionAborted);
        assert_eq!(kind(|pieces| drop(pieces.remove(0))), io::ErrorKind::InvalidData);
        assert_eq!(kind(|pieces| pieces.swap(0, 2)), io::ErrorKind::InvalidData);
        assert_eq!(
            kind(|pieces| *pieces.last_mut().expect("an end") = Piece::End([0; 32])),
            io::ErrorKind::InvalidData
        );
        // A bomb: it opens to more than it says.
        let bomb = |pieces: &mut Vec<Piece>| {
            let packed = zstd::bulk::compress(&vec![0; 64 << 20], 1).expect("packs");
            pieces[0] = Piece::Content(Content::Packed(1000, packed.into()));
        };
        assert_eq!(kind(bomb), io::ErrorKind::InvalidData);
    }
}
