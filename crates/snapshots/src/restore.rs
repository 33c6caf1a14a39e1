//! Takes a volume, or a path in it, back to a snapshot on its master. What is replaced is always kept.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::error::{StepError, of_backend};
use flocker_agent::prediction;
use flocker_agent::service::{gate, pairs, updates};
use flocker_agent::state::events::About;
use flocker_agent::state::gate::{Intent, Permit};
use flocker_agent::volume::rewinds;
use flocker_agent::volume::set_back::{backup_name, branch_and_return};
use flocker_agent::volume::{log_directory, services};
use flocker_api::{ApiError, ErrorCode, VolumeChanged};
use flocker_base::VolumeId;
use flocker_engine::layout;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_protocol::exchange::plan::JOURNAL_SUFFIXES;
use flocker_records::{groups, restores};
use flocker_replicate::{BackendError, FolderTree, Guid, tree};

use crate::changed;
use crate::operations::{StepReporter, blocking, leads, spec};
use crate::sqlite::{self, Content};
use crate::volumes::with_containers;

/// Time for a service to serve again after its files were replaced.
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `change` while the volume's services are stopped and their requests are held. Afterwards it
/// replicates the volume, and waits for the services. `what` names the operation in status.
pub(crate) async fn while_stopped<F: Future<Output = Result<VolumeChanged, ApiError>>>(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    what: String,
    is_rewind: bool,
    told: &StepReporter<'_>,
    change: impl FnOnce(Permit) -> F,
) -> Result<VolumeChanged, ApiError> {
    leads(cx, volume)?;
    let (lock, permit) = gate::enter(cx, Intent::ReplaceData, volume.id, what).await?;
    let replicas_kept = Box::pin(pairs::keep_replicas(cx, volume.id)).await?;
    leads(cx, volume)?;
    let service = cx.active_with(volume.id).into_iter().next();
    // A service that was removed a moment ago may still run.
    if service.is_some() || cx.instance_of(volume.id).is_some() {
        told.step("stop", "stopping the service; requests are held");
        lock.set_step("stopping the service");
        let stopped = services::stop_all(cx, volume.id, &permit).await;
        stopped.map_err(|e| ApiError::internal(format!("cannot stop its service: {e}")))?;
    }
    cx.refresh_instances().await;
    for service in cx.services_of(volume.id) {
        // Afterwards it would hold the wrong data.
        let taken = updates::snapshot_if_due(cx, &service).await;
        taken.map_err(|error| ApiError::internal(error.to_string()))?;
    }
    told.step("roll-back", "replacing the files");
    lock.set_step("replacing the files");
    let done = change(permit).await;
    let refreshed = cx.replicator.refresh(volume.id).await;
    // If no service writes to the volume, nothing else would update the replicas.
    if done.is_ok()
        && let Err(error) = cx.replicator.snapshot_as_is(volume.id).await
    {
        tracing::warn!(
            volume = %volume.name,
            %error,
            "cannot snapshot the rolled-back volume; its replicas will be updated later"
        );
    }
    if done.is_ok() && is_rewind {
        rewinds::note_replacement(cx, volume.id).await;
    }
    drop(lock);
    cx.wake.for_volume(volume.id);
    let mut warning = None;
    if let Some(service) = service {
        told.step("start", "starting the service again");
        if cx.until_serving_here(volume.id, SERVE_TIMEOUT).await.is_none() {
            warning = Some(format!(
                "{} is not responding yet: see flocker status and the log of {}",
                service.name, cx.name
            ));
        }
    }
    let mut done = done?;
    refreshed.map_err(|e| ApiError::internal(e.to_string()))?;
    // Another node may have taken over meanwhile, with the previous data.
    leads(cx, volume)?;
    done.warnings.extend(replicas_kept);
    done.warnings.extend(warning);
    Ok(done)
}

pub(crate) async fn rollback(
    cx: &Arc<Context>,
    volume: VolumeId,
    to: Guid,
    told: &StepReporter<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = &spec(cx, volume)?;
    let name = &volume.name;
    let change = |permit| async move {
        leads(cx, volume)?;
        let (head, kept) = branch_and_return(cx, volume.id, to, &permit).await.map_err(of_step)?;
        if restores::awaits_restore(&cx.map_view(), volume.id) {
            // The user has given the restore up.
            flocker_agent::context::edits::store(cx, vec![restores::end_restore(volume.id)])
                .await?;
        }
        let text =
            format!("volume {name} was rolled back; its previous state is kept as branch {kept}");
        Ok(VolumeChanged {
            snapshot: Some(head.to_string()),
            kept: Some(kept),
            ..changed(name, text)
        })
    };
    let done = while_stopped(cx, volume, format!("roll back {name}"), true, told, change).await?;
    cx.events.add(
        cx.clock.wall(),
        "volume.rolled-back",
        About::Volume(name.as_str()),
        done.text.clone(),
    );
    Ok(done)
}

/// The failure of a change that the volume's controller can also make.
pub(crate) fn of_step(error: StepError) -> ApiError {
    match error {
        StepError::Backend(error) => of_backend(&error),
        StepError::Replicate(error) => {
            ApiError::internal(format!("cannot take a snapshot: {error}"))
        }
        other => ApiError::internal(other.to_string()),
    }
}

