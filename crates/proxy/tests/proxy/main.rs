//! The proxy on real sockets: clients, backends and several nodes in one process. Nothing here
//! reaches beyond the loopback address.

mod bodies;
mod callers;
mod calls;
mod faults;
mod forward_auth;
mod gate;
mod general;
mod harness;
mod headers;
mod hostile;
mod loading;
mod lost;
mod moving;
mod plain;
mod published;
mod publishers;
mod routing;
mod rules;
mod secure;
mod sessions;
mod shared;
mod shutdown;
mod streams;
mod trusted;
mod tunnels;
