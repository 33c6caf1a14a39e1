//! Marks this node's containers that were stopped through Docker, and removes the mark when they start. If
//! another command ends the mark, the stopped container is removed, and its controller starts a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::ServiceId;
use flocker_gossip::map::Annotation;
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::DOCKER_STOP;
use flocker_records::docker_stops::{Local, is_over, is_single, nodes};
use flocker_records::lifecycle::revision;
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;

use crate::context::Context;
use crate::context::error::of_map;
use crate::state::events::About;
use crate::state::gate::{Permit, Unconditional};
use crate::state::runs::one_off::is_one_off;

/// The longest time between two passes while there is a stop.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for the shim of a stopped container to exit.
const GRACE: Duration = Duration::from_secs(2);

/// The service of each instance whose stop this agent has marked.
type Marked = BTreeMap<ServiceId, ServiceId>;

pub(super) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("docker stops", move |stop| {
        let cx = Arc::clone(&cx);
        async move { stop.run_until_cancelled(run(&cx)).await.unwrap_or(Ok(())) }
    });
}

/// Ends the service's stops on all nodes. Returns whether it had any.
pub async fn clear(cx: &Context, service: &ServiceSpec) -> Result<bool, ApiError> {
    let view = cx.map_view();
    let marks = DOCKER_STOP.under(&view, &service.id);
    let changes = marks.map(|(node, _)| DOCKER_STOP.remove(&(service.id, node))).collect();
    write(cx, changes).await.map(|()| !nodes(&view, service).is_empty())
}

async fn run(cx: &Context) -> anyhow::Result<()> {
    let (mut map, mut stops, mut marked) =
        (cx.map.watch(), cx.engine.docker_stops(), Marked::new());
    let mut known = Vec::new();
    loop {
        let stopped = stops.borrow_and_update().clone();
        let marks = Vec::from_iter(DOCKER_STOP.all(&cx.map_view()));
        let is_idle = stopped.is_empty() && marks.is_empty() && marked.is_empty();
        if marks != known {
            known = marks;
            cx.wake.for_all();
        }
        let outcome = if is_idle { Ok(()) } else { pass(cx, &stopped, &mut marked).await };
        if let Err(error) = &outcome {
            tracing::debug!(%error, "cannot record which containers are stopped");
        }
        let repeats = outcome.is_err() || !known.is_empty() || !marked.is_empty();
        tokio::select! {
            changed = map.changed() => changed?,
            Ok(()) = stops.changed() => {
                cx.wake.for_all();
                cx.services.stateless.wake();
            }
            () = tokio::time::sleep(INTERVAL), if repeats => {}
        }
    }
}

async fn pass(
    cx: &Context,
    stopped: &BTreeSet<ServiceId>,
    marked: &mut Marked,
) -> Result<(), ApiError> {
    let started = marked.iter().filter(|(instance, _)| !stopped.contains(*instance));
    let mut local: BTreeMap<_, _> = started.map(|(_, id)| (*id, Local::Running)).collect();
    let (instances, view) = (cx.engine.instances().await, cx.map_view());
    let (mut next, mut new) = (Marked::new(), BTreeMap::new());
    for instance in instances {
        let own = instance.service;
        let id = instance.one_of.map_or(own, |one_of| one_of.service);
        let service = view.service(&id).filter(|_| !is_one_off(own)).map(|listed| &listed.spec);
        if !stopped.contains(&own) {
            // After a restart of the agent, the shim of an empty container has yet to report.
            if service.is_some()
                && DOCKER_STOP.under(&view, &id).next().is_some()
                && (instance.one_of.is_some() || cx.holds(instance.volume) == Some(instance.epoch))
                && !cx.engine.is_still(own)
            {
                local.entry(id).or_insert(Local::Running);
            }
            continue;
        }
        local.insert(id, Local::Stopped);
        next.insert(own, id);
        match service {
            Some(service) if !marked.contains_key(&own) => _ = new.insert(id, service),
            Some(service) if nodes(&view, service).contains(&cx.me) => {}
            _ => {
                let permit = Permit::always(Unconditional::Unwanted);
                super::tasks::release(cx, own).await;
                if cx.engine.stop(own, GRACE, &permit).await.is_ok() {
                    next.remove(&own);
                }
            }
        }
    }
    let mut changes = Vec::new();
    for (id, node) in DOCKER_STOP.keys(&view).filter(|(id, _)| !new.contains_key(id)) {
        let service = view.service(&id).map(|listed| &listed.spec);
        let is_valid = service.is_some_and(|service| nodes(&view, service).contains(&node));
        let here = local.get(&id).copied().unwrap_or(Local::Nothing);
        if is_over(here, node == cx.me, is_valid, service.is_some_and(is_single)) {
            changes.push(DOCKER_STOP.remove(&(id, node)));
        }
    }
    new.retain(|_, service| !nodes(&view, service).contains(&cx.me));
    for (id, service) in &new {
        changes.push(DOCKER_STOP.set(&(*id, cx.me), &revision(service)));
    }
    write(cx, changes).await?;
    for ServiceSpec { name, .. } in new.into_values() {
        let text = format!("{name} was stopped through Docker on {}", cx.name);
        cx.events.add(cx.clock.wall(), "service.docker-stop", About::Service(name.as_str()), text);
    }
    *marked = next;
    Ok(())
}

async fn write(cx: &Context, changes: Vec<Annotation>) -> Result<(), ApiError> {
    if changes.is_empty() {
        return Ok(());
    }
    let map = cx.map.clone();
    let written = spawn_blocking(move || map.edit_annotated(&[], &changes)).await;
    written.map_err(|error| ApiError::internal(error.to_string()))?.map_err(|error| of_map(&error))
}
