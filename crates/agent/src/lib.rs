//! The core of the agent: the node's components, the state that all features share, and the two controllers that
//! keep volumes and services as the map specifies.
//!
//! It knows no feature above it. Routes reach it only through [`context::routes::Routes`].
//!
//! | module | responsibility |
//! |---|---|
//! | `volume` | the reconcile loop of volumes, with failover and handover |
//! | `service` | stateless services, images, health and updates |
//! | `history` | copies earlier snapshots and branches to the replicas that lack them |
//! | `diagnosis` | the reports of the nodes, and the status that is built from them |
//! | `admission` | keeps single commands away from a project that an operation has |
//! | `prediction` | the containers that an operation stops and starts |
//! | `catalog`, `network`, `secrets` | reading snapshots; the network between containers; setting secrets |
//! | `context` | [`context::Context`], and the queries and checks that several features share |
//! | `state` | what the tasks share, apart from the tasks |
//! | `node` | the state directory, identity, storage and control plane |
//! | `rpc` | the messages between agents |
//!
//! A module may import only from the lines below its own. Modules on one line are independent.
//!
//! ```layers
//! admission diagnosis prediction
//! volume
//! history service
//! catalog network secrets
//! context
//! state
//! node
//! names rpc
//! ```

#![allow(missing_docs, reason = "this crate is internal")]

pub mod admission;
pub mod catalog;
pub mod context;
pub mod diagnosis;
pub mod history;
pub mod names;
pub mod network;
pub mod node;
pub mod prediction;
pub mod rpc;
pub mod secrets;
pub mod service;
pub mod state;
pub mod volume;
