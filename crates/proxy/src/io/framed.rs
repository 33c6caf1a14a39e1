//! A byte stream between two nodes that also carries one signal in each direction. Each frame is a
//! big-endian `u16` length and that many bytes. Length 0 is a half-close, and `0xffff` the signal.
//! `0xfeNN` says that the connection's status is now the byte `NN`, and `0xfdNN` that `NN` bytes follow which
//! describe its work. From the service's node, those bytes are the filter of the long polls that a move holds.
//! `0xfc08` and eight bytes are an order from the service's node, or the answer to one; both sides have agreed on those.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;
use tokio_util::sync::CancellationToken;

use crate::io::read_buffer;

const END: u16 = 0;
const SIGNAL: u16 = u16::MAX;
const STATUS: u8 = 0xfe;
const DETAIL: u8 = 0xfd;
const WORD: u8 = 0xfc;
const MAX_FRAME: u16 = 32 * 1024;

/// The framed stream. Writes are buffered until a flush.
#[derive(Debug)]
pub(crate) struct Framed<S> {
    io: S,
    incoming: BytesMut,
    /// What is left of the frame being read.
    left: usize,
    outgoing: BytesMut,
    has_read_end: bool,
    has_sent_end: bool,
    /// Cancelled when a read comes across the other side's signal.
    received: CancellationToken,
    /// Once it is cancelled, the next flush sends the signal.
    send: Option<CancellationToken>,
    report: Report,
    /// The order or answer that was sent last.
    sent_word: u64,
}

/// A connection's status, as the byte that travels. It is 0 at first.
pub(crate) trait Status: std::fmt::Debug + Send + Sync {
    fn load(&self) -> u8;
    fn store(&self, status: u8);
    /// A description that travels with each change.
    fn load_detail(&self) -> Vec<u8>;
    fn store_detail(&self, detail: &[u8]);
    /// A value that travels the other way. It is 0 at first.
    fn load_filter(&self) -> u64;
    fn store_filter(&self, filter: u64);
    /// An order travels with the filter, and its answer with the status. Both are 0 at first.
    fn load_order(&self) -> u64;
    fn store_order(&self, order: u64);
    fn load_answer(&self) -> u64;
    fn store_answer(&self, answer: u64);
}

/// Which way the status travels.
#[derive(Debug)]
pub(crate) enum Report {
    /// A flush sends it if it differs from the one that was sent last.
    Send(Arc<dyn Status>, u8),
    /// A flush sends the filter if it differs from the one that was sent last.
    Receive(Arc<dyn Status>, u64),
}

impl<S> Framed<S> {
    /// `early` has been read from `io` already.
    pub(crate) fn new(
        io: S,
        early: &[u8],
        received: CancellationToken,
        send: CancellationToken,
        report: Report,
    ) -> Self {
        Self {
            io,
            incoming: early.into(),
            left: 0,
            outgoing: BytesMut::new(),
            has_read_end: false,
            has_sent_end: false,
            received,
            send: Some(send),
            report,
            sent_word: 0,
        }
    }

    pub(crate) const fn get_mut(&mut self) -> &mut S {
        &mut self.io
    }

    /// Copies the data of consecutive frames. It stops at any other frame, which must not overtake that data.
    fn take_data(&mut self, buffer: &mut ReadBuf<'_>) {
        loop {
            let length = self.left.min(self.incoming.len()).min(buffer.remaining());
            buffer.put_slice(&self.incoming[..length]);
            self.incoming.advance(length);
            self.left -= length;
            let header = self.incoming.first_chunk().copied().map(u16::from_be_bytes);
            if self.left > 0 || !matches!(header, Some(1..=MAX_FRAME)) {
                break;
            }
            self.left = self.incoming.get_u16().into();
        }
        read_buffer::release_if_empty(&mut self.incoming);
    }
}

