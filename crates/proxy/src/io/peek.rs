//! Inspects the first bytes of a connection without consuming them.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// Between two looks at a client that has not said enough: the first pause, which doubles, and the longest.
const LOOK_AGAIN: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(250)];

/// Waits until what the client says first, as far as it fits into `said`, is enough for `look` to find something.
pub(crate) async fn until<T>(
    client: &TcpStream,
    said: &mut [u8],
    look: impl Fn(&[u8]) -> io::Result<Option<T>>,
) -> io::Result<T> {
    let [mut pause, longest] = LOOK_AGAIN;
    loop {
        let length = client.peek(said).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match look(&said[..length])? {
            Some(found) => return Ok(found),
            None => tokio::time::sleep(pause).await,
        }
        pause = (2 * pause).min(longest);
    }
}
