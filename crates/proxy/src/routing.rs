//! What the agent tells the proxy: routes, endpoints and certificates.

pub(crate) mod certificate;
pub(crate) mod table;
