//! Backs up a snapshot of a volume, and restores such a backup into a directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::error::of_backend;
use flocker_agent::service::saving;
use flocker_agent::volume::staging;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{VolumeId, WallTime};
use flocker_protocol::backup::{Backup, Origin, Upload};
use flocker_protocol::exchange::plan::JOURNAL_SUFFIXES;
use flocker_protocol::link::on_thread;
use flocker_replicate::{BackendError, FolderTree, Guid, Tree};
use flocker_restic::{Call, Restic, ResticError, literal_pattern};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::context::BackupContext;
use crate::layout::{self, DATA, Summary};
use crate::records::{CLUSTER, Record, Settings};
use crate::saved::used_by;
use crate::{digest, locks, point, schedule, source, upkeep};

/// The restore point's snapshot if this node has it. Otherwise it takes one now.
async fn choose_snapshot(
    cx: &Context,
    settings: &Settings,
    volume: VolumeId,
    upload: Option<Upload>,
) -> Result<(Guid, WallTime, Origin), ApiError> {
    if let Some(Upload { snapshot: Some(snapshot), taken, origin, .. }) = upload.clone() {
        let backend = Arc::clone(&cx.backend);
        let is_usable = |opened: Result<Box<dyn Tree>, BackendError>| {
            opened.is_ok_and(|tree| matches!(tree.look(staging::INCOMPLETE.as_bytes()), Ok(None)))
        };
        if on_thread(move || is_usable(backend.open(volume, snapshot))).await? {
            return Ok((snapshot, taken, origin));
        }
    }
    let project = point::project_of(&cx.map_view(), volume).cloned();
    let mut origin =
        project.map(|project| point::origin(cx, settings, &project)).unwrap_or_default();
    if let Some(upload) = upload {
        let lost = format!("{} lacks the restore point's snapshot and took a later one", cx.name);
        origin.point = upload.origin.point;
        origin.inconsistency = upload.origin.inconsistency.or(Some(lost));
    }
    let unsaved = Box::pin(saving::save(cx, volume)).await.err();
    origin.inconsistency = origin.inconsistency.or(unsaved.map(|error| error.consequence()));
    let taken = Box::pin(cx.replicator.snapshot_now(volume)).await;
    let taken =
        taken.map_err(|error| ApiError::internal(format!("cannot take a snapshot: {error}")))?;
    let present = taken.present.ok_or_else(|| of_backend(&BackendError::NotWritable(volume)))?;
    Ok((present.guid, cx.clock.wall(), origin))
}

pub(crate) async fn back_up(
    cx: &Arc<BackupContext>,
    restic: &Restic,
    settings: &Settings,
    volume: VolumeId,
    upload: Option<Upload>,
    record: &mut Record,
) -> Result<Backup, ApiError> {
    let (snapshot, taken, origin) = choose_snapshot(cx, settings, volume, upload).await?;
    let stop = CancellationToken::new();
    let _unmount = stop.clone().drop_guard();
    let is_full = schedule::is_full(record, taken);
    let opening = async {
        if record.backup.last_success.is_none() {
            create_repository(restic, volume, record).await?;
        }
        Ok(restic.at(&record.repository(Some(volume))))
    };
    let (found, restic) = tokio::try_join!(mount(cx, volume, snapshot, is_full, stop), opening)?;
    let backup = Backup {
        volume: record.name.clone(),
        project: record.project.clone(),
        repository: restic.name.clone(),
        taken,
        used_by: used_by(cx.map_view().services_with(volume).map(|listed| &listed.spec)),
        origin,
        ..found
    };
    let (order, order_tag) =
        layout::order_after(record.order.max(record.backup.last_success), taken);
    record.order = Some(order);
    let call = || {
        let call = layout::call(taken, layout::tags(&backup).chain(order_tag.clone()))
            .option("group-by", ["host"]);
        call.option("force", [is_full]).within(&source::parent(cx)).operands([DATA])
    };
    let why = match locks::locking(&restic, call).await {
        Ok(output) => match Summary::parse(&output)? {
            summary if summary.covers(&backup) => {
                record.last_full = if is_full { Some(taken) } else { record.last_full };
                return Ok(Backup { id: summary.snapshot_id, ..backup });
            }
            _ => ResticError::Partial("restic found other files than the snapshot has".to_owned()),
        },
        Err(error @ ResticError::Partial(_)) => error,
        Err(error @ ResticError::Missing(_)) => {
            // Status must not count on those backups, and the next attempt starts over.
            (record.backup.last_success, record.last_full) = (None, None);
            return Err(error.into());
        }
        Err(error) => return Err(error.into()),
    };
    // With restic alone, it would look like the latest backup.
    let all = crate::snapshots(&restic).await.unwrap_or_default();
    let partial = Vec::from_iter(all.iter().filter(|snapshot| snapshot.order() == order));
    drop(upkeep::forget(&restic, partial).await);
    Err(why.into())
}

