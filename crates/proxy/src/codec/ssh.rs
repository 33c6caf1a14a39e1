//! The SSH transport layer (RFC 4253), without I/O.

pub(crate) mod aes_ctr;
pub(crate) mod extensions;
pub(crate) mod kex;
pub(crate) mod key;
pub(crate) mod key_options;
pub(crate) mod packet;
pub(crate) mod signature;
pub(crate) mod transport;
pub(crate) mod wire;
