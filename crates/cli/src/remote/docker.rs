//! Lets the local `docker` command use a node's Docker, so that images are built where they are needed.

use std::io;
use std::path::Path;
use std::sync::Arc;

use flocker_api::{ApiError, Duplex};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::{UnixListener, UnixStream};

use super::ssh::Session;

/// The most connections that `docker` may have open at once. sshd allows 10 sessions on a connection, and
/// one holds it open. Further sessions would log in again, which fails for users of passwords.
const MAX_CONNECTIONS: usize = 8;

/// Runs `work` with a local socket that leads to the node's Docker.
pub(crate) async fn with_socket<T>(
    session: &Arc<Session>,
    work: impl AsyncFnOnce(&Path) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let path = session.socket_path("docker.sock");
    // An earlier build may have left it.
    drop(std::fs::remove_file(&path));
    forward(&path, async || session.dial_stdio(&["--docker"]).await, work).await
}

/// Runs `work` with a socket at this path. Each of its connections leads to one that `dial` opens.
pub(crate) async fn forward<T, S: Duplex>(
    path: &Path,
    dial: impl AsyncFn() -> Result<S, ApiError>,
    work: impl AsyncFnOnce(&Path) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let failed = |error: io::Error| ApiError::internal(format!("cannot forward Docker: {error}"));
    let listener = UnixListener::bind(path).map_err(failed)?;
    let (mut work, mut connections) = (Box::pin(work(path)), FuturesUnordered::new());
    let carry = async |mut near: UnixStream| {
        let mut far = dial().await?;
        // `docker` reports a connection that breaks.
        drop(tokio::io::copy_bidirectional(&mut near, &mut far).await);
        Ok::<(), ApiError>(())
    };
    loop {
        tokio::select! {
            outcome = &mut work => return outcome,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.push(carry(accepted.map_err(failed)?.0));
            }
            Some(ended) = connections.next() => ended?,
        }
    }
}
