//! What goes: old snapshots, branches that a person drops, whole volumes. Nothing goes on which
//! another volume rests, and nothing of a person's own.

use std::collections::BTreeSet;
use std::fs;
use std::io;

use flocker_base::sync::locked;

use super::datasets::Held;
use super::name;
use super::record::Live;
use super::volume::{START, Volume, Work, record_path};
use crate::error::{BackendError, Result};
use crate::model::{Destroy, Guid, SnapshotInfo, Usage};
use crate::retention::Retention;
use crate::space::VolumeSpace;

impl Volume {
    pub(crate) fn prune(&self, retention: &Retention) -> Result<usize> {
        let mut work = self.work();
        // What a person destroyed by hand is noticed here at the latest.
        self.forget();
        let now = self.look(&mut work)?;
        let pins = retention.pins(&now.record.pinned);
        let needed: Vec<Guid> = match now.record.live {
            Live::Writable { dataset } => {
                now.held.base_of(&self.root, dataset).map(|info| info.guid).into_iter().collect()
            }
            Live::Standing => Vec::new(),
        };
        let line = now.line();
        let doomed = retention.doomed(&line, &pins, &needed);
        let old: Vec<SnapshotInfo> =
            line.iter().filter(|info| doomed.contains(&info.guid)).cloned().collect();
        if !old.is_empty() || now.record.pinned != pins {
            let mut record = now.record.clone();
            record.remember(&line);
            record.pinned = pins;
            self.commit(&mut work, record)?;
        }
        let pinned: Vec<Guid> =
            self.look(&mut work)?.record.pinned.values().flatten().copied().collect();
        self.release_older(&mut work, &pinned)?;
        self.drop_snapshots(&mut work, &old)?;
        self.tidy(&mut work)?;
        Ok(old.len())
    }

    /// Destroys these snapshots, now or as soon as no clone needs them.
    fn drop_snapshots(&self, work: &mut Work<'_>, snapshots: &[SnapshotInfo]) -> Result<()> {
        let now = self.look(work)?;
        let kept = now.held.kept().filter(|(_, info)| snapshots.contains(info));
        let kept: Vec<String> = kept.map(|(number, info)| self.full_name(number, info)).collect();
        self.release(&kept);
        for info in snapshots {
            let (number, info) = now.anywhere(&info.guid)?;
            self.zfs("destroy", &["destroy", "-d", &self.full_name(number, &info)])?;
        }
        if !snapshots.is_empty() {
            self.forget();
        }
        Ok(())
    }

    /// Removes what nothing needs any more: datasets without a snapshot, and snapshots that came
    /// with a clone from a volume that is gone.
    fn tidy(&self, work: &mut Work<'_>) -> Result<()> {
        // A stream may be founding a dataset just now.
        let Ok(_none_comes_in) = self.incoming.try_lock() else { return Ok(()) };
        let now = self.look(work)?;
        for (number, dataset) in &now.held.datasets {
            let live = now.record.live == Live::Writable { dataset: *number };
            for snapshot in &dataset.snapshots {
                let stray = snapshot.info.is_none() && name::is_ours(&snapshot.name);
                if stray && !snapshot.leaving && !(live && snapshot.name == START) {
                    let full = format!("{}@{}", self.dataset(*number), snapshot.name);
                    if snapshot.kept {
                        self.release(std::slice::from_ref(&full));
                    }
                    self.zfs("destroy", &["destroy", "-d", &full])?;
                    self.forget();
                }
            }
        }
        let now = self.look(work)?;
        // One may be founded by a stream that was cut and will go on.
        let founded = now.record.arriving.as_ref().map(|arriving| arriving.dataset);
        for (number, dataset) in &now.held.datasets {
            let live = now.record.live == Live::Writable { dataset: *number };
            let is_taken = [founded, *locked(&self.history_dataset)].contains(&Some(*number));
            if !live && !is_taken && dataset.snapshots.is_empty() {
                self.zfs("destroy", &["destroy", &self.dataset(*number)])?;
                self.forget();
            }
        }
        Ok(())
    }

