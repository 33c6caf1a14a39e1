//! Moves services with their volumes: on request, for a drain or a constraint, under pressure, and at shutdown.
//! `flocker-placement` decides where they go.
//!
//! | module | responsibility |
//! |---|---|
//! | `requests` | `flocker move`, `node drain` and `rebalance` |
//! | `migration` | one planned move, and all that starts one; manual failover |
//! | `balance`, `context` | what this node knows of its own moves |
//! | `diagnosis` | services and replicas that are on the wrong node |

#![allow(missing_docs, reason = "this crate is internal")]

pub(crate) mod balance;
pub mod context;
pub mod diagnosis;
pub mod migration;
pub mod requests;
