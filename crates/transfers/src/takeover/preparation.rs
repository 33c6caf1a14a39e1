//! What precedes the copy of a takeover: the plan, the volumes and the images.

use std::collections::BTreeSet;
use std::path::Path;

use flocker_agent::context::error::of_map;
use flocker_agent::context::nodes::has_docker;
use flocker_agent::context::operation::lock_names;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::Request;
use flocker_agent::service;
use flocker_api::{ApiError, ErrorCode, ProjectRequest, StepState};
use flocker_base::Name;
use flocker_gossip::map::Edit;
use flocker_gossip::model::ProjectSpec;
use flocker_manifest::project::{Project, VolumeSource};
use flocker_plan::deploy;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::mounts::{Content, MountChange};
use flocker_plan::deploy::project::rules::{prefer_one_region, rules};
use flocker_plan::deploy::project::{Images, Resolution, Resolved};
use flocker_protocol::messages::{MachineCommand, Mode, TakeoverOptions};
use flocker_protocol::with_hint;
use flocker_releases::deployment::host_paths::{self, Scope};
use flocker_releases::deployment::{
    bundles, existing, image_pins, node_checks, project_images, projects, registry_logins, rules,
};
use flocker_releases::services;
use futures_util::future::try_join_all;
use indicatif::HumanBytes;

use super::findings::{Machine, running, volumes_for};
use super::search::is_occupied;
use super::set_aside::{OldData, Takeover};
use super::sources::{Copy, Sources};
use super::{Progress, Task, neighbours};
use crate::{Coordinator, Site, WORK_TIMEOUT, master};

/// In a larger cluster, the image of a service without a volume is fetched only where it starts.
const MAX_PREFETCHING_NODES: usize = 8;

pub struct Prepared {
    /// The request, with the external volumes that are still in Docker as volumes to create.
    pub request: ProjectRequest,
    directory: String,
    resolved: Resolved,
    history: History,
    /// What each service will find in its mounts.
    mounts: Vec<MountChange>,
    rules: rules::Rules,
    /// The layouts of the images.
    images: Images,
    pub tasks: Vec<Task>,
    pub(super) old_data: Vec<OldData>,
    pub notes: Vec<String>,
}

impl Prepared {
    pub fn origin(&self) -> projects::Origin<'_> {
        projects::Origin {
            directory: Some(&self.directory),
            file: None,
            mounts: Some(&self.mounts),
            images: Some(&self.images),
            confinement: None,
        }
    }

    /// How a volume is laid out.
    pub fn mode(&self, volume: &Name) -> Mode {
        let record = &self.resolved.record;
        let mut tasks = self.tasks.iter().filter(|task| task.copy.volume == *volume);
        let is_group = tasks.any(|task| task.copy.is_member);
        let mut keys =
            record.volumes.iter().filter(|(_, name)| *name == volume).map(|(key, _)| key);
        let root_member = keys
            .find(|key| record.volume_details.get(*key).is_some_and(|details| details.was_root))
            .cloned();
        Mode::Fill { is_group, root_member }
    }
}

/// The warning about a copy whose volume has data. Only an external volume is meant to be shared: on
/// any other, the application would start without its own data.
fn skip_occupied(project: &Project, copy: &Copy, from: &str) -> Result<String, ApiError> {
    let text = format!("{from} is not copied: volume {} already has data", copy.volume);
    if matches!(project.storage.volumes.get(&copy.key), Some(VolumeSource::External(_))) {
        return Ok(text);
    }
    Err(ApiError::new(ErrorCode::Busy, text).hint(
        "remove that volume, or add --no-adopt for a new one; --no-take-over starts on its data",
    ))
}

/// Marks the mounts of a copy as filled from its source, and returns a note for each.
fn report_fill(
    record: &ProjectSpec,
    copy: &Copy,
    from: &str,
    changes: &mut [MountChange],
) -> Vec<String> {
    let (content, key) = (Content::FilledFrom(from.to_owned()), &copy.key);
    let mut notes =
        Vec::from_iter(copy.mounts.is_empty().then(|| format!("volume {key} is {content}")));
    for (service, target) in &copy.mounts {
        let service = record.services.get(service).unwrap_or(service);
        let change = changes
            .iter_mut()
            .find(|change| change.service == *service && Path::new(&change.target) == target);
        let volume = match change.and_then(|change| change.after.as_mut()) {
            Some((volume, planned)) => {
                planned.clone_from(&content);
                volume.clone()
            }
            None => format!("volume {key}"),
        };
        notes.push(format!("service {service}: {} ({volume}) is {content}", target.display()));
    }
    notes
}

