//! The snapshots that have a name, and that retention therefore keeps. Pure.
//!
//! An update names a snapshot after the revision that it replaced. Users' names are annotations in the map.

use flocker_base::VolumeId;
use flocker_gossip::map::{Annotation, MapView};
use flocker_records::annotations::SNAPSHOT;
use flocker_records::updates;
use flocker_releases_core::restore_points;
use flocker_replicate::Guid;

pub fn set(volume: VolumeId, name: &str, snapshot: Guid) -> Annotation {
    SNAPSHOT.set(&(volume, name.to_owned()), &snapshot)
}

pub fn remove(volume: VolumeId, name: &str) -> Annotation {
    SNAPSHOT.remove(&(volume, name.to_owned()))
}

/// The names that users gave to the snapshots of any volume.
pub fn all_given(view: &MapView) -> impl Iterator<Item = (VolumeId, String, Guid)> {
    SNAPSHOT.all(view).map(|((volume, name), snapshot)| (volume, name, snapshot))
}

/// The names that users gave to the snapshots of one volume.
pub fn given(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    SNAPSHOT.under(view, &volume).filter_map(|(name, snapshot)| Some((name, snapshot?))).collect()
}

/// The snapshots that users have named, alone or in a restore point.
pub(crate) fn permanent(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    let mut of_points = restore_points::snapshots(view, volume);
    of_points.retain(|(name, _)| !restore_points::is_generated(name));
    [given(view, volume), of_points].concat()
}

/// All names of a volume's snapshots.
pub fn of(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    [given(view, volume), updates::snapshots(view, volume), restore_points::snapshots(view, volume)]
        .concat()
}
