//! What is done with snapshots on the node that has them, or that leads the volume. Nothing that a
//! user wrote is lost by any of it: what was there before is kept, but for what a person drops.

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
use crate::agent::catalog::selector::spelt;
use crate::agent::context::Parts;
use crate::agent::context::error::of_backend;
use crate::agent::context::rpc_client::{ask, nonsense};
use crate::agent::migration;
use crate::agent::rpc::{Order, Reply, Request};
use crate::agent::state::locks::Hand;
use crate::agent::volume::executor;
use crate::api::{ApiError, ErrorCode, Progress, StepState, VolumeChanged};

/// Time for a node to take an order or to say how it fares.
const ASK_WITHIN: Duration = Duration::from_secs(5);
/// Time between the first two looks at an operation that runs elsewhere, and the longest.
const WATCH_EVERY: Duration = Duration::from_millis(50);
const WATCH_SELDOM: Duration = Duration::from_secs(1);
/// How many such looks may fail one after the other.
const PATIENCE: u32 = 100;
/// Time for a service to serve again after its volume was taken back.
const SERVED_WITHIN: Duration = Duration::from_secs(30);

/// Has a node carry it out, and tells its steps as they come.
pub(crate) async fn at(
    parts: &Arc<Parts>,
    node: StoreId,
    order: Order,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let here = node == parts.me;
    let operation = if here {
        start(parts, order)
    } else {
        match ask(parts, node, &Request::Order(order), ASK_WITHIN).await? {
            Reply::Started { operation } => operation,
            other => return Err(nonsense(&other)),
        }
    };
    let (mut from, mut failures, mut pause) = (0_u32, 0, WATCH_EVERY);
    loop {
        let reply = if here {
            let watched = parts.orders.watch(operation, from);
            watched
                .map(|(lines, outcome)| Reply::OrderProgress { lines, outcome })
                .ok_or_else(|| ApiError::not_found("no such operation"))
        } else {
            ask(parts, node, &Request::WatchOrder { operation, from }, ASK_WITHIN).await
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
            Ok(other) => return Err(nonsense(&other)),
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
pub(crate) fn start(parts: &Arc<Parts>, order: Order) -> u64 {
    let parts = Arc::clone(parts);
    let orders = Arc::clone(&parts.orders);
    orders.start(move |progress| async move {
        let began = parts.now();
        let told = Told { parts: &parts, progress, began };
        match order {
            Order::Snapshot { volume } => snapshot(&parts, volume).await,
            Order::Scrub { volume } => {
                told.step("compare", "reading all copies; the disks are not to be busy with it");
                let spec = spec(&parts, volume)?;
                let mut said = Box::pin(scrub::volume(&parts, &spec)).await?;
                let text = said.remove(0);
                Ok(VolumeChanged { warnings: said, ..changed(&spec.name, text) })
            }
            Order::Rollback { volume, to } => Box::pin(rollback(&parts, volume, to, &told)).await,
            Order::Restore { volume, snapshot, holders, path } => {
                told.step("restore", "copying it out of the snapshot");
                restore(&parts, volume, (snapshot, holders), path).await
            }
            Order::Clone { volume, snapshot, names, policy } => {
                clone::clone(&parts, volume, snapshot, names, &policy).await
            }
            Order::Lend { volume, to } => Box::pin(lend(&parts, volume, to, &told)).await,
            Order::Forget { volume, snapshot } => forget(&parts, volume, snapshot).await,
            Order::DropBranch { volume, branch, tip } => {
                told.step("drop", "giving its room back");
                drop_branch(&parts, volume, branch, tip).await
            }
        }
    })
}

/// Where steps are told.
struct Told<'a> {
    parts: &'a Parts,
    progress: mpsc::Sender<Progress>,
    began: flocker_base::BootTime,
}

impl Told<'_> {
    fn step(&self, step: &str, text: &str) {
        let elapsed_ms = millis(self.parts.now().saturating_since(self.began));
        let (step, text) = (step.to_owned(), text.to_owned());
        let line = Progress { step, text, state: StepState::Started, elapsed_ms };
        // Nobody who listens is no reason to stop.
        drop(self.progress.try_send(line));
    }
}

pub(crate) fn spec(parts: &Parts, volume: VolumeId) -> Result<VolumeSpec, ApiError> {
    let view = parts.map_view();
    let found = view.volume(&volume).map(|listed| listed.spec.clone());
    found.ok_or_else(|| ApiError::not_found("the volume is gone").hint("see flocker volume ls"))
}

/// The epoch under which this node may work on the volume's live folder.
fn leads(parts: &Parts, volume: &VolumeSpec) -> Result<flocker_base::Epoch, ApiError> {
    let epoch = parts.holds(volume.id).filter(|e| parts.promoted.epoch(volume.id) == Some(*e));
    epoch.ok_or_else(|| {
        let text = format!("{} does not lead volume {} at the moment", parts.name, volume.name);
        ApiError::new(ErrorCode::Fenced, text).hint("try again in a moment: flocker status")
    })
}

/// Runs what waits for the disk.
pub(crate) async fn blocking<T: Send + 'static>(
    parts: &Parts,
    work: impl FnOnce(&dyn Backend) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, ApiError> {
    let backend = Arc::clone(&parts.backend);
    let done = tokio::task::spawn_blocking(move || work(&*backend)).await;
    done.map_err(|e| ApiError::internal(format!("it was cut short: {e}")))?
        .map_err(|e| of_backend(&e))
}

async fn snapshot(parts: &Arc<Parts>, volume: VolumeId) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    leads(parts, &volume)?;
    let taken = Box::pin(parts.replicator.snapshot_now(volume.id)).await.map_err(|e| match e {
        ReplicateError::Backend(error) => of_backend(&error),
        other => ApiError::new(ErrorCode::Fenced, other.to_string()).hint("try again in a moment"),
    })?;
    let newest = parts.replicator.head(volume.id).map(|(head, _)| head.to_string());
    let text = match (&taken, &newest) {
        (Some(taken), _) => format!("snapshot {} of {} is taken", taken.head, volume.name),
        (None, Some(newest)) => {
            format!("nothing changed in {} since snapshot {newest}", volume.name)
        }
        (None, None) => format!("volume {} is empty: there is nothing to keep", volume.name),
    };
    Ok(VolumeChanged { snapshot: newest, ..changed(&volume.name, text) })
}

