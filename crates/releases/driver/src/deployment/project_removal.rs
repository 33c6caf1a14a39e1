//! Removes the services and volumes of a project. As in Docker Compose, removing its volumes never
//! removes the data of a bind mount or of an external volume. Only a `purge` goes further.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::{
    ApiError, Change, ChangeKind, ChangedRecord, DeployReply, DownRequest, ErrorCode, Progress,
    VolumeChanged,
};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ProjectSpec, ProjectVolume, ServiceSpec, VolumeSpec};
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::mounts::{self, relative};
use flocker_plan::deploy::project::{self, endpoints, set_of, unit};
use flocker_records::{groups, projects};
use flocker_releases_core::definitions::owns;
use flocker_releases_core::{Cause, origins};
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::{members, trash};
use tokio::sync::mpsc;

use super::converge;
use super::project_changes::made;
use super::projects::{list, mesh, write};
use super::release::{Draft, after_change};
use crate::context::ReleaseContext;

mod purge;

/// How long `down --volumes` keeps volumes in the trash.
const TRASH_TIME: Duration = Duration::from_secs(7 * 86_400);

pub async fn down(cx: &Arc<ReleaseContext>, request: DownRequest) -> Result<DeployReply, ApiError> {
    require_member(cx)?;
    let flag = match request {
        DownRequest { purge: true, .. } => " --purge",
        DownRequest { volumes: true, .. } => " --volumes",
        _ => "",
    };
    let command = format!("flocker down -p {}{flag}", request.project);
    let subject = Subject::Project(request.project.clone());
    let op = operation::begin(cx, subject, Kind::Down, command).await?;
    op.set_parameters(&request)?;
    let result = Box::pin(down_in(cx, &op, request)).await;
    op.end(result).await
}

/// Removes the volumes of an interrupted `down`, if its release was committed and is still the current one.
pub(super) async fn resume(cx: &Arc<ReleaseContext>, op: &Operation) -> Result<(), ApiError> {
    let request: DownRequest = op.parameters()?;
    let current = flocker_releases_core::current(&cx.map_view(), &request.project);
    if (request.volumes || request.purge)
        && current.is_some_and(|release| release.cause == Cause::Down)
    {
        Box::pin(down_in(cx, op, request)).await?;
    }
    Ok(())
}

/// As [`down`], within an operation on the project.
pub async fn down_in(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    request: DownRequest,
) -> Result<DeployReply, ApiError> {
    if request.purge {
        return Box::pin(purge::run(cx, op, &request.project)).await;
    }
    Box::pin(remove_in(cx, op, request, None)).await
}

