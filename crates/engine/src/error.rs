//! The errors of an engine.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use flocker_base::{Name, Private, ServiceId};
use flocker_model::exec::Ended;

/// Why an engine could not do as told.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// It runs already.
    #[error("service {service} is already running as pid {pid}: stop it first")]
    AlreadyRuns {
        /// Which service.
        service: ServiceId,
        /// Its leader.
        pid: u32,
    },
    /// Another call is starting it.
    #[error("service {service} is already starting: wait for it to finish")]
    Starting {
        /// Which service.
        service: ServiceId,
    },
    /// It does not run here.
    #[error("service {service} is not running on this node")]
    NotHere {
        /// Which service.
        service: ServiceId,
    },
    /// The start failed.
    #[error("cannot start service '{name}': {reason}")]
    Start {
        /// Its name.
        name: Name,
        /// What went wrong and what to do.
        reason: String,
    },
    /// It did not become ready in time.
    #[error("service {service} is not ready after {}ms: {reason}; see {}", waited.as_millis(), log.display())]
    NotReady {
        /// Which service.
        service: ServiceId,
        /// How long it had.
        waited: Duration,
        /// What the newest probe met.
        reason: String,
        /// Where its output is.
        log: PathBuf,
    },
    /// It ended before it was ready.
    #[error("service {service} exited ({how}) before it was ready: see {}", log.display())]
    Ended {
        /// Which service.
        service: ServiceId,
        /// How.
        how: Ended,
        /// Where its output is.
        log: PathBuf,
    },
    /// It could not be frozen or thawed in time.
    #[error("service {service} (pid {pid}) did not {action} within {}ms: a process is stuck in \
        the kernel", within.as_millis())]
    Stuck {
        /// Which service.
        service: ServiceId,
        /// Its leader.
        pid: u32,
        /// What it should have done.
        action: &'static str,
        /// How long it had.
        within: Duration,
    },
    /// It is frozen, so nothing can be run in its place.
    #[error("service {service} is currently frozen")]
    Frozen {
        /// Which service.
        service: ServiceId,
    },
    /// A command in its place failed.
    #[error("the command failed ({reason}): see {}", log.display())]
    Command {
        /// The command.
        command: Private<String>,
        /// How it ended, or why it could not begin.
        reason: String,
        /// Where its output is.
        log: PathBuf,
    },
    /// The system refused.
    #[error("cannot {action} service {service}: {source}")]
    System {
        /// What was attempted, as a verb.
        action: &'static str,
        /// Which service.
        service: ServiceId,
        /// What the system said.
        source: io::Error,
    },
    /// The engine's own files are unreadable or unfit.
    #[error("cannot open the process engine: {0}")]
    Open(String),
}
