//! Follows the frames of unencrypted HTTP/2 (RFC 9113, section 4.1), so that a `GOAWAY` can tell the
//! client which of its streams the server has never seen. It cannot tell a slow response from an
//! endless one.

use super::frames::{Frames, take};
use super::tracker::{Lost, Tracker};
use super::{Speaker, Turn};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

#[derive(Debug, Default)]
pub(super) struct Http2 {
    /// How much of the client's preface has passed.
    preface: usize,
    client: Frames<9>,
    server: Frames<9>,
    /// The newest stream that the server may have acted on.
    last_stream: u32,
    /// No other frame may come inside a block of headers.
    is_in_headers: bool,
    has_settings: bool,
    has_gone_away: bool,
}

/// Whether these first bytes of a connection are HTTP/2. Either side may speak first.
pub(super) fn begins(speaker: Speaker, said: &[u8]) -> bool {
    match speaker {
        Speaker::Client => said.starts_with(PREFACE),
        Speaker::Service => {
            matches!(said, [0, 0, length, SETTINGS, 0, 0, 0, 0, 0, ..] if length % 6 == 0)
        }
    }
}

impl Tracker for Http2 {
    fn hear(&mut self, speaker: Speaker, mut said: &[u8]) -> Result<(), Lost> {
        let length = |[high, middle, low, ..]: [u8; 9]| {
            Some(u32::from_be_bytes([0, high, middle, low]) as usize)
        };
        if matches!(speaker, Speaker::Service) {
            while let Some(frame) = self.server.next(&mut said, length)? {
                let [_, _, _, kind, flags, ..] = frame.header;
                self.is_in_headers = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION)
                    && flags & END_HEADERS == 0;
                self.has_settings |= kind == SETTINGS;
                self.has_gone_away |= kind == GOAWAY;
            }
            return Ok(());
        }
        let part = take(&mut said, PREFACE.len() - self.preface);
        if !PREFACE[self.preface..].starts_with(part) {
            return Err(Lost);
        }
        self.preface += part.len();
        while let Some(frame) = self.client.next(&mut said, length)? {
            if let [_, _, _, HEADERS, _, stream @ ..] = frame.header {
                self.last_stream = self.last_stream.max(u32::from_be_bytes(stream) & u32::MAX >> 1);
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
        self.has_settings && !(self.server.is_within() || self.is_in_headers || self.has_gone_away)
    }

    fn farewell(&self, why: &str) -> Option<Vec<u8>> {
        let header = [0, 0, u8::try_from(8 + why.len()).ok()?, GOAWAY, 0, 0, 0, 0, 0];
        let no_error = [0; 4];
        Some([&header[..], &self.last_stream.to_be_bytes(), &no_error, why.as_bytes()].concat())
    }
}

/// Reads these bytes as the frames of both sides.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    let heard = |piece| {
        let mut session = Http2 { preface: PREFACE.len(), ..Http2::default() };
        for speaker in [Speaker::Client, Speaker::Service] {
            bytes.chunks(piece).try_for_each(|part| session.hear(speaker, part)).ok()?;
        }
        Some((session.can_say_farewell(), session.farewell("")))
    };
    assert_eq!(heard(usize::MAX), heard(3), "however it is cut");
}

#[cfg(test)]
mod tests {
    use super::super::DrainTracker;
    use super::*;
    use crate::service::TunnelSlot;

    fn frame(kind: u8, flags: u8, stream: u8) -> Vec<u8> {
        vec![0, 0, 0, kind, flags, 0, 0, 0, stream]
    }

    #[tokio::test(start_paused = true)]
    async fn a_goaway_names_the_last_stream_and_fits_only_between_frames() {
        let settings = (Speaker::Service, frame(SETTINGS, 0, 0));
        let requests = [PREFACE, &frame(HEADERS, 5, 1), &frame(HEADERS, 5, 3)].concat();
        let requests = (Speaker::Client, requests);
        let responses = [
            (frame(HEADERS, END_HEADERS, 1), true),
            (frame(HEADERS, 0, 1), false),
            (frame(HEADERS, END_HEADERS, 1)[..5].to_vec(), false),
            (frame(GOAWAY, 0, 0), false),
        ];
        for opening in [[&settings, &requests], [&requests, &settings]] {
            for (response, fits) in &responses {
                let slot = TunnelSlot::default();
                let tracker = DrainTracker::new(&slot, None);
                for (speaker, said) in opening {
                    tracker.note(*speaker, said).expect("goes on");
                }
                tracker.note(Speaker::Service, response).expect("goes on");
                slot.asked.cancel();
                tracker.ended().await;
                let farewell = tracker.farewell().map(|it| it[3..17].to_vec());
                assert_eq!(
                    farewell,
                    fits.then(|| vec![GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0])
                );
            }
        }
    }
}
