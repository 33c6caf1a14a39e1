//! Which volumes were written to, from one listing of all: OpenZFS accounts for what each dataset
//! was written since its newest snapshot.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs;

use super::datasets::Dataset;
use super::pool::Pool;
use super::record::Live;
use super::volume::Volume;
use crate::error::Result;

/// The datasets to which something was written since their newest snapshots.
#[derive(Debug)]
pub(crate) struct Written(HashSet<String>);

impl Written {
    /// Asks about these datasets.
    pub(crate) fn ask(pool: &Pool, datasets: &[String]) -> Result<Self> {
        let written = Self::list(pool)?;
        if datasets.iter().all(|dataset| written.0.contains(dataset)) {
            return Ok(written);
        }
        // What was written is accounted for as it reaches the disks, which all that use them pay for.
        pool.programs.zpool("flush", &["sync", pool.name()])?;
        Self::list(pool)
    }

    fn list(pool: &Pool) -> Result<Self> {
        Ok(Self(pool.written_to()?.into_iter().collect()))
    }
}

impl Volume {
    /// The dataset that a service writes to.
    pub(crate) fn written_to(&self) -> Result<Option<String>> {
        match self.now()?.record.live {
            Live::Writable { dataset } => Ok(Some(self.dataset(dataset))),
            Live::Standing => Ok(None),
        }
    }

    /// Whether the writable volume may differ from its newest snapshot.
    pub(crate) fn may_have_changed(&self, written: &Written) -> Result<bool> {
        let now = self.now()?;
        let Live::Writable { dataset: number } = now.record.live else { return Ok(true) };
        let Some(newest) = now.newest() else { return Ok(true) };
        if written.0.contains(&self.dataset(number)) || !now.held.is_tip(number, &newest.guid) {
            return Ok(true);
        }
        // A snapshot that a person took since begins the account anew.
        let Ok(names) = fs::read_dir(self.path().join(".zfs/snapshot")) else { return Ok(true) };
        let known = now.held.datasets.get(&number);
        let strange = |name: &OsStr| !known.is_some_and(|known| known.has(name));
        for name in names {
            if name.map_or(true, |name| strange(&name.file_name())) {
                self.forget();
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Dataset {
    fn has(&self, name: &OsStr) -> bool {
        self.snapshots.iter().any(|one| name == one.name.as_str())
    }
}