impl<S: AsyncWrite + Unpin> Framed<S> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut self.io), cx, &mut self.outgoing))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> Framed<S> {
    /// After the half-close: ready once the other node has let go of the stream.
    pub(crate) fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.io).poll_read(cx, &mut ReadBuf::new(&mut [0])).map(drop)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Framed<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while !this.has_read_end {
            if this.left > 0 && !this.incoming.is_empty() {
                this.take_data(buffer);
                break;
            }
            if let (0, [kind @ (DETAIL | WORD), length, rest @ ..]) =
                (this.left, &this.incoming[..])
            {
                if let Some(detail) = rest.get(..usize::from(*length)) {
                    match (*kind, &this.report, detail.try_into().map(u64::from_be_bytes)) {
                        (DETAIL, Report::Receive(status, _), _) => status.store_detail(detail),
                        (DETAIL, Report::Send(status, _), Ok(filter)) => {
                            status.store_filter(filter);
                        }
                        (_, Report::Receive(status, _), Ok(answer)) => status.store_answer(answer),
                        (_, Report::Send(status, _), Ok(order)) => status.store_order(order),
                        (.., Err(_)) => {}
                    }
                    this.incoming.advance(2 + detail.len());
                    continue;
                }
            } else if this.left == 0 && this.incoming.len() >= 2 {
                match this.incoming.get_u16() {
                    END => this.has_read_end = true,
                    SIGNAL => this.received.cancel(),
                    word => match (word.to_be_bytes(), &this.report) {
                        ([STATUS, byte], Report::Receive(status, _)) => status.store(byte),
                        ([STATUS, _], Report::Send(..)) => {}
                        _ => this.left = word.into(),
                    },
                }
                continue;
            }
            let read = ready!(read_buffer::poll_read(&mut this.io, cx, &mut this.incoming))?;
            this.has_read_end = read == 0;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Framed<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        let length = u16::try_from(bytes.len()).unwrap_or(MAX_FRAME).min(MAX_FRAME);
        if length > 0 {
            this.outgoing.put_u16(length);
            this.outgoing.put_slice(&bytes[..length.into()]);
        }
        Poll::Ready(Ok(length.into()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.send.take_if(|send| send.is_cancelled()).is_some() {
            this.outgoing.put_u16(SIGNAL);
        }
        if let Report::Send(status, sent) = &mut this.report
            && !this.has_sent_end
            && status.load() != *sent
        {
            *sent = status.load();
            let detail = status.load_detail();
            if let Ok(length) = u8::try_from(detail.len()) {
                this.outgoing.put_slice(&[DETAIL, length]);
                this.outgoing.put_slice(&detail);
            }
            this.outgoing.put_slice(&[STATUS, *sent]);
        }
        if let Report::Receive(status, sent) = &mut this.report
            && !this.has_sent_end
            && status.load_filter() != *sent
        {
            *sent = status.load_filter();
            this.outgoing.put_slice(&[DETAIL, 8]);
            this.outgoing.put_u64(*sent);
        }
        let word = match &this.report {
            Report::Send(status, _) => status.load_answer(),
            Report::Receive(status, _) => status.load_order(),
        };
        if !this.has_sent_end && std::mem::replace(&mut this.sent_word, word) != word {
            this.outgoing.put_slice(&[WORD, 8]);
            this.outgoing.put_u64(word);
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    /// Leaves the stream below open, so that its end means that the other node has let go.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.has_sent_end, true) {
            self.outgoing.put_u16(END);
        }
        self.poll_flush(cx)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
#[derive(Debug)]
struct Ignored;

#[cfg(any(test, feature = "fuzzing"))]
impl Status for Ignored {
    fn load(&self) -> u8 {
        0
    }
    fn store(&self, _: u8) {}
    fn load_detail(&self) -> Vec<u8> {
        Vec::new()
    }
    fn store_detail(&self, _: &[u8]) {}
    fn load_filter(&self) -> u64 {
        0
    }
    fn store_filter(&self, _: u64) {}
    fn load_order(&self) -> u64 {
        0
    }
    fn store_order(&self, _: u64) {}
    fn load_answer(&self) -> u64 {
        0
    }
    fn store_answer(&self, _: u64) {}
}

/// Reads these bytes as frames.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    let read = |at: usize| {
        let (signal, mut all) = (CancellationToken::new(), Vec::new());
        let (early, rest) = bytes.split_at(at);
        let report = Report::Receive(Arc::new(Ignored), 0);
        let mut framed = Framed::new(rest, early, signal.clone(), CancellationToken::new(), report);
        let read = tokio::task::coop::unconstrained(framed.read_to_end(&mut all)).now_or_never();
        assert!(matches!(read, Some(Ok(length)) if length <= bytes.len()));
        (all, signal.is_cancelled())
    };
    assert_eq!(read(0), read(bytes.len() / 2), "however it is cut");
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn one_read_joins_data_frames_up_to_the_next_signal() {
        let frames = &b"\0\x02ab\0\x01c\xff\xff\0\x04defg\0\x01h\0\0"[..];
        let signal = CancellationToken::new();
        let report = Report::Receive(Arc::new(Ignored), 0);
        let mut framed = Framed::new(frames, &[], signal.clone(), CancellationToken::new(), report);
        let mut buffer = [0; 4];
        for (data, is_signalled) in [("abc", false), ("defg", true), ("h", true), ("", true)] {
            let length = framed.read(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..length], data.as_bytes());
            assert_eq!(signal.is_cancelled(), is_signalled);
        }
    }
}