/// Takes the volume in hand.
fn in_hand(parts: &Parts, volume: &VolumeSpec, text: String) -> Result<Hand, ApiError> {
    parts.hands.take(volume.id, text, parts.now()).map_err(|other| {
        ApiError::new(ErrorCode::Busy, format!("{} is under way ({})", other.text, other.step))
            .hint("wait for it to end: flocker status")
    })
}

async fn lend(
    parts: &Arc<Parts>,
    volume: VolumeId,
    to: StoreId,
    told: &Told<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    leads(parts, &volume)?;
    let unused =
        || trash::unused(parts, &volume).and_then(|()| parts.plugin.unused(&parts.name, &volume));
    unused()?;
    let name = parts.name_of(to);
    let storage = parts.members.borrow().nodes.get(&to).and_then(|it| it.facts.storage.clone());
    if storage.as_ref().is_some_and(|kind| *kind != parts.storage) {
        let text = format!(
            "volume {} is kept on {}, and {name} keeps volumes otherwise",
            volume.name, parts.storage
        );
        return Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint("use it on a node with the same kind of storage: flocker node ls -o wide"));
    }
    let hand = in_hand(parts, &volume, format!("give {} to {name}", volume.name))?;
    told.step("give", "copying the volume to where it is wanted");
    migration::count_in(parts, &volume, to).await?;
    let unused = || {
        let text = || format!("what ran with volume {} is still ending", volume.name);
        let ends = parts.instance_of(volume.id).is_some();
        let ends =
            ends.then(|| ApiError::new(ErrorCode::Busy, text()).hint("try again in a moment"));
        ends.map_or_else(unused, Err)
    };
    migration::give(parts, &hand, (&volume, to), unused).await?;
    Ok(changed(&volume.name, format!("{name} leads volume {} now", volume.name)))
}

async fn rollback(
    parts: &Arc<Parts>,
    volume: VolumeId,
    to: Guid,
    told: &Told<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    leads(parts, &volume)?;
    let hand = in_hand(parts, &volume, format!("take {} back", volume.name))?;
    hand.grip();
    parts.settled(volume.id).await;
    parts.refresh_instances().await;
    parts.plugin.unused(&parts.name, &volume)?;
    let service = parts.service_of(volume.id);
    // What was removed a moment ago may run on.
    if service.is_some() || parts.instance_of(volume.id).is_some() {
        told.step("stop", "stopping the service; requests wait");
        hand.at("stopping the service");
        let stopped = executor::stop(parts, volume.id).await;
        stopped.map_err(|e| ApiError::internal(format!("cannot stop its service: {e}")))?;
    }
    parts.refresh_instances().await;
    told.step("roll-back", "taking the files back");
    hand.at("taking the files back");
    let done = back(parts, &volume, to).await;
    let refreshed = parts.replicator.refresh(volume.id).await;
    // Where nobody writes to it, nothing else would tell the replicas.
    if done.is_ok()
        && let Err(error) = parts.replicator.snapshot_as_is(volume.id).await
    {
        tracing::warn!(volume = %volume.name, %error, "its replicas hear later that it was taken back");
    }
    drop(hand);
    parts.wake.for_volume(volume.id);
    let mut warnings = Vec::new();
    if let Some(service) = service {
        told.step("start", "starting the service again");
        if parts.until_serving_here(volume.id, SERVED_WITHIN).await.is_none() {
            warnings.push(format!(
                "{} does not answer yet: see flocker status, and the log of {}",
                service.name, parts.name
            ));
        }
    }
    let (head, kept) = done?;
    refreshed.map_err(|e| ApiError::internal(e.to_string()))?;
    // Another may have taken it over meanwhile, with what it was before.
    leads(parts, &volume)?;
    let text =
        format!("volume {} is as it was then; what it was before is branch {kept}", volume.name);
    parts.events.add(parts.clock.wall(), "volume.rolled-back", volume.name.as_str(), text.clone());
    let snapshot = Some(head);
    Ok(VolumeChanged { snapshot, kept: Some(kept), warnings, ..changed(&volume.name, text) })
}

