//! What a deployment would write, and how that differs from what exists.

use std::collections::{BTreeMap, BTreeSet};

use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::colocation::Deploying;
use flocker_agent::context::lookup;
use flocker_agent::context::nodes::old_node;
use flocker_agent::secrets;
use flocker_agent::service::startup;
use flocker_api::{
    ApiError, Change, ChangeKind, ChangedRecord, FieldChange, PlanReply, PlannedChange,
};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{RouteKey, RouteSpec, ServiceSpec};
use flocker_manifest::route::rules::has_own_rule;
use flocker_manifest::{Deployment, route};
use flocker_plan::deploy::project::unit;
use flocker_plan::deploy::{self, Existing, Plan};
use flocker_plan::model::Decode as _;
use flocker_records::view::{is_from_file, networks_of};
use flocker_releases_core::spec_diff::{changes, of_links, of_route, of_service, of_volume};
use flocker_releases_core::target::present;
use flocker_routes::route_rules;

use crate::context::ReleaseContext;
use crate::deployment::existing;
use crate::deployment::rules::{self, Rules};

/// The records that a deployment has to write, and those that exist.
pub fn plan_records(
    cx: &ReleaseContext,
    deployment: &Deployment,
    rules: &Rules,
    project: Option<Deploying<'_>>,
) -> Result<(Plan, Existing), ApiError> {
    lookup::require_member(cx)?;
    let mut deployment = deployment.clone();
    if let Some(node) = old_node(cx) {
        deploy::naming::drop_all(&mut deployment);
        deploy::project::check_version(&deployment, Some(&node))?;
    }
    let existing = existing(cx);
    let now = cx.clock.wall();
    let view = cx.map_view();
    let older = view.nodes().find(|node| !node.removed && lacks(cx, node.store, Capability::Pairs));
    let dropped = older.map(|node| deploy::project::drop_roles(&mut deployment, &node.name));
    let taken = deploy::naming::drop_taken(&mut deployment, &existing);
    let earlier = earlier_routes(&view, &deployment, &existing, project);
    // A route that ends leaves its port to another protocol.
    let mut remaining = existing.clone();
    remaining.routes.retain(|key, _| {
        let wanted = deployment.routes.iter().map(|draft| &draft.key);
        !earlier.contains(key) || route::contested(key, wanted).is_none()
    });
    let plan_of = |deployment: &Deployment| {
        let placer = rules::placer(cx, deployment, rules, project.as_slice())?;
        deploy::plan_with(deployment, &remaining, placer, now, || cx.random10())
    };
    let mut plan = plan_of(&deployment)?;
    let is_new = |old: &ServiceSpec, name: &str| networks_of(&view).lacks_alias(old.id, name);
    let postponed = deploy::naming::postpone(&mut deployment, &plan.services, &existing, &is_new);
    if !postponed.is_empty() {
        plan = plan_of(&deployment)?;
    }
    plan.shortfalls.extend([taken, postponed].concat());
    plan.shortfalls.extend(dropped.unwrap_or_default());
    let mut nodes = view.nodes().filter(|node| !node.removed);
    if let Some(old) = nodes.find(|node| lacks(cx, node.store, Capability::Policies)) {
        plan.drop_baselines(&existing, &old.name);
    }
    let record = project.map(|(record, _)| record);
    route_rules::admit(cx, &mut plan, &existing, record, &earlier)?;
    if project.is_none() {
        let warnings = route_rules::review_standalone(&view, &plan, &existing).warnings;
        plan.shortfalls.extend(warnings);
    }
    plan.shortfalls.extend(slow_starts(cx, &deployment, &plan, &existing));
    Ok((plan, existing))
}

/// The routes that earlier files gave to the services of a deployment, or to services that its file no longer has.
fn earlier_routes(
    view: &MapView,
    deployment: &Deployment,
    existing: &Existing,
    project: Option<Deploying<'_>>,
) -> BTreeSet<RouteKey> {
    let mut units = BTreeSet::from_iter(deployment.services.iter().map(|own| &own.name));
    // `flocker run` decides nothing about other services.
    let is_run = deployment.services.iter().any(|own| own.engine.options().setup().on_demand);
    if let Some((record, history)) = project.filter(|_| !is_run) {
        let orphans = record.services.iter().filter(|(key, _)| history.is_deleted(key));
        units.extend(orphans.map(|(_, name)| name));
    }
    let services = existing.services.values().filter(|service| units.contains(unit(service)));
    let services = BTreeSet::from_iter(services.map(|service| service.id));
    let known = project.map(|(record, _)| present(view, &record.name).routes).unwrap_or_default();
    let is_earlier = |route: &&RouteSpec| {
        let released = known.get(&route.key.to_string()).is_some_and(|own| own.is_from_file);
        let is_of_file =
            has_own_rule(&route.key) || is_from_file(view, &route.key).unwrap_or(released);
        is_of_file && services.contains(&route.service)
    };
    existing.routes.values().filter(is_earlier).map(|route| route.key.clone()).collect()
}

/// Warns of the services that the plan restarts, and whose requests are likely to fail meanwhile.
fn slow_starts(
    cx: &ReleaseContext,
    deployment: &Deployment,
    plan: &Plan,
    existing: &Existing,
) -> Vec<String> {
    let is_restarted = |old: &ServiceSpec| {
        let is_redefined = plan.services.iter().any(|new| new.id == old.id)
            && !plan.policy_only(existing).contains(old.name.as_str());
        is_redefined
            || secrets::deployed(cx, deployment).is_ok_and(|(changed, _)| {
                changed.iter().any(|new| old.secrets.iter().any(|own| own.secret == new.name))
            })
    };
    let warning = |old| startup::slow_start(cx, old).filter(|_| is_restarted(old));
    existing.services.values().filter_map(warning).collect()
}

