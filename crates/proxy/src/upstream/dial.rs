//! The interface through which the agent opens streams to other nodes' proxies. This crate opens no
//! QUIC connection itself.

use std::io;

use async_trait::async_trait;
use flocker_base::StoreId;
use tokio::io::DuplexStream;
use tokio::net::TcpStream;

use crate::io::stream::Stream;

/// Within one process nothing breaks off: it ends.
impl Stream for DuplexStream {
    fn abort(&mut self) {}
}

/// Opens streams to the proxies of peers.
#[async_trait]
pub trait Dial: Send + Sync {
    /// Opens a stream that the peer hands to its own `serve_forwarded`. Nothing is sent on it yet.
    ///
    /// # Errors
    /// Whatever keeps the peer from being reached; the request then waits.
    async fn open(&self, node: StoreId) -> io::Result<Box<dyn Stream>>;

    /// Whether requests that arrived unencrypted may go to this node by [`Dial::open_trusted`].
    fn is_trusted(&self, _node: StoreId) -> bool {
        false
    }

    /// Opens an unencrypted connection that the peer hands to its own `serve_forwarded_socket`.
    ///
    /// # Errors
    /// As [`Dial::open`].
    async fn open_trusted(&self, _node: StoreId) -> io::Result<TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Opens a stream that the peer hands to its own `serve_forwarded_udp`.
    ///
    /// # Errors
    /// As [`Dial::open`]; the datagram is then dropped.
    async fn open_udp(&self, _node: StoreId) -> io::Result<Box<dyn Stream>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
