//! Splits a database's log off to the node's own file system, and joins it to the pool again. Both happen only while no
//! container has it mounted, and a service starts wherever its log is.
//! [`crate::service::database_log`] decides which log that is.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_plan::servers;
use flocker_replicate::{Backend, BackendError};
use flocker_tasks::spawn_blocking;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::error::StepError;
use crate::service::database_log::declared::has_key;
pub use crate::service::database_log::declared::{check, inherit};
use crate::service::database_log::{automatic, declared, mounts};
use crate::state::events::About;

/// About the time that a server takes to start. The first snapshot after that compares its whole log and freezes it,
/// so an early one would delay the clients that wait.
const START_TIME: Duration = Duration::from_secs(1);

/// The log that is to be split off now, as any node can tell. A volume whose services are stopped is whole in the pool.
pub(crate) fn wanted(view: &MapView, volume: VolumeId) -> Option<PathBuf> {
    if declared::has_path(view, volume) {
        declared::wanted(view, volume)
    } else {
        automatic::wanted(view, volume)
    }
}

/// Whether some node would split a log without the key.
pub fn is_default(cx: &Context) -> bool {
    let has_btrfs =
        cx.members.borrow().nodes.values().any(|member| {
            member.facts.storage.as_ref().is_some_and(|kind| kind.as_str() == "btrfs")
        });
    has_btrfs && capabilities::require(cx, Capability::Keeping).is_ok()
}

/// The log that is split off on this node.
pub async fn split_off(cx: &Context, volume: VolumeId) -> Option<PathBuf> {
    let backend = Arc::clone(&cx.backend);
    spawn_blocking(move || backend.log_directory(volume).ok()?).await.ok()?
}

/// Makes the log an ordinary directory, which can be renamed and deleted. No container may have it mounted.
pub async fn join(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    if split_off(cx, volume).await.is_some() {
        let backend = Arc::clone(&cx.backend);
        spawn_blocking(move || backend.join_log(volume)).await??;
    }
    Ok(())
}

/// Like the two below, this must run within a step of the volume, so that nothing starts meanwhile. It fails only if
/// the volume is left unfit to start on.
pub(super) async fn before_start(
    cx: &Context,
    spec: &VolumeSpec,
    service: &ServiceSpec,
) -> Result<(), StepError> {
    let wanted = if declared::has_path(&cx.map_view(), spec.id) {
        declared::wanted(&cx.map_view(), spec.id)
    } else {
        Box::pin(automatic::choose(cx, spec.id, service)).await
    };
    let is_wanted = wanted.is_some();
    reconcile(cx, spec, wanted).await?;
    if is_wanted {
        cx.replicator.suspend_early_snapshots(spec.id, START_TIME);
    }
    Ok(())
}

/// A one-off container may be there to replace the data directory, so only the key keeps a log split for it.
pub(super) async fn before_one_off(cx: &Context, spec: &VolumeSpec) -> Result<(), StepError> {
    let wanted = declared::wanted(&cx.map_view(), spec.id);
    reconcile(cx, spec, wanted).await
}

pub(super) async fn after_stop(cx: &Context, spec: &VolumeSpec) -> Result<(), StepError> {
    if wanted(&cx.map_view(), spec.id).is_some() {
        return Ok(());
    }
    reconcile(cx, spec, None).await
}

/// Splits or joins, if that is possible now.
async fn reconcile(
    cx: &Context,
    spec: &VolumeSpec,
    wanted: Option<PathBuf>,
) -> Result<(), StepError> {
    let volume = spec.id;
    let present = split_off(cx, volume).await;
    let earlier = locked(&cx.health.logs.obstacles).remove(&volume);
    if wanted.is_none() && present.is_none() {
        return Ok(());
    }
    // The storage is asked even then: it returns a log whose disk is full to the pool.
    let is_in_place = wanted == present;
    let (kind, place) = match wanted {
        Some(_) => ("volume.log-split", "on the file system"),
        None => ("volume.log-joined", "in the pool"),
    };
    let paths: Vec<_> = wanted.iter().cloned().chain(present).collect();
    let obstacle = if mounts::is_mounted(cx, volume, &paths, None).await {
        earlier.or_else(|| (!is_in_place).then(|| "a running container had it mounted".to_owned()))
    } else {
        change(cx, volume, wanted).await?
    };
    if let Some(why) = obstacle {
        tracing::info!(volume = %spec.name, why, "the log directory cannot be where it is wanted");
        locked(&cx.health.logs.obstacles).insert(volume, why);
    } else if !is_in_place && cx.map_view().services_with(volume).any(|it| has_key(it)) {
        let text = format!("the log directory of {} is now {place} of {}", spec.name, cx.name);
        cx.events.add(cx.clock.wall(), kind, About::Volume(spec.name.as_str()), text);
    }
    Ok(())
}

/// Returns why nothing was changed, if so.
async fn change(
    cx: &Context,
    volume: VolumeId,
    wanted: Option<PathBuf>,
) -> Result<Option<String>, StepError> {
    let backend = Arc::clone(&cx.backend);
    let changing = spawn_blocking(move || {
        let changed = match wanted {
            Some(path) => backend.split_log(volume, &path),
            None => join_and_tidy(&*backend, volume).map(|()| true),
        };
        // This fails unless the log is in place.
        backend.live(volume).map(|_| changed)
    });
    Ok(match changing.await?? {
        Ok(true) => None,
        Ok(false) => Some("it had no files at the last start, as in a new database".to_owned()),
        Err(BackendError::Unsupported { what, .. }) => Some(what),
        Err(error) => Some(error.to_string()),
    })
}

/// A service that has wiped its data directory could not delete the mount point. That would keep its server from
/// creating a new database there.
fn join_and_tidy(backend: &dyn Backend, volume: VolumeId) -> Result<(), BackendError> {
    let log = backend.log_directory(volume)?;
    backend.join_log(volume)?;
    let is_known = |log: &PathBuf| servers::logs().any(|known| log.ends_with(known.path));
    if let Some((log, live)) = log.filter(is_known).zip(backend.live(volume)?)
        && is_alone(&live.join(&log))
    {
        // This fails unless it is empty.
        std::fs::remove_dir(live.join(log)).ok();
    }
    Ok(())
}

/// Whether a shell's `*` in its directory would find nothing else.
fn is_alone(path: &Path) -> bool {
    let siblings = path.parent().and_then(|parent| parent.read_dir().ok()).into_iter().flatten();
    let mut names = siblings.flatten().map(|entry| entry.file_name());
    names.all(|name| Some(&*name) == path.file_name() || name.as_encoded_bytes().starts_with(b"."))
}
