//! Brings the volumes' data back. New volumes are finished one by one, so that a repeated restore skips
//! them. Existing ones change together, after all have been downloaded.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::catalog::selector::format_time;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::context::operation::Operation;
use flocker_agent::context::{Context, edits};
use flocker_api::{ApiError, ErrorCode, StepState};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::Edit;
use flocker_protocol::backup::{Action, Attachments, BackupCommand, Policy};
use flocker_protocol::messages::{Import, Mode, VolumeCommand};
use flocker_protocol::releases::Rollback;
use flocker_records::annotations::{BACKUP_OUTSIDE_POOL, BACKUP_POLICY, BACKUP_RESTORE};
use flocker_records::restores;
use flocker_releases::deployment::replacement;
use flocker_releases::lifecycle;
use flocker_releases::restore_point::replication::{self, CONFIRM_TIMEOUT};
use flocker_releases::restore_point::set_back::DataPlan;
use flocker_releases_core::restore_points::{self, RestorePoint};
use flocker_releases_core::unfinished;
use flocker_transfers::endpoint::REPLICATE_TIMEOUT;
use flocker_transfers::{End, Site, WORK_TIMEOUT, master, unless};
use indicatif::HumanBytes;
use tokio::sync::mpsc;

use super::{DOWNLOAD, REPLACE, Task, checks, unless_stalled};
use crate::annotations::BACKUP_RESTORED;
use crate::plan::{Plan, PlannedVolume};
use crate::requests::Coordinator;
use crate::{job, point};

/// The open imports, each with its volume's index in the plan.
type Staged = Vec<(usize, End)>;

/// Creates a volume that awaits its data, unless it exists.
pub(super) fn create_volume(cx: &Context, volume: &PlannedVolume) -> Result<(), ApiError> {
    let Some((spec, policy)) = &volume.new else { return Ok(()) };
    let mut annotations = vec![restores::begin_restore(spec.id)];
    annotations.extend((*policy != Policy::default()).then(|| BACKUP_POLICY.set(&spec.id, policy)));
    cx.map
        .edit_annotated(&[Edit::PutVolume(spec.clone())], &annotations)
        .map_err(|error| of_map(&error))?;
    cx.wake.for_all();
    Ok(())
}

fn indices(plan: &Plan, action: Action) -> Vec<usize> {
    (0..plan.volumes.len()).filter(|index| plan.report.items[*index].action == action).collect()
}

/// The projects that return as a whole, and have data to lose.
pub(super) fn replaced_projects(cx: &Context, task: &Task, plan: &Plan) -> BTreeSet<Name> {
    let view = cx.map_view();
    let replaced = indices(plan, Action::Replace)
        .into_iter()
        .filter(|_| task.request.selection.volume.is_none());
    replaced.filter_map(|index| point::project_of(&view, plan.volumes[index].id).cloned()).collect()
}

/// The services that the restore of one volume leaves stopped.
pub(super) fn users_to_stop(cx: &Context, task: &Task, plan: &Plan) -> Vec<Name> {
    if !task.request.leaves_stopped || task.request.selection.volume.is_none() {
        return Vec::new();
    }
    let users = plan.volumes.iter().flat_map(|volume| cx.active_with(volume.id));
    users.map(|service| service.name).collect()
}

/// Whether an earlier attempt may have replaced some of a project's volumes.
fn is_half_restored(cx: &Context, project: &Name) -> bool {
    let view = cx.map_view();
    restore_points::volumes_of(&view, project)
        .iter()
        .any(|volume| BACKUP_RESTORE.contains(&view, volume))
}

/// The restore point from before the first attempt at replacing a project's data.
fn undo_point(cx: &Context, project: &Name) -> Option<RestorePoint> {
    let view = cx.map_view();
    restore_points::find(&view, project, &unfinished::read(&view, project)?.undo)
}

/// The members that keep their data get it from the undo point, which must therefore have their present state.
fn require_kept_members(plan: &Plan, undo: &RestorePoint) -> Result<(), ApiError> {
    let groups = plan.volumes.iter().filter(|volume| !volume.kept.is_empty());
    let Some(stale) = groups.filter_map(|it| undo.volume(it.id)).find(|it| !it.is_fresh) else {
        return Ok(());
    };
    let why = stale.fault.as_deref().unwrap_or_default();
    let text = format!("cannot keep the later volumes of group {}: {why}", stale.name);
    Err(ApiError::new(ErrorCode::Busy, text))
}

/// An earlier restore may have filled a volume that has been written to since. A resumption must not skip it.
pub(super) async fn forget_earlier_progress(cx: &Context, plan: &Plan) -> Result<(), ApiError> {
    let view = cx.map_view();
    let mut changes = Vec::new();
    for index in indices(plan, Action::Replace) {
        let volume = plan.volumes[index].id;
        if BACKUP_RESTORE.readable(&view, &volume).flatten().is_some() {
            changes.push(BACKUP_RESTORE.set(&volume, &Some(String::new())));
        }
    }
    edits::store(cx, changes).await
}

