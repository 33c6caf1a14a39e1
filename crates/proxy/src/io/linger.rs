//! Closes a connection whose other end may still be sending.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Time for the other end to read what was sent last.
const LINGER: Duration = Duration::from_secs(2);

/// Discards what still arrives, for a moment. Unread data would reset the connection, and the other end could lose
/// the response that tells it why nobody wants the rest.
pub(crate) async fn linger<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S) {
    let rest = async {
        stream.shutdown().await?;
        let mut unwanted = vec![0; 4096];
        while stream.read(&mut unwanted).await? > 0 {}
        io::Result::Ok(())
    };
    drop(tokio::time::timeout(LINGER, rest).await);
}
