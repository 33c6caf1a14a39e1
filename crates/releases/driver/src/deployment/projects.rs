//! Deploys and lists Compose projects. [`project::resolve`] decides; this module reads the map,
//! inspects images and writes.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use flocker_access::rights::{Admission, AgentPorts, Rights};
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::nodes::{agent_ports, old_node};
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::context::{Context, colocation};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::log_directory;
use flocker_api::{
    ApiError, ClusterNames, ProjectList, ProjectOutcome, ProjectReply, ProjectRequest, ReleaseReply,
};
use flocker_base::Name;
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::ProjectSpec;
use flocker_plan::deploy::project::cloning::{self, Cloning};
use flocker_plan::deploy::project::files::Files;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::mounts::MountChange;
use flocker_plan::deploy::project::rules::{prefer_one_region, rules};
use flocker_plan::deploy::project::{
    self, Images, Mesh, Resolution, Resolved, application, endpoints, unit,
};
use flocker_plan::deploy::{mounts_whole, volume_changes};
use flocker_plan::model::Decode as _;
use flocker_records::annotations::PROJECT;
use flocker_records::lifecycle::takes_requests;
use flocker_records::lifecycle::{named, schedule};
use flocker_records::projects;
use flocker_releases_core::origins;
use flocker_releases_core::target::present;

use super::host_paths::{self, Scope};
use super::project_changes::{
    add_fields, add_mounts, add_superseded, made, mark_changes, other_changes, planned_removal,
    task_notes,
};
use super::project_images::{self, inspect};
use super::project_release::Deployed;
use super::release::after_change;
use super::{
    bundles, converge, existing, image_pins, node_checks, project_clones, project_files,
    registry_logins,
};
use crate::context::ReleaseContext;
use crate::services;

pub fn list(cx: &Context) -> ProjectList {
    let mut projects: Vec<_> = cx.map_view().projects().map(|it| it.spec.clone()).collect();
    projects.sort_by(|a, b| a.name.cmp(&b.name));
    ProjectList { projects }
}

/// The cluster as a project is resolved against it. The volumes that `service rm` released count as
/// their projects', for each project that `keeps` them.
pub(super) fn mesh(cx: &Context, keeps: impl Fn(&Name) -> bool) -> Mesh {
    let (view, existing, mut projects) = (cx.map_view(), existing(cx), list(cx).projects);
    for index in 0..projects.len() {
        if !keeps(&projects[index].name) {
            continue;
        }
        let history = projects::history(&view, &projects[index].name).unwrap_or_default();
        for name in history.released.into_iter().filter(|name| existing.volumes.contains_key(name))
        {
            if projects.iter().all(|project| project.volumes.values().all(|own| *own != name)) {
                projects[index].volumes.entry(name.clone()).or_insert(name);
            }
        }
    }
    let secrets = view.secrets().map(|it| it.spec.name.clone()).collect();
    let servers =
        view.services().map(|listed| &listed.spec).filter(|spec| takes_requests(&view, spec));
    let servers = servers.map(|spec| spec.name.clone()).collect();
    Mesh { existing, secrets, projects, old_node: old_node(cx), servers }
}

pub fn names(cx: &Context) -> ClusterNames {
    let (view, mesh) = (cx.map_view(), mesh(cx, |_| true));
    let mut names = ClusterNames::of(&mesh.projects);
    names.services = mesh.existing.services.into_keys().collect();
    names.volumes = mesh.existing.volumes.into_keys().collect();
    for project in &mut names.projects {
        let history = projects::history(&view, &project.name).unwrap_or_default();
        let recorded = project.volumes.clone();
        let aliases = history.aliases.into_iter();
        let aliases = aliases.filter_map(|(alias, key)| Some((alias, recorded.get(&key)?.clone())));
        for (key, location) in aliases.chain(history.foreign) {
            // The volume that had this key goes by its name from now on.
            if let Some(hidden) = project.volumes.insert(key.clone(), location) {
                let name = hidden
                    .name
                    .clone()
                    .unwrap_or_else(|| project::default_name(&project.name, &key));
                project.volumes.entry(name).or_insert(hidden);
            }
        }
        project.directory = history.directory;
        project.release =
            flocker_releases_core::requested(&view, &project.name).map(|id| id.number);
    }
    names
}

