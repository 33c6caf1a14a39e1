//! What the map says of ensembles: the services of a project that replicate one another. Pure.

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::ServiceSpec;

use super::lifecycle::{self, Phase, named};
use crate::agent::deploy::project::unit;

pub(crate) fn has_siblings(service: &ServiceSpec) -> bool {
    service.member.is_some() || service.options().member_of().is_some()
}

/// All members of a service's ensemble, or else of its set. The service is among them.
pub(crate) fn siblings<'a>(view: &'a MapView, service: &ServiceSpec) -> Vec<&'a ServiceSpec> {
    let name = service.options().member_of();
    let has_it = |project: &&flocker_gossip::model::ProjectSpec| {
        project.services.values().any(|it| it == unit(service))
    };
    let Some(project) = name.as_ref().and_then(|_| view.projects().map(|it| &it.spec).find(has_it))
    else {
        return service.member.as_ref().map(|it| named(view, &it.set)).unwrap_or_default();
    };
    let all = project.services.values().flat_map(|it| named(view, it));
    all.filter(|it| it.options().member_of() == name)
        .filter(|it| it.id == service.id || !was_setup(view, it))
        .collect()
}

/// A container that sets a cluster up can have its members' image and settings. It completes without having listened.
pub(crate) fn was_setup(view: &MapView, service: &ServiceSpec) -> bool {
    lifecycle::phase(view, service) == Phase::Exited(0)
        && lifecycle::may_be_worker(service)
        && lifecycle::listens(view, service) != Some(true)
}

/// The member of an ensemble that uses this volume.
pub(crate) fn member_with(view: &MapView, volume: VolumeId) -> Option<&ServiceSpec> {
    view.services_with(volume).map(|it| &it.spec).find(|it| it.options().member_of().is_some())
}

/// The annotation that names the node on which a replaced member must start without data.
pub(crate) fn emptying_key(service: &ServiceSpec) -> String {
    format!("start-empty/{}", service.id)
}

/// Each source has its own key, so that the order of two handovers does not depend on clocks.
fn handover_key(volume: VolumeId, source: StoreId) -> String {
    format!("handover/{volume}/{source}")
}

/// Stored before a member's lease is released. From then on only the target may run it, whoever restarts.
pub(crate) fn record_handover(
    volume: VolumeId,
    (source, epoch): (StoreId, Epoch),
    target: StoreId,
) -> Annotation {
    Annotation::set(
        handover_key(volume, source),
        postcard::to_stdvec(&(epoch, target)).unwrap_or_default(),
    )
}

/// The epoch under which a member's volume was last handed over, and the target, until a later master is announced.
pub(crate) fn handover(view: &MapView, volume: VolumeId) -> Option<(Epoch, StoreId)> {
    member_with(view, volume)?;
    let placement = view.placement(&volume)?;
    let records =
        placement.replicas.iter().filter_map(|it| view.annotation(&handover_key(volume, *it)));
    let newest = records.filter_map(|it| postcard::from_bytes::<(Epoch, StoreId)>(it).ok()).max();
    newest.filter(|(epoch, _)| *epoch >= placement.epoch)
}
