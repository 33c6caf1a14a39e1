//! The snapshots that have a name, and that retention therefore keeps. Pure.
//!
//! An update names a snapshot after the revision that it replaced. Users' names are annotations in the map.

use flocker_base::VolumeId;
use flocker_gossip::map::{Annotation, MapView};
use flocker_replicate::Guid;

use super::updates;

const PREFIX: &str = "snapshot/";

fn key(volume: VolumeId, name: &str) -> String {
    format!("{PREFIX}{volume}/{name}")
}

pub(crate) fn set(volume: VolumeId, name: &str, snapshot: Guid) -> Annotation {
    Annotation::set(key(volume, name), snapshot.to_vec())
}

pub(crate) fn remove(volume: VolumeId, name: &str) -> Annotation {
    Annotation::remove(key(volume, name))
}

/// The names that users gave to the snapshots of any volume.
pub(crate) fn all_given(view: &MapView) -> impl Iterator<Item = (VolumeId, &str, Guid)> {
    view.annotations(PREFIX.to_owned()).filter_map(|(key, snapshot)| {
        let (volume, name) = key.split_once('/')?;
        Some((volume.parse().ok()?, name, snapshot.try_into().ok()?))
    })
}

/// The names that users gave to the snapshots of one volume.
pub(crate) fn given(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    let own = view.annotations(key(volume, ""));
    own.filter_map(|(name, snapshot)| Some((name.to_owned(), snapshot.try_into().ok()?))).collect()
}

/// All names of a volume's snapshots.
pub(crate) fn of(view: &MapView, volume: VolumeId) -> Vec<(String, Guid)> {
    [given(view, volume), updates::snapshots(view, volume)].concat()
}
