//! Moves, drains and rebalancing, on whole agents.

mod history;
mod host_paths;
mod migration;
mod placement;
mod plans;
mod prepare;
mod relief;
mod replace;
mod shrinking;
