//! Says what this release will do differently with the map of a cluster that runs 0.5.0. Pure.

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_manifest::RouteDraft;
use flocker_manifest::route::{self, rules::url};
use flocker_model::{ProjectSpec, RouteKey, SecretUse, ServiceSpec};
use flocker_plan::deploy::key_of_member;
use flocker_plan::deploy::project::unit;
use flocker_protocol::upgrade::{Effects, ProjectFile};

use crate::definitions::Definitions;
use crate::target::present;

/// The mode that 0.5.0 gave to a secret without `mode`.
const FORMER_MODE: u32 = 0o444;

/// The effects of the upgrade, and of deploying these files afterwards.
#[must_use]
pub fn effects(view: &MapView, files: &[ProjectFile]) -> Effects {
    let mut effects = Effects::default();
    let keys = view.routes().map(|listed| &listed.spec.key);
    effects.ssh_routes.extend(keys.filter(|key| route::is_ssh(key)).map(url));
    for project in view.projects().map(|listed| &listed.spec) {
        if project.cloned_from.is_some() {
            effects.clones.insert(project.name.to_string());
        }
        let file = files.iter().find(|file| file.name == project.name);
        compare(&present(view, &project.name), file, &mut effects);
    }
    effects
}

/// Adds what the next deployment of a project changes although its file has not changed.
fn compare(deployed: &Definitions, file: Option<&ProjectFile>, effects: &mut Effects) {
    for service in deployed.specs() {
        let key = name_in_file(&deployed.project, service);
        let own = deployed.active_routes().filter(|route| route.service == service.name);
        let routes = own.filter(|route| route.is_from_file).map(|route| &route.spec.key);
        let Some(file) = file.filter(|file| !file.disabled_services.contains(key)) else {
            effects.not_compared.extend(routes.map(url));
            if service.secrets.iter().any(|secret| secret.mode == FORMER_MODE) {
                effects.not_compared.insert(service.name.to_string());
            }
            continue;
        };
        let is_deleted =
            |route: &&RouteKey| !file.routes.iter().any(|draft| gives(draft, key, service, route));
        effects.deleted_routes.extend(routes.filter(is_deleted).map(url));
        let mut wanted = file.secrets.get(key).into_iter().flatten();
        if wanted.any(|new| service.secrets.iter().any(|old| changes_access(old, new))) {
            effects.services_with_other_secrets.insert(service.name.to_string());
        }
    }
}

fn name_in_file<'a>(project: &'a ProjectSpec, service: &'a ServiceSpec) -> &'a Name {
    let name = unit(service);
    project.services.iter().find(|(_, own)| *own == name).map_or(name, |(key, _)| key)
}

/// Whether a route of the file stands for this route of a service, whose name in the file is `key`.
fn gives(draft: &RouteDraft, key: &Name, service: &ServiceSpec, route: &RouteKey) -> bool {
    match &service.member {
        Some(member) if draft.service == *key => {
            key_of_member(&draft.key, &service.name, member.number).as_ref() == Some(route)
        }
        _ => url(&draft.key) == url(route),
    }
}

fn changes_access(old: &SecretUse, new: &SecretUse) -> bool {
    old.target == new.target && (old.uid, old.gid, old.mode) != (new.uid, new.gid, new.mode)
}
