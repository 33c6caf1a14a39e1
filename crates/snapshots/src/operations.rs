//! Runs snapshot commands on the volume's master or on the node that holds the snapshot.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::browse;
use flocker_agent::context::error::of_backend;
use flocker_agent::context::rpc_client::{call_peer, unexpected_reply};
use flocker_agent::context::{Context, progress};
use flocker_agent::rpc::{Reply, Request, SnapshotCommand};
use flocker_agent::service::saving;
use flocker_agent::state::events::About;
use flocker_api::{ApiError, ErrorCode, Progress, StepState, VolumeChanged};
use flocker_base::clock::millis;
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;
use flocker_moves::migration;
use flocker_replicate::{Backend, BackendError, Guid, ReplicateError};
use flocker_tasks::spawn_blocking;
use tokio::sync::mpsc;

use crate::context::SnapshotContext;
use crate::{changed, clone, restore, scrub, trash};

/// Time for a node to accept a command.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Has a node carry it out, and tells its steps as they come.
pub async fn run_on(
    cx: &Arc<SnapshotContext>,
    node: StoreId,
    order: SnapshotCommand,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let operation = if node == cx.me {
        start(cx, order)
    } else {
        start_on(cx, node, &Request::Order(order)).await?
    };
    follow(cx, node, operation, progress).await
}

/// Starts an operation on another node, and returns its number.
pub async fn start_on(
    cx: &Context,
    node: StoreId,
    request: &(impl serde::Serialize + Sync),
) -> Result<u64, ApiError> {
    match call_peer(cx, node, request, RPC_TIMEOUT).await? {
        Reply::Started { operation } => Ok(operation),
        other => Err(unexpected_reply(&other)),
    }
}

/// Passes on the steps of an operation, and returns its outcome.
pub async fn follow(
    cx: &SnapshotContext,
    node: StoreId,
    operation: u64,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    progress::follow(cx, &cx.snapshot_operations, node, operation, progress).await
}

/// Starts to carry it out here.
pub fn start(cx: &Arc<SnapshotContext>, order: SnapshotCommand) -> u64 {
    let cx = Arc::clone(cx);
    let orders = Arc::clone(&cx.snapshot_operations);
    orders.start(move |progress| async move {
        let told = StepReporter::new(&cx, progress);
        let is_plan = matches!(order, SnapshotCommand::PlanRestore { .. });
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
                Box::pin(restore::rollback(&cx, volume, to, &told)).await
            }
            SnapshotCommand::Restore { volume, snapshot, holders, path }
            | SnapshotCommand::PlanRestore { volume, snapshot, holders, path } => {
                let (owned, runtime) = (Arc::clone(&cx), tokio::runtime::Handle::current());
                let open =
                    Box::new(move || browse::open(&owned, &runtime, volume, snapshot, &holders));
                Box::pin(restore::path(&cx, volume, open, path, is_plan, &told)).await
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

/// Reports the steps of an operation.
pub struct StepReporter<'a> {
    cx: &'a Context,
    progress: mpsc::Sender<Progress>,
    began: flocker_base::BootTime,
}

impl<'a> StepReporter<'a> {
    pub fn new(cx: &'a Context, progress: mpsc::Sender<Progress>) -> Self {
        Self { cx, progress, began: cx.now() }
    }

    pub fn step(&self, step: &str, text: &str) {
        let elapsed_ms = millis(self.cx.now().saturating_since(self.began));
        let (step, text) = (step.to_owned(), text.to_owned());
        let line = Progress { step, text, state: StepState::Started, elapsed_ms };
        // Nobody who listens is no reason to stop.
        drop(self.progress.try_send(line));
    }
}

pub fn spec(cx: &Context, volume: VolumeId) -> Result<VolumeSpec, ApiError> {
    let view = cx.map_view();
    let found = view.volume(&volume).map(|listed| listed.spec.clone());
    found.ok_or_else(|| {
        ApiError::not_found("the volume no longer exists").hint("see flocker volume ls")
    })
}

/// The epoch under which this node may work on the volume's live folder.
pub(crate) fn leads(cx: &Context, volume: &VolumeSpec) -> Result<flocker_base::Epoch, ApiError> {
    cx.writable_epoch(volume.id).ok_or_else(|| {
        let text = format!("{} is not currently the master of volume {}", cx.name, volume.name);
        ApiError::new(ErrorCode::Fenced, text).hint("try again in a moment: flocker status")
    })
}

/// Runs what waits for the disk.
pub async fn blocking<T: Send + 'static>(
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
    let unsaved = Box::pin(saving::save(cx, volume.id)).await.err();
    let taken = Box::pin(cx.replicator.snapshot_now(volume.id)).await.map_err(|e| match e {
        ReplicateError::Backend(error) => of_backend(&error),
        other => ApiError::new(ErrorCode::Fenced, other.to_string()).hint("try again in a moment"),
    })?;
    let newest = taken.present.as_ref().map(|present| present.head.to_string());
    let text = match (taken.created(), &newest) {
        (Some(taken), _) => format!("created snapshot {} of {}", taken.head, volume.name),
        (None, Some(newest)) => {
            format!("nothing changed in {} since snapshot {newest}", volume.name)
        }
        (None, None) => format!("volume {} is empty: there is nothing to snapshot", volume.name),
    };
    let kept = humantime::format_duration(volume.policy.keep.all);
    let expiry = |head| {
        format!("snapshot {head} may expire after {kept}; to keep it, use 'flocker snapshot name'")
    };
    let warnings =
        newest.iter().map(expiry).chain(unsaved.map(|error| error.consequence())).collect();
    Ok(VolumeChanged { snapshot: newest, warnings, ..changed(&volume.name, text) })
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
    if storage.as_ref().is_some_and(|kind| *kind != cx.node.storage) {
        let text = format!(
            "volume {} is stored on {}, but {name} uses a different storage backend",
            volume.name, cx.node.storage
        );
        return Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint("use it on a node with the same kind of storage: flocker node ls -o wide"));
    }
    let lock =
        cx.volumes.locks.acquire(volume.id, format!("move {} to {name}", volume.name), cx.now())?;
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

async fn forget(
    cx: &Arc<SnapshotContext>,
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
    cx: &Arc<SnapshotContext>,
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
    cx.events.add(
        cx.clock.wall(),
        "branch.dropped",
        About::Volume(volume.name.as_str()),
        text.clone(),
    );
    Ok(changed(&volume.name, text))
}
