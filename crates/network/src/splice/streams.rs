//! What the kernel has forwarded between the two ends of a splice, as far as its records have been read. Pure.

use std::collections::VecDeque;

use super::End;
use super::program::Record;
use crate::kernel::repair::Progress;

/// More than this, unread or unacknowledged, is a bulk transfer. It would crowd other sessions out of the ring.
const MAX_BUFFERED_BYTES: usize = 1 << 20;
/// Roughly what a message occupies beside its bytes.
const MESSAGE_BYTES: usize = 64;
/// The sequence numbers of the sockets that stand by must stay behind their peers'.
const MAX_FORWARDED_BYTES: u32 = 1 << 30;

/// What one end has sent.
#[derive(Debug, Default)]
struct Stream {
    length: u32,
    /// Its last bytes, which the other end may not have.
    unacknowledged: VecDeque<u8>,
    /// The sequence number by which the other end knows the first of those.
    first_unacknowledged: u32,
    /// How much this end is ready to receive.
    window: u32,
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    streams: [Stream; 2],
    unread: Vec<(End, Vec<u8>)>,
    unread_bytes: usize,
}

impl Streams {
    /// Takes, for each end, the sequence number that it expects next and its window.
    pub(super) fn new(ends: [(u32, u32); 2]) -> Self {
        let streams = End::BOTH.map(|end| Stream {
            first_unacknowledged: ends[end.other() as usize].0,
            window: ends[end as usize].1,
            ..Stream::default()
        });
        Self { streams, ..Self::default() }
    }

    pub(super) fn note_data(&mut self, from: End, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        let stream = &mut self.streams[from as usize];
        stream.length = stream.length.wrapping_add(wrapped(data.len()));
        stream.unacknowledged.extend(data);
        self.unread.push((from, data.to_vec()));
        self.unread_bytes += MESSAGE_BYTES + data.len();
    }

    pub(super) fn note_segment(&mut self, from: End, record: &Record<'_>) {
        self.note_data(from, record.data);
        let other = &mut self.streams[from.other() as usize];
        let acknowledged = record.ack.wrapping_sub(other.first_unacknowledged) as usize;
        // Otherwise a later acknowledgement has overtaken it.
        if acknowledged <= other.unacknowledged.len() {
            other.unacknowledged.drain(..acknowledged);
            other.first_unacknowledged = record.ack;
            self.streams[from as usize].window = record.window;
        }
    }

    pub(super) fn take_unread(&mut self) -> Vec<(End, Vec<u8>)> {
        self.unread_bytes = 0;
        std::mem::take(&mut self.unread)
    }

    pub(super) const fn length(&self, from: End) -> u32 {
        self.streams[from as usize].length
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.unread_bytes > MAX_BUFFERED_BYTES
            || self.streams.iter().any(|stream| {
                stream.length > MAX_FORWARDED_BYTES
                    || stream.unacknowledged.len() > MAX_BUFFERED_BYTES
            })
    }

    /// How far the proxy's connection with this end would be, had it carried everything itself.
    pub(super) fn progress(&mut self, with: End) -> Progress<'_> {
        let [client, server] = &mut self.streams;
        let (from, to) = if with == End::Client { (client, server) } else { (server, client) };
        Progress {
            received: from.length,
            acknowledged: to.length.wrapping_sub(wrapped(to.unacknowledged.len())),
            peer_window: from.window,
            own_window: to.window,
            unacknowledged: to.unacknowledged.make_contiguous(),
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "sequence numbers wrap")]
pub(super) const fn wrapped(length: usize) -> u32 {
    length as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_kept_until_they_are_acknowledged() {
        let mut streams = Streams::new([(70, 1000), (u32::MAX - 1, 2000)]);
        streams.note_data(End::Client, b"begin");
        let mut reply = |ack, window, data| {
            streams.note_segment(End::Server, &Record { tag: 0, ack, window, data });
        };
        reply(1, 500, b"ok");
        // One that was overtaken, and one for bytes that were never sent.
        reply(u32::MAX, 7, b"");
        reply(4, 7, b"");
        let server = streams.progress(End::Server);
        assert_eq!((server.received, server.acknowledged), (2, 3));
        assert_eq!((server.unacknowledged, server.peer_window), (&b"in"[..], 500));
        assert_eq!(streams.progress(End::Client).unacknowledged, b"ok");
        let unread = [(End::Client, b"begin".to_vec()), (End::Server, b"ok".to_vec())];
        assert_eq!(streams.take_unread(), unread);
    }

    #[test]
    fn an_end_that_acknowledges_nothing_reaches_the_limit() {
        let mut streams = Streams::default();
        for is_over in [false, true] {
            streams.note_data(End::Server, &vec![0; MAX_BUFFERED_BYTES]);
            streams.take_unread();
            assert_eq!(streams.is_over_limit(), is_over);
        }
    }
}
