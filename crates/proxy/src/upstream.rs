//! Connections to backends and to the proxies of other nodes, and the request bodies sent on them.

pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod loading;
pub(crate) mod pool;
pub(crate) mod replay;
pub(crate) mod request_body;
pub(crate) mod source;
pub(crate) mod splice;
