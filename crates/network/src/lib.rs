//! The network between containers. Each node has a router in a network namespace of its own, and each
//! container's `eth0` ends there.
//!
//! ```text
//!   container ── veth ── router ── uplink ── Docker's bridge ── outside
//!       │                 │   └── TUN ── agent ── QUIC ── other routers
//!     shim                ├── VXLAN ── other routers on a trusted network
//!   (DNS, Docker API)     └── queued SYNs ── agent: route, proxy, wait or refuse
//! ```
//!
//! The agent builds a [`Directory`]. Names, firewall rules and verdicts are pure functions of it.

pub mod admission;
mod directory;
pub mod dns;
pub mod docker_api;
pub mod floating;
pub mod fuzzing;
pub mod kernel;
mod names;
pub mod neighbours;
pub mod outgoing;
pub mod packet;
pub mod probe;
mod range;
pub mod router;
pub mod rules;
pub mod runtime_file;
pub mod source_routes;
pub mod splice;
pub mod trusted;
pub mod tunnel;

pub use directory::{Details, Directory, Endpoint, Service, State};
pub use range::Range;
