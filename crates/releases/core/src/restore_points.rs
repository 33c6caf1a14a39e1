//! The records of restore points: a snapshot of each of a project's volumes, from one instant if possible. Pure.

use flocker_base::{Name, StoreId, VolumeId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::ProjectSpec;
use flocker_plan::deploy::project::set_of;
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

pub mod exits;
pub mod pins;
pub mod retention;

use crate::annotations::RESTORE_POINT;
use crate::ran::Ran;

/// A node goes round this many keys of a project, so that a late removal does not hit a key's next point.
const SLOTS: u64 = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// Before a release.
    Release,
    /// Before a rollback or a restore.
    Rollback,
    Backup,
    Clone,
    #[default]
    #[serde(other)]
    Manual,
}

impl Cause {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Rollback => "rollback",
            Self::Backup => "backup",
            Self::Clone => "clone",
            Self::Manual => "manual",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// Orders a project's points. Two that were taken at once may share it.
    pub number: u64,
    pub name: String,
    pub taken: WallTime,
    pub by: String,
    pub cause: Cause,
    /// The release that was current.
    pub release: Option<u32>,
    /// What ran. Points of 0.4.0 do not say.
    #[serde(default)]
    pub ran: Option<Ran>,
    /// The longest pause of any volume's writers.
    pub pause_us: u64,
    pub volumes: Vec<PointVolume>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointVolume {
    pub id: VolumeId,
    pub name: Name,
    pub snapshot: Option<Guid>,
    /// The same with what its services saved when they [exited](exits). It has a record of its own.
    #[serde(skip)]
    pub after_exit: Option<Guid>,
    /// When the volume last had this state, as far as is known.
    pub taken: WallTime,
    /// Whether its master took the snapshot for this point. If not, it is the newest that a live node had.
    pub is_fresh: bool,
    /// Why it is not known to be from the common instant.
    pub fault: Option<String>,
}

impl PointVolume {
    /// The snapshots that can stand for it, the better one first.
    pub fn snapshots(&self) -> impl Iterator<Item = Guid> + use<> {
        self.after_exit.into_iter().chain(self.snapshot)
    }
}

impl RestorePoint {
    pub fn is_consistent(&self) -> bool {
        self.volumes.iter().all(|volume| volume.fault.is_none())
    }

    /// Why it is not consistent.
    pub fn reason(&self) -> Option<String> {
        let mut faults =
            self.volumes.iter().filter_map(|volume| Some((&volume.name, volume.fault.as_ref()?)));
        let (name, fault) = faults.next()?;
        Some(match faults.count() {
            0 => format!("volume {name}: {fault}"),
            more => format!("volume {name}: {fault} (and {more} more)"),
        })
    }