/// With `only`, the other services stay, and so does each volume that these do not mount alone.
pub async fn remove_in(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    request: DownRequest,
    only: Option<&[Name]>,
) -> Result<DeployReply, ApiError> {
    converge::before_release(cx, &request.project).await;
    let mesh = mesh(cx, |_| true);
    let existing = &mesh.existing;
    let view = cx.map_view();
    let record = own_record(&view, &mesh.projects, &request.project)?;
    let renamed = origins::renamed(&view, &record.name);
    let is_own = |service: &&ServiceSpec| {
        owns(&record, service) && !origins::is_foreign(&view, &record.name, service)
            || renamed.iter().any(|(_, own)| own.id == service.id)
    };
    let is_chosen = |name: &Name| only.is_none_or(|names| names.contains(name));
    let (services, staying): (Vec<_>, Vec<_>) =
        existing.services.values().filter(is_own).cloned().partition(|own| is_chosen(&own.name));
    project::check_unlinked(&services, existing.services.values())?;
    remember_mounts(cx, &request.project).await?;
    let view = cx.map_view();
    let mut reply = DeployReply { changes: removals(&view, &services), warnings: Vec::new() };
    let gone = Vec::from_iter(record.services.values().filter(|name| is_chosen(name)));
    let ports = endpoints::port_changes(&mesh, &record, &gone);
    let cause = if staying.is_empty() { Cause::Down } else { Cause::Deploy };
    let mut draft = Draft::new(&view, &request.project, cause);
    draft.wanted.project = record.clone();
    draft.wanted.services.retain(|name, _| !is_chosen(name));
    draft.wanted.routes.retain(|_, route| !route.is_from_file || !is_chosen(&route.service));
    reply.warnings.extend(draft.review_routes(&view).warnings);
    // A purge says itself which paths stay closed.
    reply.warnings.retain(|text| !request.purge || !text.contains(" stays closed, "));
    if let Some(delay) = Box::pin(draft.commit(cx, op)).await?.delay {
        let hint = if request.volumes || request.purge {
            "repeat this then, to remove the volumes"
        } else {
            "see flocker status"
        };
        return Err(ApiError::new(ErrorCode::TimedOut, delay).hint(hint));
    }
    if request.volumes && op.kind() == Kind::Down {
        op.step("volumes").await.map_err(after_change)?;
    }
    reply.changes.extend(ports.into_iter().filter(|it| it.change == ChangeKind::Removed).map(made));
    let names: BTreeSet<&Name> = record.volumes.values().filter(|_| request.volumes).collect();
    for volume in names.into_iter().filter_map(|name| existing.volumes.get(name)) {
        let mounts = |service: &ServiceSpec| service.volume_id() == Some(volume.id);
        if only.is_some() && !services.iter().any(mounts) {
            continue;
        } else if let Some(ServiceSpec { name, .. }) = staying.iter().find(|other| mounts(other)) {
            reply.warnings.push(format!("{name} uses volume {}, so it is kept", volume.name));
            continue;
        }
        // A clone's bind mounts hold copies of its source's data, and it cannot be cloned again with them.
        let with_bind_mounts = record.cloned_from.is_some();
        match remove_volume(cx, &record, volume, with_bind_mounts, &mut reply).await {
            Err(error) if error.code == ErrorCode::Busy => {
                reply.warnings.push(format!("{error}, so it is kept"));
            }
            removed => removed.map_err(after_change)?,
        }
    }
    Ok(reply)
}

/// A project's record, without the names whose records may be another project's.
fn own_record(
    view: &MapView,
    all: &[ProjectSpec],
    project: &Name,
) -> Result<ProjectSpec, ApiError> {
    let mut record = all.iter().find(|own| own.name == *project).cloned().ok_or_else(|| {
        ApiError::not_found(format!("there is no project {project}"))
            .hint("deploy it first, or specify another project with -p")
    })?;
    let has_service = |name: &Name| {
        view.services().any(|own| unit(own) == name && !origins::is_foreign(view, project, own))
    };
    for other in all.iter().filter(|other| other.name != *project) {
        let has_volume = |name: &Name| {
            view.volume_named(name)
                .is_some_and(|own| origins::has_volume_alone(view, [project, &other.name], own.id))
        };
        let ProjectSpec { services, volumes, secrets, .. } = &mut record;
        services
            .retain(|_, name| other.services.values().all(|it| it != name) || has_service(name));
        volumes.retain(|_, name| other.volumes.values().all(|it| it != name) || has_volume(name));
        secrets.retain(|_, name| other.secrets.values().all(|it| it != name));
    }
    Ok(record)
}

/// Before services of a project are removed, records what they mount for its next deployment.
pub async fn remember_mounts(cx: &Context, project: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let Some(record) = view.project(project).map(|listed| &listed.spec) else { return Ok(()) };
    let known = projects::history(&view, project);
    // A clone without a history has yet to learn the names of its volumes.
    let Some(mut history) = known.or_else(|| record.cloned_from.is_none().then(History::default))
    else {
        return Ok(());
    };
    history.mounts = mounts::deployed(record, &mesh(cx, |_| false), &history);
    write(cx, record, Some(&history)).await
}

