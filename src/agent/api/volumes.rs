//! Dispatches the requests about volumes, snapshots and branches.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::admission;
use flocker_agent::catalog::browse::{browse, diff, find};
use flocker_agent::context::lookup::{self, find_volume, master};
use flocker_agent::context::operation;
use flocker_agent::rpc::SnapshotCommand;
use flocker_agent::state::operation_records::Kind;
use flocker_api::{
    ApiError, ErrorCode, Progress, VolumeChanged, VolumeEdit, VolumeReply, VolumeRequest,
};
use flocker_base::Name;
use flocker_gossip::model::VolumePolicy;
use flocker_manifest::{Deployment, PolicyDraft, VolumeDraft};
use flocker_records::groups;
use flocker_releases::context::ReleaseContext;
use flocker_releases::deployment;
use flocker_releases::deployment::project_removal;
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::export::write_out;
use flocker_snapshots::volumes::{
    branches, clone, details, fits, report, restore, rollback, rollback_members, set, snapshot_now,
    snapshots, with_containers,
};
use flocker_snapshots::{changed, delete, mount, naming, operations, trash};
use tokio::sync::mpsc;

use crate::agent::features::Features;

/// Shortest and longest time in the trash, in milliseconds.
const TRASH: std::ops::RangeInclusive<u64> = 1000..=3650 * 86_400_000;

/// Serves a request about a volume, its snapshots or its branches.
pub(crate) async fn run(
    cx: &Arc<Features>,
    request: VolumeRequest,
    progress: mpsc::Sender<Progress>,
) -> Result<VolumeReply, ApiError> {
    if !is_reading(&request) {
        lookup::require_member(cx)?;
    }
    let done = match request {
        VolumeRequest::Create { volume, policy } => create(cx, volume, policy).await?,
        VolumeRequest::Set { volume, policy, dry_run } => set(cx, &volume, policy, dry_run).await?,
        VolumeRequest::Remove { volume, keep_ms, dry_run } => {
            if !TRASH.contains(&keep_ms) {
                let text = "the trash retention period must be between 1 second and 10 years";
                return Err(ApiError::new(ErrorCode::Usage, text).hint("for example: --keep 7d"));
            }
            trash::remove(cx, &volume, Duration::from_millis(keep_ms), dry_run).await?
        }
        VolumeRequest::Undelete { volume, name } => trash::undelete(cx, &volume, name).await?,
        VolumeRequest::Clone { volume, snapshot, names, policy } => {
            clone(cx, &volume, snapshot, names, policy, &progress).await?
        }
        VolumeRequest::DropBranch { volume, branch, dry_run } => {
            delete::drop_branch(cx, &volume, &branch, dry_run, &progress).await?
        }
        VolumeRequest::Snapshot { volume } => snapshot_now(cx, &volume, &progress).await?,
        VolumeRequest::Scrub { volume } => {
            let volume = find_volume(cx, &volume)?.spec.id;
            let master = master(cx, volume)?;
            operations::run_on(cx, master, SnapshotCommand::Scrub { volume }, &progress).await?
        }
        VolumeRequest::RemoveSnapshot { volume, snapshot, dry_run } => {
            delete::remove_snapshot(cx, &volume, &snapshot, dry_run, &progress).await?
        }
        VolumeRequest::Restore { volume, snapshot, path, into, dry_run } => {
            let found = find(cx, &volume, &snapshot).await?;
            match into {
                Some(into) if !dry_run => {
                    report(&found, write_out(cx, found.clone(), path, into).await?)
                }
                into => restore(cx, found, path, into, dry_run, &progress).await?,
            }
        }
        VolumeRequest::Mount { volume, snapshot, at } => {
            let found = find(cx, &volume, &snapshot).await?;
            report(&found, mount::mount(cx, found.clone(), at).await?)
        }
        VolumeRequest::Unmount { at } => mount::unmount(cx, at).await?,
        VolumeRequest::Rollback { volume, snapshot, dry_run } => {
            rollback(cx, &volume, &snapshot, dry_run, &progress).await?
        }
        VolumeRequest::Show { volume } => {
            return details(cx, &volume).await.map(Box::new).map(VolumeReply::Details);
        }
        VolumeRequest::Branches { volume } => {
            return branches(cx, volume).await.map(VolumeReply::Branches);
        }
        VolumeRequest::Snapshots { volume, most } => {
            return snapshots(cx, volume, most).await.map(VolumeReply::Snapshots);
        }
        VolumeRequest::Diff { volume, from, to, most } => {
            return diff(cx, volume, from, to, most).await.map(VolumeReply::Diff);
        }
        VolumeRequest::Browse { volume, snapshot, path, after, most } => {
            let found = find(cx, &volume, &snapshot).await?;
            return browse(cx, found, path, after, most).await.map(VolumeReply::Listing);
        }
    };
    Ok(VolumeReply::Changed(done))
}

