//! What `ps`, `top` and `jobs` show beyond the status: definitions from the map, and containers from each node.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use futures_util::{StreamExt as _, stream};

use super::session;
use crate::agent::context::Context;
use crate::agent::diagnosis::primaries::is_primary;
use crate::agent::model::Decode as _;
use crate::agent::operations::lifecycle::dependencies;
use crate::agent::routing::networks::Networks;
use crate::agent::state::isolation;
use crate::agent::state::lifecycle::{one_off, schedule};
use crate::engine::{CheckState, Instance};
use crate::transfer::session::{Container, Definition, Inventory, Request, answer};

const NODE_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_NODES_ASKED: usize = 64;

pub(super) async fn everywhere(cx: &Context, services: Vec<Name>, processes: bool) -> Inventory {
    let mut all = Inventory {
        definitions: definitions(cx, &services),
        containers: own(cx, &services, processes).await,
        silent: Vec::new(),
    };
    let request = &Request::InspectNode { services, processes };
    let ask = |node: StoreId| async move {
        let asking =
            async { answer::<Vec<Container>>(session::open(cx, node, request).await?).await };
        (node, tokio::time::timeout(NODE_TIMEOUT, asking).await)
    };
    let mut answers = stream::iter(cx.live_peers()).map(ask).buffer_unordered(MAX_NODES_ASKED);
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(Ok(containers)) => all.containers.extend(containers),
            _ => all.silent.push(cx.name_of(node)),
        }
    }
    all.containers.sort_by_key(|one| (one.service.clone(), one.one_off, one.node.clone(), one.id));
    all
}

fn specs<'a>(view: &'a MapView, names: &[Name]) -> Vec<&'a ServiceSpec> {
    names.iter().filter_map(|name| Some(&view.service_named(name)?.spec)).collect()
}

fn definitions(cx: &Context, services: &[Name]) -> BTreeMap<Name, Definition> {
    let view = cx.map_view();
    let networks = Networks::of(&view);
    let define = |spec: &ServiceSpec| {
        let published = networks.published().filter(|(_, of, _)| of.id == spec.id);
        let published = published.map(|(.., port)| format!("{port}->{}", port.target_text()));
        let routes = view.routes().filter(|route| route.spec.service == spec.id);
        Definition {
            image: spec.engine.container().map(|container| container.image.clone()),
            ports: published.chain(routes.map(|route| route.spec.key.to_string())).collect(),
            depends_on: dependencies(&view, spec),
            stopped: spec.stopped,
            primary: is_primary(cx, &view, spec),
            on_demand: spec.options().setup().on_demand,
            isolation: isolation::of(&view, spec),
            job: schedule::job(&view, spec, cx.clock.wall()),
        }
    };
    specs(&view, services).into_iter().map(|spec| (spec.name.clone(), define(spec))).collect()
}

pub(super) async fn own(cx: &Context, services: &[Name], with_processes: bool) -> Vec<Container> {
    let (view, mut all) = (cx.map_view(), Vec::new());
    let specs = specs(&view, services);
    for instance in cx.engine.instances().await {
        let (id, one_off) = (instance.service, one_off::is_one_off(instance.service));
        let of = instance.one_of.map_or(id, |one_of| one_of.service);
        let spec = specs.iter().find(|spec| spec.id == of || one_off::belongs_to(id, spec.id));
        let Some(spec) = spec else { continue };
        let processes = if with_processes { cx.engine.processes(id).await } else { Vec::new() };
        let is_checked = !one_off && (spec.health_path.is_some() || !instance.may_take.is_zero());
        all.push(Container {
            service: spec.name.clone(),
            node: cx.name.clone(),
            id,
            pid: instance.pid,
            one_off,
            health: is_checked.then(|| health(cx, &instance).to_owned()),
            age_ms: millis(cx.now().saturating_since(instance.started)),
            restarts: locked(&cx.runs.restarts).get(&id).copied().unwrap_or(0),
            processes,
        });
    }
    all
}

fn health(cx: &Context, instance: &Instance) -> &'static str {
    let id = instance.service;
    let stateless = locked(&cx.stateless.state).own.get(&id).map(|own| own.condition);
    let condition = stateless.unwrap_or_else(|| cx.readiness.condition(id, instance.epoch));
    if condition.is_unhealthy() || matches!(cx.engine.check(id), CheckState::Failing(_)) {
        "unhealthy"
    } else if condition.is_healthy() {
        "healthy"
    } else {
        "starting"
    }
}
