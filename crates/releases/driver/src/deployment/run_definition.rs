//! Defines a service for `flocker compose run` as a deployment would. It creates the volumes and secrets that
//! are new, and changes no service and nothing that one uses.

use flocker_plan::deploy::project::identity;
use std::ops::ControlFlow;
use std::sync::Arc;

use flocker_agent::context::operation::{self, Operation};
use flocker_agent::context::{Context, lookup};
use flocker_agent::secrets;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::one_off;
use flocker_api::{ApiError, ErrorCode, ProjectRequest};
use flocker_base::{Name, ServiceId};
use flocker_gossip::model::{
    InitialContent, Mount, MountSource, ProjectSpec, ServiceSpec, VolumeMount, VolumePart,
};
use flocker_plan::deploy::project::rules::rules;
use flocker_plan::deploy::project::{Images, Resolution, Resolved};
use flocker_protocol::run::{Define, Defined, Target};
use flocker_records::lifecycle::named;
use flocker_releases_core::Cause;
use flocker_releases_core::definitions::Secret;

use super::image_pins;
use super::projects::{self, Origin};
use super::release::Draft;
use crate::context::ReleaseContext;
use crate::services;

/// A definition, and what it needs that does not exist yet.
struct Planned {
    spec: ServiceSpec,
    additions: Draft,
    warnings: Vec<String>,
}

pub async fn define(
    cx: &Arc<ReleaseContext>,
    request: Define,
    origin: Origin<'_>,
) -> Result<Option<Defined>, ApiError> {
    let Define { project, service, file, volumes } = request;
    let subject = Subject::Project(project.clone());
    operation::admit(cx, &subject).await?;
    let (mut spec, mut warnings) = (deployed(cx, &project, &service)?.1, Vec::new());
    if let Some((mut request, directory)) = file {
        let origin = Origin { directory: Some(&directory), ..origin };
        let prepared = Box::pin(projects::prepare(cx, &mut request, origin)).await?;
        let ControlFlow::Continue(images) = prepared else { return Ok(None) };
        let file = (&request, origin, &images);
        let planned = Box::pin(plan(cx, &service, file)).await?;
        (spec, warnings) = (planned.spec, planned.warnings);
        if planned.additions.wanted != planned.additions.present {
            let command = format!("flocker compose -p {project} run {service}");
            let op = operation::begin(cx, subject, Kind::Edit, command).await?;
            let result = Box::pin(create(cx, &op, &service, file)).await;
            spec = op.end(result).await?;
        }
    }
    if spec.engine.container().is_none() {
        return Err(ApiError::new(ErrorCode::Usage, format!("service {service} has no image")));
    }
    for (name, target) in &volumes {
        mount(cx, &deployed(cx, &project, &service)?.0, &mut spec, name, target)?;
    }
    let node = match spec.volume_id() {
        Some(volume) => one_off::master(cx, volume).await?,
        None => one_off::node_for(cx, &spec)?,
    };
    let id = ServiceId::new(cx.clock.wall(), cx.random10()).to_string();
    Ok(Some(Defined { spec, node: cx.name_of(node), is_here: node == cx.me, id, warnings }))
}

/// Of a set, its first member.
fn deployed(
    cx: &Context,
    project: &Name,
    key: &Name,
) -> Result<(ProjectSpec, ServiceSpec), ApiError> {
    let view = cx.map_view();
    let find = || {
        let record = &view.project(project)?.spec;
        Some((record.clone(), named(&view, record.services.get(key)?).into_iter().next()?.clone()))
    };
    find().ok_or_else(|| ApiError::not_found(format!("project {project} has no service {key}")))
}

