//! Holds: ZFS refuses to destroy a snapshot on which one lies, whoever asks. One lies on what
//! the last stream led to, on either side: the next builds on it, and no person's command turns that into a full copy.

use super::datasets::Held;
use super::volume::{Volume, Work};
use crate::error::Result;
use crate::model::{Guid, SnapshotInfo};

/// What our holds are called.
const TAG: &str = "flocker";
/// Most snapshots of one command: their names have to fit on a command line.
const MOST: usize = 512;

impl Volume {
    /// Lays a hold on a snapshot. Replication goes on without it.
    pub(crate) fn hold(&self, work: &mut Work<'_>, guid: &Guid) {
        let held = self.look(work).and_then(|now| {
            let (number, info) = now.anywhere(guid)?;
            if !now.held.is_kept(number, guid) {
                self.zfs("hold", &["hold", TAG, &self.full_name(number, &info)])?;
                self.assume(work, |now| now.held.keep(number, guid));
            }
            Ok(())
        });
        if let Err(error) = held {
            tracing::debug!(
                volume = %self.id, %error, "cannot place a hold on a stream's base snapshot"
            );
        }
    }

    /// Takes our holds from all snapshots but these and the newest that has one.
    pub(crate) fn release_older(&self, work: &mut Work<'_>, but: &[Guid]) -> Result<()> {
        let now = self.look(work)?;
        let mut kept: Vec<(u32, SnapshotInfo)> =
            now.held.kept().map(|(number, info)| (number, info.clone())).collect();
        kept.sort_by_key(|(_, info)| info.head);
        kept.pop();
        kept.retain(|(_, info)| !but.contains(&info.guid));
        let names = kept.iter().map(|(number, info)| self.full_name(*number, info));
        self.release(&names.collect::<Vec<_>>());
        Ok(())
    }

    /// Takes our holds from these snapshots. Others may lie there, which are a person's and stay.
    pub(crate) fn release(&self, names: &[String]) {
        for names in names.chunks(MOST) {
            let names = names.iter().map(String::as_str);
            let args: Vec<&str> = ["release", TAG].into_iter().chain(names).collect();
            if let Err(error) = self.zfs("release", &args) {
                tracing::debug!(volume = %self.id, %error, "cannot release some holds");
            }
        }
        if !names.is_empty() {
            self.forget();
        }
    }

    /// The full names of all snapshots on which a hold lies, ours and those that came with a clone.
    pub(crate) fn all_kept(&self, held: &Held) -> Vec<String> {
        let datasets = held.datasets.iter().flat_map(|(number, dataset)| {
            dataset.snapshots.iter().filter(|one| one.kept).map(move |one| (number, &one.name))
        });
        datasets.map(|(number, name)| format!("{}@{name}", self.dataset(*number))).collect()
    }
}
