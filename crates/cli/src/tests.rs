//! Snapshots of what the command line prints by itself. They must never need an agent.

mod errors;
mod help;
