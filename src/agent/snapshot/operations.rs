//! Runs snapshot commands on the volume's master or on the node that holds the snapshot. A rollback
//! or a restore always keeps the data that it replaces.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;
use flocker_replicate::{Backend, BackendError, Guid, Keep, ReplicateError, tree};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::{changed, clone, scrub, trash};
use crate::agent::catalog::browse::open;
use crate::agent::catalog::selector::format_time;
use crate::agent::context::Context;
use crate::agent::context::error::of_backend;
use crate::agent::context::rpc_client::{call_peer, unexpected_reply};
use crate::agent::migration;
use crate::agent::rpc::{Reply, Request, SnapshotCommand};
use crate::agent::service::updates;
use crate::agent::state::locks::VolumeLock;
use crate::agent::volume::services;
use crate::api::{ApiError, ErrorCode, Progress, StepState, VolumeChanged};
use crate::task::spawn_blocking;

/// Time for a node to take an order or to say how it fares.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between the first two looks at an operation that runs elsewhere, and the longest.
const WATCH_EVERY: Duration = Duration::from_millis(50);
const WATCH_SELDOM: Duration = Duration::from_secs(1);
/// How many such looks may fail one after the other.
const PATIENCE: u32 = 100;
/// Time for a service to serve again after its volume was taken back.
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Has a node carry it out, and tells its steps as they come.
pub(crate) async fn run_on(
    cx: &Arc<Context>,
    node: StoreId,
    order: SnapshotCommand,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let here = node == cx.me;
    let operation = if here {
        start(cx, order)
    } else {
        match call_peer(cx, node, &Request::Order(order), RPC_TIMEOUT).await? {
            Reply::Started { operation } => operation,
            other => return Err(unexpected_reply(&other)),
        }
    };
    let (mut from, mut failures, mut pause) = (0_u32, 0, WATCH_EVERY);
    loop {
        let reply = if here {
            let watched = cx.snapshot_operations.watch(operation, from);
            watched
                .map(|(lines, outcome)| Reply::OrderProgress { lines, outcome })
                .ok_or_else(|| ApiError::not_found("no such operation"))
        } else {
            call_peer(cx, node, &Request::WatchOrder { operation, from }, RPC_TIMEOUT).await
        };
        match reply {
            Ok(Reply::OrderProgress { lines, outcome }) => {
                failures = 0;
                from = from.saturating_add(u32::try_from(lines.len()).unwrap_or(u32::MAX));
                for line in lines {
                    // A caller that is slow or gone misses lines.
                    drop(progress.try_send(line));
                }
                if let Some(outcome) = outcome {
                    return outcome;
                }
            }
            Ok(other) => return Err(unexpected_reply(&other)),
            Err(error) => {
                failures += 1;
                if failures >= PATIENCE || error.code == ErrorCode::NotFound {
                    return Err(error);
                }
            }
        }
        tokio::time::sleep(pause).await;
        // What takes hours is not looked at twenty times a second.
        pause = (pause * 9 / 8).min(WATCH_SELDOM);
    }
}

/// Starts to carry it out here.
pub(crate) fn start(cx: &Arc<Context>, order: SnapshotCommand) -> u64 {
    let cx = Arc::clone(cx);
    let orders = Arc::clone(&cx.snapshot_operations);
    orders.start(move |progress| async move {
        let began = cx.now();
        let told = StepReporter { cx: &cx, progress, began };
        match order {
            SnapshotCommand::Snapshot { volume } => snapshot(&cx, volume).await,
            SnapshotCommand::Scrub { volume } => {
                told.step("compare", "reading all replicas at a limited rate");
                let spec = spec(&cx, volume)?;
                let mut said = Box::pin(scrub::volume(&cx, &spec)).await?;
                let text = said.remove(0);
                Ok(VolumeChanged { warnings: said, ..changed(&spec.name, text) })
            }
            SnapshotCommand::Rollback { volume, to } => {
                Box::pin(rollback(&cx, volume, to, &told)).await
            }
            SnapshotCommand::Restore { volume, snapshot, holders, path } => {
                told.step("restore", "copying files from the snapshot");
                restore(&cx, volume, (snapshot, holders), path).await
            }
            SnapshotCommand::Clone { volume, snapshot, names, policy } => {
                clone::clone(&cx, volume, snapshot, names, &policy).await
            }
            SnapshotCommand::Lend { volume, to } => Box::pin(lend(&cx, volume, to, &told)).await,
            SnapshotCommand::Forget { volume, snapshot } => forget(&cx, volume, snapshot).await,
            SnapshotCommand::DropBranch { volume, branch, tip } => {
                told.step("drop", "freeing its space");
                drop_branch(&cx, volume, branch, tip).await
            }
        }
    })
}

