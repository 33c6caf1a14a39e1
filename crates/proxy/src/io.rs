//! Building blocks for connections: streams, deadlines, limits and worker threads. Nothing here
//! knows a protocol.

pub(crate) mod connection_limits;
pub(crate) mod deadlines;
pub(crate) mod fd_budget;
pub(crate) mod framed;
pub(crate) mod lazy_poll;
pub(crate) mod linger;
pub(crate) mod peek;
pub(crate) mod peer_socket;
pub(crate) mod read_buffer;
pub(crate) mod rewind;
pub(crate) mod stream;
pub(crate) mod workers;