/// Notes the volumes that now have the data of a backup, so that a later restore trusts their own backups.
pub(super) async fn mark_restored(cx: &Context, task: &Task, plan: &Plan) -> Result<(), ApiError> {
    // The other members of the group may still be empty.
    if task.request.member.is_some() {
        return Ok(());
    }
    let view = cx.map_view();
    let now = cx.clock.wall();
    let volumes = plan.volumes.iter().zip(&plan.report.items);
    let marks = volumes
        .filter(|(_, item)| item.backup.is_some())
        // A volume is also kept if an earlier attempt has filled it.
        .filter(|(volume, item)| {
            item.action != Action::Keep || BACKUP_RESTORE.contains(&view, &volume.id)
        })
        .filter(|(volume, _)| BACKUP_RESTORED.readable(&view, &volume.id).is_none())
        .map(|(volume, _)| BACKUP_RESTORED.set(&volume.id, &now));
    edits::store(cx, Vec::from_iter(marks)).await
}

impl Coordinator<'_> {
    pub(super) async fn restore_data(
        &mut self,
        op: &Operation,
        task: &Task,
        plan: &mut Plan,
    ) -> Result<(), ApiError> {
        let cx = Arc::clone(&self.cx);
        let mut staged = Staged::new();
        let interrupted = self.transfer.interrupted.clone();
        let downloaded =
            unless(interrupted, Box::pin(self.download(op, task, plan, &mut staged))).await;
        if let Err(error) = downloaded {
            for (_, end) in staged {
                drop(self.transfer.links[end].ask(VolumeCommand::Abort, WORK_TIMEOUT).await);
            }
            // The step fails if another node has taken over.
            if op.current_step() == DOWNLOAD && op.step(DOWNLOAD).await.is_ok() {
                self.start_again(task, plan).await;
            }
            return Err(error);
        }
        if staged.is_empty() {
            return Ok(());
        }
        op.step(REPLACE).await?;
        if task.request.selection.volume.is_none() {
            // If it fails from here on, no service starts on a mixture of old and new.
            let marks = Vec::from_iter(
                staged.iter().map(|(index, _)| restores::begin_restore(plan.volumes[*index].id)),
            );
            edits::store(&cx, marks).await?;
            catch_up(&cx).await;
        }
        for (index, end) in staged {
            let volume = plan.volumes[index].id;
            let master = master(&cx, volume)?;
            plan.report.items[index].kept =
                self.transfer.links[end].ask(VolumeCommand::Commit, WORK_TIMEOUT).await?;
            // A large volume takes longer than the confirmation waits.
            self.replicate_restored(end, volume).await?;
            let late = Box::pin(replication::confirm(&cx, volume, master, CONFIRM_TIMEOUT)).await?;
            unless_stalled(self.user.warn(late)).await;
            Box::pin(self.return_kept_members(&plan.volumes[index])).await?;
        }
        for project in replaced_projects(&cx, task, plan) {
            let Some(point) = undo_point(&cx, &project) else { continue };
            let mut warnings = Vec::new();
            let point = replacement::undo_point(&cx, op, (&project, point.name), &mut warnings);
            unless_stalled(self.user.warn(warnings)).await;
            let undo =
                Rollback { project, to: None, point: Some(point), data: true, is_plan: false };
            plan.report.undo.push(undo.command());
        }
        Ok(())
    }

    /// A backup replaces a whole group. The members that it lacks get their data back from the undo point.
    async fn return_kept_members(&self, volume: &PlannedVolume) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        if volume.kept.is_empty() {
            return Ok(());
        }
        let point = point::project_of(&view, volume.id).and_then(|it| undo_point(&self.cx, it));
        let saved = point.as_ref().and_then(|point| point.volume(volume.id));
        let warnings =
            if let Some((saved, snapshot)) = saved.and_then(|it| Some((it, it.snapshot?))) {
                let mut data =
                    DataPlan::of_snapshot(&self.cx, &saved.name, snapshot, &volume.kept).await?;
                data.carry_out(&self.cx).await?;
                data.warnings
            } else {
                let emptied =
                    |member| format!("volume {member} is emptied; its data stays in a branch");
                volume.kept.iter().map(emptied).collect()
            };
        unless_stalled(self.user.warn(warnings)).await;
        Ok(())
    }

    async fn start_again(&self, task: &Task, plan: &Plan) {
        for project in replaced_projects(&self.cx, task, plan) {
            let mark = unfinished::read(&self.cx.map_view(), &project);
            let is_half_rolled_back = mark.is_some_and(|mark| mark.rollback.is_some());
            if !is_half_restored(&self.cx, &project)
                && !is_half_rolled_back
                && let Err(error) = Box::pin(replacement::give_up(&self.cx, &project)).await
            {
                unless_stalled(
                    self.user.warn([format!("project {project} is still stopped: {error}")]),
                )
                .await;
            }
        }
    }

    async fn download(
        &mut self,
        op: &Operation,
        task: &Task,
        plan: &Plan,
        staged: &mut Staged,
    ) -> Result<(), ApiError> {
        self.load_attachments(task).await?;
        for index in indices(plan, Action::Create) {
            Box::pin(self.fetch_volume(task, plan, index, staged)).await?;
        }
        // Running services stop as late as possible.
        Box::pin(self.stop_users(op, task, plan)).await?;
        for index in indices(plan, Action::Replace) {
            Box::pin(self.fetch_volume(task, plan, index, staged)).await?;
        }
        // Files that no service uses are collected after an hour.
        self.load_attachments(task).await?;
        checks::require_unchanged(&self.cx, task, plan)
    }

    /// Stops each project, and takes the restore point that undoes the restore.
    async fn stop_users(&self, op: &Operation, task: &Task, plan: &Plan) -> Result<(), ApiError> {
        let cx = &self.cx;
        let (unheard, _) = mpsc::channel(1);
        // Another node may have taken over during the downloads.
        op.step(&op.current_step()).await?;
        for project in replaced_projects(cx, task, plan) {
            unless_stalled(self.user.step(
                "restore",
                StepState::Started,
                format!("stopping project {project}"),
            ))
            .await;
            Box::pin(replacement::stop(cx, &project, &unheard)).await?;
            if !is_half_restored(cx, &project) || undo_point(cx, &project).is_some() {
                let undo = Box::pin(replacement::keep_undo_point(cx, op, &project)).await?;
                require_kept_members(plan, &undo)?;
            }
        }
        let users = users_to_stop(cx, task, plan);
        Box::pin(lifecycle::set_stopped(cx, &users, true, &unheard)).await
    }

    pub(super) async fn load_attachments(&self, task: &Task) -> Result<(), ApiError> {
        let saved = &task.choice.selected.saved;
        let mut all = vec![saved.attachments.clone()];
        for id in &saved.earlier_files {
            if saved.attachments.files.as_ref() != Some(id) {
                all.push(Attachments { files: Some(id.clone()), ..Attachments::default() });
            }
        }
        all.retain(|attachments| attachments.files.is_some() || !attachments.images.is_empty());
        for attachments in all {
            let load = |reply| BackupCommand::Load(task.archive.access(), attachments, reply);
            self.user
                .run_on(job::definitions_writer(&self.cx), load, "images and deployed files")
                .await?;
        }
        Ok(())
    }

    /// Fills a new volume, or stages the data of an existing one.
    async fn fetch_volume(
        &mut self,
        task: &Task,
        plan: &Plan,
        index: usize,
        staged: &mut Staged,
    ) -> Result<(), ApiError> {
        let cx = Arc::clone(&self.cx);
        let request = &task.request;
        let volume = &plan.volumes[index];
        let item = &plan.report.items[index];
        let Some(backup) = &item.backup else { return Ok(()) };
        let text = format!(
            "volume {} from {}, {}",
            item.name,
            format_time(backup.taken),
            HumanBytes(backup.bytes)
        );
        unless_stalled(self.user.step("restore", StepState::Started, text.clone())).await;
        if volume.new.is_some() && backup.is_outside_pool {
            // Its master must know this before it learns of the volume.
            edits::store(&cx, vec![BACKUP_OUTSIDE_POOL.set(&volume.id, &())]).await?;
            catch_up(&cx).await;
        }
        create_volume(&cx, volume)?;
        let end = self.transfer.open(Site::Node(master(&cx, volume.id)?)).await?;
        staged.push((index, end));
        let member = request.member.clone().filter(|_| request.rename.is_none());
        // The backup's size counts holes and hard links, so the free space is watched instead.
        let import = Import {
            volume: volume.id,
            mode: Mode::Replace { member, restart: true },
            bytes: 0,
            pool_bytes: 0,
            takes_turn: request.selection.volume.is_some(),
        };
        self.transfer.links[end]
            .ask(|reply| VolumeCommand::Open(import, reply), WORK_TIMEOUT)
            .await?;
        let member = request.member.clone().filter(|_| backup.is_group);
        let stage =
            |reply| BackupCommand::Stage(task.archive.access(), backup.clone(), member, reply);
        self.user.follow(&mut self.transfer.links[end], stage, &text).await?;
        if item.action == Action::Create {
            self.transfer.links[end].ask(VolumeCommand::Commit, WORK_TIMEOUT).await?;
            // A failover must not start a service on an empty replica.
            if let Some(why) = self.replicate_restored(end, volume.id).await?.pop() {
                return Err(ApiError::new(ErrorCode::CannotPlace, why));
            }
            let mut changes = vec![BACKUP_RESTORE.set(&volume.id, &Some(backup.id.clone()))];
            changes.extend(backup.is_outside_pool.then(|| BACKUP_OUTSIDE_POOL.remove(&volume.id)));
            edits::store(&cx, changes).await?;
            drop((staged.pop(), self.transfer.links.pop()));
        }
        Ok(())
    }

    /// Returns a warning for each replica that lacks the data.
    async fn replicate_restored(
        &mut self,
        end: End,
        volume: VolumeId,
    ) -> Result<Vec<String>, ApiError> {
        self.transfer.links[end]
            .ask(|reply| VolumeCommand::Replicate(volume, reply), REPLICATE_TIMEOUT)
            .await
    }
}
