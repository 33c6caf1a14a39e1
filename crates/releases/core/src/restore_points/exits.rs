//! Adds to the restore point before a release what the previous version saves when the release stops it. Pure.
//!
//! A later snapshot takes the place of the point's only if the volume has not changed between the point and the
//! stop. A server that writes as it goes therefore keeps the common instant of all volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

use super::{Cause, RestorePoint, stored};
use crate::annotations::RESTORE_POINT_EXIT;
use crate::{current, projects};

/// After so long, the server's memory has too much that is newer than the release.
const MAX_DELAY: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The name of the point, which tells this record from that of an earlier point in the same slot.
    point: String,
    snapshot: Guid,
    /// The services whose previous versions have exited.
    services: BTreeSet<ServiceId>,
}

/// A stop whose result belongs to a restore point.
#[derive(Debug)]
pub struct Due {
    key: (VolumeId, (Name, String)),
    exit: Exit,
}

impl Due {
    /// `Some` if the current release of a project stops this service now, which has run since `started`.
    pub fn read(
        view: &MapView,
        volume: VolumeId,
        service: ServiceId,
        (started, now): (WallTime, WallTime),
    ) -> Option<Self> {
        let (project, name) = projects(view).into_iter().find_map(|project| {
            let release = current(view, &project).filter(|own| own.stops.contains(&service))?;
            let is_recent = now.saturating_since(release.created) < MAX_DELAY;
            Some((project, release.point.filter(|_| is_recent && started < release.created)?))
        })?;
        let (slot, point) =
            stored(view).find(|(slot, own)| slot.0 == project && own.name == name)?;
        let key = (volume, slot);
        let snapshot = point.volume(volume).filter(|own| own.is_fresh)?.snapshot?;
        let mut exit = record(view, &key, &name).unwrap_or(Exit {
            point: name,
            snapshot,
            services: BTreeSet::new(),
        });
        exit.services.insert(service).then_some(Self { key, exit })
    }

    /// The snapshot that must be the volume's state when the stop begins.
    pub const fn unchanged_since(&self) -> Guid {
        self.exit.snapshot
    }

    /// The changes that store the snapshot from after the exit, and remove the records of deleted volumes.
    pub fn store(self, view: &MapView, snapshot: Guid) -> Vec<Annotation> {
        let stale = RESTORE_POINT_EXIT.keys(view).filter(|key| view.is_volume_deleted(&key.0));
        let mut changes = Vec::from_iter(stale.map(|key| RESTORE_POINT_EXIT.remove(&key)));
        changes.push(RESTORE_POINT_EXIT.set(&self.key, &Exit { snapshot, ..self.exit }));
        changes
    }
}

fn record(view: &MapView, key: &(VolumeId, (Name, String)), point: &str) -> Option<Exit> {
    RESTORE_POINT_EXIT.readable(view, key).filter(|exit| exit.point == point)
}

/// Gives the volumes of the point in this slot their snapshots from after the exits.
pub(super) fn complete(view: &MapView, slot: &(Name, String), point: &mut RestorePoint) {
    for volume in point.volumes.iter_mut().filter(|_| point.cause == Cause::Release) {
        let exit = record(view, &(volume.id, slot.clone()), &point.name);
        volume.after_exit =
            exit.map(|exit| exit.snapshot).filter(|id| Some(*id) != volume.snapshot);
    }
}
