//! The interface through which the node's network carries a connection in the proxy's place. Pairs of sockets have the
//! client's first.

use std::io;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tokio::net::TcpStream;

/// The sender of some bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It has connected to the proxy.
    Client,
    /// The proxy has connected to it.
    Server,
}

/// Prepares a [`Diversion`]. The proxy goes on relaying meanwhile.
pub type Diverting = BoxFuture<'static, io::Result<Box<dyn Diversion>>>;

/// A connection that is ready to be spliced. Relaying it is slower until this is dropped.
pub trait Diversion: Send {
    /// Sends `request`, which was read from the client, and has the kernel carry all that follows; or does nothing,
    /// and returns itself. All else that was read must have been written.
    ///
    /// # Errors
    /// The sockets have to be closed.
    fn splice(
        self: Box<Self>,
        sockets: [&mut TcpStream; 2],
        request: &[u8],
    ) -> io::Result<Result<Box<dyn Splice>, Box<dyn Diversion>>>;
}

/// A connection that the kernel carries. Its sockets must not be used, and closing them resets both ends.
#[async_trait]
pub trait Splice: Send + Sync {
    /// Ends when the kernel cannot go on. Cancel safe.
    async fn interrupted(&self);

    /// What has been sent since the last call, in order, beginning with the first request.
    fn read(&self) -> Vec<(End, Vec<u8>)>;

    /// Makes the sockets go on behind the bytes that the kernel has carried, and returns the unread rest of those.
    ///
    /// # Errors
    /// The sockets have to be closed.
    fn take_back(self: Box<Self>, sockets: [&mut TcpStream; 2]) -> io::Result<Vec<(End, Vec<u8>)>>;
}
