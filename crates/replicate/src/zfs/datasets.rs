//! The datasets and snapshots of a volume, parsed from one listing, and how they descend from each
//! other.
//!
//! A volume is a dataset that is never mounted, and in it numbered datasets with the snapshots.
//! Where a snapshot lies says nothing about whether it is on the main line (`record.rs` does):
//! ZFS moves snapshots between a dataset and its clone, and a stream is taken in only on top of a
//! dataset's newest snapshot.

use std::collections::BTreeMap;

use flocker_base::VolumeId;

use super::name;
use crate::model::{Guid, SnapshotInfo};

/// The datasets of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) datasets: BTreeMap<u32, Dataset>,
}

/// One numbered dataset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dataset {
    /// The snapshot of which it began as a clone.
    pub(crate) origin: Option<String>,
    /// Its content is encrypted on the disk.
    pub(crate) encrypted: bool,
    /// Oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
}

/// One snapshot, ours or a person's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// The part of its name behind the '@'.
    pub(crate) name: String,
    /// `None` if it is not one of the volume's own, or is leaving.
    pub(crate) info: Option<SnapshotInfo>,
    /// It goes as soon as no clone needs it.
    pub(crate) leaving: bool,
    /// Someone, we perhaps, forbade its destruction.
    pub(crate) kept: bool,
}

impl Held {
    /// The columns that [`Held::read`] takes.
    pub(crate) const COLUMNS: &str = "name,origin,defer_destroy,userrefs";
    /// One more, where ZFS knows encryption.
    pub(crate) const ENCRYPTION: &str = ",encryption";

    /// Reads what `zfs list -H` prints of the volume that lies in the dataset `root`.
    pub(crate) fn read(root: &str, volume: VolumeId, listing: &str) -> Result<Self, String> {
        let mut held = Self::default();
        for line in listing.lines() {
            let columns: Vec<&str> = line.split('\t').collect();
            let (full, origin, leaving, holds, encryption) = match columns[..] {
                [full, origin, leaving, holds] => (full, origin, leaving, holds, "off"),
                [full, origin, leaving, holds, encryption] => {
                    (full, origin, leaving, holds, encryption)
                }
                _ => return Err(format!("expected 4 columns in a line but got {}", columns.len())),
            };
            let (dataset, snapshot) = match full.split_once('@') {
                Some((dataset, snapshot)) => (dataset, Some(snapshot)),
                None => (full, None),
            };
            let Some(number) = number_in(root, dataset) else { continue };
            let dataset = held.datasets.entry(number).or_default();
            match snapshot {
                None => {
                    dataset.origin = (origin != "-").then(|| origin.to_owned());
                    dataset.encrypted = !matches!(encryption, "off" | "-");
                }
                Some(name) => {
                    let leaving = leaving == "on";
                    let info = name::read_snapshot(volume, name).filter(|_| !leaving);
                    let kept = !matches!(holds, "0" | "-");
                    dataset.snapshots.push(Snapshot { name: name.to_owned(), info, leaving, kept });
                }
            }
        }
        Ok(held)
    }

    /// Every snapshot of the volume's own, with its dataset.
    pub(crate) fn all(&self) -> impl Iterator<Item = (u32, &SnapshotInfo)> {
        self.datasets.iter().flat_map(|(number, dataset)| {
            dataset.snapshots.iter().filter_map(|one| Some((*number, one.info.as_ref()?)))
        })
    }

    /// Those of them on which a hold lies.
    pub(crate) fn kept(&self) -> impl Iterator<Item = (u32, &SnapshotInfo)> {
        self.datasets.iter().flat_map(|(number, dataset)| {
            let kept = dataset.snapshots.iter().filter(|one| one.kept);
            kept.filter_map(|one| Some((*number, one.info.as_ref()?)))
        })
    }

    /// Whether a hold lies on this snapshot.
    pub(crate) fn is_kept(&self, number: u32, guid: &Guid) -> bool {
        self.kept().any(|(at, info)| at == number && info.guid == *guid)
    }

    /// Takes note of a hold.
    pub(crate) fn keep(&mut self, number: u32, guid: &Guid) {
        let Some(dataset) = self.datasets.get_mut(&number) else { return };
        let is_it = |one: &&mut Snapshot| one.info.as_ref().is_some_and(|info| info.guid == *guid);
        if let Some(snapshot) = dataset.snapshots.iter_mut().find(is_it) {
            snapshot.kept = true;
        }
    }

    /// The dataset that holds this snapshot.
    pub(crate) fn find(&self, guid: &Guid) -> Option<(u32, &SnapshotInfo)> {
        self.all().find(|(_, info)| info.guid == *guid)
    }

    /// A number that no dataset has.
    pub(crate) fn unused(&self) -> u32 {
        self.datasets.last_key_value().map_or(0, |(number, _)| number + 1)
    }

    /// Whether this snapshot is the newest that lies in the dataset, those of others included.
    pub(crate) fn is_tip(&self, number: u32, guid: &Guid) -> bool {
        let tip = self.datasets.get(&number).and_then(|dataset| dataset.snapshots.last());
        tip.and_then(|tip| tip.info.as_ref()).is_some_and(|info| info.guid == *guid)
    }

    /// The newest snapshot from which the dataset's live content goes on.
    pub(crate) fn base_of(&self, root: &str, number: u32) -> Option<&SnapshotInfo> {
        self.ancestry(root, number, None).first().map(|(_, info)| *info)
    }

