//! A node's components, on whole agents.

mod detour;
mod role;
