//! Flocker's agent, API and command line.
//!
//! ```text
//!   cli ─▶ api::client ──unix socket──▶ api::server ─▶ agent ─▶ engine, guard
//!    └▶ demo (starts agents, is a client of theirs)      └─▶ the crates: gossip, replicate, proxy
//! ```
//!
//! Invariants:
//! - Only [`agent`] composes concrete parts.
//! - Nothing outside [`engine`] and [`guard`] signals a process.
//! - Only [`supervisor`] starts tasks that nobody awaits.
//!
//! A module may import only from the lines below its own. Modules on one line are independent.
//!
//! ```layers
//! cli fuzzing
//! demo
//! agent render tally
//! transfer
//! names restic style supervisor task
//! settings_file
//! ```

#![cfg_attr(
    not(target_os = "linux"),
    allow(unused, unreachable_pub, reason = "only the client is built")
)]

pub mod cli;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod names;
pub mod render;
mod restic;
mod settings_file;
pub mod style;
pub mod supervisor;
pub mod tally;
mod task;
mod transfer;

pub use flocker_api as api;
pub use flocker_engine as engine;
pub use flocker_manifest as manifest;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub mod agent;
        pub mod demo;

        pub use flocker_engine::guard;
    } else {
        /// What the command line shares with the agent, which runs only on Linux.
        pub mod agent {
            pub(crate) mod api_token;
            pub mod config;
        }
    }
}
