//! Plans deployments. A plan is a pure function of a file and of what exists, and this crate must never depend on
//! a runtime.
//!
//! | module | responsibility |
//! |---|---|
//! | `deploy` | the records that a deployment writes; `deploy::project` resolves a Compose project first |
//! | `model` | a service's settings, decoded from its labels |
//! | `networks` | the networks and published ports of projects |
//! | `image_layout` | what a plan needs to know about an image |
//! | `servers` | the known database servers |

#![allow(missing_docs, reason = "this crate is internal")]

pub mod deploy;
pub mod image_layout;
pub mod model;
pub mod networks;
pub mod servers;
