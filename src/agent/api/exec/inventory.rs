//! What `ps`, `top` and `jobs` show beyond the status: definitions from the map, and containers from each node.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::diagnosis::primaries::is_primary;
use flocker_agent::service::monitor;
use flocker_agent::state::runs::one_off;
use flocker_agent::state::stateless;
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{Name, ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_model::exec::Output;
use flocker_plan::model::Decode as _;
use flocker_protocol::control::{Extras, LastExit};
use flocker_protocol::reply::Reply;
use flocker_protocol::session::{Container, Definition, Inventory, Request, answer};
use flocker_records::isolation;
use flocker_records::lifecycle::{self, Phase, schedule};
use flocker_records::view::networks_of;
use flocker_releases::lifecycle::dependencies;
use futures_util::{StreamExt as _, stream};
use serde_json::Value;

use super::session;
use crate::agent::api::exec::control;
use crate::engine::{CheckState, Instance, Session};

const NODE_TIMEOUT: Duration = Duration::from_secs(4);
const DOCKER_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_DOCKER_CALLS: usize = 8;
const MAX_NODES_ASKED: usize = 64;

pub(crate) async fn everywhere(
    cx: &Context,
    services: Vec<Name>,
    processes: bool,
    extras: Extras,
) -> Inventory {
    let mut all = Inventory {
        definitions: definitions(cx, &services),
        containers: own(cx, &services, processes, extras).await,
        silent: Vec::new(),
    };
    let reply = Reply::default();
    let request = &Request::InspectNode { services, processes, extras, reply };
    let limit = NODE_TIMEOUT + if extras.docker { DOCKER_TIMEOUT } else { Duration::ZERO };
    let ask = |node: StoreId| async move {
        let asking = async { answer(session::open(cx, node, request).await?, reply).await };
        (node, tokio::time::timeout(limit, asking).await)
    };
    let mut answers = stream::iter(cx.live_peers()).map(ask).buffer_unordered(MAX_NODES_ASKED);
    while let Some((node, answer)) = answers.next().await {
        match answer {
            Ok(Ok(containers)) => all.containers.extend(containers),
            _ => all.silent.push(cx.name_of(node)),
        }
    }
    all.containers.sort_by_key(|one| {
        (one.service.clone(), one.one_off, one.number(), one.node.clone(), one.id)
    });
    all
}

fn specs<'a>(view: &'a MapView, names: &[Name]) -> Vec<&'a ServiceSpec> {
    names.iter().filter_map(|name| Some(&view.service_named(name)?.spec)).collect()
}

fn definitions(cx: &Context, services: &[Name]) -> BTreeMap<Name, Definition> {
    let view = cx.map_view();
    let networks = networks_of(&view);
    let define = |spec: &ServiceSpec| {
        let published = networks.published().filter(|(_, of, _)| of.id == spec.id);
        let published = published.map(|(.., port)| format!("{port}->{}", port.target_text()));
        let routes = view.routes().filter(|route| route.spec.service == spec.id);
        let (needed, optional) = (dependencies(&view, spec), spec.options().setup().optional);
        let mut conditions = Vec::new();
        for on in spec.options().depends_on.iter().filter(|on| !optional.contains(&on.service)) {
            let others = lifecycle::named(&view, &on.service).into_iter();
            let others = others.filter(|other| needed.contains(&other.name));
            conditions.extend(others.map(|other| (other.name.clone(), on.condition)));
        }
        Definition {
            image: spec.engine.container().map(|container| container.image.clone()),
            ports: published.chain(routes.map(|route| route.spec.key.to_string())).collect(),
            depends_on: needed,
            conditions,
            revision: Some(revision(spec)),
            instances: spec.instances,
            global: spec.options().global,
            exit_code: if let Phase::Exited(code) = cx.phase(spec) { Some(code) } else { None },
            obstacle: control::obstacle(cx, spec),
            stopped: spec.stopped || cx.phase(spec) == Phase::Stopped,
            primary: is_primary(cx, &view, spec),
            on_demand: spec.options().setup().on_demand,
            isolation: isolation::of(&view, spec),
            job: schedule::job(&view, spec, cx.clock.wall()),
        }
    };
    specs(&view, services).into_iter().map(|spec| (spec.name.clone(), define(spec))).collect()
}

