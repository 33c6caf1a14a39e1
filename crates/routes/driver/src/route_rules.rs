//! Checks new HTTP and HTTPS routes against the cluster: its releases, and the hosts of other projects.

use std::collections::{BTreeMap, BTreeSet};

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_api::{ApiError, Change, ChangeKind, ChangedRecord, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{
    NetworkMode, ProjectSpec, RouteKey, RouteSpec, ServiceSpec, Transport,
};
use flocker_manifest::route::rules::{Address, Rules, inherits, is_extended, url};
use flocker_plan::deploy::{Existing, Plan};
use flocker_records::annotations::ROUTE_RULE;
use flocker_records::route_changes::{Authority, Reviewed, RouteChange};
use flocker_routes_core::sites::{InForce, Inherited, Sites, bypass_warning};

/// Refuses a plan's routes, or adds warnings and the removal of the routes that end. `earlier` are the routes that
/// the previous file had. Each of them ends unless the plan has it.
pub fn admit(
    cx: &Context,
    plan: &mut Plan,
    existing: &Existing,
    project: Option<&ProjectSpec>,
    earlier: &BTreeSet<RouteKey>,
) -> Result<(), ApiError> {
    let changes_rules = plan.services.iter().any(|new| {
        let old = existing.services.get(&new.name);
        let label = new.options().label(Rules::LABEL);
        label.is_some() && label != old.and_then(|old| old.options().label(Rules::LABEL))
    });
    if changes_rules || plan.routes.iter().any(|route| is_extended(&route.key)) {
        plan.shortfalls.extend(require_support(cx)?);
    }
    let names = named(plan, ChangedRecord::Service);
    let keys = named(plan, ChangedRecord::Route);
    let services = || existing.services.values().chain(&plan.services);
    let deployed = services().filter(|service| names.contains(service.name.as_str()));
    let deployed =
        BTreeMap::from_iter(deployed.map(|own| (own.id, (own, Rules::of(own.options())))));
    let mut routes = existing.routes.clone();
    routes.extend(plan.routes.iter().map(|route| (route.key.clone(), route.clone())));
    let is_in_file =
        |route: &&RouteSpec| !inherits(&route.key) && keys.contains(&route.key.to_string());
    let urls = BTreeSet::from_iter(routes.values().filter(is_in_file).map(|own| url(&own.key)));
    let (replaced, kept): (Vec<_>, Vec<_>) = routes.values().partition(|route| {
        // A member that leaves its set takes its routes along.
        let is_surplus = plan.surplus.iter().any(|member| member.id == route.service);
        let ends = earlier.contains(&route.key) && !is_surplus;
        !is_in_file(route) && (ends || urls.contains(&url(&route.key)))
    });

    let view = cx.map_view();
    let projects = || view.projects().map(|listed| &listed.spec).chain(project);
    let before = Sites::new(&mut existing.routes.values(), &mut services(), &mut projects())
        .with_stored(ROUTE_RULE.all(&view).collect());
    let after = Sites::new(&mut kept.iter().copied(), &mut services(), &mut projects());
    for route in routes.values().filter(is_in_file) {
        if deployed.get(&route.service).is_some_and(|(_, rules)| !rules.fits(&route.key)) {
            let text = format!("the agent cannot read the rules of {}", url(&route.key));
            return Err(ApiError::new(ErrorCode::BadManifest, text)
                .hint("deploy with the agent's release: see 'flocker version'"));
        }
        check(&before, &after, route)?;
    }
    let in_force = after.in_force();
    for (service, rules) in deployed.values() {
        check_forward_auth(cx, &after, rules)?;
        let is_unfit = |own: &&&RouteSpec| own.service == service.id && !rules.fits(&own.key);
        if capabilities::require(cx, Capability::StoredRouteRules).is_err() {
            plan.shortfalls.extend(kept.iter().filter(is_unfit).map(|route| {
                format!("nodes of release 0.4 do not serve {} until they are upgraded", route.key)
            }));
        }
        if let Some(first) = after.restrictions(service.id, &in_force).into_keys().next() {
            plan.shortfalls.extend(port_bypasses(service, first, project, &cx.http_ports()));
        }
    }
    if capabilities::require(cx, Capability::Keeping).is_err() {
        let name = project.map(|project| &project.name);
        plan.shortfalls.extend(open_on_earlier_nodes(&after, &in_force, name));
    }
    // An added route that the file takes over keeps its name.
    let replaced =
        Vec::from_iter(replaced.iter().filter(|own| !keys.contains(&own.key.to_string())));
    plan.changes.extend(replaced.iter().map(|route| Change {
        record: ChangedRecord::Route,
        name: route.key.to_string(),
        change: ChangeKind::Removed,
    }));
    Ok(())
}

/// A warning for each route of a project that inherits a restriction, which release 0.5 does not know.
fn open_on_earlier_nodes(
    sites: &Sites<'_>,
    in_force: &InForce<'_>,
    project: Option<&Name>,
) -> Vec<String> {
    let inheriting = in_force.0.iter().filter(|(_, target)| {
        target.inherited == Some(Inherited::FromAbove)
            && sites.project_of(target.service) == project
    });
    let warning = |address: &Address<'_>| {
        format!("nodes of release 0.5 serve {address} without the restrictions that it inherits")
    };
    inheriting.map(|(address, _)| warning(address)).collect()
}

/// The names of the records of this kind that a plan deploys, changed or not.
fn named(plan: &Plan, record: ChangedRecord) -> BTreeSet<String> {
    let changes = plan.changes.iter();
    let own = changes.filter(|own| own.record == record && own.change != ChangeKind::Removed);
    own.map(|change| change.name.clone()).collect()
}

