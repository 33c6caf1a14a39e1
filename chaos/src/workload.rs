//! Clients that write through the proxies and record what was acknowledged.

pub mod clients;
pub mod history;
pub mod http;
