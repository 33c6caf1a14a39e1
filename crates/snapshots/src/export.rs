//! Copies a snapshot or a branch, or part of one, to a new path or over a link. It never overwrites an existing
//! path, and a whole export gets its name only when it is complete.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_agent::catalog::browse::{Found, with_tree};
use flocker_agent::context::error::of_backend;
use flocker_agent::context::{Context, lookup};
use flocker_agent::service::saving;
use flocker_api::{
    ApiError, ErrorCode, ExportRequest, Exported, FilePath, Progress, StepState, VolumeChanged,
};
use flocker_base::{Head, Name, VolumeId};
use flocker_engine::layout;
use flocker_protocol::link::Link;
use flocker_protocol::of_transfer;
use flocker_records::groups;
use flocker_replicate::transfer::{TransferError, send_snapshot};
use flocker_replicate::{Backend, BackendError, Guid, tree};
use flocker_tasks::spawn_blocking;
use tokio::sync::mpsc;

use crate::changed;

/// Exports.
pub async fn run(
    cx: &Arc<Context>,
    request: ExportRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<Exported, ApiError> {
    let view = cx.map_view();
    let volume =
        lookup::volume_named(&view, &request.volume).map(|v| v.spec.id).ok_or_else(|| {
            ApiError::not_found(format!("there is no volume {}", request.volume))
                .hint("list them: flocker volume ls")
        })?;
    if !request.into.is_absolute() {
        return Err(ApiError::new(
            ErrorCode::Usage,
            "the export directory must be an absolute path",
        ));
    }
    // The master has no shipped log to add, and its newest snapshot may be a minute old.
    if request.branch.is_none() && cx.replicator.defers_snapshots(volume) {
        let taken = Box::pin(cx.replicator.snapshot_now(volume)).await;
        taken.map_err(|error| ApiError::internal(format!("cannot take a snapshot: {error}")))?;
    }
    let backend = Arc::clone(&cx.backend);
    let ExportRequest { volume: name, branch, into } = request;
    let to = into.clone();
    let found = spawn_blocking(move || find(&*backend, volume, branch.as_deref(), &to))
        .await
        .map_err(|e| ApiError::internal(format!("the export was interrupted: {e}")))?;
    let done = async {
        let (snapshot, head) = found?;
        let text = format!("writing {head} of {name} to {}", into.display());
        let (step, state) = ("export".to_owned(), StepState::Started);
        // Nobody who listens is no reason to stop.
        drop(progress.try_send(Progress { step, text, state, elapsed_ms: 0 }));
        let unique = data_encoding::HEXLOWER.encode(&cx.random10());
        let partial = into.with_file_name(format!(".flocker-export-{unique}"));
        let written = cx.replicator.export(volume, snapshot, partial.clone()).await;
        let to = into.clone();
        let placing = spawn_blocking(move || {
            let placed = written.map_err(Failed::from).and_then(|()| place(&partial, &to));
            if placed.is_err() {
                std::fs::remove_dir_all(&partial).ok();
            }
            placed
        });
        placing.await.map_err(|e| Failed::Cut(e.to_string()))??;
        Ok(Exported { into, head })
    };
    done.await.map_err(|error| match error {
        Failed::NoBranch(branch) => {
            ApiError::not_found(format!("volume {name} has no branch {branch} on {}", cx.name))
                .hint("run this on the node that has the branch: see flocker status")
        }
        Failed::Empty => {
            ApiError::not_found(format!("volume {name} has no snapshot on {}", cx.name)).hint(
                "wait for its first snapshot, or run this on a node with a replica: flocker status",
            )
        }
        Failed::There(path) => {
            ApiError::new(ErrorCode::Usage, format!("{} already exists", path.display()))
                .hint("specify a directory that does not exist")
        }
        Failed::Backend(BackendError::NoVolume(_)) => {
            ApiError::not_found(format!("{} has no replica of volume {name}", cx.name))
                .hint("run this on a node that has one: flocker volume ls -o wide")
        }
        Failed::Backend(e) => ApiError::internal(e.to_string()),
        Failed::Cut(why) => ApiError::internal(format!("the export was interrupted: {why}")),
    })
}

enum Failed {
    NoBranch(String),
    Empty,
    There(PathBuf),
    Backend(BackendError),
    Cut(String),
}

impl From<BackendError> for Failed {
    fn from(error: BackendError) -> Self {
        Self::Backend(error)
    }
}

/// Gives it its name, unless something has that by now.
fn place(partial: &Path, into: &Path) -> Result<(), Failed> {
    let kept = rustix::fs::RenameFlags::NOREPLACE;
    match rustix::fs::renameat_with(rustix::fs::CWD, partial, rustix::fs::CWD, into, kept) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::EXIST) => Err(Failed::There(into.to_owned())),
        // Some file systems do not know the flag.
        Err(rustix::io::Errno::INVAL) if !into.exists() => std::fs::rename(partial, into)
            .map_err(|e| BackendError::io("rename", partial, e).into()),
        Err(e) => Err(BackendError::io("rename", partial, e).into()),
    }
}

