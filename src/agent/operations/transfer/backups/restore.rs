//! Restores a path, a volume, a project or everything. Services are defined last, when their data is
//! in place. New volumes are finished one by one, so that a repeated restore skips them; existing ones
//! change together, after all have been downloaded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Name, VolumeId};
use flocker_gossip::model::{PlacementRules, ServiceSpec};
use indicatif::HumanBytes;

mod records;

use super::super::{Coordinator, End, Site, WORK_TIMEOUT, master, unless};
use super::archive::Archive;
use crate::agent::backup::{self, definitions, job};
use crate::agent::catalog::selector::format_time;
use crate::agent::context::Context;
use crate::agent::deploy::project::unit;
use crate::agent::backup::saved::used_by;
use crate::agent::backup::plan::selection::Selected;
use crate::agent::backup::plan::{Input, Plan, draft};
use crate::agent::operations::deployment::rules;
use crate::agent::service::gate;
use crate::agent::snapshot::endpoint::REPLICATE_TIMEOUT;
use crate::agent::state::annotations::BACKUP_RESTORE;
use crate::agent::state::backups::{self, report};
use crate::agent::state::groups;
use crate::api::{ApiError, ErrorCode, StepState};
use crate::manifest::Deployment;
use crate::transfer::backup::{Action, Backup, BackupCommand, Restore, Restored, RestoredItem};
use crate::transfer::messages::Command::Volume;
use crate::transfer::messages::{Import, Mode, VolumeCommand};
use crate::transfer::with_hint;

/// Time for the restored services to pull their images and become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_PATH: usize = 4096;

/// By the saved ids of their volumes.
type Chosen = BTreeMap<VolumeId, Backup>;

impl Coordinator {
    pub(super) async fn restore(&mut self, request: Restore) -> Result<Restored, ApiError> {
        let (cx, abandoned) = (Arc::clone(&self.cx), self.abandoned.clone());
        let archive = Archive::open(Arc::clone(&cx), request.source.clone()).await?;
        let (selected, chosen) =
            unless(abandoned.clone(), Box::pin(self.select(&archive, &request))).await?;
        let mut plan = make_plan(&cx, &selected, &chosen)?;
        if request.path.is_some() {
            return unless(abandoned, self.restore_path(&archive, &request, plan)).await;
        }
        check_layout(&cx, &request, &plan)?;
        plan.obstacle.take().map_or(Ok(()), Err)?;
        self.user.warn(std::mem::take(&mut plan.warnings)).await;
        if request.is_plan {
            return Ok(Restored { is_plan: true, ..plan.report });
        }
        require_consent(&request, &plan)?;
        for (volume, item) in plan.volumes.iter().zip(&plan.report.items) {
            // A refusal of one volume must come before the services of another have stopped.
            if item.action == Action::Replace {
                gate::ask_ahead(&cx, volume.id, false).await?;
            }
        }
        let mut staged = Vec::new();
        let downloading =
            Box::pin(self.download(&archive, &request, (&selected, &plan), &mut staged));
        let mut defined = unless(abandoned.clone(), downloading).await;
        if defined.is_ok() {
            defined = Box::pin(self.define(&request, &selected, &chosen, &mut plan)).await;
        }
        if let Err(error) = defined {
            for (_, end) in staged {
                drop(self.links[end].ask::<()>(Volume(VolumeCommand::Abort), WORK_TIMEOUT).await);
            }
            return Err(with_hint(
                error,
                "no data was replaced, and the same command continues the restore",
            ));
        }
        let committed = self.commit(&request, &mut plan, &staged).await;
        committed.map_err(|error| with_hint(error, "the restore is half done: repeat it"))?;
        cx.events.add(cx.clock.wall(), "backup.restored", cx.name.as_str(), summary(&request));
        let finishing = unless(abandoned, self.await_restored(&plan));
        finishing
            .await
            .map_err(|error| with_hint(error, "the data and the definitions are restored"))?;
        Ok(plan.report)
    }