pub(super) async fn own(
    cx: &Context,
    services: &[Name],
    with_processes: bool,
    extras: Extras,
) -> Vec<Container> {
    let (view, mut all) = (cx.map_view(), Vec::new());
    let specs = specs(&view, services);
    for instance in cx.engine.instances().await {
        let (id, one_off) = (instance.service, one_off::is_one_off(instance.service));
        let of = instance.one_of.map_or(id, |one_of| one_of.service);
        let spec = specs.iter().find(|spec| spec.id == of || one_off::belongs_to(id, spec.id));
        let Some(spec) = spec else { continue };
        let processes = if with_processes { cx.engine.processes(id).await } else { Vec::new() };
        let is_checked = !one_off && (spec.health_path.is_some() || !instance.may_take.is_zero());
        let is_current = monitor::is_current(cx, spec, &instance);
        if extras.exited && cx.engine.is_docker_stopped(id) {
            // Its shim lives on, so the engine has seen no exit.
            let last_exit = Some(LastExit { code: 0, asked: true, age_ms: 0 });
            all.push(Container { last_exit, ..absent(cx, spec, id) });
            continue;
        }
        all.push(Container {
            pid: instance.pid,
            one_off,
            health: is_checked.then(|| health(cx, &instance).to_owned()),
            age_ms: millis(cx.now().saturating_since(instance.started)),
            processes,
            revision: Some(if is_current { revision(spec) } else { String::new() }),
            ..absent(cx, spec, id)
        });
    }
    if extras.docker {
        let ids: Vec<_> = all.iter().map(|one| one.id).collect();
        let described = stream::iter(ids).map(|id| describe(cx, id)).buffered(MAX_DOCKER_CALLS);
        let described = tokio::time::timeout(DOCKER_TIMEOUT, described.collect::<Vec<_>>()).await;
        for (one, docker) in all.iter_mut().zip(described.unwrap_or_default()) {
            one.docker = docker.unwrap_or_default();
        }
    }
    for spec in specs.iter().filter(|_| extras.exited) {
        let slots = (0..=spec.instances).map(|slot| stateless::id_of(cx.me, spec.id, slot));
        for exited in slots.chain([spec.id]).map(|id| absent(cx, spec, id)) {
            if exited.last_exit.is_some() && all.iter().all(|one| one.id != exited.id) {
                all.push(exited);
            }
        }
    }
    all
}

fn revision(spec: &ServiceSpec) -> String {
    format!("{:016x}", lifecycle::revision(spec))
}

/// An instance that is not running.
fn absent(cx: &Context, spec: &ServiceSpec, id: ServiceId) -> Container {
    Container {
        service: spec.name.clone(),
        node: cx.name.clone(),
        id,
        pid: 0,
        one_off: false,
        health: None,
        age_ms: 0,
        restarts: locked(&cx.services.runs.restarts).get(&id).copied().unwrap_or(0),
        processes: Vec::new(),
        revision: None,
        last_exit: cx.services.runs.stops.last_exit(id, cx.now()),
        docker: Value::Null,
    }
}

async fn describe(cx: &Context, id: ServiceId) -> Option<Value> {
    let mut attached = cx.engine.session(id, &Session::Describe).await.ok()?;
    let Output::Out(bytes) = attached.output.recv().await? else { return None };
    serde_json::from_slice(&bytes).ok()
}

fn health(cx: &Context, instance: &Instance) -> &'static str {
    let id = instance.service;
    let stateless = locked(&cx.services.stateless.state).own.get(&id).map(|own| own.condition);
    let condition =
        stateless.unwrap_or_else(|| cx.services.readiness.condition(id, instance.epoch));
    if condition.is_unhealthy() || matches!(cx.engine.check(id), CheckState::Failing(_)) {
        "unhealthy"
    } else if condition.is_healthy() {
        "healthy"
    } else {
        "starting"
    }
}
