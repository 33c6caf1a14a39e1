//! What is only looked at: how the pool is, and whether a dataset is there. With the feature
//! `libzfs` the machine's own library is asked first, which takes no new process; the programs are
//! asked where there is none, or where it does not answer.

use super::pool::Pool;
use crate::error::{BackendError, Result};

/// A pool that is fuller than this writes ever more slowly.
const FULL_PER_CENT: u64 = 90;

/// How a pool is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoolState {
    /// In ZFS's own word: `ONLINE` if nothing is wrong.
    pub(crate) health: String,
    /// How much of it is taken.
    pub(crate) taken_per_cent: u64,
}

impl PoolState {
    /// Reads what `zpool list -H -o health,capacity` prints.
    fn read(line: &str) -> Option<Self> {
        let (health, taken) = line.trim().split_once('\t')?;
        let taken_per_cent = taken.trim_end_matches('%').parse().ok()?;
        Some(Self { health: health.to_owned(), taken_per_cent })
    }

    /// What a person has to mend.
    fn trouble(&self, pool: &str) -> Option<String> {
        if self.health != "ONLINE" {
            let health = &self.health;
            return Some(format!("the ZFS pool {pool} is {health}: see 'zpool status {pool}'"));
        }
        let taken = self.taken_per_cent;
        (taken > FULL_PER_CENT).then(|| {
            format!(
                "the ZFS pool {pool} is {taken} % full, which slows it down: add a disk or free \
                 some space"
            )
        })
    }
}

impl Pool {
    /// The name of the pool that the dataset lies in.
    pub(crate) fn name(&self) -> &str {
        self.dataset.split('/').next().unwrap_or(&self.dataset)
    }

    /// What a person has to mend in the pool.
    pub(crate) fn trouble(&self) -> Result<Option<String>> {
        Ok(self.state()?.trouble(self.name()))
    }

    pub(crate) fn state(&self) -> Result<PoolState> {
        #[cfg(feature = "libzfs")]
        if let Some(state) = self.libzfs.as_ref().and_then(|library| library.pool(self.name())) {
            return Ok(state);
        }
        let name = self.name();
        let said =
            self.programs.zpool("inspect", &["list", "-H", "-o", "health,capacity", name])?;
        let odd = || {
            BackendError::io(
                "inspect",
                name,
                std::io::Error::other("unexpected value for 'health'"),
            )
        };
        PoolState::read(&said).ok_or_else(odd)
    }

    /// Whether a dataset is known to be there. `false` says nothing: the programs have to be asked.
    pub(crate) fn surely_has(&self, dataset: &str) -> bool {
        #[cfg(feature = "libzfs")]
        if let Some(library) = &self.libzfs {
            return library.has(dataset);
        }
        let _unknown = dataset;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_in_trouble_says_what_to_do() {
        let read = |line| PoolState::read(line).expect("reads").trouble("tank");
        assert_eq!(read("ONLINE\t42%\n"), None);
        assert!(read("DEGRADED\t42%\n").is_some_and(|text| text.contains("zpool status tank")));
        assert!(read("ONLINE\t95\n").is_some_and(|text| text.contains("95 %")));
        assert_eq!(PoolState::read("no pools"), None);
    }
}