/// Moves a volume to the trash, or removes those members of a group that Compose would remove.
async fn remove_volume(
    cx: &Arc<SnapshotContext>,
    record: &ProjectSpec,
    volume: &VolumeSpec,
    with_bind_mounts: bool,
    reply: &mut DeployReply,
) -> Result<(), ApiError> {
    let (view, name) = (cx.map_view(), &volume.name);
    let is_external = |key: &Name| record.volume_details.get(key).is_some_and(|own| own.external);
    let members = groups::members_in(&view, record, name);
    let stays = |own: &ProjectVolume| own.external || (own.path.is_some() && !with_bind_mounts);
    let (kept, doomed): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|(_, details)| stays(details));
    for path in kept.iter().filter_map(|(_, details)| details.path.as_deref()).map(relative) {
        let project = &record.name;
        reply.warnings.push(format!(
            "the data of {path} is kept, as that of any bind mount; to remove it: flocker volume rm \
             -p {project} {path}"
        ));
    }
    if !kept.is_empty() {
        if !doomed.is_empty() {
            let doomed: Vec<Name> = doomed.into_iter().map(|(key, _)| key.clone()).collect();
            let done =
                remove_members(cx, volume, doomed.clone(), false, &mpsc::channel(1).0).await?;
            reply.changes.extend(
                doomed.iter().map(|key| removal(ChangedRecord::Volume, format!("{name}/{key}"))),
            );
            reply.warnings.push(done.text);
        }
    } else if !record.volumes.iter().any(|(key, own)| own == name && is_external(key)) {
        let done = trash::remove(cx, name, TRASH_TIME, false).await?;
        reply.changes.extend(
            done.warnings.is_empty().then(|| removal(ChangedRecord::Volume, name.to_string())),
        );
        reply.warnings.extend(done.warnings);
    }
    Ok(())
}

/// Removes members of a group, and takes them out of their project's record. The caller holds
/// an operation on the project.
pub async fn remove_members(
    cx: &Arc<SnapshotContext>,
    volume: &VolumeSpec,
    doomed: Vec<Name>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let done = Box::pin(members::remove(cx, volume, doomed.clone(), dry_run, progress)).await?;
    for mut record in list(cx).projects.into_iter().filter(|_| !dry_run) {
        // The member that was the root identifies the group, and a set's other volumes have these members too.
        let is_set =
            set_of(&volume.name).is_some_and(|set| record.volumes.values().any(|own| *own == set));
        for key in doomed.iter().filter(|_| !is_set) {
            if record.volume_details.get(key).is_some_and(|details| !details.was_root)
                && record.volumes.get(key) == Some(&volume.name)
            {
                record.volume_details.remove(key);
                record.volumes.remove(key);
            }
        }
        write(cx, &record, None).await?;
    }
    Ok(done)
}

/// The lines that report the removal of these services with their routes.
pub(super) fn removals(view: &MapView, services: &[ServiceSpec]) -> Vec<Change> {
    let mut changes = Vec::new();
    for service in services {
        changes.push(removal(ChangedRecord::Service, service.name.to_string()));
        let routes = view.routes().filter(|route| route.service == service.id);
        changes.extend(routes.map(|route| removal(ChangedRecord::Route, route.key.to_string())));
    }
    changes
}

const fn removal(record: ChangedRecord, name: String) -> Change {
    Change { record, name, change: ChangeKind::Removed }
}

/// After `service rm`, the plain name of the service is free, and its volume can be adopted. Qualified
/// names stay reserved: only the record leads to them.
pub async fn release(cx: &Context, service: &Name, volume: Option<&Name>) -> Result<(), ApiError> {
    let view = cx.map_view();
    let is_unused = |name: &&Name| {
        view.volume_named(name).is_some_and(|own| cx.service_of(own.spec.id).is_none())
    };
    for mut record in list(cx).projects {
        if record.services.get(service) != Some(service) {
            continue;
        }
        record.services.remove(service);
        record.endpoints.remove(service);
        let mut history = projects::history(&view, &record.name).unwrap_or_default();
        // Only the record knows where the members of a group are.
        let is_plain = |name: &&Name| {
            record.volumes.get(*name) == Some(*name) && !record.volume_details.contains_key(*name)
        };
        let released = volume.filter(is_unused).filter(is_plain);
        if let Some(name) = released {
            record.volumes.remove(name);
            history.released.insert(name.clone());
        }
        write(cx, &record, released.map(|_| &history)).await?;
    }
    Ok(())
}