impl Coordinator {
    /// Checks all that can be checked, and measures the sources. It changes nothing but images and their pins.
    pub async fn prepare(
        &mut self,
        request: &mut ProjectRequest,
        directory: String,
        machine: Option<&Machine>,
        options: &TakeoverOptions,
        local: &BTreeSet<Name>,
    ) -> Result<Prepared, ApiError> {
        let mut notes = Vec::new();
        let kept = match machine {
            Some(machine) => Box::pin(self.keep_images(request, machine, &mut notes)).await?,
            None => Images::new(),
        };
        let original = &options.in_docker(&request.project);
        let (cx, mut request) = (self.cx.clone(), request.clone());
        for (key, source) in &mut request.project.storage.volumes {
            if let (VolumeSource::External(name), Some(machine)) = (&*source, machine)
                && !volumes_for(original, key, &machine.survey).is_empty()
            {
                *source = VolumeSource::Named(name.clone());
            }
        }
        let mut images = Box::pin(self.fetch_others(&mut request)).await?;
        images.extend(kept);
        let Resolution { resolved, mut history, mut mounts, .. } = projects::preview(
            &cx,
            request.clone(),
            projects::Origin::of(Some(&directory)),
            &images,
        )?;
        Box::pin(node_checks::survey_storage(&cx, &resolved.deployment)).await;
        Box::pin(host_paths::inspect(&cx, &resolved.deployment, Scope::ThisNode)).await;
        project_images::require(&cx, &resolved.deployment, &images).await?;
        let mut rules = rules(&request.project, &resolved.record, &resolved.deployment)?;
        if rules::has_regions(&cx) {
            prefer_one_region(&mut rules, &resolved.deployment);
        }
        services::plan(&cx, &resolved.deployment, &rules, Some((&resolved.record, &history)))?;
        let sources =
            Sources { project: original, resolved: &resolved, images: &images, machine, local };
        let (copies, warnings) = sources.plan(request.adopt == Some(true))?;
        self.user.warn(warnings).await;
        if let Some(machine) = machine {
            let effects = neighbours::effects(original, machine, &copies);
            self.user.warn(effects.warnings).await;
            notes.extend(effects.notes);
        }
        let mut tasks = Vec::<Task>::new();
        for copy in copies {
            let from = format!("{} on {}", copy.place, self.name_of(copy.site));
            if is_occupied(&cx, &copy.volume).await {
                self.user.warn([skip_occupied(original, &copy, &from)?]).await;
                continue;
            }
            let source = match tasks.iter().find(|task| task.copy.site == copy.site) {
                Some(task) => task.source,
                None => self.open(copy.site).await?,
            };
            let measure = |reply| MachineCommand::Measure {
                place: copy.place.clone(),
                is_idle: false,
                reply,
            };
            let size = self.links[source].ask(measure, WORK_TIMEOUT).await.map_err(|error| {
                with_hint(error, "--no-take-over starts without Docker Compose's data")
            })?;
            let from = format!("{from} ({} file(s), {})", size.files, HumanBytes(size.bytes));
            notes.extend(report_fill(&resolved.record, &copy, &from, &mut mounts));
            history.copied.extend((size.files > 0).then(|| copy.key.clone()));
            tasks.push(Task { copy, size, source });
        }
        for note in mounts.iter().filter_map(MountChange::note).filter(|_| !request.plan) {
            notes.extend((!notes.contains(&note)).then_some(note));
        }
        let source_paths = options.source_paths.as_ref();
        let record = &resolved.record;
        let takeover =
            machine.map(|machine| Takeover { project: original, record, machine, source_paths });
        let old_data = takeover.map_or(Ok(Vec::new()), |takeover| takeover.old_data(&tasks))?;
        notes.extend(old_data.iter().map(|old| self.announce(old)));
        if let Some((on, all)) = machine.and_then(|m| Some((&m.name, running(&m.survey)?))) {
            notes.push(format!("Docker Compose's containers on {on} are stopped and kept: {all}"));
        }
        Ok(Prepared {
            request,
            directory,
            resolved,
            history,
            mounts,
            rules,
            images,
            tasks,
            old_data,
            notes,
        })
    }

    /// Fetches the images that do not come from Docker Compose.
    async fn fetch_others(&self, request: &mut ProjectRequest) -> Result<Images, ApiError> {
        let (cx, mut others) = (&self.cx, request.project.deployment.clone());
        others.services.retain(|draft| image_pins::kept(&draft.engine).is_none());
        if request.plan {
            return Ok(project_images::inspect(cx, &others).await);
        }
        registry_logins::check(&request.logins)?;
        bundles::check(cx, &mut request.project.storage)?;
        loop {
            match cx.fetches.fetch(cx, &others, &request.logins).await {
                Ok(images) => return Ok(images),
                Err(late) => self.user.note(format!("pulling {}", late.join(", "))).await,
            }
        }
    }