/// Hides the routes with a port that the request's services lose, so that the file can publish those ports.
fn free_ending_ports(view: &MapView, request: &ProjectRequest, mesh: &mut Mesh) {
    let wanted = &request.project.deployment;
    let deployed = present(view, &request.project.name);
    let is_redeployed = |service: &Name| {
        let mut drafts = wanted.services.iter();
        drafts.any(|draft| deployed.project.services.get(&draft.name) == Some(service))
    };
    for route in deployed.routes.values() {
        let key = &route.spec.key;
        if route.is_from_file
            && key.port().is_some()
            && is_redeployed(&route.service)
            && wanted.routes.iter().all(|draft| draft.key != *key)
        {
            mesh.existing.routes.remove(key);
        }
    }
}

/// What the caller knows of a deployment, beyond its request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin<'a> {
    /// The project's directory on the client's machine.
    pub directory: Option<&'a str>,
    /// The name of its first Compose file.
    pub file: Option<&'a str>,
    /// What to report of the mounts, if the caller fills the volumes itself.
    pub mounts: Option<&'a [MountChange]>,
    /// The layouts of the images, if the caller has fetched them. Those that it has pinned are kept.
    pub images: Option<&'a Images>,
    /// The limits of the caller's token, and the ports that it may not take.
    pub confinement: Option<(&'a Rights, &'a AgentPorts)>,
}

impl<'a> Origin<'a> {
    pub fn of(directory: Option<&'a str>) -> Self {
        Self { directory, ..Self::default() }
    }
}

/// A request, and the cluster as it sees it.
struct Setting<'a> {
    mesh: Mesh,
    cloning: Cloning,
    /// That of the project's last deployment, or of its source if its volumes are being cloned.
    history: Option<History>,
    origin: Origin<'a>,
    warning: Option<String>,
}

impl<'a> Setting<'a> {
    fn new(
        cx: &Context,
        request: &mut ProjectRequest,
        origin: Origin<'a>,
    ) -> Result<Self, ApiError> {
        let (view, project) = (cx.map_view(), &request.project);
        // As in release 0.1, a file in another directory gets the volume of a removed service.
        let is_nameless = !project.explicit_name && view.project(&project.name).is_none();
        let is_adopter = request.clone_from.is_none() && request.adopt.unwrap_or(is_nameless);
        let mut mesh = mesh(cx, |name| !is_adopter || *name == project.name);
        // Plans and checks come before the operation that stores the repair.
        if let Some(repaired) = origins::repaired_record(&view, &project.name)
            && let Some(own) = mesh.projects.iter_mut().find(|own| own.name == project.name)
        {
            own.services = repaired.services;
            own.endpoints = repaired.endpoints;
        }
        let mut history = PROJECT.get(&view, &project.name)?;
        let warning = application::check(
            request,
            origin.directory,
            &mesh,
            &history.clone().unwrap_or_default(),
        )?;
        free_ending_ports(&view, request, &mut mesh);
        let cloning = cloning::prepare(request, &mut mesh)?;
        if let Some(source) = request.clone_from.as_ref().filter(|_| !cloning.volumes.is_empty()) {
            let source = PROJECT.get(&view, &source.project)?.unwrap_or_default();
            history = Some(History { is_inherited: true, ..source });
        }
        Ok(Self { mesh, cloning, history, origin, warning })
    }

    /// The project's Compose files, once this one is deployed.
    fn files(&self, view: &MapView, request: &ProjectRequest, resolved: &Resolved) -> Files {
        let project = &request.project;
        let place = self.origin.directory.zip(self.origin.file);
        let path = place.map(|(directory, file)| format!("{directory}/{file}"));
        let deployed = project.deployment.services.iter().map(|draft| draft.name.clone());
        let mut files = flocker_releases_core::files::of_project(view, &project.name);
        files.record(path, deployed.collect(), &project.disabled_services);
        files.retain(|key| resolved.record.services.contains_key(key));
        files
    }

