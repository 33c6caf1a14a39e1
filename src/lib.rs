//! The `flocker` program: the command line and the agent, put together from their crates.
//!
//! This crate chooses implementations and dispatches requests. What a feature decides or does belongs in that
//! feature's crate. `docs/development/ARCHITECTURE.md` has the map.
//!
//! A module may import only from the lines below its own. Modules on one line are independent.
//!
//! ```layers
//! cli fuzzing
//! agent
//! released
//! ```

pub mod cli;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod released;

pub use flocker_api as api;
pub use flocker_engine as engine;
pub use flocker_manifest as manifest;
pub use released::{render, style, supervisor, tally};

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub mod agent;

        pub use flocker_engine::guard;
        pub use released::demo;
    } else {
        /// What the command line shares with the agent, which runs only on Linux.
        pub mod agent {
            pub use crate::released::config;
        }
    }
}
