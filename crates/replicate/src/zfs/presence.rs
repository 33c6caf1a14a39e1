//! Notices that a volume's datasets are gone, and sets aside those that have lost their record.

use flocker_base::{Head, VolumeId};

use super::pool::Pool;
use super::record::Live;
use super::volume::{Volume, is_mounted, live_path};
use crate::error::Result;
use crate::fs::remains::{self, lost};
use crate::model::Keep;

/// Begins the name of a dataset that was set aside.
const DAMAGED: &str = "damaged-";

impl Volume {
    /// Snapshots and live data share a dataset, so a snapshot that is gone may mean a rollback.
    pub(super) fn check_presence(&self) -> Result<Option<Head>> {
        // A mounted dataset exists, which saves a process.
        if !is_mounted(&self.path())? {
            let mut work = self.work();
            self.forget();
            let now = self.look(&mut work)?;
            if let Live::Writable { dataset } = now.record.live
                && !now.held.datasets.contains_key(&dataset)
            {
                return Err(lost(self.dataset(dataset).as_ref(), "it is missing"));
            }
        }
        Ok(self.now()?.newest().map(|newest| newest.head))
    }

    pub(super) fn reset_lost_live(&self) -> Result<()> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let mut record = now.record.clone();
        match std::mem::replace(&mut record.live, Live::Standing) {
            Live::Writable { dataset } if !now.held.datasets.contains_key(&dataset) => {
                self.commit(&mut work, record)
            }
            _ => Ok(()),
        }
    }
}

impl Pool {
    pub(super) fn set_aside(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        let root = self.root(volume);
        let live = live_path(self, volume);
        if is_mounted(&live)? {
            self.programs.zfs("unmount", &["unmount", &live.display().to_string()])?;
        }
        // The new copy needs the mount point.
        self.programs.zfs("set aside", &["inherit", "-r", "mountpoint", &root])?;
        let target = format!("{}/{DAMAGED}{}", self.dataset, remains::name(volume, keep));
        self.programs.zfs("set aside", &["rename", &root, &target]).map(drop)
    }

    /// What to tell a person of the datasets that were set aside.
    pub(super) fn remains(&self) -> Result<Option<String>> {
        let prefix = format!("{}/{DAMAGED}", self.dataset);
        let found = self.inventory()?.into_iter().find(|name| name.starts_with(&prefix));
        Ok(found.map(|name| remains::describe(&format!("the dataset {name}"))))
    }
}