/// Refuses rules that ask a service which does not exist, or which a node cannot ask.
fn check_forward_auth(cx: &Context, sites: &Sites<'_>, rules: &Rules) -> Result<(), ApiError> {
    for (url, rule) in &rules.0 {
        let Some(service) = rule.forward_auth.as_ref().map(|own| &own.service) else { continue };
        capabilities::require(cx, Capability::StoredRouteRules)?;
        if sites.service_named(service).is_none() {
            let text = format!(
                "the 'forward-auth' of {url} names service {service}, which does not exist"
            );
            return Err(ApiError::new(ErrorCode::BadManifest, text).hint(
                "deploy it first; 'flocker service ls' has the names of other projects' services",
            ));
        }
    }
    Ok(())
}

/// The existing routes that an admitted plan removes, or writes under another key.
pub fn replaced<'a>(plan: &'a Plan, existing: &'a Existing) -> impl Iterator<Item = &'a RouteSpec> {
    existing.routes.values().filter(|old| {
        let replaces = |new: &RouteSpec| new.key != old.key && url(&new.key) == url(&old.key);
        is_removed(&plan.changes, old) || plan.routes.iter().any(replaces)
    })
}

/// Reviews the admitted plan of a deployment without a project.
pub fn review_standalone(view: &MapView, plan: &Plan, existing: &Existing) -> Reviewed {
    let names = named(plan, ChangedRecord::Service);
    let services = existing.services.values().chain(&plan.services);
    let services = Vec::from_iter(services.filter(|own| names.contains(own.name.as_str())));
    let keys = named(plan, ChangedRecord::Route);
    let removed = Vec::from_iter(replaced(plan, existing));
    let is_deployed = |route: &&RouteSpec| services.iter().any(|own| own.id == route.service);
    let staying = existing.routes.values().filter(|route| !removed.contains(route));
    let from_file = BTreeMap::from_iter(
        staying
            .chain(&plan.routes)
            .filter(is_deployed)
            .map(|route| (url(&route.key), keys.contains(&route.key.to_string()))),
    );
    let authority = Authority::Deployment {
        services: services.iter().map(|own| own.name.clone()).collect(),
        urls: keys.iter().map(|name| name.trim_end_matches('/').to_owned()).collect(),
    };
    let change = RouteChange {
        services,
        written: plan.routes.iter().collect(),
        removed,
        from_file,
        ..RouteChange::new(authority)
    };
    change.review(view)
}

/// Whether [`admit`] has planned the removal of this route.
pub fn is_removed(changes: &[Change], route: &RouteSpec) -> bool {
    changes.iter().any(|own| {
        (own.record, own.change) == (ChangedRecord::Route, ChangeKind::Removed)
            && own.name == route.key.to_string()
    })
}

/// Fails if a node is too old for rules. Returns a warning for each node that cannot learn of them now.
pub fn require_support(cx: &Context) -> Result<Vec<String>, ApiError> {
    capabilities::require(cx, Capability::RouteRules)?;
    let (view, members) = (cx.map_view(), cx.members.borrow());
    let away = view.nodes().filter(|node| {
        !node.removed
            && members.nodes.get(&node.store).is_none_or(|own| own.liveness != Liveness::Live)
    });
    let warning = |name: &Name| {
        format!("node {name} is unreachable, and keeps its old routes and rules until it is back")
    };
    Ok(away.map(|node| warning(&node.name)).collect())
}

/// Refuses a route on another project's host, or with another certificate than its host's.
pub(crate) fn check(
    before: &Sites<'_>,
    after: &Sites<'_>,
    route: &RouteSpec,
) -> Result<(), ApiError> {
    let Some(address) = Address::of(&route.key) else { return Ok(()) };
    let refusal = |why: String| {
        ApiError::new(ErrorCode::BadManifest, format!("cannot route {address}: {why}"))
    };
    let project = after.project_of(route.service);
    if let Some(why) = before.obstacle(&route.key, project) {
        let share = project.map(|name| format!(", or add 'share-with: [{name}]' to that route"));
        return Err(refusal(why).hint(format!("use another host{}", share.unwrap_or_default())));
    }
    let mut others = after.on(address.host).iter().filter(|other| other.address != address);
    match others.find(|other| other.address.is_tls && other.spec.certificate != route.certificate) {
        Some(other) if address.is_tls => {
            Err(refusal(format!("{} does not use the same certificate", other.address))
                .hint("give all https:// routes of a host the same 'certificate'"))
        }
        _ => Ok(()),
    }
}

/// A warning for each port of a service that avoids the restrictions of its routes, of which `first` is one.
fn port_bypasses(
    service: &ServiceSpec,
    first: Address<'_>,
    project: Option<&ProjectSpec>,
    http_ports: &[u16],
) -> Vec<String> {
    let warning = |way: &str| bypass_warning(way, &service.name, first);
    let mut warnings = Vec::new();
    let endpoints = project.and_then(|project| {
        project.endpoints.get(project.services.iter().find(|(_, name)| **name == service.name)?.0)
    });
    let ports = endpoints.into_iter().flat_map(|endpoints| &endpoints.ports);
    for port in ports.filter(|port| port.transport == Transport::Tcp) {
        let closed =
            format!("service {} has access rules, so {port} serves only its routes", service.name);
        let open = warning(&format!("the published port {port}"));
        warnings.push(if port.ports().all(|number| http_ports.contains(&number)) {
            closed
        } else if port.ports().contains(&443) {
            format!("{open}; if the nodes serve HTTPS on that port, it serves only routes instead")
        } else {
            open
        });
    }
    if service.options().network_mode == Some(NetworkMode::Host) {
        warnings.push(warning("the host's network"));
    }
    warnings
}
