//! The dataset that holds all volumes, what its ZFS can do, and the commands that every volume
//! needs.

use std::path::PathBuf;

use flocker_base::VolumeId;

use super::batch::Gather;
use super::program::Programs;
use crate::error::Result;
use crate::space::PoolSpace;

/// What all volumes of a backend share.
#[derive(Debug)]
pub(crate) struct Pool {
    /// The machine's library, if it has one.
    #[cfg(feature = "libzfs")]
    pub(crate) libzfs: Option<super::library::Library>,
    pub(crate) programs: Programs,
    pub(crate) gather: Gather,
    /// The dataset that was given to us, as `POOL/DATASET`.
    pub(crate) dataset: String,
    /// Where volumes are mounted and their records lie. Its name is text without odd characters.
    pub(crate) folder: PathBuf,
    pub(crate) abilities: Abilities,
}

/// What a ZFS can do, as the machine says itself: OpenZFS, the older user-space ZFS, and each pool
/// as far as it was upgraded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Abilities {
    /// One command takes many snapshots, sets many properties; `written` is accounted for.
    pub(crate) modern: bool,
    /// What came of a stream that was cut is kept, and its rest can be asked for.
    pub(crate) resumes: bool,
    /// Datasets can be encrypted, and `zfs send -w` sends any as it lies on the disk.
    pub(crate) raw: bool,
    /// The pool takes such streams, however their blocks are stored.
    pub(crate) takes_raw: bool,
}

impl Abilities {
    pub(crate) fn of(programs: &Programs, pool: &str) -> Result<Self> {
        // A pool that is not there fails here, with its name.
        programs.zfs("inspect", &["list", "-H", "-o", "name", pool])?;
        let asked = programs.zfs("inspect", &["get", "-Hp", "-o", "value", "written", pool]);
        if asked.is_err() {
            return Ok(Self::default());
        }
        let all = ["get", "-Hp", "-o", "property,value", "all", pool];
        Ok(Self::read(&programs.zpool("inspect", &all)?))
    }

    /// Reads the properties of a pool of OpenZFS.
    fn read(properties: &str) -> Self {
        let state = |feature: &str| {
            let mut lines = properties.lines().filter_map(|line| line.split_once('\t'));
            lines.find_map(|(name, state)| {
                (name.strip_prefix("feature@") == Some(feature)).then_some(state)
            })
        };
        let has = |feature| matches!(state(feature), Some("enabled" | "active"));
        let stored = [
            "embedded_data",
            "encryption",
            "large_blocks",
            "large_dnode",
            "lz4_compress",
            "zstd_compress",
        ];
        Self {
            modern: true,
            resumes: has("extensible_dataset"),
            raw: state("encryption").is_some(),
            takes_raw: stored.into_iter().all(has),
        }
    }
}

impl Pool {
    /// The dataset of a volume.
    pub(crate) fn root(&self, volume: VolumeId) -> String {
        format!("{}/{volume}", self.dataset)
    }

    /// What our dataset uses, and what its pool and its quota leave to it.
    pub(crate) fn space(&self) -> Result<PoolSpace> {
        let used_bytes = self.number(&self.dataset, "used")?;
        Ok(PoolSpace { used_bytes, free_bytes: self.number(&self.dataset, "available")? })
    }

    /// Waits for up to 5 s while OpenZFS frees the blocks of destroyed snapshots in the background.
    pub(crate) fn reclaim(&self) -> Result<()> {
        let pool = self.dataset.split('/').next().unwrap_or_default();
        let freeing = ["get", "-Hp", "-o", "value", "freeing", pool];
        let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
        for _ in 0..25 {
            if !self.abilities.modern || self.programs.zpool("inspect", &freeing)?.trim() == "0" {
                break;
            }
            let _interrupted = rustix::thread::nanosleep(&pause);
        }
        Ok(())
    }

    /// Sets properties of a dataset.
    pub(crate) fn set(&self, dataset: &str, properties: &[&str]) -> Result<()> {
        if self.abilities.modern {
            let args: Vec<&str> =
                [&["set"], properties, &[dataset]].into_iter().flatten().copied().collect();
            return self.programs.zfs("set properties of", &args).map(drop);
        }
        for property in properties {
            self.programs.zfs("set properties of", &["set", property, dataset])?;
        }
        Ok(())
    }

    /// Lets a dataset take these properties from the volume's own again.
    pub(crate) fn inherit(&self, dataset: &str, properties: &[&str]) -> Result<()> {
        for property in properties {
            self.programs.zfs("set properties of", &["inherit", property, dataset])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_says_what_it_can() {
        let all = "size\t1\nfeature@extensible_dataset\tactive\nfeature@encryption\tdisabled\n";
        let old = Abilities { modern: true, resumes: true, raw: true, takes_raw: false };
        assert_eq!(Abilities::read(all), old);
        let stored = "embedded_data encryption large_blocks large_dnode lz4_compress zstd_compress";
        let all: String =
            stored.split(' ').map(|name| format!("feature@{name}\tenabled\n")).collect();
        let new = Abilities { modern: true, resumes: false, raw: true, takes_raw: true };
        assert_eq!(Abilities::read(&all), new);
        assert_eq!(Abilities::read(""), Abilities { modern: true, ..Abilities::default() });
    }
}
