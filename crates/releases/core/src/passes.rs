//! How far the map's ordinary records have been brought to a project's current release. Pure.
//!
//! Each node records its last pass. A finished release is applied again only if something turns up that the
//! pass did not know: a rival release, or another node's pass for an earlier one.

use std::collections::BTreeSet;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use serde::{Deserialize, Serialize};

use crate::annotations::RELEASE_PASS;
use crate::{Release, ReleaseId, headers, rivals, whole};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pass {
    /// A Lamport clock.
    count: u64,
    release: ReleaseId,
    rivals: Vec<ReleaseId>,
    /// The count of each node's last pass.
    seen: Vec<(StoreId, u64)>,
    work: Option<Work>,
}

/// What remains to be done for a release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// `None` stands for all of the project's records.
    pub left: Option<Left>,
    /// Whether the records may have values of another release.
    pub is_contested: bool,
    /// Whether the release was finished before, so that operators may have stopped or started services since.
    pub is_repeated: bool,
}

/// The records that a pass could not write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    pub services: BTreeSet<Name>,
    /// The volumes whose masters have not made an edit.
    pub volumes: BTreeSet<VolumeId>,
    /// The first obstacle.
    pub reason: String,
}

impl Work {
    pub fn has_service(&self, name: &Name) -> bool {
        self.left.as_ref().is_none_or(|left| left.services.contains(name))
    }

    pub fn has_volume(&self, id: VolumeId) -> bool {
        self.left.as_ref().is_none_or(|left| left.volumes.contains(&id))
    }
}

fn all(view: &MapView, project: &Name) -> Vec<(StoreId, Pass)> {
    RELEASE_PASS.under(view, project).filter_map(|(node, pass)| Some((node, pass?))).collect()
}

pub fn unfinished(view: &MapView, project: &Name) -> Option<Work> {
    let passes = all(view, project);
    // In the usual case the headers tell that nothing is left, and no body is read.
    work(&headers(view, project), &passes)?;
    work(&whole(view, project), &passes)
}

fn work(releases: &[Release], passes: &[(StoreId, Pass)]) -> Option<Work> {
    let current = releases.first()?.id;
    let own = passes.iter().map(|(_, pass)| pass).filter(|pass| pass.release == current);
    let Some(last) = own.max_by_key(|pass| (pass.count, pass.work.is_none())) else {
        return Some(Work { is_contested: rivals(releases).next().is_some(), ..Work::default() });
    };
    let is_known = |(node, pass): &(StoreId, Pass)| {
        pass.release == current
            || pass.release.number > current.number
            || last.seen.iter().any(|(other, count)| other == node && *count >= pass.count)
    };
    if passes.iter().all(is_known) && rivals(releases).all(|own| last.rivals.contains(&own.id)) {
        return last.work.clone();
    }
    let is_repeated = last.work.as_ref().is_none_or(|work| work.is_repeated);
    Some(Work { left: None, is_contested: true, is_repeated })
}

/// The record of a pass that began with this view, and has left this work.
pub fn record(
    view: &MapView,
    project: &Name,
    node: StoreId,
    release: ReleaseId,
    work: Option<Work>,
) -> Annotation {
    let seen: Vec<_> = all(view, project).iter().map(|(node, pass)| (*node, pass.count)).collect();
    let count = seen.iter().map(|(_, count)| count.saturating_add(1)).max().unwrap_or(1);
    let rivals = rivals(&whole(view, project)).map(|rival| rival.id).collect();
    RELEASE_PASS.set(&(project.clone(), node), &Pass { count, release, rivals, seen, work })
}