/// Where steps are told.
struct StepReporter<'a> {
    cx: &'a Context,
    progress: mpsc::Sender<Progress>,
    began: flocker_base::BootTime,
}

impl StepReporter<'_> {
    fn step(&self, step: &str, text: &str) {
        let elapsed_ms = millis(self.cx.now().saturating_since(self.began));
        let (step, text) = (step.to_owned(), text.to_owned());
        let line = Progress { step, text, state: StepState::Started, elapsed_ms };
        // Nobody who listens is no reason to stop.
        drop(self.progress.try_send(line));
    }
}

pub(crate) fn spec(cx: &Context, volume: VolumeId) -> Result<VolumeSpec, ApiError> {
    let view = cx.map_view();
    let found = view.volume(&volume).map(|listed| listed.spec.clone());
    found.ok_or_else(|| {
        ApiError::not_found("the volume no longer exists").hint("see flocker volume ls")
    })
}

/// The epoch under which this node may work on the volume's live folder.
fn leads(cx: &Context, volume: &VolumeSpec) -> Result<flocker_base::Epoch, ApiError> {
    let epoch = cx.holds(volume.id).filter(|e| cx.promoted.epoch(volume.id) == Some(*e));
    epoch.ok_or_else(|| {
        let text = format!("{} is not currently the master of volume {}", cx.name, volume.name);
        ApiError::new(ErrorCode::Fenced, text).hint("try again in a moment: flocker status")
    })
}

/// Runs what waits for the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    cx: &Context,
    work: impl FnOnce(&dyn Backend) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, ApiError> {
    let backend = Arc::clone(&cx.backend);
    let done = spawn_blocking(move || work(&*backend)).await;
    done.map_err(|e| ApiError::internal(format!("the operation was interrupted: {e}")))?
        .map_err(|e| of_backend(&e))
}

async fn snapshot(cx: &Arc<Context>, volume: VolumeId) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    leads(cx, &volume)?;
    let taken = Box::pin(cx.replicator.snapshot_now(volume.id)).await.map_err(|e| match e {
        ReplicateError::Backend(error) => of_backend(&error),
        other => ApiError::new(ErrorCode::Fenced, other.to_string()).hint("try again in a moment"),
    })?;
    let newest = cx.replicator.head(volume.id).map(|(head, _)| head.to_string());
    let text = match (&taken, &newest) {
        (Some(taken), _) => format!("created snapshot {} of {}", taken.head, volume.name),
        (None, Some(newest)) => {
            format!("nothing changed in {} since snapshot {newest}", volume.name)
        }
        (None, None) => format!("volume {} is empty: there is nothing to snapshot", volume.name),
    };
    let kept = humantime::format_duration(volume.policy.keep.all);
    let expiry = |head| {
        format!("snapshot {head} may expire after {kept}; to keep it, use 'flocker volume clone'")
    };
    let warnings = newest.iter().map(expiry).collect();
    Ok(VolumeChanged { snapshot: newest, warnings, ..changed(&volume.name, text) })
}

/// Takes the volume in hand.
fn lock_volume(cx: &Context, volume: &VolumeSpec, text: String) -> Result<VolumeLock, ApiError> {
    cx.locks.acquire(volume.id, text, cx.now()).map_err(|other| {
        ApiError::new(ErrorCode::Busy, format!("{} is in progress ({})", other.text, other.step))
            .hint("wait for it to finish: flocker status")
    })
}

