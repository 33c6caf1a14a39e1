//! Flocker's HTTP proxy: any node takes any request, and a service that moves loses none.
//!
//! ```text
//!  client ─▶ listener ─▶ http::session ─▶ http::exchange ─▶ gate ─▶ pool ─▶ backend (Local)
//!  peer   ─▶ (serve_forwarded)  │                            ▲        └───▶ peer's proxy (Remote)
//!                               │                            │ hold, drain, release,
//!                           RouteTable ──────────────────────┘ place changed, reachable again
//! ```
//!
//! Simple HTTP/1.1 requests take `http::fast_path` from the session to the pool, through the same gate.
//!
//! A module imports only from lower lines; modules on one line are independent.
//!
//! ```layers
//! proxy fuzzing
//! listener
//! protocol
//! tcp udp
//! http
//! tunnel context
//! service
//! upstream
//! routing
//! codec
//! io
//! config
//! ```
//!
//! One connection is one task: the upstream connection is polled by the very task that serves the
//! request, so a request crosses no queue and wakes no second task. Of HTTP/2 each request is one.
//!
//! Invariants:
//! - A request is written to an upstream at most once, unless nothing of it was written or an
//!   authenticated peer says that it acted on nothing of it (I7). The one exception is a 503 from a
//!   server that is still loading, where HTTP allows a repetition.
//! - A held request ends in exactly one outcome: admitted, refused with an honest text, or
//!   abandoned by its client. The gate's bounds in number, bytes and time are never exceeded.
//! - A request counts as in flight until its response body has been handed over whole.
//! - A service without a volume has several places. A request goes to one of them, and to the next only if
//!   nothing of it was sent; a peer's goes to an instance on this node or back to the peer.
//! - An idle connection is reused only for the very place (address and epoch) it was made for.
//! - A database session is resumed only at an idle point, and only on data with the same [`History`].
//! - The kernel carries a session only while it has no order to carry out, and its follower learns of every byte.
//! - A drain that is refused has ended no database session.
//! - The node that has the client applies the access rules of an [`HttpRoute`] to each request, before the gate.
//! - This crate knows nothing of gossip or leases: it believes the [`RouteTable`] it is given.

#![cfg_attr(not(target_os = "linux"), allow(unused, reason = "only the client is built"))]

mod config;

pub use config::{ConfigError, ForwardedPolicy, ProxyConfig, TrustedNet};

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        mod codec;
        mod context;
        #[cfg(any(test, feature = "fuzzing"))]
        pub mod fuzzing;
        mod http;
        mod io;
        mod listener;
        mod protocol;
        mod proxy;
        mod routing;
        mod service;
        mod tcp;
        mod tunnel;
        mod udp;
        mod upstream;

        pub use codec::ssh::key::{SshKey, SshKeyError};
        pub use context::lookup::{Destination, RouteLookup};
        pub use io::stream::Stream;
        pub use proxy::{Discontinuity, Proxy};
        pub use routing::certificate::{Certificate, CertificateError, MAX_PEM_BYTES};
        pub use routing::htpasswd::{Htpasswd, HtpasswdError};
        pub use routing::http_route::{ForwardAuth, HttpRoute, Maintenance, Page, Redirect};
        pub use routing::table::{AcmeHost, Callers, DefaultRoute, Place, Publisher, RouteTable};
        pub use service::activity::{ConnectionKind, ConnectionStatus, Obstacle, Work};
        pub use service::barrier::Returning;
        pub use service::continuity::{History, SessionPolicy};
        pub use service::held_ports::PortHold;
        pub use service::settle::Settled;
        pub use service::stats::RouteStats;
        pub use service::{Drained, ServiceStats, Unfinished};
        pub use udp::{MAX_UDP_FLOWS, UdpFlows, UdpRouter};
        pub use upstream::dial::Dial;
        pub use upstream::loading::LoadingWatch;
        pub use upstream::source::{Admission, BackendNetwork};
        pub use upstream::splice::{Diversion, Diverting, End, Splice};
    }
}

/// The former name of [`MAX_PEM_BYTES`].
#[cfg(target_os = "linux")]
pub const MOST_PEM_BYTES: usize = MAX_PEM_BYTES;