    async fn select(
        &self,
        archive: &Archive,
        request: &Restore,
    ) -> Result<(Selected, Chosen), ApiError> {
        let newest = |(id, mut backups): (VolumeId, Vec<Backup>)| Some((id, backups.pop()?));
        if let Some(name) = &request.selection.volume {
            let catalog = archive.catalog().await?;
            let found =
                archive.find(&catalog, &request.selection).await?.into_iter().filter_map(newest);
            let (id, backup) = found
                .max_by_key(|(_, backup)| backup.taken)
                .ok_or_else(|| archive.no_backup(&format!("volume {name}")))?;
            return Ok((
                Selected::volume(&catalog, id, request.rename.as_ref()),
                [(id, backup)].into(),
            ));
        }
        let (all, saved_at) = archive.definitions(request.selection.project.as_ref()).await?;
        self.user.note(format!("the definitions are from {}", format_time(saved_at))).await;
        let is_empty = self.cx.map_view().services().next().is_none();
        let mut selected = match (&request.selection.project, &request.rename) {
            (None, _) => Selected::everything(all),
            (Some(project), None) => Selected::project(&all, project, is_empty),
            (Some(project), Some(name)) => {
                Selected::project(&all, project, is_empty).renamed(name)?
            }
        };
        let saved = &mut selected.saved;
        for service in saved.services.iter_mut().filter(|_| request.ignores_placement) {
            service.rules = PlacementRules::default();
        }
        let ids = Vec::from_iter(saved.volumes.iter().map(|volume| volume.id));
        if request.source.at.is_some() {
            // A repository may have been created under another name since.
            for (id, newer) in archive.catalog().await?.repositories {
                saved.repositories.entry(id).and_modify(|repository| repository.name = newer.name);
            }
        }
        let chosen: Chosen =
            archive.of(saved, &ids).await?.into_iter().filter_map(newest).collect();
        let mut warnings = Vec::from_iter(
            saved
                .service_specs()
                .flat_map(report::host_paths)
                .chain(saved.gaps.clone())
                .map(|what| format!("not in the backup: {what}")),
        );
        for volume in &saved.volumes {
            let users =
                saved.service_specs().filter(|service| service.volume_id() == Some(volume.id));
            if let Some(backup) =
                chosen.get(&volume.id).filter(|backup| backup.used_by != used_by(users))
            {
                let (name, time) = (&volume.name, format_time(backup.taken));
                warnings.push(format!("volume {name} was backed up under other images or mounts: --at {time} restores those"));
            }
        }
        self.user.warn(warnings).await;
        Ok((selected, chosen))
    }

    /// Fills the new volumes. `staged` gets the open imports, each with its volume's index in the plan.
    async fn download(
        &mut self,
        archive: &Archive,
        request: &Restore,
        (selected, plan): (&Selected, &Plan),
        staged: &mut Vec<(usize, End)>,
    ) -> Result<(), ApiError> {
        let (cx, attachments) = (Arc::clone(&self.cx), &selected.saved.attachments);
        if attachments.files.is_some() || !attachments.images.is_empty() {
            let (load, text) = (
                BackupCommand::Load(archive.access(), attachments.clone()),
                "images and deployed files",
            );
            self.user.step("restore", StepState::Started, text.to_owned()).await;
            self.user.run_on::<()>(job::definitions_writer(&cx), load, text).await?;
        }
        let mut order = Vec::from_iter(0..plan.volumes.len());
        // Running services stop as late as possible.
        order.sort_by_key(|index| plan.report.items[*index].action == Action::Replace);
        for index in order {
            let (volume, item) = (&plan.volumes[index], &plan.report.items[index]);
            let Some(backup) = &item.backup else { continue };
            let text = format!(
                "volume {} from {}, {}",
                item.name,
                format_time(backup.taken),
                HumanBytes(backup.bytes)
            );
            self.user.step("restore", StepState::Started, text.clone()).await;
            records::create_volume(&cx, volume)?;
            let end = self.open(Site::Node(master(&cx, volume.id)?)).await?;
            staged.push((index, end));
            let member = request.member.clone().filter(|_| request.rename.is_none());
            // The backup's size counts holes and hard links, so the pool is watched instead.
            let import = Import {
                volume: volume.id,
                mode: Mode::Replace { member, restart: true },
                bytes: 0,
                pool_bytes: 0,
                takes_turn: request.selection.volume.is_some(),
            };
            self.links[end].ask::<()>(Volume(VolumeCommand::Open(import)), WORK_TIMEOUT).await?;
            let stage = BackupCommand::Stage(
                archive.access(),
                backup.clone(),
                request.member.clone().filter(|_| backup.is_group),
            );
            self.user.follow(&mut self.links[end], stage, &text).await?;
            if item.action == Action::Create {
                self.links[end]
                    .ask::<Option<String>>(Volume(VolumeCommand::Commit), WORK_TIMEOUT)
                    .await?;
                // A failover must not start a service on an empty replica.
                if let Some(why) = self.replicate_restored(end, volume.id).await?.pop() {
                    return Err(ApiError::new(ErrorCode::CannotPlace, why));
                }
                backup::store(&cx, vec![BACKUP_RESTORE.set(&volume.id, &Some(backup.id.clone()))])
                    .await?;
                drop((staged.pop(), self.links.pop()));
            }
        }
        if attachments.files.is_some() {
            // Files that no service uses are collected after an hour.
            let load = BackupCommand::Load(archive.access(), attachments.clone());
            self.user.run_on::<()>(job::definitions_writer(&cx), load, "deployed files").await?;
        }
        Ok(())
    }