async fn lend(
    cx: &Arc<Context>,
    volume: VolumeId,
    to: StoreId,
    told: &StepReporter<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    leads(cx, &volume)?;
    let unused =
        || trash::unused(cx, &volume).and_then(|()| cx.docker_volumes.unused(&cx.name, &volume));
    unused()?;
    let name = cx.name_of(to);
    let storage = cx.members.borrow().nodes.get(&to).and_then(|it| it.facts.storage.clone());
    if storage.as_ref().is_some_and(|kind| *kind != cx.storage) {
        let text = format!(
            "volume {} is stored on {}, but {name} uses a different storage backend",
            volume.name, cx.storage
        );
        return Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint("use it on a node with the same kind of storage: flocker node ls -o wide"));
    }
    let lock = lock_volume(cx, &volume, format!("move {} to {name}", volume.name))?;
    told.step("give", "copying the volume to the target node");
    migration::add_replica(cx, &volume, to).await?;
    let unused = || {
        let text = || format!("the service that used volume {} is still stopping", volume.name);
        let ends = cx.instance_of(volume.id).is_some();
        let ends =
            ends.then(|| ApiError::new(ErrorCode::Busy, text()).hint("try again in a moment"));
        ends.map_or_else(unused, Err)
    };
    migration::move_idle_volume(cx, &lock, (&volume, to), unused).await?;
    Ok(changed(&volume.name, format!("{name} is now master of volume {}", volume.name)))
}

async fn rollback(
    cx: &Arc<Context>,
    volume: VolumeId,
    to: Guid,
    told: &StepReporter<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    leads(cx, &volume)?;
    let lock = lock_volume(cx, &volume, format!("roll back {}", volume.name))?;
    lock.pause_reconcile();
    cx.settled(volume.id).await;
    cx.refresh_instances().await;
    cx.docker_volumes.unused(&cx.name, &volume)?;
    let service = cx.service_of(volume.id);
    // What was removed a moment ago may run on.
    if service.is_some() || cx.instance_of(volume.id).is_some() {
        told.step("stop", "stopping the service; requests are held");
        lock.set_step("stopping the service");
        let stopped = services::stop_all(cx, volume.id).await;
        stopped.map_err(|e| ApiError::internal(format!("cannot stop its service: {e}")))?;
    }
    cx.refresh_instances().await;
    for service in cx.services_of(volume.id) {
        // Afterwards it would hold the wrong data.
        let taken = updates::snapshot_if_due(cx, &service).await;
        taken.map_err(|error| ApiError::internal(error.to_string()))?;
    }
    told.step("roll-back", "rolling back the files");
    lock.set_step("rolling back the files");
    let done = back(cx, &volume, to).await;
    let refreshed = cx.replicator.refresh(volume.id).await;
    // Where nobody writes to it, nothing else would tell the replicas.
    if done.is_ok()
        && let Err(error) = cx.replicator.snapshot_as_is(volume.id).await
    {
        tracing::warn!(
            volume = %volume.name,
            %error,
            "cannot snapshot the rolled-back volume; its replicas will be updated later"
        );
    }
    drop(lock);
    cx.wake.for_volume(volume.id);
    let mut warnings = Vec::new();
    if let Some(service) = service {
        told.step("start", "starting the service again");
        if cx.until_serving_here(volume.id, SERVE_TIMEOUT).await.is_none() {
            warnings.push(format!(
                "{} is not responding yet: see flocker status and the log of {}",
                service.name, cx.name
            ));
        }
    }
    let (head, kept) = done?;
    refreshed.map_err(|e| ApiError::internal(e.to_string()))?;
    // Another may have taken it over meanwhile, with what it was before.
    leads(cx, &volume)?;
    let text = format!(
        "volume {} was rolled back; its previous state is kept as branch {kept}",
        volume.name
    );
    cx.events.add(cx.clock.wall(), "volume.rolled-back", volume.name.as_str(), text.clone());
    let snapshot = Some(head);
    Ok(VolumeChanged { snapshot, kept: Some(kept), warnings, ..changed(&volume.name, text) })
}

