//! Follows the frames that a WebSocket server sends (RFC 6455, section 5.2), so that a close frame
//! can be put between two of them. It cannot tell a request from a reply.

use super::frames::take;
use super::tracker::{Lost, Tracker};
use super::{Speaker, Turn};

const CLOSE: u8 = 0x88;
/// The status code after which clients connect again.
const SERVICE_RESTART: u16 = 1012;
/// A control frame has at most 125 bytes, two of them the status code.
const MAX_REASON: usize = 123;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WebSocket {
    header: Vec<u8>,
    /// What is still to come of the payload.
    left: u64,
    has_closed: bool,
}

/// The payload's length, if the header is complete.
fn payload_length(header: &[u8]) -> Result<Option<u64>, Lost> {
    Ok(match *header {
        // Servers do not mask.
        [_, 0x80..=0xff, ..] => return Err(Lost),
        [_, length @ ..=125] => Some(length.into()),
        [_, 126, high, low] => Some(u16::from_be_bytes([high, low]).into()),
        [_, 127, ref length @ ..] => length.try_into().ok().map(u64::from_be_bytes),
        _ => None,
    })
}

impl Tracker for WebSocket {
    fn hear(&mut self, speaker: Speaker, mut said: &[u8]) -> Result<(), Lost> {
        while matches!(speaker, Speaker::Service) && !said.is_empty() {
            self.left -= take(&mut said, self.left.try_into().unwrap_or(usize::MAX)).len() as u64;
            self.header.extend_from_slice(take(&mut said, 1));
            if let Some(length) = payload_length(&self.header)? {
                self.has_closed |= self.header[0] == CLOSE;
                self.left = length;
                self.header.clear();
            }
        }
        Ok(())
    }

    fn turn(&self) -> Turn {
        Turn::Unknown
    }

    fn ends_by_itself(&self) -> bool {
        false
    }

    fn can_say_farewell(&self) -> bool {
        self.left == 0 && self.header.is_empty() && !self.has_closed
    }

    fn farewell(&self, why: &str) -> Option<Vec<u8>> {
        let why = why.get(..why.len().min(MAX_REASON))?.as_bytes();
        let length = u8::try_from(2 + why.len()).ok()?;
        Some([&[CLOSE, length], &SERVICE_RESTART.to_be_bytes(), why].concat())
    }
}

/// Reads these bytes as a server's frames.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    let heard = |piece| {
        let mut socket = WebSocket::default();
        let heard = bytes.chunks(piece).try_for_each(|part| socket.hear(Speaker::Service, part));
        heard.ok().map(|()| socket)
    };
    assert_eq!(heard(usize::MAX), heard(3), "however it is cut");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_frame_fits_only_between_frames() {
        let long = [&[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0][..], &vec![0x88; 65_536]].concat();
        let medium = [&[0x01, 126, 1, 0][..], &[0x88; 256]].concat();
        let mut socket = WebSocket::default();
        for frame in [&b"\x81\x02hi"[..], b"\x89\0", &medium, &long] {
            for (at, byte) in frame.iter().enumerate() {
                socket.hear(Speaker::Service, &[*byte]).expect("a frame");
                assert_eq!(socket.can_say_farewell(), at + 1 == frame.len(), "{at}");
            }
        }
        socket.hear(Speaker::Service, b"\x88\0").expect("a frame");
        assert!(!socket.can_say_farewell(), "the server has sent its own");
    }
}
