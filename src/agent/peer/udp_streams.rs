//! Each UDP flow that a peer forwards takes a stream. The connection's limit grows with them, so that they
//! take none from requests, and an idle connection pays for none.

use std::io;
use std::sync::Arc;

use flocker_agent::node::data_dialer::StreamKind;
use flocker_quic::{Connection, EndpointConfig};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most flows that one peer forwards to this node.
const MAX_FLOWS: usize = 32_768;

/// The flows of one connection.
#[derive(Clone)]
pub(super) struct UdpStreams(Arc<Semaphore>);

impl UdpStreams {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_FLOWS)))
    }

    /// Counts a stream, if it is a flow, until the permit is dropped.
    pub(super) fn admit(
        &self,
        connection: &Connection,
        kind: StreamKind,
    ) -> io::Result<Option<OwnedSemaphorePermit>> {
        if kind != StreamKind::Udp {
            return Ok(None);
        }
        let permit = Arc::clone(&self.0).try_acquire_owned().map_err(io::Error::other)?;
        let flows =
            u32::try_from(MAX_FLOWS - self.0.available_permits()).map_err(io::Error::other)?;
        let others = EndpointConfig::data(connection.remote_addr()).max_streams;
        // quinn announces a higher limit only once it has grown by an eighth.
        connection.set_max_streams(others + flows + flows / 4);
        Ok(Some(permit))
    }
}