/// What the deployment would do now.
pub fn plan(
    cx: &ReleaseContext,
    deployment: &Deployment,
    rules: &Rules,
    project: Option<Deploying<'_>>,
) -> Result<PlanReply, ApiError> {
    let (plan, existing) = plan_records(cx, deployment, rules, project)?;
    let (_, secrets) = secrets::deployed(cx, deployment)?;
    let places = |stores: &[StoreId]| {
        let names: Vec<String> = stores.iter().map(|it| cx.name_of(*it).to_string()).collect();
        names.join(", ")
    };
    let ruled = rules::rule_changes(cx, (deployment, rules), &plan.services);
    let mut reply = compared(&existing, plan, places);
    for line in &mut reply.changes {
        let own = ruled.iter().find(|it| it.amend((line.record, &line.name), &mut line.change));
        line.fields.extend(own.map(|it| it.field.clone()));
    }
    let planned = secrets.into_iter().map(|Change { record, name, change }| PlannedChange {
        record,
        name,
        change,
        fields: Vec::new(),
    });
    reply.changes.splice(0..0, planned);
    Ok(reply)
}

/// Compares what there is with what would be.
fn compared(existing: &Existing, plan: Plan, places: impl Fn(&[StoreId]) -> String) -> PlanReply {
    let volumes = existing.volumes.values().chain(&plan.volumes);
    let volumes: BTreeMap<VolumeId, &Name> = volumes.map(|it| (it.id, &it.name)).collect();
    let volume_of = |service: &ServiceSpec| {
        let name = service.volume_id().and_then(|id| volumes.get(&id));
        name.map_or("?", |name| name.as_str())
    };
    let services = existing.services.values().chain(&plan.services);
    let services: BTreeMap<_, &Name> = services.map(|it| (it.id, &it.name)).collect();
    let leads_to = |service| services.get(&service).map(|name| name.to_string());
    let mut fields: BTreeMap<(u8, String), Vec<FieldChange>> = BTreeMap::new();
    for new in &plan.volumes {
        let old = existing.volumes.get(&new.name);
        let before = old.map(|old| of_volume(&old.policy)).unwrap_or_default();
        let mut differs = changes(&before, &of_volume(&new.policy));
        if old.is_none() {
            let after = Some(places(&new.birth.replicas));
            differs.push(FieldChange { field: "copies on".to_owned(), before: None, after });
        }
        fields.insert((kind(ChangedRecord::Volume), new.name.to_string()), differs);
    }
    for new in &plan.services {
        let old = existing.services.get(&new.name);
        let lines = |own| [of_service(own, volume_of(own)), of_links(own, leads_to)].concat();
        let differs = changes(&old.map(lines).unwrap_or_default(), &lines(new));
        fields.insert((kind(ChangedRecord::Service), new.name.to_string()), differs);
    }
    for new in &plan.routes {
        let before = existing.routes.get(&new.key).map(|old| of_route(old, leads_to(old.service)));
        let differs = changes(&before.unwrap_or_default(), &of_route(new, leads_to(new.service)));
        fields.insert((kind(ChangedRecord::Route), RouteKey::to_string(&new.key)), differs);
    }
    let removed = removed(existing, &plan);
    let planned = plan.changes.into_iter().map(|change| {
        let fields = fields.remove(&(kind(change.record), change.name.clone()));
        let is_written = matches!(change.change, ChangeKind::Created | ChangeKind::Changed);
        debug_assert!(fields.is_some() == is_written);
        let fields = fields.unwrap_or_default();
        PlannedChange { record: change.record, name: change.name, change: change.change, fields }
    });
    PlanReply { changes: planned.chain(removed).collect(), warnings: plan.shortfalls }
}

/// The members that a smaller set loses, each with its routes.
fn removed(existing: &Existing, plan: &Plan) -> Vec<PlannedChange> {
    let gone = |record, name| {
        let fields = Vec::new();
        PlannedChange { record, name, change: ChangeKind::Removed, fields }
    };
    let of = |service: &ServiceSpec| {
        let stays = |key: &RouteKey| plan.routes.iter().any(|route| route.key == *key);
        let routes = existing.routes.values().filter(|it| it.service == service.id);
        let routes = routes.filter(|it| !stays(&it.key)).map(|it| it.key.to_string());
        let routes = routes.map(|name| gone(ChangedRecord::Route, name));
        [gone(ChangedRecord::Service, service.name.to_string())].into_iter().chain(routes).collect()
    };
    plan.surplus.iter().flat_map(|service| -> Vec<_> { of(service) }).collect()
}

const fn kind(record: ChangedRecord) -> u8 {
    record as u8
}

#[cfg(test)]
mod tests {
    use flocker_base::ServiceId;

    use super::*;
    use crate::services::tests::web;

    #[test]
    fn a_plan_names_what_a_smaller_set_loses() {
        let key = |port| RouteKey::TcpPort(port);
        let to =
            |port, service| RouteSpec { key: key(port), service, certificate: None, told: None };
        let gone = ServiceSpec { name: Name::new("db-3").expect("a name"), ..web() };
        let other = ServiceId::from_bytes([9; 16]);
        let routes = [(1, gone.id), (2, gone.id), (3, other)]
            .map(|(port, service)| (key(port), to(port, service)));
        let existing = Existing { routes: routes.into(), ..Existing::default() };
        // The second one leads elsewhere from then on.
        let plan = Plan { surplus: vec![gone], routes: vec![to(2, other)], ..Plan::default() };
        let told = removed(&existing, &plan);
        assert!(told.iter().all(|it| it.change == ChangeKind::Removed));
        let names: Vec<_> = told.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(names, ["db-3", &key(1).to_string()]);
    }
}