async fn create_repository(
    restic: &Restic,
    volume: VolumeId,
    record: &mut Record,
) -> Result<(), ResticError> {
    let probe = || Call::new("cat").flag("no-lock").operands(["config"]);
    // A shared directory that is not mounted must not be filled on this node's disk.
    restic.at(CLUSTER).run(probe()).await?;
    loop {
        let restic = restic.at(&record.repository(Some(volume)));
        match restic.run(Call::new("init")).await {
            Err(ResticError::Exists(_)) => {}
            created => return created.map(drop),
        }
        match restic.run(probe()).await {
            // restic neither opens nor creates a repository that has only its key.
            Err(ResticError::Missing(_)) => record.abandoned += 1,
            opened => return opened.map(drop),
        }
    }
}

/// Describes a snapshot, and keeps it mounted until `stop` is cancelled.
async fn mount(
    cx: &Arc<BackupContext>,
    volume: VolumeId,
    snapshot: Guid,
    is_full: bool,
    stop: CancellationToken,
) -> Result<Backup, ApiError> {
    let (cx, runtime, (ready, mounted)) =
        (Arc::clone(cx), tokio::runtime::Handle::current(), oneshot::channel());
    let holding = on_thread(move || {
        let _only = cx.backups.mount.blocking_lock();
        let _kept = cx.replicator.keep(volume, snapshot);
        let tree = cx.backend.open(volume, snapshot)?;
        if tree.look(staging::INCOMPLETE.as_bytes())?.is_some() {
            return Ok(());
        }
        let is_outside_pool = cx.backend.outside_pool(volume).is_some();
        let found = Backup { is_outside_pool, ..describe(&*tree, is_full, &stop)? };
        source::while_mounted(&cx, (volume, snapshot), &*tree, || {
            drop(ready.send(found));
            runtime.block_on(stop.cancelled());
        })
    });
    if let Ok(found) = mounted.await {
        return Ok(found);
    }
    holding.await?.map_err(|error| of_backend(&error))?;
    Err(ApiError::new(ErrorCode::Busy, "the volume holds an unfinished import"))
}

fn describe(
    tree: &dyn Tree,
    is_full: bool,
    stop: &CancellationToken,
) -> Result<Backup, BackendError> {
    let digest::Digest { hash, files, bytes } = digest::of(tree, false, stop)?;
    let contents = is_full.then(|| digest::of(tree, true, stop)).transpose()?;
    let is_group = tree
        .look(flocker_engine::layout::PRIVATE.as_bytes())?
        .is_some_and(|found| found.is_folder());
    let entries = if is_group { tree.list(b"", None, usize::MAX)? } else { Vec::new() };
    let members =
        entries.iter().filter_map(|entry| str::from_utf8(&entry.name).ok()?.parse().ok()).collect();
    Ok(Backup {
        files,
        bytes,
        is_group,
        members,
        metadata_digest: hash,
        content_digest: contents.map(|digest| digest.hash),
        ..Backup::default()
    })
}

/// How much of a backup is restored, and how it is checked beyond restic's own checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent<'a> {
    /// With the journals that an SQLite database at that path would have.
    Path(&'a str),
    /// Compares the digest of the metadata.
    Whole,
    /// Reads nothing from restic's cache, and compares all recorded digests.
    Verified,
}

/// Restores below `parent`, and returns the directory that stands for the volume's root.
pub(crate) async fn download(
    restic: &Restic,
    backup: &Backup,
    extent: Extent<'_>,
    parent: &Path,
) -> Result<PathBuf, ApiError> {
    let call = Call::new("restore").flag("no-lock").flag("sparse").option("target", ["."]);
    let call = match extent {
        Extent::Path(path) => {
            let suffixes = [""].into_iter().chain(JOURNAL_SUFFIXES);
            let paths = suffixes.map(|suffix| literal_pattern(&format!("/{DATA}/{path}{suffix}")));
            call.option("include", paths)
        }
        Extent::Whole => call,
        Extent::Verified => call.flag("no-cache"),
    };
    restic.at(&backup.repository).run(call.within(parent).operands([&backup.id])).await?;
    let (root, stop) = (parent.join(DATA), CancellationToken::new());
    if let Extent::Path(path) = extent {
        let missing =
            |_error| ApiError::not_found(format!("the backup has no {}", path.escape_debug()));
        return root.join(path).symlink_metadata().map(|_| root).map_err(missing);
    }
    let contents = backup.content_digest.as_ref().filter(|_| extent == Extent::Verified);
    let (_cancel, with_contents, restored) =
        (stop.clone().drop_guard(), contents.is_some(), root.clone());
    let found =
        on_thread(move || digest::of(&FolderTree::new(&restored)?, with_contents, &stop)).await?;
    if found.map_err(|error| of_backend(&error))?.hash
        != *contents.unwrap_or(&backup.metadata_digest)
    {
        let hint = if rustix::process::geteuid().is_root() {
            "try an earlier one with --at"
        } else {
            "only an agent that runs as root restores owners"
        };
        return Err(ApiError::internal(format!(
            "the files of backup {:.8} do not match its recorded digest",
            backup.id
        ))
        .hint(hint));
    }
    Ok(root)
}