/// Whether a request changes no volume, so that a removed node serves it too.
const fn is_reading(request: &VolumeRequest) -> bool {
    matches!(
        request,
        VolumeRequest::Show { .. }
            | VolumeRequest::Branches { .. }
            | VolumeRequest::Snapshots { .. }
            | VolumeRequest::Diff { .. }
            | VolumeRequest::Browse { .. }
            | VolumeRequest::Mount { .. }
            | VolumeRequest::Unmount { .. }
            | VolumeRequest::Restore { into: Some(_), .. }
    )
}

async fn create(
    cx: &Arc<ReleaseContext>,
    name: Name,
    policy: PolicyDraft,
) -> Result<VolumeChanged, ApiError> {
    let taken = cx.map_view().volume_named(&name).is_some();
    if taken {
        let text = format!("volume {name} already exists");
        return Err(ApiError::new(ErrorCode::Usage, text).hint(format!(
            "choose another name, or change the existing volume: flocker volume set {name}"
        )));
    }
    fits(&policy.onto(&VolumePolicy::for_new_volume()))?;
    let volumes = vec![VolumeDraft { name: name.clone(), policy }];
    let reply = deployment::deploy(cx, Deployment { volumes, ..Deployment::default() }).await?;
    let text = format!("volume {name} was created");
    Ok(VolumeChanged { warnings: reply.warnings, ..changed(&name, text) })
}

/// Names a snapshot, or changes a member of a group.
pub(crate) async fn edit(
    cx: &Arc<SnapshotContext>,
    request: VolumeEdit,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    lookup::require_member(cx)?;
    let group_with = |volume: &Name, member: &Name| {
        let found = find_volume(cx, volume)?;
        let is_member = groups::members(&cx.map_view(), found.spec.id).contains_key(member);
        let none = || ApiError::not_found(format!("group {volume} has no volume {member}"));
        is_member.then_some(found).ok_or_else(none)
    };
    match request {
        VolumeEdit::NameSnapshot { volume, snapshot, name } => {
            naming::name(cx, &volume, snapshot, &name, progress).await
        }
        VolumeEdit::RollBackMember { volume, member, snapshot, dry_run } => {
            if !dry_run {
                admission::volume(cx, &volume).await?;
            }
            let id = group_with(&volume, &member)?.id;
            let work = rollback_members(cx, &volume, vec![member], &snapshot, dry_run, progress);
            with_containers(cx, id, Box::pin(work)).await
        }
        VolumeEdit::RemoveMember { volume, member, dry_run } => {
            let subject = admission::subject_of_volume(cx, &volume).await;
            let _operation = operation::begin(cx, subject, Kind::Edit, "").await?;
            let volume = group_with(&volume, &member)?;
            project_removal::remove_members(cx, &volume.spec, vec![member], dry_run, progress).await
        }
        _ => Err(ApiError::new(ErrorCode::Usage, "this agent does not support the request")),
    }
}
