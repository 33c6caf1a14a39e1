//! How the process engine is set up.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use flocker_base::ServiceId;

use crate::docker::DockerConfig;
use crate::log;

/// How the process engine is set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessConfig {
    /// Records and logs are kept below it.
    pub state_dir: PathBuf,
    /// The `flocker` binary, which holds commands back until they may run.
    pub exe: PathBuf,
    /// The guard's runtime folder, absolute: the mark by which a guard that lost its table knows
    /// what to kill.
    pub guard_dir: PathBuf,
    /// Where ports are taken from.
    pub ports: RangeInclusive<u16>,
    /// A log is rotated when it is larger.
    pub log_limit_bytes: u64,
    /// A freeze that takes longer has failed.
    pub freeze_limit: Duration,
    /// A command that is not running after this has failed to start.
    pub start_limit: Duration,
    /// Whether services are put into control groups where that can be done.
    pub enclose: bool,
    /// How Docker is reached. Without it no container can be started.
    pub docker: Option<DockerConfig>,
}

impl ProcessConfig {
    /// The defaults for this node.
    #[must_use]
    pub const fn new(state_dir: PathBuf, exe: PathBuf, guard_dir: PathBuf) -> Self {
        Self {
            state_dir,
            exe,
            guard_dir,
            ports: 20_000..=29_999,
            log_limit_bytes: 8 << 20,
            freeze_limit: Duration::from_millis(100),
            start_limit: crate::MAX_START_TIME,
            enclose: true,
            docker: None,
        }
    }

    /// Checks the values against one another.
    ///
    /// # Errors
    /// What does not fit, in words.
    pub fn validate(&self) -> Result<(), String> {
        if self.ports.is_empty() || *self.ports.start() == 0 {
            return Err("the port range is empty: use a range such as 20000..=29999".to_owned());
        }
        for path in [&self.exe, &self.guard_dir] {
            if !path.is_absolute() {
                return Err(format!("{} must be an absolute path", path.display()));
            }
        }
        if self.freeze_limit.is_zero() || self.start_limit.is_zero() {
            return Err("freeze_limit and start_limit must be greater than zero".to_owned());
        }
        Ok(())
    }

    pub(crate) fn records(&self) -> PathBuf {
        self.state_dir.join("instances")
    }

    pub(super) fn logs(&self) -> PathBuf {
        self.state_dir.join("logs")
    }

    pub(crate) fn log(&self, service: ServiceId) -> PathBuf {
        self.logs().join(log::name_of(service))
    }
}
