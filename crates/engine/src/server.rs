//! A server process inside a service, which the agent reaches as a client in the same container would.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

/// Where a server accepts connections, as its own container sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Listener {
    /// A Unix socket.
    Unix(PathBuf),
    /// A TCP address. A wildcard is replaced with the loopback address.
    Tcp(SocketAddr),
}

/// How a server's container was started. It may contain passwords, so it is never logged.
#[derive(Clone, Default)]
pub struct Invocation {
    /// The entry point and the command.
    pub command: Vec<String>,
    /// The variables, with those of the image.
    pub environment: BTreeMap<String, String>,
    /// The paths in the container at which something is mounted.
    pub mounts: Vec<String>,
}

/// A connection to a server.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// See [`crate::Engine::servers`].
#[async_trait]
pub trait Server: Send + Sync {
    /// Its process.
    fn pid(&self) -> u32;

    /// Its own sockets: Unix sockets first, and then by port.
    async fn listeners(&self) -> Vec<Listener>;

    /// Opens a connection.
    ///
    /// # Errors
    /// The system's.
    async fn connect(&self, listener: &Listener) -> io::Result<Box<dyn Stream>>;

    /// How it was started, as far as that is known.
    async fn invocation(&self) -> Invocation;

    /// The text of a small regular file in its container.
    async fn read(&self, path: &str) -> Option<String>;
}