    /// Plans again, because a download can take hours, and writes the records.
    async fn define(
        &self,
        request: &Restore,
        selected: &Selected,
        chosen: &Chosen,
        plan: &mut Plan,
    ) -> Result<(), ApiError> {
        let _turn = self.cx.project_edits.lock().await;
        let fresh = make_plan(&self.cx, selected, chosen)?;
        let mut volumes = plan.volumes.iter().zip(&fresh.volumes).zip(&plan.report.items);
        if let Some((_, item)) = volumes.find(|((then, now), item)| {
            then.id != now.id && (then.new.is_none() || item.backup.is_some())
        }) {
            return Err(ApiError::new(
                ErrorCode::Busy,
                format!("volume {} was removed during the restore", item.name),
            ));
        }
        let mut items = plan.report.items.iter().zip(&fresh.report.items);
        if let Some((item, _)) = items
            .find(|(then, now)| now.action == Action::Replace && then.action != Action::Replace)
        {
            let text = format!("volume {} came into use during the restore", item.name);
            return Err(ApiError::new(ErrorCode::Busy, text));
        }
        require_consent(request, &fresh)?;
        // If it fails from here on, no service starts on a mixture of old and new.
        let replaced = fresh
            .volumes
            .iter()
            .zip(&fresh.report.items)
            .filter(|(_, item)| item.action == Action::Replace);
        let marks = replaced
            .filter(|_| request.selection.volume.is_none())
            .map(|(volume, _)| backups::begin_restore(volume.id));
        backup::store(&self.cx, marks.collect()).await?;
        self.user.warn(records::write(&self.cx, &fresh).await?).await;
        plan.records = fresh.records;
        Ok(())
    }

    /// Returns a warning for each replica that lacks the data.
    async fn replicate_restored(
        &mut self,
        end: End,
        volume: VolumeId,
    ) -> Result<Vec<String>, ApiError> {
        self.links[end].ask(Volume(VolumeCommand::Replicate(volume)), REPLICATE_TIMEOUT).await
    }

    async fn commit(
        &mut self,
        request: &Restore,
        plan: &mut Plan,
        staged: &[(usize, End)],
    ) -> Result<(), ApiError> {
        for (index, end) in staged.iter().copied() {
            plan.report.items[index].kept =
                self.links[end].ask(Volume(VolumeCommand::Commit), WORK_TIMEOUT).await?;
            let late = self.replicate_restored(end, plan.volumes[index].id).await?;
            self.user.warn(late).await;
        }
        if request.member.is_some() && request.rename.is_none() {
            // The other members of the group may still await their data.
            return Ok(());
        }
        backup::store(
            &self.cx,
            staged.iter().map(|(index, _)| backups::end_restore(plan.volumes[*index].id)).collect(),
        )
        .await
    }

    async fn await_restored(&self, plan: &Plan) -> Result<(), ApiError> {
        let mut services: Vec<ServiceSpec> = plan.records.service_specs().cloned().collect();
        if services.is_empty() {
            services.extend(plan.volumes.iter().flat_map(|volume| self.cx.active_with(volume.id)));
        }
        // Others may depend on a stopped one.
        if services.is_empty() || services.iter().any(|service| service.stopped) {
            return Ok(());
        }
        self.user.await_services(&services, READY_TIMEOUT).await
    }

