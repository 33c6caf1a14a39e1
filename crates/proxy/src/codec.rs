//! Message formats of the protocols that the proxy reads or writes. Nothing here knows a service or
//! a route.

pub(crate) mod client_hello;
pub(crate) mod encryption;
pub(crate) mod forwarding;
pub(crate) mod ftp;
pub(crate) mod http_headers;
pub(crate) mod http_start;
pub(crate) mod imap;
pub(crate) mod line;
pub(crate) mod mysql;
pub(crate) mod postgres;
pub(crate) mod proxy_protocol;
pub(crate) mod smtp;
pub(crate) mod ssh;
