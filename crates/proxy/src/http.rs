//! HTTP/1.1 and HTTP/2: finds the service of each request, passes the request through its gate and
//! relays the response.

pub(crate) mod access_log;
pub(crate) mod acme;
pub(crate) mod connection;
pub(crate) mod error_response;
pub(crate) mod event_stream;
pub(crate) mod exchange;
pub(crate) mod fast_path;
mod forward_auth;
pub(crate) mod grpc_stream;
pub(crate) mod h2;
pub(crate) mod response_body;
mod rules;
pub(crate) mod session;
pub(crate) mod side_channel;
