//! Runs one job on a repository while this node is its writer, and records the result in the map.

use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::nodes::has_docker;
use flocker_agent::state::events::About;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_protocol::backup::{Backup, Upload};
use flocker_restic::{Observer, Restic, ResticError};

use crate::annotations::{BACKUP_RECORD, BACKUP_RESTORED, BACKUP_UPLOAD};
use crate::context::BackupContext;
use crate::records::{self, Record, Settings, Subject};
use crate::saved::volume_owner;
use crate::schedule::Job;
use crate::{definitions, upkeep, volume};

/// The node that saves the definitions. It needs Docker for the images.
pub(crate) fn definitions_writer(cx: &Context) -> StoreId {
    let view = cx.map_view();
    let able = view.nodes().filter(|node| {
        !node.removed
            && !node.witness
            && cx.is_live(node.store)
            && !lacks(cx, node.store, Capability::Backups)
    });
    able.min_by_key(|node| (!has_docker(cx, node.store), &node.name))
        .map_or(cx.me, |node| node.store)
}

pub(crate) fn is_writer(cx: &Context, subject: Subject) -> bool {
    match subject {
        Some(volume) => cx.writable_epoch(volume).is_some(),
        None => definitions_writer(cx) == cx.me && !cx.removed.is_set(),
    }
}

pub(crate) async fn open(
    cx: &BackupContext,
    settings: &Settings,
    observer: Observer,
) -> Result<Restic, ApiError> {
    let restic = crate::open(cx, crate::unseal(cx, &settings.sealed)?, observer).await?;
    Ok(Restic { is_background: true, ..restic })
}

/// Runs a job at a user's request.
pub async fn run_now(
    cx: &Arc<BackupContext>,
    subject: Subject,
    job: Job,
    observer: Observer,
) -> Result<Option<Backup>, ApiError> {
    let _turn = cx.backups.turn(subject.is_some()).lock().await;
    cx.until_map(|view| records::settings(view).is_some()).await;
    if let Some(earlier) = pending(cx, subject).filter(|_| job == Job::Backup) {
        // Uploaded afterwards, it would pass for the latest backup.
        run(cx, subject, job, Some(earlier), Arc::clone(&observer)).await?;
    }
    run(cx, subject, job, None, observer).await
}

pub(crate) fn pending(cx: &Context, subject: Subject) -> Option<Upload> {
    let view = cx.map_view();
    records::settings(&view)?.pending_upload(&view, subject?)
}

/// Uploads a volume's part of a restore point at a user's request, unless the scheduler has done so.
pub async fn upload_now(
    cx: &Arc<BackupContext>,
    volume: VolumeId,
    upload: Upload,
    observer: Observer,
) -> Result<Option<Backup>, ApiError> {
    let _turn = cx.backups.turn(true).lock().await;
    cx.until_map(|view| {
        records::settings(view).and_then(|settings| settings.upload(view, volume)).as_ref()
            == Some(&upload)
    })
    .await;
    let settings = crate::settings(cx)?;
    if pending(cx, Some(volume)).as_ref() != Some(&upload) {
        let restic = open(cx, &settings, Arc::clone(&observer)).await?;
        let stored = upkeep::stored(cx, &restic, &settings, volume).await?;
        if let Some(done) =
            stored.into_iter().rfind(|backup| backup.origin.point == upload.origin.point)
        {
            return Ok(Some(done));
        }
    }
    run(cx, Some(volume), Job::Backup, Some(upload), observer).await
}

/// The caller has the turn.
pub async fn run(
    cx: &Arc<BackupContext>,
    subject: Subject,
    job: Job,
    upload: Option<Upload>,
    observer: Observer,
) -> Result<Option<Backup>, ApiError> {
    let (settings, view) = (crate::settings(cx)?, cx.map_view());
    let mut record = settings.record(&view, subject);
    if let Some(volume) = subject.and_then(|volume| view.volume(&volume)) {
        record.name = Some(volume.name.clone());
        record.project =
            volume_owner(view.projects().map(|listed| &listed.spec), &volume.name).cloned();
    }
    let is_wanted =
        |now: Settings| now.location == settings.location && now.policy.off <= settings.policy.off;
    let mut changes = cx.local_changes();
    let superseded = changes.wait_for(|| {
        let is_responsible = is_writer(cx, subject) && crate::settings(cx).is_ok_and(is_wanted);
        (!is_responsible).then_some(())
    });
    let outcome = tokio::select! {
        biased;
        () = superseded => {
            let text = format!("{} is no longer responsible for this backup", cx.name);
            return Err(ApiError::new(ErrorCode::Fenced, text).hint("try again in a moment"));
        }
        outcome = Box::pin(work(cx, &settings, (subject, job), upload, &mut record, observer)) => outcome,
    };
    note(cx, &mut record, job, &outcome);
    flocker_agent::context::edits::store(
        cx,
        vec![BACKUP_RECORD.set(&settings.record_key(subject), &record)],
    )
    .await?;
    outcome
}