    fn resolve(
        &self,
        cx: &Context,
        request: &ProjectRequest,
        images: &Images,
    ) -> Result<Resolution, ApiError> {
        for options in request.project.deployment.services.iter().map(|own| own.engine.options()) {
            let needs = [
                options.is_one_off_only().then_some(Capability::Sessions),
                schedule::has_zone(options).then_some(Capability::TimeZones),
                (!options.mirrors().reads.is_empty()).then_some(Capability::Mirrors),
                (!options.shared().is_empty()).then_some(Capability::SharedStorage),
            ];
            needs.into_iter().flatten().try_for_each(|need| capabilities::require(cx, need))?;
        }
        let scope = match self.origin.confinement {
            Some(_) => project::Scope::Project,
            None => project::Scope::Cluster,
        };
        let mut resolution =
            project::resolve_after(self.history.as_ref(), request, &self.mesh, images, scope)?;
        if let Some((rights, ports)) = self.origin.confinement {
            Admission { rights, view: &cx.map_view(), ports }
                .check_resolved(&resolution, images)?;
        }
        let Resolved { deployment, warnings, .. } = &mut resolution.resolved;
        let changes = volume_changes(deployment, &self.mesh.existing)?;
        let loses_volume = |name: &Name| {
            deployment.services.iter().any(|new| new.name == *name && new.volume.is_none())
        };
        if changes.iter().any(|(old, _)| {
            mounts_whole(old) || old.engine.container().is_none() || loses_volume(&old.name)
        }) {
            capabilities::require(cx, Capability::VolumeChanges)?;
        }
        flocker_agent::volume::storage::check(cx, deployment)?;
        log_directory::check(cx, deployment)?;
        warnings.extend(self.cloning.warnings.iter().chain(&self.warning).cloned());
        if request.plan && log_directory::is_default(cx) {
            resolution.resolved.notes.extend_from_slice(&resolution.first_restarts);
        }
        let known = || self.history.as_ref()?.directory.clone();
        resolution.history.directory = self.origin.directory.map(str::to_owned).or_else(known);
        resolution.history.files = self.files(&cx.map_view(), request, &resolution.resolved);
        resolution.history.is_spread = request.project.is_spread();
        let (view, mut names) = (cx.map_view(), resolution.resolved.record.services.values());
        resolution.history.has_compose_names =
            projects::has_compose_names(&view, &request.project.name)
                || names.all(|name| named(&view, name).is_empty());
        let change = crate::deployment::rules::colocation_change(
            cx,
            (&resolution.resolved.record, &resolution.history),
        );
        resolution.resolved.notes.extend(change);
        crate::isolation::for_deployment(cx, request, &self.cloning, &mut resolution)?;
        Ok(resolution)
    }
}

/// Resolves a request as its deployment would, and changes nothing.
pub fn preview(
    cx: &Context,
    mut request: ProjectRequest,
    origin: Origin<'_>,
    images: &Images,
) -> Result<Resolution, ApiError> {
    Setting::new(cx, &mut request, origin)?.resolve(cx, &request, images)
}

pub async fn deploy(
    cx: &Arc<ReleaseContext>,
    mut request: ProjectRequest,
    origin: Origin<'_>,
) -> Result<ReleaseReply, ApiError> {
    let images = match Box::pin(prepare(cx, &mut request, origin)).await? {
        ControlFlow::Continue(images) => images,
        ControlFlow::Break(reply) => return Ok(ReleaseReply::new(reply, None)),
    };
    let project = request.project.name.clone();
    let command = format!("flocker deploy -p {project}");
    // `flocker run` sends this for a service that is not deployed.
    let kind = match &request.project.deployment.services[..] {
        [only] if only.engine.options().setup().on_demand => Kind::Edit,
        _ => Kind::Deploy,
    };
    let op = operation::begin(cx, Subject::Project(project.clone()), kind, command).await?;
    converge::before_release(cx, &project).await;
    let Some(names) = operation::try_lock_names(cx).await else {
        return Ok(ReleaseReply::new(postponed(Vec::new()), None));
    };
    let result = Box::pin(deploy_prepared(cx, (&op, names), request, origin, &images)).await;
    let release = flocker_releases_core::requested(&cx.map_view(), &project).map(|id| id.number);
    Ok(ReleaseReply::new(op.end(result).await?, release))
}

/// As [`deploy`], within an operation on the project.
pub async fn deploy_in(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    mut request: ProjectRequest,
    origin: Origin<'_>,
) -> Result<ProjectReply, ApiError> {
    match Box::pin(prepare(cx, &mut request, origin)).await? {
        ControlFlow::Continue(images) => {
            converge::before_release(cx, &request.project.name).await;
            let names = operation::lock_names(cx).await?;
            Box::pin(deploy_prepared(cx, (op, names), request, origin, &images)).await
        }
        ControlFlow::Break(reply) => Ok(reply),
    }
}

