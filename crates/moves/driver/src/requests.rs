//! Serves the requests that move services.

pub(crate) mod drain;
pub mod moves;
pub mod placement;
mod plans;
