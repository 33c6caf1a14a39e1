//! Starts, drains and stops one instance. Every step can be interrupted and
//! repeated.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Epoch, ServiceId, VolumeId};
use flocker_engine::docker::label;
use flocker_engine::{Container, EngineError, Launch, OneOf};
use flocker_gossip::model::ServiceSpec;
use flocker_model::DrainOptions;
use flocker_plan::networks;
use flocker_protocol::config::LONGEST_GRACE;
use flocker_records::instance::limits::{STATELESS, STOP_GRACE};
use flocker_records::lifecycle;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::task::JoinSet;

use super::handover::{self, Remainder};
use super::singleton;
use crate::context::Context;
use crate::context::error::StepError;
use crate::service::{bundles, secrets, tasks};
use crate::state::gate::{Permit, Unconditional};
use crate::state::runs::one_off;
use crate::state::stateless::{LocalInstance, definition, place_of};

/// Time for peers to hear that an instance ends.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Then requests may still be on their way to it for so long.
const ON_THE_WAY: Duration = Duration::from_millis(200);
/// Time for others to serve in place of a node that stops.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(6);
/// The same while they have yet to fetch an instance's files.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(45);

/// Starts an instance; it may not answer yet.
pub async fn start(cx: &Context, id: ServiceId, service: ServiceSpec) -> Result<(), StepError> {
    let folder = cx.services.stateless.folder.join(id.to_string());
    let made = folder.clone();
    spawn_blocking(move || make_empty(&made)).await??;
    bundles::unpack_for(cx, &service).await?;
    let view = cx.map_view();
    let secrets = secrets::files(cx, &view, &service).map_err(StepError::Secrets)?;
    let one_of = Some(OneOf { service: service.id, definition: definition(&view, &service) });
    let mut container = lifecycle::container(&view, &service).map_err(StepError::Unfit)?;
    if let Some(container) = &mut container {
        networks::name_replica(container, &service, id);
        container.options.set_label(label::RUN, tasks::run_label(cx, &service, id));
    }
    let volume = if singleton::needs_lease(&cx.map_view(), service.id) {
        let lease = singleton::valid_lease(cx, service.id);
        lease.ok_or_else(|| StepError::Unfit("this node does not hold its lease".to_owned()))?
    } else {
        VolumeId::from_bytes(*id.as_bytes())
    };
    if !Box::pin(tasks::begin(cx, &service, id)).await? {
        locked(&cx.services.stateless.state).own.remove(&id);
        return Ok(());
    }
    if !tasks::is_restarted_until_upgraded(cx, &service) {
        cx.services.runs.begin(&cx.map_view(), id, &service);
    }
    let launch = Launch {
        service: id,
        name: service.name.clone(),
        volume,
        epoch: Epoch::ZERO,
        container: container.map(|spec| Container { spec, volume_path: String::new() }),
        command: service.command.clone(),
        environment: service.environment.clone(),
        folder,
        host: cx.node.host,
        health_path: service.health_path.clone(),
        stop_grace: service.stop_grace,
        one_of,
        wanted_as: None,
        secrets,
    };
    let started = cx.engine.start(&launch).await;
    tasks::after_start(cx, &service, id, started.as_ref().ok()).await;
    let instance = started.inspect_err(|_| cx.services.runs.retain(|it| it != id))?;
    if let Some(own) = locked(&cx.services.stateless.state).own.get_mut(&id) {
        (own.place, own.pid, own.since) = (Some(place_of(&instance)), instance.pid, cx.now());
    }
    tracing::info!(service = %launch.name, pid = instance.pid, address = %instance.address, "started an instance");
    if cx.shutting_down.load(std::sync::atomic::Ordering::Relaxed) {
        // The node began to leave meanwhile, and could not stop what did not run yet.
        return end(cx, id, launch.stop_grace.min(LONGEST_GRACE)).await;
    }
    Ok(())
}

fn make_empty(folder: &Path) -> std::io::Result<()> {
    remove_folder(folder)?;
    std::fs::create_dir_all(folder)
}