/// Restores a file or directory. A container keeps seeing the directory that it has mounted, whatever
/// gets its name, so services restart if the path contains the source of a mount. They also do for an SQLite database.
pub async fn path(
    cx: &Arc<Context>,
    volume: VolumeId,
    from: tree::Opener,
    path: Vec<u8>,
    is_plan: bool,
    told: &StepReporter<'_>,
) -> Result<VolumeChanged, ApiError> {
    let volume = spec(cx, volume)?;
    leads(cx, &volume)?;
    let (from, content) = classify(cx, volume.id, from, path.clone()).await?;
    if let Content::Journal(database) = &content {
        let text = format!("{} is a journal of an SQLite database", tree::shown(&path));
        let hint = format!("restore {}, which brings its journals", tree::shown(database));
        return Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
    }
    let must_stop = stops_services(cx, volume.id, &path, &content).await;
    let what = format!("restore {} in {}", tree::shown(&path), volume.name);
    if is_plan {
        let mut plan = VolumeChanged { dry_run: true, ..changed(&volume.name, what) };
        if must_stop {
            plan.containers = Box::pin(prediction::of_replaced_data(cx, volume.id)).await;
        }
        return Ok(plan);
    }
    let change = |permit| copy(cx, &volume, from, (path, content), must_stop, permit);
    if must_stop {
        let work = Box::pin(while_stopped(cx, &volume, what, true, told, change));
        return with_containers(cx, volume.id, work).await;
    }
    let (permit, _) = gate::wait(cx, Intent::RestoreFiles, volume.id).await?;
    told.step("restore", "copying files from the snapshot");
    change(permit).await
}

/// Whether a volume's services must stop while this path is restored.
async fn stops_services(cx: &Context, volume: VolumeId, path: &[u8], content: &Content) -> bool {
    let mut mounted = Vec::from_iter(log_directory::split_off(cx, volume).await);
    for service in cx.services_of(volume) {
        mounted.extend(mount_sources(cx, &service).await);
    }
    *content != Content::Other
        || mounted.iter().any(|source| source.starts_with(OsStr::from_bytes(path)))
}

/// Opens the snapshot, and looks at the path there and in the live volume.
async fn classify(
    cx: &Arc<Context>,
    volume: VolumeId,
    open: tree::Opener,
    path: Vec<u8>,
) -> Result<(tree::Opener, Content), ApiError> {
    blocking(cx, move |backend| {
        let saved = open()?;
        let live =
            FolderTree::new(&backend.live(volume)?.ok_or(BackendError::NotWritable(volume))?)?;
        let content = sqlite::classify(&[&*saved, &live], &path)?;
        Ok((open, content))
    })
    .await
}

/// The paths in its volume that a service's container has mounted, those for its image's `VOLUME`s included.
async fn mount_sources(cx: &Context, service: &ServiceSpec) -> Vec<PathBuf> {
    let Some(container) = service.engine.container() else { return Vec::new() };
    let whole = service.volume.iter().filter(|mount| !mount.path.is_empty());
    let parts = container.options.mounts.iter().filter_map(|mount| {
        let part = mount.part()?;
        let member = Path::new(part.member.as_ref().map_or("", |member| member.as_str()));
        Some((member.join(&part.subpath), &mount.target))
    });
    let mounts: Vec<_> = whole.map(|mount| (PathBuf::new(), &mount.path)).chain(parts).collect();
    let of_image = cx.images.local.volumes_of(&container.pinned_image()).await.unwrap_or_default();
    let mut sources = Vec::new();
    for (source, target) in mounts {
        let below = of_image.iter().filter_map(|path| Path::new(path).strip_prefix(target).ok());
        sources.extend(below.map(|below| source.join(below)));
        sources.push(source);
    }
    sources
}

/// `is_locked` says that the caller has paused reconciliation.
async fn copy(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    open: tree::Opener,
    (path, content): (Vec<u8>, Content),
    is_locked: bool,
    _permit: Permit,
) -> Result<VolumeChanged, ApiError> {
    let (id, name, shown, aside) = (volume.id, &volume.name, tree::shown(&path), backup_name(cx));
    if is_locked {
        log_directory::join(cx, id).await.map_err(|error| ApiError::internal(error.to_string()))?;
    }
    let (all, is_database) = (Arc::clone(cx), content == Content::Database);
    let restored = blocking(cx, move |backend| {
        let tree = open()?;
        let live = backend.live(id)?.ok_or(BackendError::NotWritable(id))?;
        if groups::root_member(&all.map_view(), id).is_some() && !layout::is_complete(&live) {
            return Ok(None);
        }
        let may = || {
            (all.writable_epoch(id).is_some() && (is_locked || !all.volumes.locks.is_paused(id)))
                .then_some(())
                .ok_or(BackendError::NotWritable(id))
        };
        if is_database {
            tree::restore_with_companions(&*tree, (&path, &JOURNAL_SUFFIXES), &live, &aside, &may)
        } else {
            tree::restore(&*tree, &path, &live, &aside, &may)
        }
        .map(Some)
    });
    let restored = restored.await?.ok_or_else(|| {
        ApiError::new(ErrorCode::Busy, format!("volume {name} is about to become a group"))
            .hint("try again when its services have started")
    })?;
    // Had the lease ended meanwhile, the next master would lack the files; a branch keeps them here.
    leads(cx, volume)?;
    let kept = restored.kept.as_deref().map(tree::shown);
    let shown = if is_database {
        format!("the SQLite database {shown}, with its journals,")
    } else {
        shown
    };
    let text = match &kept {
        None => format!("{shown} was restored in {name}"),
        Some(kept) => {
            format!("{shown} was restored in {name}; the previous version is kept as {kept}")
        }
    };
    Ok(VolumeChanged { kept, warnings: skipped(restored.copied.left_out), ..changed(name, text) })
}

/// The warning about the special files that a restore left out, if there were any.
pub(crate) fn skipped(count: u64) -> Vec<String> {
    Vec::from_iter((count > 0).then(|| format!("{count} sockets or devices were skipped")))
}