    async fn restore_path(
        &self,
        archive: &Archive,
        request: &Restore,
        plan: Plan,
    ) -> Result<Restored, ApiError> {
        let given = request.path.as_deref().unwrap_or_default();
        let parts = Vec::from_iter(given.split('/').filter(|part| !matches!(*part, "" | ".")));
        if parts.is_empty()
            || parts.contains(&"..")
            || given.len() > MAX_PATH
            || given.contains('\0')
        {
            return Err(ApiError::new(
                ErrorCode::Usage,
                "--path must name a file or directory inside the volume",
            ));
        }
        let path = Vec::from_iter(request.member.iter().map(Name::as_str).chain(parts)).join("/");
        let ([volume], [RestoredItem { action: Action::Replace, backup: Some(backup), .. }]) =
            (&plan.volumes[..], &plan.report.items[..])
        else {
            return Err(ApiError::not_found("--path needs an existing volume")
                .hint("restore the whole volume"));
        };
        let mut item = RestoredItem {
            backup: Some(backup.clone()),
            ..RestoredItem::new("path", &path, Action::Replace)
        };
        if !request.is_plan {
            let command = BackupCommand::RestorePath {
                access: archive.access(),
                backup: backup.clone(),
                volume: volume.id,
                path,
            };
            item.kept =
                self.user.run_on(master(&self.cx, volume.id)?, command, "restoring").await?;
            item.action = if item.kept.is_some() { Action::Replace } else { Action::Create };
        }
        Ok(Restored { is_plan: request.is_plan, items: vec![item], stopped: Vec::new() })
    }
}

fn make_plan(cx: &Context, selected: &Selected, backups: &Chosen) -> Result<Plan, ApiError> {
    let (view, current, saved) = (cx.map_view(), definitions::capture(cx, None), &selected.saved);
    let services = saved.service_specs().map(|service| draft(unit(service), service)).collect();
    let ruled = saved.services.iter().filter(|service| !service.rules.is_empty());
    let rules: rules::Rules =
        ruled.map(|service| (unit(&service.spec).clone(), service.rules.clone())).collect();
    let placer = rules::placer(cx, &Deployment { services, ..Deployment::default() }, &rules)?;
    let ids = current.volumes.iter().map(|volume| volume.id);
    let progress = |id| BACKUP_RESTORE.get(&view, &id).unwrap_or(Some(None));
    let unfinished = ids.filter_map(|id| Some((id, progress(id)?))).collect();
    let input = Input { selected, backups, current: &current, unfinished, now: cx.clock.wall() };
    input.plan(placer, || cx.random10()).map_err(|error| match error.code {
        ErrorCode::CannotPlace if !rules.is_empty() => {
            error.hint("label the nodes to match, or add --ignore-placement")
        }
        _ => error,
    })
}

fn require_consent(request: &Restore, plan: &Plan) -> Result<(), ApiError> {
    let replaced = plan
        .report
        .items
        .iter()
        .find(|item| item.action == Action::Replace && !request.may_replace);
    replaced.map_or(Ok(()), |item| {
        Err(ApiError::new(ErrorCode::Busy, format!("{} {} already exists", item.kind, item.name))
            .hint("add --replace, which keeps replaced data as a branch, or restore under another name with --as"))
    })
}

/// A volume that is restored without its definitions must suit the present ones.
fn check_layout(cx: &Context, request: &Restore, plan: &Plan) -> Result<(), ApiError> {
    let view = cx.map_view();
    let volume = request.selection.volume.as_ref().and_then(|name| view.volume_named(name));
    let backup = plan.report.items.first().and_then(|item| item.backup.as_ref());
    let (Some(volume), Some(backup)) = (volume, backup) else { return Ok(()) };
    let (is_group, root) =
        (!groups::members(&view, volume.id).is_empty(), groups::root_member(&view, volume.id));
    let suits = match &request.member {
        Some(_) => backup.is_group || request.member == root,
        None => {
            request.rename.is_some()
                || view.service_with(&volume.id).is_none()
                || backup.is_group == is_group
                || root.is_some()
        }
    };
    let text = format!("volume {} had other members when it was backed up", volume.name);
    suits
        .then_some(())
        .ok_or_else(|| ApiError::new(ErrorCode::Usage, text).hint("restore its project with -p"))
}

fn summary(request: &Restore) -> String {
    let what = match (&request.selection.volume, &request.selection.project) {
        (Some(volume), _) => format!("volume {volume}"),
        (None, Some(project)) => format!("project {project}"),
        (None, None) => "everything".to_owned(),
    };
    format!(
        "{what} was restored from a backup{}",
        request.rename.as_ref().map(|name| format!(" as {name}")).unwrap_or_default()
    )
}
