//! Moves, drains and rebalancing, on whole agents.

mod migration;
mod placement;
mod prepare;
mod relief;
mod replace;
