//! Copies of earlier snapshots and of branches. They go into other datasets than the one with the newest snapshot,
//! so that they never make a stream of current data wait.
//!
//! ZFS makes streams only from older snapshots to newer ones. The oldest snapshot of a history therefore comes whole,
//! and shares no blocks with the current data.

use std::io::{self, Read};

use flocker_base::sync::locked;

use super::name::{self, NAME_MAX};
use super::record::Live;
use super::volume::{Now, Volume, Work};
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::model::{Guid, SnapshotInfo, StreamHeader};

/// The dataset that takes a whole snapshot. It gets its number when it is complete.
pub(super) const HISTORY: &str = "history";

impl Volume {
    pub(super) fn plan_history(&self, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        let now = self.now()?;
        let (_, snapshot) = now.anywhere(&to)?;
        // The receiver needs the dataset of the newest snapshot for the next stream of current data.
        let newest = now.newest().map(|info| info.guid);
        let ancestors = now.held.ancestors(&self.root, &to);
        let mut ancestors = ancestors.into_iter().map(|(_, info)| info.guid);
        let base = ancestors.find(|it| *it != to && Some(*it) != newest && bases.contains(it));
        Ok(super::outgoing::header(&now, snapshot, base))
    }

    pub(super) fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let _alone = self.history.try_lock().map_err(|_taken| BackendError::Busy(self.id))?;
        let received = self.prepare_history(header, to).and_then(|dataset| match dataset {
            Some(dataset) => self.receive_into(dataset, header, input),
            None => self.receive_whole(&header.snapshot, input),
        });
        *locked(&self.history_dataset) = None;
        self.forget();
        received
    }

    /// Records where the snapshot belongs, and returns the dataset that ends in the stream's base, if it has one.
    fn prepare_history(&self, header: &StreamHeader, to: &Destination) -> Result<Option<u32>> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let info = &header.snapshot;
        to.check(header, &now.line(), now.held.find(&info.guid).is_some())?;
        if self.full_name(u32::MAX, info).len() > NAME_MAX {
            return Err(self.bad("its snapshot numbers are too large"));
        }
        let dataset = header.base.map(|base| self.dataset_on(&mut work, &base)).transpose()?;
        *locked(&self.history_dataset) = dataset;

        // Recorded first: what ZFS holds and no branch names is on the main line.
        let now = self.look(&mut work)?;
        let mut record = now.record.clone();
        for branch in &mut record.branches {
            // An attempt that failed may have left an entry.
            branch.snapshots.retain(|guid| *guid != info.guid);
        }
        record.branches.retain(|branch| !branch.snapshots.is_empty());
        if let Destination::Branch { name, kept_at } = to {
            match record.branches.iter_mut().find(|branch| branch.name == *name) {
                Some(branch) => {
                    let is_later = |guid: &Guid| {
                        now.held.find(guid).is_some_and(|(_, held)| held.head > info.head)
                    };
                    let at = branch.snapshots.iter().position(is_later);
                    branch.snapshots.insert(at.unwrap_or(branch.snapshots.len()), info.guid);
                }
                None => drop(record.set_aside(name, info.parent, *kept_at, vec![info.guid])),
            }
        }
        if record != now.record {
            self.commit(&mut work, record)?;
        }
        Ok(dataset)
    }

    /// A dataset whose newest snapshot is `base`. Making one moves snapshots, which a stream of current data may be
    /// building on.
    fn dataset_on(&self, work: &mut Work<'_>, base: &Guid) -> Result<u32> {
        let now = self.look(work)?;
        let (number, _) = now.anywhere(base)?;
        let is_newest = now.newest().is_some_and(|newest| newest.guid == *base);
        if is_newest || self.is_receiving_into(&now, number)? {
            return Err(BackendError::Busy(self.id));
        }
        self.ground(work, base)
    }

    /// Whether a stream of current data comes into this dataset, or was cut and will go on.
    fn is_receiving_into(&self, now: &Now, dataset: u32) -> Result<bool> {
        if now.record.arriving.as_ref().is_none_or(|arriving| arriving.dataset != dataset) {
            return Ok(false);
        }
        let is_running = self.incoming.try_lock().is_err();
        Ok(is_running || (now.record.live == Live::Standing && self.part_in(dataset)?.is_some()))
    }

    fn receive_into(
        &self,
        dataset: u32,
        header: &StreamHeader,
        input: &mut dyn Read,
    ) -> Result<()> {
        let target = self.full_name(dataset, &header.snapshot);
        self.take_in(input, None, &target)
            .inspect_err(|error| self.abandon(&mut self.work(), header, dataset, &target, error))
    }

    fn receive_whole(&self, info: &SnapshotInfo, input: &mut dyn Read) -> Result<()> {
        let unnumbered = format!("{}/{HISTORY}", self.root);
        self.destroy_if_there(&unnumbered)?;
        let target = format!("{unnumbered}@{}", name::of_snapshot(info));
        if let Err(error) = self.take_in(input, None, &target) {
            if let Err(error) = self.destroy_if_there(&unnumbered) {
                tracing::warn!(volume = %self.id, %error, "cannot remove part of a refused stream");
            }
            return Err(error);
        }
        let mut work = self.work();
        let now = self.look(&mut work)?;
        // A whole copy of current data may be about to create its dataset.
        let after_arriving = now.record.arriving.as_ref().map_or(0, |it| it.dataset + 1);
        let numbered = self.dataset(now.held.unused().max(after_arriving));
        self.zfs("rename", &["rename", &unnumbered, &numbered])?;
        self.forget();
        Ok(())
    }

    fn destroy_if_there(&self, dataset: &str) -> Result<()> {
        let programs = &self.pool.programs;
        match programs.zfs("inspect", &["list", "-H", "-o", "name", dataset]) {
            Ok(_) => programs.zfs_when_free("destroy", &["destroy", "-r", dataset]).map(drop),
            Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