    pub fn volume(&self, id: VolumeId) -> Option<&PointVolume> {
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// Whether a user has named it, so that it is kept until it is removed.
    pub fn is_named(&self) -> bool {
        !is_generated(&self.name)
    }
}

pub fn generated_name(number: u64, [high, low, ..]: Guid) -> String {
    format!("point-{number}-{high:02x}{low:02x}")
}

pub fn is_generated(name: &str) -> bool {
    let parts = name.strip_prefix("point-").and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(number, random)| {
        number.parse::<u64>().is_ok()
            && random.len() == 4
            && u16::from_str_radix(random, 16).is_ok()
    })
}

/// The points of all projects, each with its key.
fn stored(view: &MapView) -> impl Iterator<Item = ((Name, String), RestorePoint)> {
    RESTORE_POINT.all(view).filter_map(|(key, point)| {
        let mut point = point?;
        exits::complete(view, &key, &mut point);
        Some((key, point))
    })
}

/// A project's points, newest first.
pub fn all(view: &MapView, project: &Name) -> Vec<RestorePoint> {
    let mut points = Vec::new();
    for (slot, point) in RESTORE_POINT.under(view, project) {
        let Some(mut point) = point.flatten() else { continue };
        exits::complete(view, &(project.clone(), slot), &mut point);
        points.push(point);
    }
    points.sort_by_key(|point| std::cmp::Reverse((point.number, point.taken)));
    points
}

pub fn find(view: &MapView, project: &Name, name: &str) -> Option<RestorePoint> {
    all(view, project).into_iter().find(|point| point.name == name)
}

/// A volume's snapshots that belong to points, with the points' names.
pub fn snapshots(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    let points = stored(view).map(|(_, point)| point);
    points.filter_map(|it| it.volume(volume)?.snapshots().next().map(|id| (it.name, id))).collect()
}

/// The changes that store a point, and remove those that it displaces or whose volumes were purged.
pub fn add(
    view: &MapView,
    project: &Name,
    point: &RestorePoint,
    author: StoreId,
    now: Option<WallTime>,
) -> Vec<Annotation> {
    let mut points = all(view, project);
    points.insert(0, point.clone());
    let undo = crate::undo_point(view, project);
    let expired = retention::expired(&points, undo.as_deref(), now);
    let mut changes = remove_if(view, |owner, old| {
        let is_purged = old.volumes.iter().all(|volume| view.is_volume_deleted(&volume.id));
        is_purged || (owner == project && expired.contains(&old.name.as_str()))
    });
    let free = (point.number % SLOTS..u64::MAX)
        .map(|slot| (project.clone(), format!("{author}/{slot}")))
        .find(|key| matches!(RESTORE_POINT.get(view, key), Ok(None | Some(None))));
    changes.extend(free.map(|key| RESTORE_POINT.set(&key, &Some(point.clone()))));
    changes
}

/// The changes that remove points, which are selected by their project and their record.
pub fn remove_if(
    view: &MapView,
    is_removed: impl Fn(&Name, &RestorePoint) -> bool,
) -> Vec<Annotation> {
    stored(view)
        .filter(|(key, point)| is_removed(&key.0, point))
        .map(|(key, _)| RESTORE_POINT.set(&key, &None))
        .collect()
}

/// The keys under which a project records a volume or its members, each with whether it is external.
pub fn keys_in<'a>(
    view: &MapView,
    project: &'a ProjectSpec,
    volume: &Name,
) -> Vec<(&'a Name, bool)> {
    // The volumes of a set's members are recorded under the set's.
    let is_recorded =
        || view.projects().any(|any| any.spec.volumes.values().any(|name| name == volume));
    let set = set_of(volume).filter(|set| project.volumes.values().any(|name| name == set));
    let is_member =
        |listed: VolumeId| view.services_with(listed).any(|user| user.spec.member.is_some());
    let set = set.filter(|set| {
        (view.volume_named(set).is_none() && !is_recorded())
            || view.volume_named(volume).is_some_and(|listed| is_member(listed.spec.id))
    });
    let is_external = |key: &Name| project.volume_details.get(key).is_some_and(|own| own.external);
    let keys =
        project.volumes.iter().filter(|(_, name)| *name == volume || Some(*name) == set.as_ref());
    keys.map(|(key, _)| (key, is_external(key))).collect()
}

/// The volumes that a project owns.
pub fn volumes_of(view: &MapView, project: &Name) -> Vec<VolumeId> {
    let Some(project) = view.project(project) else { return Vec::new() };
    let is_own = |name: &Name| {
        keys_in(view, &project.spec, name).iter().any(|(_, is_external)| !is_external)
    };
    let present = view.volumes().filter(|volume| volume.spec.policy.trash.is_none());
    present.filter(|volume| is_own(&volume.spec.name)).map(|volume| volume.spec.id).collect()
}

/// The members of one database that must start after the others, because their data may be older. Each comes with
/// whether its data is from the common instant, and with the time of that data.
pub fn late_members<K: Copy>(members: &[(K, bool, WallTime)]) -> Vec<K> {
    let newest = members.iter().map(|(_, is_common, taken)| (*is_common, *taken)).max();
    let late =
        members.iter().filter(|(_, is_common, taken)| !is_common && Some((false, *taken)) < newest);
    late.map(|(member, ..)| *member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_the_common_instant_start_first_or_else_the_newest() {
        let at = WallTime::from_millis;
        assert_eq!(
            late_members(&[('a', true, at(1)), ('b', true, at(2)), ('c', false, at(9))]),
            ['c']
        );
        assert_eq!(late_members(&[('a', false, at(1)), ('b', false, at(2))]), ['a']);
    }

    #[test]
    fn generated_names_are_told_from_those_of_users() {
        assert!(is_generated(&generated_name(7, [1; 16])));
        assert!(!["point-7", "point-a-0101", "point-7-test", "v2"].into_iter().any(is_generated));
    }
}
