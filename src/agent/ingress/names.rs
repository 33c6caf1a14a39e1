//! Keeps the host names in this node's running containers as the map has them, so that a change to a
//! network restarts nothing.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::ServiceId;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::routing::networks::Networks;
use crate::engine::Instance;
use crate::engine::docker::network;

/// How soon a new container is checked, or a failed update is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The names that each instance was last given, by its service and process.
type Applied = HashMap<(ServiceId, u32), BTreeMap<String, ServiceId>>;

/// Runs until told to stop.
pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut map, mut applied) = (cx.map.watch(), Applied::new());
    // Comparing every container's names is quadratic, so it is done only after a change.
    let mut is_stale = true;
    loop {
        let has_projects = map.borrow().projects().next().is_some();
        let is_new = |instance: &Instance| {
            let id = instance.one_of.map_or(instance.service, |many| many.service);
            !applied.contains_key(&(id, instance.pid))
        };
        is_stale |= cx.engine.instances().await.iter().any(is_new);
        if is_stale && has_projects && cx.docker.answers() {
            let Some(problem) = stop.run_until_cancelled(update(&cx, &mut applied)).await else {
                return Ok(());
            };
            is_stale = problem.is_some();
            cx.ingress.closed.note_names(problem);
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = map.changed() => {
                changed.context("the placement map was closed")?;
                is_stale = true;
            }
            () = tokio::time::sleep(CHECK_INTERVAL), if has_projects => {}
        }
    }
}

/// Updates the instances whose names differ. Returns a failure, if there is one.
async fn update(cx: &Context, applied: &mut Applied) -> Option<String> {
    let instances = cx.engine.instances().await;
    let (view, mut before, mut problem) = (cx.map_view(), std::mem::take(applied), None);
    let networks = Networks::of(&view);
    for instance in instances {
        let id = instance.one_of.map_or(instance.service, |many| many.service);
        let Some(service) = view.service(&id).map(|it| &it.spec) else { continue };
        let Some(spec) = networks.container(service) else { continue };
        let known = before.remove(&(id, instance.pid)).unwrap_or_default();
        let mut outcome = Ok(());
        if known != spec.options.peers {
            let update = network::update(&cx.images.local.0, cx.me, id, &spec);
            let late = |_late| Err("Docker is not responding".to_owned());
            outcome = tokio::time::timeout(UPDATE_TIMEOUT, update).await.unwrap_or_else(late);
        }
        let names = if outcome.is_ok() { spec.options.peers } else { known };
        applied.insert((id, instance.pid), names);
        problem = problem.or(outcome.err().map(|error| format!("{}: {error}", service.name)));
    }
    problem
}
