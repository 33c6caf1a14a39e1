//! What the map says of ensembles: the services of a project that replicate one another. Pure.

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{Failover, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;

use crate::annotations::HANDOVER;
use crate::lifecycle::{self, Phase, named};

pub fn has_siblings(service: &ServiceSpec) -> bool {
    service.member.is_some() || service.options().ensemble().is_some()
}

/// All members of a service's ensemble, or else of its set. The service is among them.
pub fn siblings<'a>(view: &'a MapView, service: &ServiceSpec) -> Vec<&'a ServiceSpec> {
    let name = service.options().ensemble();
    let has_it = |project: &&flocker_model::ProjectSpec| {
        project.services.values().any(|it| it == unit(service))
    };
    let Some(project) = name.as_ref().and_then(|_| view.projects().map(|it| &it.spec).find(has_it))
    else {
        return service.member.as_ref().map(|it| named(view, &it.set)).unwrap_or_default();
    };
    let all = project.services.values().flat_map(|it| named(view, it));
    all.filter(|it| it.options().ensemble() == name)
        .filter(|it| it.id == service.id || !was_setup(view, it))
        .collect()
}

/// A container that sets a cluster up can have its members' image and settings. It completes without having listened.
pub fn was_setup(view: &MapView, service: &ServiceSpec) -> bool {
    lifecycle::phase(view, service) == Phase::Exited(0)
        && lifecycle::may_be_worker(service)
        && lifecycle::listens(view, service) != Some(true)
}

/// The member of an ensemble that uses this volume.
pub fn member_with(view: &MapView, volume: VolumeId) -> Option<&ServiceSpec> {
    view.services_with(volume).map(|it| &it.spec).find(|it| it.options().ensemble().is_some())
}

/// Whether the volume's master is to be its only voter: it is a member's, and never fails over.
pub fn votes_alone(view: &MapView, volume: VolumeId) -> bool {
    view.volume(&volume).is_some_and(|listed| listed.policy.failover == Failover::Manual)
        && member_with(view, volume).is_some()
}

/// Stored before a member's lease is released. From then on only the target may run it, whoever restarts.
pub fn record_handover(
    volume: VolumeId,
    (source, epoch): (StoreId, Epoch),
    target: StoreId,
) -> Annotation {
    HANDOVER.set(&(volume, source), &(epoch, target))
}

/// The epoch under which a member's volume was last handed over, and the target, until a later master is announced.
pub fn handover(view: &MapView, volume: VolumeId) -> Option<(Epoch, StoreId)> {
    member_with(view, volume)?;
    let placement = view.placement(&volume)?;
    let sources = placement.replicas.iter();
    let newest = sources.filter_map(|node| HANDOVER.readable(view, &(volume, *node))).max();
    newest.filter(|(epoch, _)| *epoch >= placement.epoch)
}
