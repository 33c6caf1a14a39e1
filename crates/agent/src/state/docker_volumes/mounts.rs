//! Docker's mounts of each volume, by mount id. A mount is stored durably before Docker is
//! answered; the list survives an agent restart but not a reboot.
//!
//! Docker mounts a volume again under the same id for `docker cp`, so an id can occur several times.
//!
//! The guard does not fence Docker's own containers, so a mounted volume must never fail over
//! automatically.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result, bail};
use flocker_base::sync::locked;
use flocker_base::{VolumeId, durable};
use flocker_engine::boot_id;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
const MAX_BYTES: usize = 16 << 20;
/// Most mounts of one volume.
const MAX_MOUNTS: usize = 4096;

/// The mounts of each volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Counted {
    boot: String,
    volumes: BTreeMap<VolumeId, Vec<String>>,
}

/// What Docker has mounted.
#[derive(Debug)]
pub struct Mounts {
    file: PathBuf,
    counted: Mutex<Counted>,
}

impl Mounts {
    /// Reads what an earlier agent wrote down.
    pub fn open(folder: &Path) -> Result<Self> {
        Self::of_boot(folder, boot_id().context("cannot read the boot id")?)
    }

    fn of_boot(folder: &Path, boot: String) -> Result<Self> {
        let file = folder.join("mounts");
        let counted = match durable::read(&file, VERSION, MAX_BYTES)? {
            Some((_, bytes)) => serde_json::from_slice(&bytes).with_context(|| {
                format!("{} is not a valid list of Docker mounts: move it away", file.display())
            })?,
            None => Counted::default(),
        };
        let counted =
            if counted.boot == boot { counted } else { Counted { boot, ..Counted::default() } };
        Ok(Self { file, counted: Mutex::new(counted) })
    }

    /// How many mounts there are of a volume.
    pub fn count(&self, volume: VolumeId) -> usize {
        locked(&self.counted).volumes.get(&volume).map_or(0, Vec::len)
    }

    /// Counts a mount. Waits for the disk.
    pub fn add(&self, volume: VolumeId, id: &str) -> Result<()> {
        self.change(|volumes| {
            let mounts = volumes.entry(volume).or_default();
            if mounts.len() >= MAX_MOUNTS {
                bail!("the volume is already mounted {MAX_MOUNTS} times");
            }
            mounts.push(id.to_owned());
            Ok(())
        })
    }

    /// Forgets a mount, if it is known. Waits for the disk.
    pub fn remove(&self, volume: VolumeId, id: &str) -> Result<()> {
        self.change(|volumes| {
            if let Some(mounts) = volumes.get_mut(&volume)
                && let Some(at) = mounts.iter().position(|known| known == id)
            {
                mounts.remove(at);
            }
            volumes.retain(|_, mounts| !mounts.is_empty());
            Ok(())
        })
    }

    /// Counts each id once. A restarted Docker daemon has no copy in progress, and will not unmount
    /// for one that it had. Waits for the disk.
    pub fn forget_repeats(&self) -> Result<()> {
        self.change(|volumes| {
            for mounts in volumes.values_mut() {
                mounts.sort_unstable();
                mounts.dedup();
            }
            Ok(())
        })
    }

    /// The mounts of each volume.
    pub fn all(&self) -> BTreeMap<VolumeId, Vec<String>> {
        locked(&self.counted).volumes.clone()
    }

    /// Forgets a volume's mounts if they are still exactly these. Waits for the disk.
    pub fn forget(&self, volume: VolumeId, ids: &[String]) -> Result<()> {
        self.change(|volumes| {
            volumes.retain(|id, mounts| *id != volume || mounts != ids);
            Ok(())
        })
    }

    fn change(
        &self,
        make: impl FnOnce(&mut BTreeMap<VolumeId, Vec<String>>) -> Result<()>,
    ) -> Result<()> {
        let mut counted = locked(&self.counted);
        let mut changed = counted.clone();
        make(&mut changed.volumes)?;
        if changed != *counted {
            durable::write(&self.file, VERSION, &serde_json::to_vec(&changed)?)?;
            *counted = changed;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_cp_leaves_a_running_container_s_mount() {
        let folder = tempfile::tempdir().expect("a folder");
        let mounts = Mounts::of_boot(folder.path(), "a".to_owned()).expect("opens");
        let volume = VolumeId::from_bytes([1; 16]);
        mounts.add(volume, "x").expect("the container starts");
        mounts.add(volume, "x").expect("a copy begins");
        mounts.remove(volume, "x").expect("the copy ends");
        assert_eq!(mounts.count(volume), 1);
        mounts.add(volume, "x").expect("another copy begins");
        mounts.forget_repeats().expect("Docker restarts");
        assert_eq!(mounts.count(volume), 1);
        let before = mounts.all();
        mounts.add(volume, "y").expect("another container starts");
        mounts.forget(volume, &before[&volume]).expect("they have changed");
        assert_eq!(mounts.count(volume), 2);
        mounts.forget(volume, &mounts.all()[&volume]).expect("no container has it");
        assert_eq!(mounts.count(volume), 0);
    }

    #[test]
    fn mounts_are_counted_over_a_restart_and_not_over_a_boot() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = |boot: &str| Mounts::of_boot(folder.path(), boot.to_owned()).expect("opens");
        let (volume, other) = (VolumeId::from_bytes([1; 16]), VolumeId::from_bytes([2; 16]));
        let mounts = open("a");
        for id in ["x", "y", "x"] {
            mounts.add(volume, id).expect("counted");
        }
        assert_eq!((mounts.count(volume), mounts.count(other)), (3, 0));
        drop(mounts);
        let mounts = open("a");
        assert_eq!(mounts.count(volume), 3);
        for id in ["x", "x", "z"] {
            mounts.remove(volume, id).expect("forgotten");
        }
        mounts.remove(other, "x").expect("it is none");
        assert_eq!(open("a").count(volume), 1);
        assert_eq!(open("b").count(volume), 0);
        for id in 1..MAX_MOUNTS {
            locked(&mounts.counted).volumes.entry(volume).or_default().push(id.to_string());
        }
        assert!(mounts.add(volume, "more").is_err());
        durable::write(&folder.path().join("mounts"), VERSION, b"else").expect("written");
        assert!(Mounts::of_boot(folder.path(), "a".to_owned()).is_err());
    }
}
