//! Ends services that a previous agent has left, before an engine is opened.

use std::path::Path;

use rustix::process::Signal;

use crate::process::ProcessConfig;
use crate::record::{Record, boot_id};
use crate::{Cgroups, EngineError};

/// Kills the recorded services whose volumes are below a directory, and returns their number.
///
/// # Errors
/// [`EngineError::Open`] if the records cannot be read.
pub fn kill_below(config: &ProcessConfig, directory: &Path) -> Result<usize, EngineError> {
    let boot = boot_id().map_err(|error| EngineError::Open(error.to_string()))?;
    let mut records = Record::load_all(&config.records()).map_err(EngineError::Open)?;
    records.retain(|record| record.boot == boot && record.launch.folder.starts_with(directory));
    let cgroups = Cgroups::open(&config.guard_dir);
    for group in records.iter().map(Record::group) {
        // It may have ended already.
        group.signal(Signal::KILL).ok();
        if let Some(cgroup) = cgroups.as_ref().and_then(|cgroups| cgroups.of(&group)) {
            cgroup.kill().ok();
        }
    }
    Ok(records.len())
}
