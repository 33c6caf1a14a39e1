//! Finds what a project without services has left in the map, and what other projects still use. Pure.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_gossip::map::{Annotation, MapView};
use flocker_manifest::route::rules::{Address, Rules};
use flocker_model::{RouteKey, RouteSpec, SecretName, ServiceSpec};
use flocker_records::annotations::{ISOLATION_LIFTED, ROUTE_RULE, TAKEN_OVER, remove_about};
use flocker_records::projects;

use crate::annotations::{
    RELEASE, RELEASE_HELD, RELEASE_PART, RELEASE_PASS, RELEASE_REPORTED, RELEASE_UNFINISHED,
    RESTORE_POINT, RESTORE_POINT_EXIT,
};
use crate::definitions::Definitions;
use crate::{running, whole};

/// What services and routes refer to, by cluster-wide names.
#[derive(Debug, Default)]
pub struct References {
    pub volumes: BTreeSet<Name>,
    pub secrets: BTreeSet<SecretName>,
    pub hosts: BTreeSet<String>,
}

impl References {
    /// Those of all existing services and routes, and of what the other projects last ran. A project that is down
    /// needs its data when it returns.
    pub fn of_others(view: &MapView, project: &Name) -> Self {
        let mut found = Self::default();
        for service in view.services() {
            found.add_service(view, &service.spec);
        }
        for route in view.routes() {
            found.add_route(&route.spec);
        }
        for other in view.projects().filter(|other| other.name != *project) {
            for definitions in last_definitions(view, &other.name) {
                found.add(view, &definitions);
            }
        }
        found
    }

    /// Those of all releases of a project.
    pub fn of_releases(view: &MapView, project: &Name) -> Self {
        let mut found = Self::default();
        for definitions in released(view, project) {
            found.add(view, &definitions);
        }
        found
    }

    fn add(&mut self, view: &MapView, definitions: &Definitions) {
        for service in definitions.specs() {
            self.add_service(view, service);
        }
        for route in definitions.routes.values() {
            self.add_route(&route.spec);
        }
    }

    fn add_service(&mut self, view: &MapView, service: &ServiceSpec) {
        let volume = service.volume_id().and_then(|id| view.volume(&id));
        self.volumes.extend(volume.map(|volume| volume.spec.name.clone()));
        self.secrets.extend(service.secrets.iter().map(|used| used.secret.clone()));
        self.secrets.extend(Rules::secrets(service.options()));
    }

    fn add_route(&mut self, route: &RouteSpec) {
        self.secrets.extend(route.certificate.clone());
        self.hosts.extend(host(&route.key));
    }
}

pub(crate) fn host(key: &RouteKey) -> Option<String> {
    Address::of(key).map(|address| address.host.to_owned())
}

/// What a project has now, and what it ran before a `down`. Only the former has the routes that were added last.
pub(crate) fn last_definitions(view: &MapView, project: &Name) -> Vec<Definitions> {
    let all = whole(view, project);
    let number = running(view, project);
    let ran = all.iter().find(|own| Some(own.id.number) == number);
    let releases = all.first().into_iter().chain(ran);
    releases.filter_map(|release| Some(release.body(view, project)?.definitions)).collect()
}

pub(crate) fn released(view: &MapView, project: &Name) -> Vec<Definitions> {
    let releases = whole(view, project).into_iter();
    releases.filter_map(|release| Some(release.body(view, project)?.definitions)).collect()
}

/// The URLs of a project's closed paths, each with whether its host is one of these. Without its rule, the
/// requests for such a path would reach another project's route.
pub fn closed_paths(
    view: &MapView,
    project: &Name,
    hosts: &BTreeSet<String>,
) -> Vec<(String, bool)> {
    let own = ROUTE_RULE.all(view).filter(|(_, rule)| rule.project.as_ref() == Some(project));
    own.map(|(url, _)| {
        let key = flocker_manifest::route::parse(&url).ok();
        let is_shared = key.as_ref().and_then(host).is_some_and(|host| hosts.contains(&host));
        (url, is_shared)
    })
    .collect()
}

/// The changes that remove a project's releases and restore points, and all that is stored about its former services.
pub fn forget_past(view: &MapView, project: &Name) -> Vec<Annotation> {
    let mut changes = vec![
        RELEASE_HELD.remove(project),
        RELEASE_REPORTED.remove(project),
        RELEASE_UNFINISHED.remove(project),
    ];
    changes.extend(RELEASE.remove_under(view, project));
    changes.extend(RELEASE_PART.remove_under(view, project));
    changes.extend(RELEASE_PASS.remove_under(view, project));
    changes.extend(RESTORE_POINT.remove_under(view, project));
    let exits = RESTORE_POINT_EXIT.keys(view).filter(|(_, (owner, _))| owner == project);
    changes.extend(exits.map(|key| RESTORE_POINT_EXIT.remove(&key)));

    let all = released(view, project);
    let ids = all.iter().flat_map(Definitions::specs).map(|service| service.id);
    let gone = ids.filter(|id| view.service(id).is_none());
    changes.extend(remove_about(view, gone));
    changes
}

/// The changes that go with the deletion of a project's record.
pub fn forget_record(view: &MapView, project: &Name) -> Vec<Annotation> {
    let mut changes = Vec::from(projects::forget(project));
    changes.push(TAKEN_OVER.remove(project));
    changes.extend(ISOLATION_LIFTED.remove_under(view, &project.to_string()));
    changes
}