/// The snapshot to export.
fn find(
    backend: &dyn Backend,
    volume: VolumeId,
    branch: Option<&str>,
    into: &Path,
) -> Result<(Guid, Head), Failed> {
    if into.exists() {
        return Err(Failed::There(into.to_owned()));
    }
    match branch {
        Some(name) => {
            let branches = backend.branches(volume)?;
            let found = branches.iter().find(|b| b.name == name);
            let last = found.and_then(|b| b.snapshots.last());
            last.map(|s| (s.guid, s.head)).ok_or_else(|| Failed::NoBranch(name.to_owned()))
        }
        None => {
            let last = backend.list(volume)?.pop();
            last.map(|s| (s.guid, s.head)).ok_or(Failed::Empty)
        }
    }
}

pub async fn write_out(
    cx: &Arc<Context>,
    found: Found,
    path: FilePath,
    into: PathBuf,
) -> Result<VolumeChanged, ApiError> {
    if !into.is_absolute() {
        return Err(ApiError::new(ErrorCode::Usage, "the destination path must be absolute"));
    }
    if into.symlink_metadata().is_ok() {
        let text = format!("{} already exists", into.display());
        return Err(
            ApiError::new(ErrorCode::Usage, text).hint("specify a path that does not exist")
        );
    }
    let to = into.clone();
    let path = path.as_bytes().to_vec();
    let copied = with_tree(cx, &found, move |tree| tree::write_out(tree, &path, &to)).await?;
    let text = format!("wrote {} files and directories to {}", copied.files, into.display());
    let mut warnings = Vec::new();
    if copied.left_out > 0 {
        warnings.push(format!("{} sockets or devices were skipped", copied.left_out));
    }
    let snapshot = Some(found.snapshot.name());
    Ok(VolumeChanged { snapshot, warnings, ..changed(&found.volume.spec.name, text) })
}

/// Sends a snapshot of this node over a link. Without one, it takes a snapshot first.
pub async fn stream(
    cx: &Arc<Context>,
    link: &mut Link,
    volume: VolumeId,
    member: Option<Name>,
    snapshot: Option<Guid>,
) -> Result<Option<Head>, ApiError> {
    let (snapshot, head) = match snapshot {
        Some(snapshot) => (snapshot, None),
        None => {
            let taken = saving::snapshot(cx, volume).await;
            let newest = taken
                .map_err(|error| ApiError::internal(format!("cannot take a snapshot: {error}")))?;
            let newest = newest.ok_or_else(|| ApiError::not_found("the volume has no snapshot"))?;
            (newest.guid, Some(newest.head))
        }
    };
    let _kept = cx.replicator.keep(volume, snapshot);
    let (backend, root_member) =
        (Arc::clone(&cx.backend), groups::root_member(&cx.map_view(), volume));
    let sent = link.send_stream(move |out| {
        let tree = backend.open(volume, snapshot)?;
        // A snapshot from before the volume became a group has that member in its root.
        let was_root = member == root_member && tree.look(layout::PRIVATE.as_bytes())?.is_none();
        let top = member.as_ref().filter(|_| !was_root).map_or("", Name::as_str);
        send_snapshot(&*tree, top.as_bytes(), out)
    });
    match sent.await? {
        Ok(_) => Ok(head),
        Err(TransferError::Snapshot(error)) => Err(of_backend(&error)),
        Err(error) => Err(of_transfer(&error)),
    }
}