/// Checks a request and fetches its images. It has the reply to a plan, and while images are still being fetched.
pub(super) async fn prepare(
    cx: &Arc<ReleaseContext>,
    request: &mut ProjectRequest,
    origin: Origin<'_>,
) -> Result<ControlFlow<ProjectReply, Images>, ApiError> {
    require_member(cx)?;
    Box::pin(node_checks::survey_storage(cx, &request.project.deployment)).await;
    // Only a takeover brings its images, and its host paths are those of this node.
    let scope = if origin.images.is_some() { Scope::ThisNode } else { Scope::AllNodes };
    Box::pin(host_paths::inspect(cx, &request.project.deployment, scope)).await;
    let images = match origin.images {
        Some(images) => images.clone(),
        None => inspect(cx, &request.project.deployment).await,
    };
    if request.plan {
        return Box::pin(deploy_with(cx, None, request, origin, &images))
            .await
            .map(ControlFlow::Break);
    }
    // A project that is refused fetches nothing.
    let mut trial = request.clone();
    let setting = Setting::new(cx, &mut trial, origin)?;
    project_clones::snapshots(cx, request, &setting.cloning).await?;
    registry_logins::check(&request.logins)?;
    let Resolution { resolved: trial, history, .. } = setting.resolve(cx, &trial, &images)?;
    let rules = rules(&request.project, &trial.record, &trial.deployment)?;
    services::plan(cx, &trial.deployment, &rules, Some((&trial.record, &history)))?;
    bundles::check(cx, &mut request.project.storage)?;
    if origin.images.is_some() {
        return Ok(ControlFlow::Continue(images));
    }
    match cx.fetches.fetch(cx, &request.project.deployment, &request.logins).await {
        Ok(images) => {
            project_images::require(cx, &trial.deployment, &images).await?;
            Ok(ControlFlow::Continue(images))
        }
        Err(late) => Ok(ControlFlow::Break(postponed(late))),
    }
}

/// Asks the client to repeat its request, which waits for these images or else for its turn.
fn postponed(images: Vec<String>) -> ProjectReply {
    let outcome = ProjectOutcome::Fetching(images);
    ProjectReply { services: BTreeMap::new(), notes: Vec::new(), outcome }
}

/// The operation on the project, and the lock on the cluster's names.
type Locks<'a> = (&'a Operation, Operation);

async fn deploy_prepared(
    cx: &Arc<ReleaseContext>,
    locks: Locks<'_>,
    mut request: ProjectRequest,
    origin: Origin<'_>,
    images: &Images,
) -> Result<ProjectReply, ApiError> {
    let mut reply = Box::pin(deploy_with(cx, Some(locks), &mut request, origin, images)).await?;
    if let ProjectOutcome::Deployed(reply) = &mut reply.outcome
        && request.keep_logins
    {
        reply.changes.extend(registry_logins::keep(cx, &request.logins).map_err(after_change)?);
    }
    Ok(reply)
}

