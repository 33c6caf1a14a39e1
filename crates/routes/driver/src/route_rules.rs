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
use flocker_manifest::route::rules::{Address, Rules, inherits, is_extended, needs_rule, url};
use flocker_plan::deploy::{Existing, Plan};
use flocker_records::annotations::ROUTE_RULE;
use flocker_records::route_changes::{Authority, Reviewed, RouteChange};
use flocker_routes_core::sites::Sites;

/// Refuses a plan's routes, or adds the removal of those that they replace, and warnings. `is_added` tells the routes
/// that an operator has added, which stay when their host gets a restriction.
pub fn admit(
    cx: &Context,
    plan: &mut Plan,
    existing: &Existing,
    project: Option<&ProjectSpec>,
    is_added: &dyn Fn(&RouteKey) -> bool,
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
        let fits = deployed.get(&route.service).is_none_or(|(_, rules)| rules.fits(&route.key));
        let stays = fits || (!needs_rule(&route.key) && is_added(&route.key));
        !is_in_file(route) && (!stays || urls.contains(&url(&route.key)))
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
    for (service, rules) in deployed.values() {
        check_forward_auth(cx, &after, rules)?;
        let is_unfit = |own: &&&RouteSpec| own.service == service.id && !rules.fits(&own.key);
        if capabilities::require(cx, Capability::StoredRouteRules).is_err() {
            plan.shortfalls.extend(kept.iter().filter(is_unfit).map(|route| {
                format!("nodes of release 0.4 do not serve {} until they are upgraded", route.key)
            }));
        }
        let open = kept.iter().copied().filter(|route| !inherits(&route.key));
        let open = Vec::from_iter(open);
        plan.shortfalls.extend(bypasses(service, rules, &open, project, &cx.http_ports()));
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
    let urls = named(plan, ChangedRecord::Route);
    let authority = Authority::Deployment {
        services: services.iter().map(|own| own.name.clone()).collect(),
        urls: urls.iter().map(|name| name.trim_end_matches('/').to_owned()).collect(),
    };
    let change = RouteChange {
        services,
        written: plan.routes.iter().collect(),
        removed: replaced(plan, existing).collect(),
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

/// A warning for each way into a service that avoids the restrictions of its routes.
fn bypasses(
    service: &ServiceSpec,
    rules: &Rules,
    routes: &[&RouteSpec],
    project: Option<&ProjectSpec>,
    http_ports: &[u16],
) -> Vec<String> {
    let own = || routes.iter().filter(|route| route.service == service.id);
    let Some(first) = rules.restricted().next() else { return Vec::new() };
    let warning = |way: &str, restricted: Address<'_>| {
        format!("{way} reaches service {} without the access rules of {restricted}", service.name)
    };
    let mut warnings = Vec::new();
    let endpoints = project.and_then(|project| {
        project.endpoints.get(project.services.iter().find(|(_, name)| **name == service.name)?.0)
    });
    let ports = endpoints.into_iter().flat_map(|endpoints| &endpoints.ports);
    for port in ports.filter(|port| port.transport == Transport::Tcp) {
        let closed =
            format!("service {} has access rules, so {port} serves only its routes", service.name);
        let open = warning(&format!("the published port {port}"), first);
        warnings.push(if port.ports().all(|number| http_ports.contains(&number)) {
            closed
        } else if port.ports().contains(&443) {
            format!("{open}; if the nodes serve HTTPS on that port, it serves only routes instead")
        } else {
            open
        });
    }
    if service.options().network_mode == Some(NetworkMode::Host) {
        warnings.push(warning("the host's network", first));
    }
    for route in own() {
        let rule = rules.get(&route.key).cloned().unwrap_or_default();
        let exposed = rules.restricted().find(|restricted| {
            let Some(open) = Address::of(&route.key) else { return true };
            let exposes = |other| rule.exposes(open.path, other, restricted.path);
            let is_same_path =
                |other: Address<'_>| other == Address { path: restricted.path, ..open };
            open.host != restricted.host
                && rules.0.get(&restricted.to_string()).is_some_and(exposes)
                && !rules.restricted().any(is_same_path)
        });
        let way = format!("the route {}", url(&route.key));
        warnings.extend(exposed.map(|restricted| warning(&way, restricted)));
    }
    warnings
}
