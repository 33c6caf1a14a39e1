//! Puts a volume on the storage that its services' definitions choose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Epoch, VolumeId};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_manifest::Deployment;
use flocker_plan::model::Decode as _;
use flocker_records::annotations::BACKUP_OUTSIDE_POOL;
use flocker_records::updates;
use flocker_replicate::{BackendError, Keep, PREVIOUS_STORAGE};
use flocker_tasks::spawn_blocking;

use crate::context::capabilities::{self, Capability};
use crate::context::error::StepError;
use crate::context::{Context, operation};
use crate::service::gate;
use crate::state::events::About;
use crate::state::gate::{Intent, Permit};
use crate::state::operation_records::{Kind, Subject};

/// Refuses a choice of storage that would not be followed.
pub fn check(cx: &Context, deployment: &Deployment) -> Result<(), ApiError> {
    let mut chosen = BTreeMap::new();
    for service in &deployment.services {
        let Some(is_plain) = service.engine.options().setup().plain_directory else { continue };
        capabilities::require(cx, Capability::Storage)?;
        if *chosen.entry(&service.volume).or_insert(is_plain) != is_plain {
            let text = format!(
                "the volumes of {} are stored together with others that have another 'storage'",
                service.name
            );
            return Err(ApiError::new(ErrorCode::BadManifest, text)
                .hint("choose the same for all volumes of services that share one"));
        }
    }
    Ok(())
}

/// Whether it is to be a plain directory. `None` unless the services that choose agree.
fn chosen(cx: &Context, volume: VolumeId) -> Option<bool> {
    let services = cx.services_of(volume);
    let all: BTreeSet<_> =
        services.iter().filter_map(|it| it.options().setup().plain_directory).collect();
    all.first().copied().filter(|_| all.len() == 1 && cx.backend.name() != "dir")
}

pub fn keep(cx: &Context, epoch: Epoch) -> Keep {
    Keep {
        name: format!("{PREVIOUS_STORAGE}-unfinished"),
        epoch,
        now: cx.clock.wall(),
        guid: cx.guid(),
    }
}

/// Creates a volume that does not exist here. Blocks.
pub(super) fn create(
    cx: &Context,
    volume: VolumeId,
    epoch: Epoch,
) -> flocker_replicate::backend::Result<()> {
    let restored = BACKUP_OUTSIDE_POOL.contains(&cx.map_view(), &volume).then_some(true);
    match chosen(cx, volume).or(restored) {
        Some(true) => cx.backend.change_storage(volume, true, &keep(cx, epoch)),
        _ => cx.backend.create(volume),
    }
}

/// Runs before a service starts. Returns the live directory if that may have changed.
pub(super) async fn change_if_chosen(
    cx: &Context,
    (spec, epoch): (&VolumeSpec, Epoch),
    service: &ServiceSpec,
) -> Result<Option<PathBuf>, StepError> {
    let (volume, backend) = (spec.id, Arc::clone(&cx.backend));
    let Some(to_plain) = chosen(cx, volume) else { return Ok(None) };
    let is_update = updates::pending(&cx.map_view(), service).is_some();
    // Only an update stops other services.
    if (!is_update && cx.instance_of(volume).is_some())
        || spawn_blocking(move || backend.outside_pool(volume).is_some()).await? == to_plain
    {
        return Ok(None);
    }
    let permit = match gate::permit(cx, Intent::ChangeVolume, volume, |_| true) {
        Ok(permit) => permit,
        Err(obstacle) if obstacle.is_work() && is_update => return Err(obstacle.into()),
        Err(_) => return Ok(None),
    };
    match change(cx, (spec, epoch), to_plain, &permit).await {
        // No rollback would end the attempts, so the service starts where its data is.
        Err(error) if !is_update => {
            let text =
                format!("volume {} stays on its storage until its next start: {error}", spec.name);
            tracing::warn!("{text}");
            cx.events.add(
                cx.clock.wall(),
                "volume.storage-unchanged",
                About::Volume(spec.name.as_str()),
                text,
            );
        }
        changed => changed?,
    }
    let backend = Arc::clone(&cx.backend);
    let live = spawn_blocking(move || backend.live(volume)).await??;
    Ok(Some(live.ok_or(BackendError::NotWritable(volume))?))
}

async fn change(
    cx: &Context,
    (spec, epoch): (&VolumeSpec, Epoch),
    to_plain: bool,
    permit: &Permit,
) -> Result<(), StepError> {
    let volume = spec.id;
    let lock =
        cx.volumes.locks.acquire(volume, format!("change the storage of {}", spec.name), cx.now());
    let lock = lock.map_err(|other| StepError::Unfit(format!("{} is in progress", other.text)))?;
    let subject = Subject::of_volume(&cx.map_view(), &spec.name);
    let _claim = operation::announce(cx, subject, Kind::StorageChange);
    lock.pause_reconcile();
    lock.set_step("copying the files");
    super::services::stop_all(cx, volume, permit).await?;
    let (backend, keep) = (Arc::clone(&cx.backend), keep(cx, epoch));
    spawn_blocking(move || backend.change_storage(volume, to_plain, &keep)).await??;
    cx.replicator.refresh(volume).await?;
    // This has the replicas updated, also if periodic snapshots are off.
    cx.replicator.snapshot_as_is(volume).await?;
    let (name, place) = (&spec.name, if to_plain { "a plain directory" } else { "in the pool" });
    let text = format!(
        "volume {name} is now {place}. To delete its earlier snapshots and free their space: \
         flocker volume branch drop {name} {PREVIOUS_STORAGE}"
    );
    cx.events.add(cx.clock.wall(), "volume.storage-changed", About::Volume(name.as_str()), text);
    Ok(())
}
