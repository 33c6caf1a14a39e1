//! Says what this release will do differently with the map of a cluster that runs 0.5.0. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_manifest::RouteDraft;
use flocker_manifest::route::is_ssh;
use flocker_manifest::route::rules::{Rule, has_own_rule, url};
use flocker_model::{ProjectSpec, RestartPolicy, RouteKey, SecretUse, ServiceSpec};
use flocker_plan::deploy::key_of_member;
use flocker_plan::deploy::project::unit;
use flocker_protocol::upgrade::{Effects, ProjectFile, Question};
use flocker_records::annotations::STARTUP_REQUESTS;
use flocker_records::lifecycle::{self, tasks};
use flocker_records::singletons::needs_lease;
use flocker_records::view::sites_of;
use flocker_routes_core::sites::Inherited;

use crate::definitions::{Definitions, Route};
use crate::target::present;

/// The mode that 0.5.0 gave to a secret without `mode`.
const FORMER_MODE: u32 = 0o444;

/// The effects of the upgrade, and of deploying the question's files afterwards.
#[must_use]
pub fn effects(view: &MapView, question: &Question) -> Effects {
    let mut effects = Effects::default();
    let keys = view.routes().map(|listed| &listed.spec.key);
    effects.ssh_routes.extend(keys.filter(|key| is_ssh(key)).map(url));
    let services = view.services().filter(|service| loses_restarts(view, service));
    effects.tasks.extend(services.map(|service| service.name.to_string()));
    let singletons = view.services().filter(|service| needs_lease(view, service.id));
    effects.singletons.extend(singletons.map(|service| service.name.to_string()));
    let probed = STARTUP_REQUESTS.keys(view).filter_map(|id| view.service(&id));
    let unchecked =
        probed.filter(|it| it.engine.container().is_some_and(|own| own.check.is_none()));
    effects.probed.extend(unchecked.map(|service| service.name.to_string()));
    let mut added = BTreeSet::new();
    for project in view.projects().map(|listed| &listed.spec) {
        if project.cloned_from.is_some() {
            effects.clones.insert(project.name.to_string());
        }
        let deployed = present(view, &project.name);
        let file = question.files.iter().find(|file| file.name == project.name);
        compare(view, &deployed, file, &mut effects);
        let by_command = deployed.active_routes().filter(|route| !is_from_file(route));
        added.extend(by_command.map(|route| url(&route.spec.key)));
    }
    // A deployment takes over the routes that its file names.
    for draft in question.files.iter().flat_map(|file| &file.routes) {
        added.remove(&url(&draft.key));
    }
    effects.inheriting_routes = inheriting(view, &question.rules);
    effects.restricted_added_routes = restricted_once_added(view, &added);
    effects
}

/// Whether 0.5.0 restarted it after an error or an interruption, and this release does not.
fn loses_restarts(view: &MapView, service: &ServiceSpec) -> bool {
    tasks::is_task(view, service)
        || tasks::counts_runs(view, service)
        || (lifecycle::policy(view, service) == RestartPolicy::Unset
            && !lifecycle::takes_requests(view, service))
}

/// Whether it has several instances, which may end once it is deployed with this policy.
fn becomes_batch(view: &MapView, service: &ServiceSpec, policy: RestartPolicy) -> bool {
    let mut deployed = service.clone();
    if let Some(options) = deployed.engine.options_mut() {
        options.restart = policy;
    }
    (service.instances > 1 || service.member.is_some()) && tasks::may_end(view, &deployed)
}

fn is_from_file(route: &Route) -> bool {
    route.is_from_file || has_own_rule(&route.spec.key)
}

/// The addresses that inherit other restrictions than these rules give them.
fn inheriting(view: &MapView, former: &BTreeMap<String, Rule>) -> BTreeSet<String> {
    let sites = sites_of(view);
    let mut found = BTreeSet::new();
    for (address, target) in sites.in_force().0 {
        let address = address.to_string();
        let before = former.get(&address).cloned().unwrap_or_default();
        let changes = match (target.inherited, &target.rule) {
            (Some(_), Ok(rule)) => rule.restricted_like(&before) != *rule,
            (inherited, _) => inherited == Some(Inherited::FromAbove),
        };
        found.extend(changes.then_some(address));
    }
    found
}

/// The addresses that get restrictions once a deployment records that commands have added these routes.
fn restricted_once_added(view: &MapView, added: &BTreeSet<String>) -> BTreeSet<String> {
    let now = sites_of(view);
    let later = sites_of(view).with_added(added);
    let before = now.in_force();
    let after = later.in_force();
    let changed = after.0.iter().filter(|(address, target)| {
        target.inherited.is_some()
            && before.0.get(*address).is_none_or(|old| old.rule != target.rule)
    });
    changed.map(|(address, _)| address.to_string()).collect()
}

/// Adds what the next deployment of a project changes although its file has not changed.
fn compare(
    view: &MapView,
    deployed: &Definitions,
    file: Option<&ProjectFile>,
    effects: &mut Effects,
) {
    let mut files = crate::files::of_project(view, &deployed.project.name);
    if let Some(file) = file {
        files.record(None, file.secrets.keys().cloned().collect(), &file.disabled_services);
    }
    for service in deployed.specs() {
        let key = name_in_file(&deployed.project, service);
        let own = deployed.active_routes().filter(|route| route.service == service.name);
        let routes = own.filter(|route| is_from_file(route)).map(|route| &route.spec.key);
        // A file says nothing of the services that it leaves out, or that another file has.
        let Some(file) = file.filter(|file| file.secrets.contains_key(key) || !files.has(key))
        else {
            effects.not_compared.extend(routes.map(url));
            if service.secrets.iter().any(|secret| secret.mode == FORMER_MODE)
                || becomes_batch(view, service, RestartPolicy::Never)
            {
                effects.not_compared.insert(service.name.to_string());
            }
            continue;
        };
        let policy = file.restart_policies.get(key);
        if policy.is_some_and(|policy| becomes_batch(view, service, *policy)) {
            effects.tasks.insert(service.name.to_string());
        }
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