/// Plans again, now that no other operation can change the project.
async fn create(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    key: &Name,
    file: (&ProjectRequest, Origin<'_>, &Images),
) -> Result<ServiceSpec, ApiError> {
    let _names = operation::lock_names(cx).await?;
    let Planned { spec, additions, .. } = Box::pin(plan(cx, key, file)).await?;
    Box::pin(additions.commit(cx, op)).await.map(|_| spec)
}

async fn plan(
    cx: &ReleaseContext,
    key: &Name,
    (request, origin, images): (&ProjectRequest, Origin<'_>, &Images),
) -> Result<Planned, ApiError> {
    let (old, running) = deployed(cx, &request.project.name, key)?;
    let Resolution { resolved, history, .. } =
        projects::preview(cx, request.clone(), origin, images)?;
    let Resolved { record, mut deployment, mut warnings, .. } = resolved;
    warnings.extend(image_pins::pin(cx, &mut deployment, false).await);
    let rules = rules(&request.project, &record, &deployment)?;
    super::host_paths::check(cx, &deployment, &rules)?.require_no_moves(cx)?;
    let (plan, existing) =
        services::plan_records(cx, &deployment, &rules, Some((&record, &history)))?;
    let mut spec = plan.services.into_iter().find(|new| new.id == running.id).unwrap_or(running);
    let view = cx.map_view();
    let mut additions = Draft::new(&view, &record.name, Cause::Deploy);
    let wanted = &mut additions.wanted;
    for (own, volume) in &record.volumes {
        let details = |record: &ProjectSpec| record.volume_details.get(own).cloned();
        let is_member =
            |record: &ProjectSpec| details(record).is_some_and(|details| details.is_member);
        if !old.volumes.contains_key(own) {
            wanted.project.volumes.insert(own.clone(), volume.clone());
            wanted.project.volume_details.extend(details(&record).map(|new| (own.clone(), new)));
        } else if old.volumes.get(own) != Some(volume) || is_member(&old) != is_member(&record) {
            let text = format!(
                "the file's new mounts change how volume {own} is stored, which restarts {key}"
            );
            return Err(ApiError::new(ErrorCode::Usage, text).hint(format!(
                "first run 'flocker compose up -d {key}' or 'flocker compose down'"
            )));
        }
    }
    let new =
        plan.volumes.into_iter().filter(|volume| !existing.volumes.contains_key(&volume.name));
    wanted.volumes.extend(new.map(|volume| (volume.name.clone(), volume)));
    for secret in
        secrets::deployed(cx, &deployment)?.0.iter().filter(|new| view.secret(&new.name).is_none())
    {
        wanted.project.secrets.extend(record.secrets.clone());
        wanted.secrets.insert(secret.name.clone(), Secret::of(&view, secret));
    }
    keep_seeds(&mut spec, &old);
    let networks = |record: &ProjectSpec| {
        record.endpoints.get(key).map(|own| Vec::from_iter(own.networks.keys().cloned()))
    };
    if networks(&old) != networks(&record) {
        warnings.push(format!("the container joins the networks that {key} was deployed with"));
    }
    Ok(Planned { spec, additions, warnings })
}

/// Only a deployment replaces the files of a relative path, because it can stop their other users.
fn keep_seeds(spec: &mut ServiceSpec, record: &ProjectSpec) {
    for mount in spec.engine.options_mut().into_iter().flat_map(|options| &mut options.mounts) {
        if let MountSource::Volume(VolumePart { member: Some(key), initial, .. }) =
            &mut mount.source
            && let Some(details) = record.volume_details.get(key).filter(|own| own.path.is_some())
        {
            *initial = details.seed.clone().map_or(InitialContent::Empty, InitialContent::Bundle);
        }
    }
}

/// A container runs under one lease, so the volume must be in the service's group if it has one.
fn mount(
    cx: &Context,
    record: &ProjectSpec,
    spec: &mut ServiceSpec,
    name: &Name,
    target: &Target,
) -> Result<(), ApiError> {
    let by_name = || record.volumes.iter().find(|(key, _)| identity(record, key) == *name);
    let (key, stored) = record.volumes.get_key_value(name).or_else(by_name).ok_or_else(|| {
        ApiError::not_found(format!("project {} has no volume {name}", record.name))
            .hint("begin a path with './'")
    })?;
    let volume = lookup::find_volume(cx, stored)?.spec.id;
    if spec.volume.get_or_insert(VolumeMount { volume, path: String::new() }).volume != volume {
        let text = format!(
            "volume {name} is replicated separately from the other volumes of {}",
            spec.name
        );
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint("run a service without volumes, or use 'flocker volume export'"));
    }
    target.clear(spec);
    let is_member = record.volume_details.get(key).is_some_and(|details| details.is_member);
    let source = MountSource::Volume(VolumePart {
        member: is_member.then(|| key.clone()),
        ..VolumePart::default()
    });
    if let Some(options) = spec.engine.options_mut() {
        options.mounts.push(Mount {
            source,
            target: target.path.clone(),
            read_only: target.read_only,
        });
    }
    Ok(())
}