    /// Creates the project's record and its volumes, on Docker Compose's node if the placement rules allow.
    pub(super) async fn create_volumes(
        &self,
        prepared: &Prepared,
        machine: Option<&Machine>,
        progress: &mut Progress,
        shortfalls: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let (cx, Resolved { record, deployment, .. }) = (&self.cx, &prepared.resolved);
        let _names = lock_names(cx).await?;
        let existing = existing(cx);
        let mut placer =
            rules::placer(cx, deployment, &prepared.rules, &[(record, &prepared.history)])?;
        let is_elsewhere = |store| machine.is_some_and(|machine| machine.site != Site::Node(store));
        let lead = placer.hosts.iter().map(|host| host.candidate.load).max().unwrap_or(0);
        for host in placer.hosts.iter_mut().filter(|host| is_elsewhere(host.store())) {
            host.candidate.load += lead + deployment.volumes.len();
        }
        let mut plan =
            deploy::plan_with(deployment, &existing, placer, cx.clock.wall(), || cx.random10())?;
        plan.volumes.retain(|volume| !existing.volumes.contains_key(&volume.name));
        progress.has_new_record = cx.map_view().project(&record.name).is_none();
        projects::write(cx, record, Some(&prepared.history)).await?;
        let edits: Vec<Edit> = plan.volumes.iter().cloned().map(Edit::PutVolume).collect();
        if !edits.is_empty() {
            cx.map.edit(edits).map_err(|error| of_map(&error))?;
        }
        progress.created.extend(plan.volumes.iter().map(|volume| volume.name.clone()));
        cx.until_map(|map| plan.volumes.iter().all(|volume| map.volume(&volume.id).is_some()))
            .await;
        cx.wake.for_all();
        shortfalls.extend(plan.shortfalls);
        // The deployment no longer sees what these are about.
        shortfalls.extend(prepared.resolved.warnings.iter().cloned());
        Ok(())
    }

    /// Brings each image to where it will run, so that the application is not down for that.
    pub(super) async fn fetch_images(&self, prepared: &Prepared) -> Result<(), ApiError> {
        let (cx, view) = (&self.cx, self.cx.map_view());
        let mut everywhere = cx.live_peers();
        everywhere.retain(|node| has_docker(cx, *node));
        if everywhere.len() >= MAX_PREFETCHING_NODES {
            everywhere.clear();
        }
        let mut wanted = BTreeSet::new();
        for draft in &prepared.resolved.deployment.services {
            let Some(tag) = draft.engine.container().map(|container| &container.image) else {
                continue;
            };
            let image =
                image_pins::kept(&draft.engine).map_or_else(|| tag.clone(), |pin| pin.name(tag));
            // A node that fails now can still get the image later, if another has it.
            let is_missing = !matches!(prepared.images.get(tag), Some(Ok(_)));
            let Some(name) = &draft.volume else {
                wanted.insert((cx.me, image.clone(), is_missing && has_docker(cx, cx.me)));
                wanted.extend(everywhere.iter().map(|node| (*node, image.clone(), false)));
                continue;
            };
            let members = (1..=draft.instances.unwrap_or(0))
                .filter_map(|n| Name::new(format!("{name}-{n}")).ok());
            for volume in members.chain([name.clone()]).filter_map(|name| view.volume_named(&name))
            {
                wanted.insert((master(cx, volume.spec.id)?, image.clone(), is_missing));
            }
        }
        self.user
            .step("images", StepState::Started, "sending the images to their nodes".to_owned())
            .await;
        let fetch = async |(node, image, is_required): (_, String, bool)| {
            let fetched = if node == cx.me {
                Box::pin(service::images::have(cx, None, &image)).await.map_err(|why| {
                    ApiError::new(
                        ErrorCode::CannotPlace,
                        format!("{} cannot run {image}: {why}", cx.name),
                    )
                })
            } else {
                // The volume only says which peers to ask first.
                let volume = flocker_base::VolumeId::from_bytes([0; 16]);
                let request = Request::HaveImage { volume, image };
                call_peer(cx, node, &request, WORK_TIMEOUT).await.map(drop)
            };
            if is_required { fetched } else { Ok(()) }
        };
        try_join_all(wanted.into_iter().map(fetch)).await.map(drop)
    }
}
