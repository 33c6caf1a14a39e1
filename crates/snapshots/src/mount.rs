//! Mounts snapshots and branches read-only on this node. Mounts end with the agent; the next agent
//! removes any that a crash left.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_agent::catalog::browse::{Found, open};
use flocker_agent::context::error::of_backend;
use flocker_api::{ApiError, ErrorCode, VolumeChanged};
use flocker_base::sync::locked;
use flocker_replicate::BackendError;
use flocker_replicate::tree::{MOUNTING, Mounted};
use flocker_tasks::spawn_blocking;
use tokio::runtime::Handle;

use crate::changed;
use crate::context::SnapshotContext;
use crate::mounts::MountEntry;

/// Checks that a snapshot may be mounted at this folder.
fn check_folder(at: &Path) -> Result<(), ApiError> {
    let refused = |what: &str, hint: String| {
        let text = format!("{} {what}", at.display());
        Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
    };
    if !at.is_absolute() {
        return refused("is not an absolute path", "use an absolute path, such as /mnt/old".into());
    }
    match at.read_dir().map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(()),
        Ok(false) => refused(
            "is not empty",
            "specify an empty directory, so that the mount hides no files".into(),
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            refused("does not exist", format!("create it first: mkdir -p {}", at.display()))
        }
        Err(error) => refused("cannot be used", format!("system error: {error}")),
    }
}

pub async fn mount(
    cx: &Arc<SnapshotContext>,
    found: Found,
    at: PathBuf,
) -> Result<VolumeChanged, ApiError> {
    let (all, runtime) = (Arc::clone(cx), Handle::current());
    let task = spawn_blocking(move || mount_here(&all, &runtime, &found, &at));
    task.await.map_err(|e| ApiError::internal(format!("the operation was interrupted: {e}")))?
}

fn mount_here(
    cx: &Arc<SnapshotContext>,
    runtime: &Handle,
    found: &Found,
    at: &Path,
) -> Result<VolumeChanged, ApiError> {
    check_folder(at)?;
    // By one name only, whatever links lead to it.
    let at = at.canonicalize().map_err(|e| of_backend(&BackendError::io("resolve", at, e)))?;
    let (spec, known) = (&found.volume.spec, found.snapshot.clone());
    let (volume, snapshot) = (spec.id, known.info.guid);
    let name = known.name();
    cx.snapshot_mounts.take(&at, &spec.name, snapshot)?;
    let (runtime, weak) = (runtime.clone(), Arc::downgrade(cx));
    let kept = cx.replicator.keep(volume, snapshot);
    let opener = move || {
        // It lasts as long as what is mounted does, which has this.
        let _kept = &kept;
        let gone = || BackendError::NoSnapshot { volume, guid: snapshot };
        let cx: Arc<SnapshotContext> = weak.upgrade().ok_or_else(gone)?;
        open(&cx, &runtime, volume, snapshot, &known.nodes)
    };
    let source = format!("{}@{name}", spec.name);
    let mounted = Mounted::new(Box::new(opener), &at, &cx.me.to_string(), &source);
    let mut shown = locked(&cx.snapshot_mounts.0);
    let mounted =
        mounted.inspect_err(|_| drop(shown.remove(&at))).map_err(|error| match error {
            BackendError::Io { action: MOUNTING, .. } => {
                ApiError::new(ErrorCode::Internal, error.to_string()).hint(
                    "mounting needs /dev/fuse (modprobe fuse) and, if the agent is not root, \
                 Debian's package fuse3; 'flocker snapshot restore ... --to' copies files out \
                 without FUSE",
                )
            }
            error => of_backend(&error),
        })?;
    let text = format!("{name} of {} is mounted read-only at {}", spec.name, at.display());
    shown.insert(at, MountEntry { volume: spec.name.clone(), snapshot, mounted: Some(mounted) });
    Ok(VolumeChanged { snapshot: Some(name), ..changed(&spec.name, text) })
}

pub async fn unmount(cx: &Arc<SnapshotContext>, at: PathBuf) -> Result<VolumeChanged, ApiError> {
    let cx = Arc::clone(cx);
    let task = spawn_blocking(move || {
        // The folder cannot be asked for its name if what it shows does not answer.
        let folder = at.parent().and_then(|parent| parent.canonicalize().ok());
        let whole = folder.zip(at.file_name()).map(|(folder, name)| folder.join(name));
        let shown = {
            let mut shown = locked(&cx.snapshot_mounts.0);
            let at = if shown.contains_key(&at) { Some(&at) } else { whole.as_ref() };
            at.and_then(|at| shown.remove(at))
        };
        let at = at.display();
        let Some(MountEntry { volume, mounted: Some(mounted), .. }) = shown else {
            let text = format!("no snapshot is mounted at {at} on {}", cx.name);
            return Err(ApiError::not_found(text).hint("list mounted snapshots: findmnt -t fuse"));
        };
        if !mounted.is_over() {
            mounted.unmount().map_err(|e| {
                ApiError::internal(format!("cannot unmount {at}: {e}")).hint(format!("umount {at}"))
            })?;
        }
        Ok(changed(&volume, format!("unmounted the snapshot of {volume} at {at}")))
    });
    task.await.map_err(|e| ApiError::internal(format!("the operation was interrupted: {e}")))?
}