fn remove_folder(folder: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Stops an instance that was marked to end: peers hear of it first, then it finishes what it has.
pub(super) async fn stop(cx: &Context, id: ServiceId) -> Result<(), StepError> {
    let Some(own) = own(cx, id) else { return Ok(()) };
    let spec = cx.map_view().service(&own.service).cloned();
    let drain_timeout =
        spec.as_ref().map_or(DrainOptions::DEFAULT_TIMEOUT, |it| it.spec.options().drain.timeout());
    let has_other = || {
        let places = cx.services.stateless.places(|node| cx.incarnation_of(node));
        places.get(&own.service).is_some_and(|all| all.iter().any(|it| Some(*it) != own.place))
    };
    // New requests will be held until its successor is ready, so it serves them while long ones finish.
    let is_last = own.is_ready() && spec.is_some_and(|it| cx.is_active(&it.spec)) && !has_other();
    let settled = if is_last {
        Box::pin(cx.proxy.await_long_requests(own.service, drain_timeout)).await.ok()
    } else {
        None
    };
    if let Some(own) = locked(&cx.services.stateless.state).own.get_mut(&id) {
        own.is_withdrawn = true;
    }
    cx.network.wake();
    if own.condition.is_routable {
        cx.services.stateless.until_told(&cx.live_peers(), NOTIFY_TIMEOUT).await;
        tokio::time::sleep(ON_THE_WAY).await;
    }
    if let Some(own) = locked(&cx.services.stateless.state).own.get_mut(&id) {
        own.left = true;
    }
    cx.refresh_routes();
    if let Some(place) = own.place {
        let has_successor = has_other();
        let overlap = settled.as_ref().map_or(Duration::ZERO, |settled| settled.overlap);
        let limit = time_for_requests(drain_timeout, has_successor && own.is_ready(), overlap);
        // Without a successor, its clients would never leave.
        let routed = tokio::time::timeout(
            if has_successor { limit } else { NOTIFY_TIMEOUT },
            cx.network.until_quiet(own.pid, drain_timeout),
        );
        let (left, _in_time) = tokio::join!(cx.proxy.left(own.service, place, limit), routed);
        if left > 0 {
            tracing::warn!(service = %own.service, left, "interrupting in-flight requests");
        }
    }
    drop(settled);
    let timeout = cx.services.runs.stops.timeout(own.service, cx.now());
    let ended = end(cx, id, timeout.unwrap_or_else(|| grace(cx, Some(own)))).await;
    if ended.is_err()
        && let Some(own) = locked(&cx.services.stateless.state).own.get_mut(&id)
    {
        // It is found again and stopped anew.
        (own.ends, own.is_withdrawn, own.left) = (false, false, false);
    }
    ended
}

/// How long an instance that gets no new requests has for those in progress. If no other serves, the new ones are
/// held meanwhile, so it has had its `drain-timeout` before. `overlap` is how long those that began then may take.
fn time_for_requests(drain_timeout: Duration, is_replaced: bool, overlap: Duration) -> Duration {
    if is_replaced { drain_timeout } else { drain_timeout.min(STATELESS.drain + overlap) }
}

fn grace(cx: &Context, own: Option<LocalInstance>) -> Duration {
    let (view, service) = (cx.map_view(), own.map(|own| own.service));
    let service = service.and_then(|service| view.service(&service).map(|it| it.spec.stop_grace));
    service.unwrap_or(STOP_GRACE)
}

fn own(cx: &Context, id: ServiceId) -> Option<LocalInstance> {
    locked(&cx.services.stateless.state).own.get(&id).copied()
}

async fn end(cx: &Context, id: ServiceId, grace: Duration) -> Result<(), StepError> {
    let remainder = match own(cx, id) {
        Some(own) => Box::pin(Remainder::of(cx, id, own)).await,
        None => None,
    };
    tasks::release(cx, id).await;
    match cx.engine.stop(id, grace, &Permit::always(Unconditional::Stateless)).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    if let Some(remainder) = remainder {
        Box::pin(remainder.deliver(cx)).await;
    }
    let folder = cx.services.stateless.folder.join(id.to_string());
    let removed = spawn_blocking(move || remove_folder(&folder)).await;
    locked(&cx.services.stateless.state).own.remove(&id);
    Ok(removed??)
}

/// What an agent does with its instances before it ends by wish. If others can, they serve first.
pub async fn evacuate(cx: &Arc<Context>, hand_over: bool) {
    let mut one_offs = cx.engine.instances().await;
    one_offs.retain(|it| it.one_of.is_some() && one_off::is_one_off(it.service));
    let permit = Permit::always(Unconditional::Shutdown);
    let stops: Vec<_> =
        one_offs.iter().map(|it| cx.engine.stop(it.service, STOP_GRACE, &permit)).collect();
    tokio::join!(futures_util::future::join_all(stops), evacuate_services(cx, hand_over));
    // Of two nodes, the one with a singleton has the only vote on its lease.
    let deadline = cx.now() + REPLACE_TIMEOUT;
    while hand_over && cx.now() < deadline && locked(&cx.services.stateless.state).is_lease_awaited
    {
        cx.services.stateless.wake();
        tokio::time::sleep(ON_THE_WAY / 4).await;
    }
}

async fn evacuate_services(cx: &Arc<Context>, hand_over: bool) {
    cx.services.stateless.wake();
    if hand_over && !cx.live_peers().is_empty() {
        let began = cx.now();
        let replaced = async {
            loop {
                tokio::time::sleep(ON_THE_WAY / 4).await;
                let is_empty = locked(&cx.services.stateless.state).own.is_empty();
                if (is_empty || cx.now() - began >= REPLACE_TIMEOUT)
                    && !Box::pin(handover::is_awaited(cx)).await
                {
                    return is_empty;
                }
            }
        };
        if tokio::time::timeout(HANDOVER_TIMEOUT, replaced).await == Ok(true) {
            return;
        }
        tracing::warn!("stopping instances before their replacements are ready");
    }
    let left: Vec<ServiceId> = locked(&cx.services.stateless.state).own.keys().copied().collect();
    let mut ending = JoinSet::new();
    // One that is being created stops itself.
    for id in left.into_iter().filter(|id| own(cx, *id).is_some_and(|it| !it.is_being_created())) {
        let cx = Arc::clone(cx);
        let grace = grace(&cx, own(&cx, id)).min(LONGEST_GRACE);
        ending.spawn_boxed(async move {
            if let Err(error) = end(&cx, id, grace).await {
                tracing::warn!(%error, "cannot stop an instance");
            }
        });
    }
    ending.join_all().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_get_the_whole_drain_timeout_unless_others_are_held_for_them() {
        for (timeout, is_replaced, overlap, expected) in [
            (30, true, 0, 30),
            (120, true, 0, 120),
            (1, true, 0, 1),
            (30, false, 0, 10),
            (30, false, 8, 18),
            (30, false, 25, 30),
            (1, false, 0, 1),
        ] {
            let [timeout, overlap] = [timeout, overlap].map(Duration::from_secs);
            assert_eq!(time_for_requests(timeout, is_replaced, overlap).as_secs(), expected);
        }
    }
}
