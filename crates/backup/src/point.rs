//! Takes the restore point of a project's backup. Each volume's part of it is noted in the map, so that
//! whichever node is the volume's master uploads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::{Context, operation};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::pending_edits::master_of;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_protocol::backup::{Origin, Upload};
use flocker_releases::context::ReleaseContext;
use flocker_releases::restore_point;
use flocker_releases_core::restore_points::Cause;

use crate::annotations::BACKUP_UPLOAD;
use crate::definitions;
use crate::records::{self, Settings};
use crate::saved::volume_owner;
use crate::schedule::{Candidate, Schedule, next_point};

/// While a node runs an older release, each master backs its volumes up by itself.
pub(crate) fn is_supported(cx: &Context) -> bool {
    capabilities::require(cx, Capability::RestorePoints).is_ok()
}

/// Waits for a deployment, and refuses while the data may be partly replaced. Unlike an edit, a backup
/// does not keep an interrupted operation from being resumed.
pub async fn admit(cx: &Arc<Context>, project: &Name) -> Result<(), ApiError> {
    let subject = Subject::Project(project.clone());
    drop(operation::begin(cx, subject.clone(), Kind::RestorePoint, "").await?);
    if operation::is_replacing_data(cx, &subject) {
        return Err(ApiError::new(ErrorCode::Busy, "a restore or rollback is in progress")
            .hint("wait for it to finish: flocker status"));
    }
    flocker_releases_core::unfinished::require_none(&cx.map_view(), project)
}

pub(crate) fn project_of(view: &MapView, volume: VolumeId) -> Option<&Name> {
    volume_owner(view.projects().map(|listed| &listed.spec), &view.volume(&volume)?.name)
}

/// The volumes of each project that have not opted out.
pub fn covered(view: &MapView) -> BTreeMap<Name, Vec<VolumeId>> {
    let mut projects = BTreeMap::<_, Vec<_>>::new();
    for volume in records::volumes(view).filter(|volume| !records::own_policy(view, volume.id).off)
    {
        if let Some(project) = project_of(view, volume.id) {
            projects.entry(project.clone()).or_default().push(volume.id);
        }
    }
    projects
}

/// Those of a project's volumes that need a restore point now.
pub(crate) fn due(
    cx: &Context,
    settings: &Settings,
    project: &Name,
    volumes: &[VolumeId],
) -> Vec<VolumeId> {
    let view = cx.map_view();
    let has_master = |volume: VolumeId| master_of(cx, volume).is_some_and(|node| cx.is_live(node));
    let candidate = |volume: VolumeId| {
        let every = settings.policy_of(&view, Some(volume)).every();
        Candidate {
            schedule: Schedule::new(Some(volume), every, settings.since).in_project(Some(project)),
            last_point: settings.upload(&view, volume).map(|upload| upload.taken),
            is_uploading: settings.pending_upload(&view, volume).is_some()
                && settings.record(&view, Some(volume)).backup.failures == 0
                && has_master(volume),
        }
    };
    let candidates = Vec::from_iter(volumes.iter().map(|volume| (*volume, candidate(*volume))));
    let due = next_point(&candidates, cx.clock.wall());
    if due.iter().copied().any(has_master) { due } else { Vec::new() }
}

/// What a project runs now. Read it before the snapshot, so that it is never newer than the data.
pub(crate) fn origin(cx: &Context, settings: &Settings, project: &Name) -> Origin {
    Origin {
        release: flocker_releases_core::running(&cx.map_view(), project),
        services_digest: definitions::capture(cx, None).services_digest(project),
        definitions: definitions::saved_at(cx, settings),
        ..Origin::default()
    }
}

pub async fn take(
    cx: &Arc<ReleaseContext>,
    settings: &Settings,
    project: &Name,
    volumes: &[VolumeId],
    by: &str,
) -> Result<BTreeMap<VolumeId, Upload>, ApiError> {
    let attempt = async || {
        let before = origin(cx, settings, project);
        let point = Box::pin(restore_point::take(cx, project, volumes, Cause::Backup, by)).await?;
        // The masters may have become reachable only now, and know of changes that this node has missed.
        catch_up(cx).await;
        let has_changed = origin(cx, settings, project).services_digest != before.services_digest;
        Ok::<_, ApiError>((before, point, has_changed))
    };
    let (before, point, has_changed) = match attempt().await? {
        (.., true) => attempt().await?,
        consistent => consistent,
    };
    let changed = has_changed.then(|| "its services were changed at the same time".to_owned());
    let mut uploads = BTreeMap::new();
    for volume in volumes {
        let part = point.volume(*volume);
        let fault =
            part.map_or_else(|| Some("it had no master".to_owned()), |part| part.fault.clone());
        let fresh = part.filter(|part| part.is_fresh);
        let upload = Upload {
            since: settings.since,
            taken: fresh
                .filter(|_| fault.is_some())
                .map_or(point.taken, |part| part.taken.max(point.taken)),
            snapshot: fresh.and_then(|part| part.snapshot),
            origin: Origin {
                point: Some(point.name.clone()),
                inconsistency: fault.or_else(|| changed.clone()),
                ..before.clone()
            },
        };
        uploads.insert(*volume, upload);
    }
    let view = cx.map_view();
    let removed = BACKUP_UPLOAD.keys(&view).filter(|volume| view.is_volume_deleted(volume));
    let mut changes = Vec::from_iter(removed.map(|volume| BACKUP_UPLOAD.remove(&volume)));
    changes.extend(uploads.iter().map(|(volume, upload)| BACKUP_UPLOAD.set(volume, upload)));
    flocker_agent::context::edits::store(cx, changes).await?;
    Ok(uploads)
}
