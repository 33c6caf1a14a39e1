//! The items of internal crates that releases have promised, under the paths that they had then.

/// The agent's configuration.
pub mod config {
    pub use flocker_protocol::config::{
        Advertise, ApiListener, NoAdvertise, OutsideFiles, UpOptions,
    };

    /// The values of `flocker up --storage`.
    pub mod storage {
        pub use flocker_protocol::config::storage::{NoStorage, StorageChoice};
    }
}

/// The demo.
#[cfg(target_os = "linux")]
pub mod demo {
    pub use flocker_cli::demo::{DemoOptions, run};

    /// The demo's client.
    pub mod load {
        pub use flocker_cli::demo::load::{Load, Tally, Target, get};
    }
}

/// The API's documents as text.
pub mod render {
    pub use flocker_cli::render::{
        Harmless, branch, branches, changes, diff, events, files, forecast, move_preview, moved,
        node, nodes, only, placement, plan, promoted, removal, removed, revisions, routes, secrets,
        service, services, snapshots, stats, status, step, summary, tokens, trash, volume, volumes,
    };
}

/// Colours and symbols.
pub mod style {
    pub use flocker_protocol::style::{ColourChoice, Mark, Style};
}

/// Keeps long-running tasks alive.
pub mod supervisor {
    pub use flocker_tasks::supervisor::{BackOff, State, Supervisor, TaskResult, TaskState};
}

/// The demo's service.
pub mod tally {
    pub use flocker_cli::tally::{Checksum, JournalError, TallyOptions, run, serve};
}