/// Answers the new snapshot, and the branch that keeps what was there.
async fn back(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    to: Guid,
) -> Result<(String, String), ApiError> {
    let epoch = leads(cx, volume)?;
    let now = cx.clock.wall();
    let name = format!("before-{}", moment(now));
    let (keep, guid, id) = (Keep { name, epoch, now, guid: cx.guid() }, cx.guid(), volume.id);
    blocking(cx, move |backend| {
        let info = backend.rollback(id, to, guid, &keep)?;
        let branches = backend.branches(id)?;
        let holds = |branch: &&flocker_replicate::BranchInfo| {
            branch.snapshots.iter().any(|snapshot| snapshot.guid == keep.guid)
        };
        let kept = branches.iter().find(holds).map_or(keep.name, |branch| branch.name.clone());
        Ok((info.head.to_string(), kept))
    })
    .await
}

/// Now, fit for a name.
fn moment(now: flocker_base::WallTime) -> String {
    format_time(now).trim_end_matches('Z').replace(':', "-")
}

async fn restore(
    cx: &Arc<Context>,
    volume: VolumeId,
    (snapshot, holders): (Guid, Vec<StoreId>),
    path: Vec<u8>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    leads(cx, &volume)?;
    let aside = format!("before-{}", moment(cx.clock.wall()));
    let (id, shown) = (volume.id, tree::shown(&path));
    let (all, runtime) = (Arc::clone(cx), Handle::current());
    let restored = blocking(cx, move |backend| {
        let tree = open(&all, &runtime, id, snapshot, &holders)?;
        let live = backend.live(id)?.ok_or(BackendError::NotWritable(id))?;
        let may = || {
            let held = all.holds(id);
            let leads =
                held.is_some() && all.promoted.epoch(id) == held && !all.locks.is_paused(id);
            leads.then_some(()).ok_or(BackendError::NotWritable(id))
        };
        tree::restore(&*tree, &path, &live, &aside, &may)
    })
    .await?;
    // Had the lease ended meanwhile, the next master has not got it; a branch keeps it here.
    leads(cx, &volume)?;
    let kept = restored.kept.as_deref().map(tree::shown);
    let text = match &kept {
        None => format!("{shown} was restored in {}", volume.name),
        Some(kept) => format!(
            "{shown} was restored in {}; the previous version is kept as {kept}",
            volume.name
        ),
    };
    let mut warnings = Vec::new();
    if restored.copied.left_out > 0 {
        warnings.push(format!("{} sockets or devices were skipped", restored.copied.left_out));
    }
    Ok(VolumeChanged { kept, warnings, ..changed(&volume.name, text) })
}

async fn forget(
    cx: &Arc<Context>,
    volume: VolumeId,
    snapshot: Guid,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    cx.snapshot_mounts.check_unused(snapshot)?;
    let gone = match cx.replicator.remove(volume.id, snapshot).await {
        Err(BackendError::NoVolume(_)) => false,
        other => other.map_err(|e| of_backend(&e))?,
    };
    if !gone {
        let text =
            format!("{} still needs it: it is the newest snapshot or a replication base", cx.name);
        return Err(ApiError::new(ErrorCode::Busy, text).hint("try again after the next snapshot"));
    }
    Ok(changed(&volume.name, format!("removed on {}", cx.name)))
}

async fn drop_branch(
    cx: &Arc<Context>,
    volume: VolumeId,
    branch: String,
    tip: Guid,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    cx.snapshot_mounts.check_unused(tip)?;
    let (id, name) = (volume.id, branch.clone());
    let same = blocking(cx, move |backend| {
        let branches = backend.branches(id)?;
        let found = branches.iter().find(|it| it.name == name);
        if found.is_some_and(|it| it.snapshots.last().is_none_or(|last| last.guid != tip)) {
            return Ok(false);
        }
        backend.drop_branch(id, &name).map(|()| true)
    })
    .await?;
    if !same {
        let text = format!("branch {branch} has changed since it was listed");
        return Err(
            ApiError::new(ErrorCode::Busy, text).hint("review the branch, then repeat the command")
        );
    }
    let text = format!("branch {branch} of {} was dropped on {}", volume.name, cx.name);
    cx.events.add(cx.clock.wall(), "branch.dropped", volume.name.as_str(), text.clone());
    Ok(changed(&volume.name, text))
}