    /// The snapshots that this one builds on, itself first, then ever older ones, with where they
    /// lie. ZFS makes an incremental stream only between two of these.
    pub(crate) fn ancestors(&self, root: &str, guid: &Guid) -> Vec<(u32, &SnapshotInfo)> {
        let Some((number, _)) = self.find(guid) else { return Vec::new() };
        let mut chain = self.ancestry(root, number, None);
        let from = chain.iter().position(|(_, info)| info.guid == *guid).unwrap_or(chain.len());
        chain.drain(..from);
        chain
    }

    /// The snapshots in a dataset up to the one of this name, newest first, and those before its
    /// origin, and so on.
    fn ancestry(&self, root: &str, number: u32, upto: Option<&str>) -> Vec<(u32, &SnapshotInfo)> {
        let mut chain = Vec::new();
        let mut next = Some((number, upto));
        // Each dataset once: a listing that was read while ZFS changed may lead in a circle.
        for _dataset in 0..=self.datasets.len() {
            let Some((number, upto)) = next.take() else { break };
            let Some(dataset) = self.datasets.get(&number) else { break };
            let last = match upto {
                Some(name) => dataset.snapshots.iter().position(|one| one.name == name),
                None => dataset.snapshots.len().checked_sub(1),
            };
            let upto = last.map_or(0, |last| last + 1);
            let before = dataset.snapshots[..upto].iter().rev();
            chain.extend(before.filter_map(|one| Some((number, one.info.as_ref()?))));
            next = dataset.origin.as_deref().and_then(|origin| {
                let (dataset, name) = origin.split_once('@')?;
                Some((number_in(root, dataset)?, Some(name)))
            });
        }
        chain
    }

    /// Adds what was just taken or received.
    pub(crate) fn push(&mut self, number: u32, info: SnapshotInfo) {
        let name = name::of_snapshot(&info);
        let snapshot = Snapshot { name, info: Some(info), leaving: false, kept: false };
        self.datasets.entry(number).or_default().snapshots.push(snapshot);
    }
}

/// The number of a dataset of the volume. Others in it are folders that people look at.
fn number_in(root: &str, dataset: &str) -> Option<u32> {
    let number = dataset.strip_prefix(root)?.strip_prefix('/')?;
    number.parse().ok().filter(|parsed: &u32| parsed.to_string() == number)
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head, WallTime};

    use super::*;

    const V: VolumeId = VolumeId::from_bytes([7; 16]);

    fn info(number: u8) -> SnapshotInfo {
        SnapshotInfo {
            volume: V,
            head: Head::new(Epoch::new(0, 1), u64::from(number)),
            guid: [number; 16],
            parent: None,
            taken_at: WallTime::from_millis(1),
            bytes: 1,
            files: 1,
        }
    }

    fn at(number: u8) -> String {
        name::of_snapshot(&info(number))
    }

    fn held() -> Held {
        let listing = [
            "t/v\t-\t-\t-".to_owned(),
            "t/v/0\t-\t-\t-".to_owned(),
            format!("t/v/0@{}\t-\toff\t0", at(1)),
            format!("t/v/0@{}\t-\ton\t0", at(2)),
            format!("t/v/0@{}\t-\toff\t1", at(3)),
            "t/v/0@daily\t-\toff\t0".to_owned(),
            format!("t/v/1\tt/v/0@{}\t-\t-\taes-256-gcm", at(3)),
            format!("t/v/1@{}\t-\toff\t0\taes-256-gcm", at(4)),
            format!("t/v/look-1\tt/v/0@{}\t-\t-", at(3)),
        ];
        Held::read("t/v", V, &listing.join("\n")).expect("reads")
    }

    fn guids(chain: &[(u32, &SnapshotInfo)]) -> Vec<(u32, u8)> {
        chain.iter().map(|(number, info)| (*number, info.guid[0])).collect()
    }

    #[test]
    fn a_clone_descends_from_its_origin() {
        let held = held();
        assert_eq!(guids(&held.ancestors("t/v", &[4; 16])), [(1, 4), (0, 3), (0, 1)]);
        assert_eq!(guids(&held.ancestors("t/v", &[3; 16])), [(0, 3), (0, 1)]);
        assert!(held.ancestors("t/v", &[2; 16]).is_empty(), "it is leaving");
        assert_eq!(held.base_of("t/v", 1).map(|info| info.guid), Some([4; 16]));
        assert_eq!(held.unused(), 2);
    }

    #[test]
    fn a_persons_snapshot_is_in_the_way_and_not_ours() {
        let held = held();
        assert!(!held.is_tip(0, &[3; 16]), "another came after it");
        assert!(held.is_tip(1, &[4; 16]));
        assert_eq!(held.all().count(), 3);
        let kept = held.datasets[&0].snapshots.iter().map(|one| one.kept);
        assert_eq!(kept.collect::<Vec<_>>(), [false, false, true, false]);
        assert!(held.datasets[&1].encrypted && !held.datasets[&0].encrypted);
    }

    #[test]
    fn an_odd_listing_is_refused() {
        assert!(Held::read("t/v", V, "t/v/0").is_err());
        assert!(Held::read("t/v", V, "t/v/0\t-\t-\t-\t-\t-").is_err());
        let circle =
            "t/v/0\tt/v/1@x\t-\t-\nt/v/1\tt/v/0@x\t-\t-\nt/v/0@x\t-\t-\t-\nt/v/1@x\t-\t-\t-";
        let held = Held::read("t/v", V, circle).expect("reads");
        assert_eq!(held.base_of("t/v", 0), None, "and it comes to an end");
    }
}