    pub(crate) fn drop_branch(&self, name: &str) -> Result<()> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let branches = now.record.branches(&now.held);
        let Some(branch) = branches.into_iter().find(|branch| branch.name == name) else {
            return Err(BackendError::NoBranch { volume: self.id, name: name.to_owned() });
        };
        if let Live::Writable { dataset } = now.record.live {
            let base = now.held.base_of(&self.root, dataset).map(|info| info.guid);
            if branch.snapshots.iter().any(|info| Some(info.guid) == base) {
                let what = format!(
                    "branch '{name}', which the live directory is still based on (demote the \
                     volume first),"
                );
                return Err(BackendError::Unique { volume: self.id, what });
            }
        }
        // Its snapshots go before its record: without that they would be on the main line.
        self.drop_snapshots(&mut work, &branch.snapshots)?;
        let mut record = self.look(&mut work)?.record.clone();
        record.branches.retain(|branch| branch.name != name);
        self.commit(&mut work, record)?;
        self.tidy(&mut work)
    }

    /// Why the volume must not be destroyed, if it must not.
    fn unique(&self, work: &mut Work<'_>, mode: &Destroy) -> Result<Option<String>> {
        let Destroy::OnlyIfHeldElsewhere(elsewhere) = mode else { return Ok(None) };
        let now = self.look(work)?;
        let branches = now.record.branches(&now.held);
        if let Some(branch) = branches.iter().find(|it| !it.ends_in(elsewhere)) {
            return Ok(Some(format!("its branch '{}'", branch.name)));
        }
        if let Some(newest) = now.newest().filter(|newest| !elsewhere.contains(&newest.guid)) {
            return Ok(Some(format!("its snapshot {}", newest.head)));
        }
        if let Live::Writable { dataset } = now.record.live {
            let (probe, changed) = self.probe(&now, dataset)?;
            self.zfs("destroy", &["destroy", &probe])?;
            if changed {
                return Ok(Some("data written since its latest snapshot".to_owned()));
            }
        }
        Ok(None)
    }

    /// Removes the volume and all that it holds.
    pub(crate) fn destroy(&self, mode: &Destroy) -> Result<()> {
        let _alone = self.incoming.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        let _no_history = self.history.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        let mut work = self.work();
        if let Some(what) = self.unique(&mut work, mode)? {
            return Err(BackendError::Unique { volume: self.id, what });
        }
        if let Live::Writable { dataset } = self.look(&mut work)?.record.live {
            self.unmount(dataset)?;
        }
        self.release(&self.all_kept(&self.look(&mut work)?.held));
        self.release_clones()?;
        let destroyed = self.pool.programs.zfs_when_free("destroy", &["destroy", "-r", &self.root]);
        self.forget();
        destroyed?;
        for gone in [fs::remove_file(record_path(&self.pool, self.id)), fs::remove_dir(self.path())]
        {
            match gone {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(
                        volume = %self.id, %error,
                        "cannot remove a leftover file of a removed volume"
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Lets the volumes that were cloned from this one take over what they rest on.
    fn release_clones(&self) -> Result<()> {
        let within = format!("{}/", self.root);
        let mut promoted = BTreeSet::new();
        loop {
            let args = ["list", "-H", "-r", "-t", "filesystem", "-o", "name,origin"];
            let listing = self.zfs("list", &[&args[..], &[&self.pool.dataset]].concat())?;
            let clone = listing
                .lines()
                .filter_map(|line| line.split_once('\t'))
                .find(|(name, origin)| origin.starts_with(&within) && !name.starts_with(&within));
            let Some((clone, _)) = clone else { return Ok(()) };
            if !promoted.insert(clone.to_owned()) && promoted.len() > listing.lines().count() {
                let error = io::Error::other(format!("{clone} still depends on it"));
                return Err(BackendError::io("destroy", &self.root, error));
            }
            self.zfs("promote", &["promote", clone])?;
        }
    }

    pub(crate) fn usage(&self) -> Result<Usage> {
        let now = self.now()?;
        Ok(Usage {
            referenced_bytes: now.newest().map_or(0, |info| info.bytes),
            stored_bytes: self.number(&self.root, "used")?,
            snapshots: Held::all(&now.held).count() as u64,
            limit_bytes: now.record.limit_bytes,
        })
    }

    pub(crate) fn space(&self) -> Result<VolumeSpace> {
        let now = self.now()?;
        let current = match (&now.record.live, now.newest()) {
            (Live::Writable { dataset }, _) => Some(*dataset),
            (Live::Standing, Some(newest)) => Some(now.on_line(&newest.guid)?.0),
            (Live::Standing, None) => None,
        };
        let referenced = current.map(|number| self.number(&self.dataset(number), "referenced"));
        let live_bytes = referenced.transpose()?.unwrap_or(0);
        // A clone refers to data that is charged to its origin, so the difference can be too small.
        let beyond_live = self.number(&self.root, "used")?.saturating_sub(live_bytes);
        let by_snapshots = current.map(|it| self.number(&self.dataset(it), "usedbysnapshots"));
        let snapshot_bytes = beyond_live.max(by_snapshots.transpose()?.unwrap_or(0));
        Ok(VolumeSpace { live_bytes, snapshot_bytes })
    }

    pub(crate) fn limit(&self, bytes: Option<u64>) -> Result<()> {
        let mut work = self.work();
        let mut record = self.look(&mut work)?.record.clone();
        record.limit_bytes = bytes;
        self.commit(&mut work, record.clone())?;
        if let Live::Writable { dataset } = record.live {
            self.enforce(dataset, bytes);
        }
        Ok(())
    }

    /// Sets the size limit where it can be: ZFS refuses one that is passed already, and
    /// [`crate::Usage`] tells.
    pub(crate) fn enforce(&self, dataset: u32, limit: Option<u64>) {
        let limit = limit.map_or("none".to_owned(), |bytes| bytes.to_string());
        let set = self.pool.set(&self.dataset(dataset), &[&format!("refquota={limit}")]);
        if let Err(error) = set {
            tracing::warn!(volume = %self.id, limit, %error, "the size limit cannot be enforced");
        }
    }
}