/// Without locks it only plans.
async fn deploy_with(
    cx: &Arc<ReleaseContext>,
    locks: Option<Locks<'_>>,
    request: &mut ProjectRequest,
    origin: Origin<'_>,
    images: &Images,
) -> Result<ProjectReply, ApiError> {
    let Origin { directory, mounts: reported, images: fetched, .. } = origin;
    let (op, mut names) = locks.unzip();
    let setting = Setting::new(cx, request, origin)?;
    let (mesh, last) = (&setting.mesh, setting.history.as_ref());
    let kept = project_files::keep_missing(cx, request, directory, mesh, last).await?;
    let Resolution { resolved, mut history, mounts, .. } = setting.resolve(cx, request, images)?;
    let Resolved { record, mut deployment, orphans, mut warnings, mut notes } = resolved;
    let mounts = reported.unwrap_or(&mounts);
    // A token with projects must not learn what the nodes have.
    if origin.confinement.is_none() {
        Box::pin(host_paths::require_nothing_hidden(cx, &request.project, &record, mounts)).await?;
    }
    history.checkouts = kept.checkouts;
    history.carry_over(last.unwrap_or(&History::default()), &request.project, &record);
    warnings.extend(kept.warnings);
    // Other projects need to wait only while this one has names to claim.
    names.take_if(|_| cx.map_view().project(&record.name).is_some_and(|old| old.spec == record));
    let by = operation::caller(cx);
    let clones = project_clones::current(cx, request, &setting.cloning, &by).await?;
    notes.extend(clones.iter().map(ToString::to_string));
    warnings.extend(project_clones::missing(&cx.map_view(), request));
    warnings.extend(node_checks::remapping(cx, &deployment).await);
    warnings.extend(project::differences::warnings(&deployment.services, &cx.http_ports()));
    notes.extend(project::node_notes::notes(&deployment.services, &agent_ports(cx, &record)));
    warnings
        .extend(image_pins::pin_with(cx, &mut deployment, request.plan, fetched.is_some()).await);
    let removed: Vec<&Name> = orphans.iter().map(unit).collect();
    let ports = endpoints::port_changes(mesh, &record, &removed);
    let mut services = record.services.clone();
    services.retain(|_, name| deployment.services.iter().any(|it| it.name == *name));
    let mut rules = rules(&request.project, &record, &deployment)?;
    if crate::deployment::rules::has_regions(cx) {
        prefer_one_region(&mut rules, &deployment);
    }
    let pins = host_paths::check(cx, &deployment, &rules)?;
    notes.extend(pins.notes);
    warnings.extend(pins.warnings);
    let policy = |key| request.project.updates.get(key).copied().unwrap_or_default();
    let policies = services.iter().map(|(key, name)| (name.clone(), policy(key))).collect();
    let others = other_changes(cx, &policies, &endpoints::network_changes(mesh, &record));
    let Some(op) = op else {
        let mut reply = services::plan(cx, &deployment, &rules, Some((&record, &history)))?;
        notes.extend(task_notes(&reply, &cx.map_view()));
        add_fields(&mut reply, others);
        reply.changes.extend(ports);
        reply.warnings.extend(warnings);
        reply.changes.extend(orphans.iter().map(|it| planned_removal(&it.name)));
        add_superseded(&mut reply, &cx.map_view(), &record);
        add_mounts(&mut reply, mounts);
        notes.extend(project::differences::notes(&deployment.services));
        notes.extend(project::differences::hidden_clients(&deployment, &record, &cx.http_ports()));
        let deployed = Deployed { record, history, deployment, policies, rules, orphans };
        reply.warnings.extend(deployed.route_warnings(cx)?);
        return Ok(ProjectReply { services, notes, outcome: ProjectOutcome::Planned(reply) });
    };
    Box::pin(host_paths::move_volumes(cx, &pins.moves)).await?;
    notes.extend(mounts.iter().filter_map(MountChange::note));
    let cloned: Vec<String> = clones.iter().map(|it| it.name.to_string()).collect();
    if !clones.is_empty() {
        // The record comes first, so that an interrupted deployment can be repeated.
        write(cx, &record, Some(&history)).await?;
        drop(names.take());
        project_clones::create(cx, clones).await?;
    }
    let deployed = Deployed { record, history, deployment, policies, rules, orphans };
    let mut reply = Box::pin(deployed.release(cx, op)).await?;
    mark_changes(&mut reply, &others, &cloned);
    reply.changes.extend(ports.into_iter().map(made));
    reply.warnings.extend(warnings);
    Ok(ProjectReply { services, notes, outcome: ProjectOutcome::Deployed(reply) })
}

/// Writes a project's record if it differs, and with it the history of a deployment.
pub async fn write(
    cx: &Context,
    record: &ProjectSpec,
    history: Option<&History>,
) -> Result<(), ApiError> {
    let is_written = |map: &MapView| map.project(&record.name).is_some_and(|it| it.spec == *record);
    let known = projects::history(&cx.map_view(), &record.name);
    let mark = history.and_then(|history| colocation::update(cx, (record, history)));
    let history = history.filter(|history| known.as_ref() != Some(*history));
    if !is_written(&cx.map_view()) || history.is_some() || mark.is_some() {
        let history = history.map(|history| projects::store(&record.name, history)).transpose();
        let history = history.map_err(|error| ApiError::internal(error.to_string()))?;
        let annotations = Vec::from_iter(history.into_iter().chain(mark));
        let written = cx.map.edit_annotated(&[Edit::PutProject(record.clone())], &annotations);
        written.map_err(|error| ApiError::internal(error.to_string()))?;
        cx.until_map(is_written).await;
    }
    Ok(())
}