async fn work(
    cx: &Arc<BackupContext>,
    settings: &Settings,
    (subject, job): (Subject, Job),
    upload: Option<Upload>,
    record: &mut Record,
    observer: Observer,
) -> Result<Option<Backup>, ApiError> {
    let restic = open(cx, settings, observer).await?.at(&record.repository(subject));
    match (job, subject) {
        (Job::Backup, Some(volume)) => {
            volume::back_up(cx, &restic, settings, volume, upload, record).await.map(Some)
        }
        (Job::Backup, None) => definitions::back_up(cx, &restic, settings, record).await.map(Some),
        (Job::Upkeep, _) => {
            Ok(upkeep::run(cx, &restic, settings, subject, record).await.map(|()| None)?)
        }
    }
}

/// Updates the record. A series of failures is one event, and its end is another.
fn note(cx: &Context, record: &mut Record, job: Job, outcome: &Result<Option<Backup>, ApiError>) {
    let (now, name) =
        (cx.clock.wall(), record.name.as_ref().map_or("the definitions", |name| name.as_str()));
    let (attempts, what) = match job {
        Job::Backup => (&mut record.backup, format!("the backup of {name}")),
        Job::Upkeep => (&mut record.upkeep, format!("checking and pruning the backups of {name}")),
    };
    match outcome {
        Ok(backup) => {
            if attempts.failures > 0 {
                cx.events.add(
                    now,
                    "backup.recovered",
                    About::Cluster(name),
                    format!("{what} works again"),
                );
            }
            attempts.succeed(backup.as_ref().map_or(now, |backup| backup.taken));
            if let Some(backup) = backup.as_ref().filter(|backup| backup.origin.point.is_some()) {
                record.point.clone_from(&backup.origin.point);
                record.inconsistency.clone_from(&backup.origin.inconsistency);
            }
            record.bytes = backup.as_ref().map_or(record.bytes, |backup| backup.bytes);
        }
        Err(error) => {
            tracing::warn!(%error, "{what} failed");
            if attempts.failures == 0 {
                cx.events.add(
                    now,
                    "backup.failed",
                    About::Cluster(name),
                    format!("{what} failed: {error}"),
                );
            }
            attempts.fail(now, cx.with_names(&error.message));
        }
    }
}

/// Deletes all backups of a volume, and their record.
pub(crate) async fn remove(
    cx: &BackupContext,
    volume: VolumeId,
    observer: Observer,
) -> Result<(), ApiError> {
    let (subject, settings) = (Some(volume), crate::settings(cx)?);
    let _turn = cx.backups.turn(subject.is_some()).lock().await;
    let restic = open(cx, &settings, observer)
        .await?
        .at(&settings.record(&cx.map_view(), subject).repository(subject));
    match crate::snapshots(&restic).await {
        // It also seems to be missing if a shared directory is not mounted on this node.
        Err(ResticError::Missing(_)) => drop(crate::snapshots(&restic.at(records::CLUSTER)).await?),
        all => {
            upkeep::forget(&restic, all?.iter().collect()).await?;
            upkeep::prune(&restic).await?;
        }
    }
    let mut changes =
        vec![BACKUP_RECORD.remove(&settings.record_key(subject)), BACKUP_UPLOAD.remove(&volume)];
    let is_removed = cx.map_view().volume(&volume).is_none();
    changes.extend(is_removed.then(|| BACKUP_RESTORED.remove(&volume)));
    flocker_agent::context::edits::store(cx, changes).await
}
