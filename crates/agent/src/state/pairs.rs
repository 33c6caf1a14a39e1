//! What the map says of pairs: ensembles that elect nothing, with a fixed primary and its read replicas. Pure.

use std::collections::BTreeMap;

use flocker_base::{ServiceId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_manifest::recognition::{Candidate, Survey};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use flocker_records::annotations::{PROMOTED_REPLICA, SNAPSHOT};
use flocker_records::{ensembles, lifecycle};

use super::snapshot_names;

/// Begins the name of a replica's snapshot that may have writes which the primary lacks.
pub const BEFORE_RESYNC: &str = "before-resync-";
/// A second name of such a snapshot, until `--from-replica` has copied that replica's data.
pub const UNFINISHED: &str = "before-resync-unfinished";

pub struct Pair<'a> {
    pub primary: &'a ServiceSpec,
    pub replicas: Vec<&'a ServiceSpec>,
}

impl<'a> Pair<'a> {
    /// The pair that a service belongs to, in either role.
    pub fn of(view: &'a MapView, service: &ServiceSpec) -> Option<Self> {
        service.options().ensemble()?;
        let mut replicas = ensembles::siblings(view, service);
        let labels = Vec::from_iter(replicas.iter().map(|member| member.options().fixed_primary()));
        let index = match labels.iter().position(|label| *label == Some(true)) {
            Some(index) => index,
            None if labels.contains(&Some(false)) => return None,
            None => recognized(view, &replicas)?,
        };
        Some(Self { primary: replicas.remove(index), replicas })
    }

    /// The pair whose primary uses this volume.
    pub fn with_primary_on(view: &'a MapView, volume: VolumeId) -> Option<Self> {
        let pair = Self::of(view, ensembles::member_with(view, volume)?)?;
        (pair.primary.volume_id() == Some(volume)).then_some(pair)
    }

    /// The replicas' volumes that have the name [`UNFINISHED`].
    pub fn unfinished(&self, view: &MapView) -> Vec<VolumeId> {
        let volumes = self.replicas.iter().filter_map(|replica| replica.volume_id());
        volumes.filter(|id| SNAPSHOT.contains(view, &(*id, UNFINISHED.to_owned()))).collect()
    }
}

/// The primary among members without a label, as release 0.3 deployed them.
fn recognized(view: &MapView, members: &[&ServiceSpec]) -> Option<usize> {
    #[derive(PartialEq, Eq, Hash)]
    struct Members(Vec<ServiceId>);

    // The members are the map's own definitions, so their ids stand for them.
    view.memoized(Members(members.iter().map(|member| member.id).collect()), || {
        let (all, own) = candidates(view, members)?;
        let primary = Survey::of(&all).fixed_primary(&Vec::from_iter(own.keys().copied()))?;
        own.get(&primary).copied()
    })
}

/// Whether nothing seems to elect in this member's ensemble, whose primary may be any instance of a set.
pub(crate) fn is_unelected(view: &MapView, member: &ServiceSpec) -> bool {
    let members = ensembles::siblings(view, member);
    members.iter().any(|one| one.member.is_some())
        && members.iter().all(|one| one.options().fixed_primary().is_none())
        && candidates(view, &members).is_some_and(|(all, own)| {
            Survey::of(&all).is_unelected_set(&Vec::from_iter(own.into_keys()))
        })
}

/// The project's services, and a map from indices in those to indices in `members`. `None` with a `primary` test.
fn candidates(
    view: &MapView,
    members: &[&ServiceSpec],
) -> Option<(Vec<Candidate>, BTreeMap<usize, usize>)> {
    let first = members.first().filter(|first| first.options().policy().primary.is_none())?;
    let project =
        view.projects().find(|project| project.services.values().any(|own| own == unit(first)))?;
    let candidates = project.services.iter().filter_map(|(key, name)| {
        let instances = lifecycle::named(view, name);
        let service = *instances.first()?;
        let settings = (&service.command[..], &service.environment);
        let container = service.engine.container()?;
        let index = members.iter().position(|member| member.id == service.id);
        Some((
            index,
            Candidate::of(project.endpoints.get(key)?, container, settings, instances.len()),
        ))
    });
    let (indices, all): (Vec<_>, Vec<_>) = candidates.unzip();
    let own = indices.into_iter().enumerate().filter_map(|(at, index)| Some((at, index?)));
    Some((all, own.collect()))
}

/// Whether its node has found that a read replica accepts writes.
pub fn is_promoted(view: &MapView, replica: &ServiceSpec) -> bool {
    PROMOTED_REPLICA.readable(view, &replica.id) == Some(true)
}

/// The names of a replica's [`BEFORE_RESYNC`] snapshots.
pub fn kept_snapshots(view: &MapView, volume: VolumeId) -> Vec<String> {
    let names = snapshot_names::given(view, volume).into_iter().map(|(name, _)| name);
    names.filter(|name| name.starts_with(BEFORE_RESYNC)).collect()
}

/// Whether this node has yet to apply a request to stop a member.
pub fn is_stop_pending(view: &MapView, member: &ServiceSpec) -> bool {
    member.options().ensemble().is_some()
        && view
            .pending()
            .filter(|(_, edit)| edit.refused.is_none())
            .filter_map(|(_, edit)| edit.amendment.wanted::<ServiceSpec>())
            .any(|wanted| wanted.id == member.id && wanted.stopped)
}