/// Answers the new snapshot, and the branch that keeps what was there.
async fn back(
    parts: &Arc<Parts>,
    volume: &VolumeSpec,
    to: Guid,
) -> Result<(String, String), ApiError> {
    let epoch = leads(parts, volume)?;
    let now = parts.clock.wall();
    let name = format!("before-{}", moment(now));
    let (keep, guid, id) = (Keep { name, epoch, now, guid: parts.guid() }, parts.guid(), volume.id);
    blocking(parts, move |backend| {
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
    spelt(now).trim_end_matches('Z').replace(':', "-")
}

async fn restore(
    parts: &Arc<Parts>,
    volume: VolumeId,
    (snapshot, holders): (Guid, Vec<StoreId>),
    path: Vec<u8>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    leads(parts, &volume)?;
    let aside = format!("before-{}", moment(parts.clock.wall()));
    let (id, shown) = (volume.id, tree::shown(&path));
    let (all, runtime) = (Arc::clone(parts), Handle::current());
    let restored = blocking(parts, move |backend| {
        let tree = open(&all, &runtime, id, snapshot, &holders)?;
        let live = backend.live(id)?.ok_or(BackendError::NotWritable(id))?;
        let may = || {
            let held = all.holds(id);
            let leads = held.is_some() && all.promoted.epoch(id) == held && !all.hands.grips(id);
            leads.then_some(()).ok_or(BackendError::NotWritable(id))
        };
        tree::restore(&*tree, &path, &live, &aside, &may)
    })
    .await?;
    // Had the lease ended meanwhile, the next master has not got it; a branch keeps it here.
    leads(parts, &volume)?;
    let kept = restored.kept.as_deref().map(tree::shown);
    let text = match &kept {
        None => format!("{shown} is back in {}", volume.name),
        Some(kept) => format!("{shown} is back in {}; what was there is {kept}", volume.name),
    };
    let mut warnings = Vec::new();
    if restored.copied.left_out > 0 {
        warnings.push(format!("{} sockets or devices were left out", restored.copied.left_out));
    }
    Ok(VolumeChanged { kept, warnings, ..changed(&volume.name, text) })
}

async fn forget(
    parts: &Arc<Parts>,
    volume: VolumeId,
    snapshot: Guid,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    parts.mounts.check_unused(snapshot)?;
    let gone = match parts.replicator.remove(volume.id, snapshot).await {
        Err(BackendError::NoVolume(_)) => false,
        other => other.map_err(|e| of_backend(&e))?,
    };
    if !gone {
        let text = format!("{} still needs it: it is the newest, or a replica's base", parts.name);
        return Err(ApiError::new(ErrorCode::Busy, text).hint("try again after the next snapshot"));
    }
    Ok(changed(&volume.name, format!("removed on {}", parts.name)))
}

async fn drop_branch(
    parts: &Arc<Parts>,
    volume: VolumeId,
    branch: String,
    tip: Guid,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(parts, volume)?;
    parts.mounts.check_unused(tip)?;
    let (id, name) = (volume.id, branch.clone());
    let same = blocking(parts, move |backend| {
        let branches = backend.branches(id)?;
        let found = branches.iter().find(|it| it.name == name);
        if found.is_some_and(|it| it.snapshots.last().is_none_or(|last| last.guid != tip)) {
            return Ok(false);
        }
        backend.drop_branch(id, &name).map(|()| true)
    })
    .await?;
    if !same {
        let text = format!("branch {branch} has grown since you looked");
        return Err(ApiError::new(ErrorCode::Busy, text).hint("look again, then repeat it"));
    }
    let text = format!("branch {branch} of {} is dropped on {}", volume.name, parts.name);
    parts.events.add(parts.clock.wall(), "branch.dropped", volume.name.as_str(), text.clone());
    Ok(changed(&volume.name, text))
}
