//! What the map says of ensembles: the services of a project that replicate one another. Pure.

use flocker_base::VolumeId;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use super::lifecycle::named;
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
    all.filter(|it| it.options().member_of() == name).collect()
}

/// The member of an ensemble that uses this volume.
pub(crate) fn member_with(view: &MapView, volume: VolumeId) -> Option<&ServiceSpec> {
    view.services_with(volume).map(|it| &it.spec).find(|it| it.options().member_of().is_some())
}

/// The annotation that names the node on which a replaced member must start without data.
pub(crate) fn emptying_key(service: &ServiceSpec) -> String {
    format!("start-empty/{}", service.id)
}
