//! Large read buffers that the connections of a thread share. A connection holds one only while it has bytes to pass
//! on, so a large response takes few system calls, and an idle connection has no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 128 * 1024;
/// The least room for a read behind an incomplete message.
const MIN_READ_BYTES: usize = 16 * 1024;
/// For each thread.
const MAX_SPARE: usize = 4;

thread_local! {
    static SPARE: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// Appends to `buffer` what has arrived, and returns its length: 0 at the end of the stream.
pub(crate) fn poll_read<R: AsyncRead + Unpin>(
    from: &mut R,
    cx: &mut Context<'_>,
    buffer: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    if buffer.is_empty() && !buffer.try_reclaim(BUFFER_BYTES) {
        let spare = SPARE.with_borrow_mut(Vec::pop);
        *buffer = spare.unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES));
    }
    buffer.reserve(MIN_READ_BYTES);
    let read = poll_read_buf(Pin::new(from), cx, buffer);
    release_if_empty(buffer);
    read
}

/// See [`poll_read`]. Cancel safe.
pub(crate) async fn read<R: AsyncRead + Unpin>(
    from: &mut R,
    buffer: &mut BytesMut,
) -> io::Result<usize> {
    poll_fn(|cx| poll_read(from, cx, buffer)).await
}

/// Gives an empty buffer's memory to the thread, or frees it.
pub(crate) fn release_if_empty(buffer: &mut BytesMut) {
    if !buffer.is_empty() {
        return;
    }
    let mut buffer = std::mem::take(buffer);
    // A long message may have enlarged it.
    if buffer.try_reclaim(BUFFER_BYTES) && !buffer.try_reclaim(BUFFER_BYTES + 1) {
        SPARE.with_borrow_mut(|spare| {
            if spare.len() < MAX_SPARE {
                spare.push(buffer);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use futures_util::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn a_connection_holds_a_buffer_only_while_it_has_bytes() {
        let (mut sender, mut receiver) = tokio::io::duplex(BUFFER_BYTES);
        let mut buffer = BytesMut::new();
        sender.write_all(&vec![7; 100_000]).await.unwrap();
        assert_eq!(read(&mut receiver, &mut buffer).await.unwrap(), 100_000);

        buffer.advance(99_999);
        assert!(read(&mut receiver, &mut buffer).now_or_never().is_none());
        assert_eq!(buffer[..], [7]);

        buffer.advance(1);
        assert!(read(&mut receiver, &mut buffer).now_or_never().is_none());
        assert_eq!((buffer.capacity(), SPARE.with_borrow(Vec::len)), (0, 1));

        read(&mut &b"next"[..], &mut buffer).await.unwrap();
        assert_eq!(&buffer[..], b"next");
        assert_eq!(SPARE.with_borrow(Vec::len), 0);
    }

    #[test]
    fn a_thread_keeps_few_buffers_and_no_enlarged_one() {
        for size in [1, 2 * BUFFER_BYTES].into_iter().chain([BUFFER_BYTES; 2 * MAX_SPARE]) {
            release_if_empty(&mut BytesMut::with_capacity(size));
        }
        let sizes: Vec<usize> = SPARE.take().iter().map(BytesMut::capacity).collect();
        assert_eq!(sizes, [BUFFER_BYTES; MAX_SPARE]);
    }
}
