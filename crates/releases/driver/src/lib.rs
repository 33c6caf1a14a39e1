//! Deploys projects as releases, takes restore points, and goes back to either. `flocker-plan` and
//! `flocker-releases-core` decide; this crate reads the map, asks the nodes and writes the result.
//!
//! | module | responsibility |
//! |---|---|
//! | `deployment` | commits a release, converges on it, and rolls a project back or removes it |
//! | `restore_point` | snapshots a project's volumes at one instant, and sets them back |
//! | `services`, `revisions`, `service_rollback`, `reruns` | requests about one service |
//! | `lifecycle`, `rollout` | start and stop a project in order; wait until services are ready |
//! | `isolation` | restricts a copy of a project |
//! | `diagnosis` | releases that are not fully applied |

#![allow(missing_docs, reason = "this crate is internal")]

pub mod context;
pub mod dependants;
pub mod deployment;
pub mod diagnosis;
pub mod isolation;
pub mod lifecycle;
pub mod reruns;
pub mod restore_point;
pub mod revisions;
pub mod rollout;
pub mod service_rollback;
pub mod services;
