//! Isolates the copy that a restore or a deployment makes, and lifts its restrictions on request.

use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::error::of_map;
use flocker_agent::state::events::About;
use flocker_api::{ApiError, ErrorCode, ProjectRequest};
use flocker_base::Name;
use flocker_documents::isolation::{Isolated, Mark, Restrictions};
use flocker_gossip::map::MapView;
use flocker_gossip::model::EngineKind;
use flocker_manifest::project::Project;
use flocker_plan::deploy::project::cloning::{Cloning, drop_routes};
use flocker_plan::deploy::project::{Resolution, Resolved};
use flocker_records::isolation;
use flocker_releases_core::reserved::Reserved;

pub fn new_id(cx: &Context) -> String {
    data_encoding::HEXLOWER.encode(&cx.random10())
}

pub fn obstacle(service: &Name, engine: &EngineKind) -> Option<String> {
    let reason = match engine.container() {
        Some(container) => isolation::obstacle(container)?,
        None => "it is a plain process".to_owned(),
    };
    Some(format!("service {service} cannot be isolated, because {reason}"))
}

fn restrictions(view: &MapView, mark: Option<&Mark>) -> Restrictions {
    let in_force = mark.and_then(|mark| isolation::in_force(view, mark.clone()));
    in_force.map(|mark| mark.restrictions).unwrap_or_default()
}

/// The mark of a project after a deployment. Only a new clone, or a request for isolation, gets a new one.
fn next_mark(
    cx: &Context,
    request: &ProjectRequest,
    cloning: &Cloning,
) -> Result<Option<Mark>, ApiError> {
    let view = cx.map_view();
    let name = &request.project.name;
    let mark = isolation::marks(&view).remove(&Some(name.clone()));
    let present = restrictions(&view, mark.as_ref());
    let drafts = &request.project.deployment.services;
    let is_asked = drafts.iter().any(|draft| Mark::of(draft.engine.options()).is_some());
    let wanted = match &request.clone_from {
        _ if is_asked => Restrictions::ALL,
        Some(source) if cloning.is_new => {
            Restrictions { network: !source.allow_network, schedules: !source.allow_schedules }
        }
        Some(source) => {
            let in_the_way = Restrictions {
                network: present.network && source.allow_network,
                schedules: present.schedules && source.allow_schedules,
            };
            if in_the_way.any() {
                let text = format!("project {name} is already a copy: {present}");
                let hint = in_the_way.how_to_lift(name);
                return Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
            }
            present
        }
        None => present,
    };
    if wanted == present {
        return Ok(mark);
    }
    if !wanted.any() {
        return Ok(None);
    }
    capabilities::require(cx, Capability::Isolation)?;
    // Its old containers would run on until their updates have succeeded.
    if view.project(name).is_some_and(|old| !old.services.is_empty()) {
        let text = format!("project {name} is already deployed without full isolation");
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("remove its services first: flocker down -p {name}")));
    }
    Ok(Some(Mark { id: new_id(cx), project: Some(name.clone()), restrictions: wanted }))
}

/// Marks the services of a project that is a copy already, or that this request makes one.
pub(crate) fn for_deployment(
    cx: &Context,
    request: &ProjectRequest,
    cloning: &Cloning,
    resolution: &mut Resolution,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let project = &request.project;
    let name = &project.name;
    let mark = next_mark(cx, request, cloning)?;
    let in_force = restrictions(&view, mark.as_ref());
    for draft in &mut resolution.resolved.deployment.services {
        if in_force.network
            && let Some(text) = obstacle(&draft.name, &draft.engine)
        {
            let remedy = if cloning.is_new {
                "to open the clone, add --allow-network".to_owned()
            } else {
                Restrictions { schedules: false, ..in_force }.how_to_lift(name)
            };
            return Err(ApiError::new(ErrorCode::BadManifest, text)
                .hint(format!("change it or leave it out; {remedy}")));
        }
        if let Some(options) = draft.engine.options_mut() {
            Mark::set(options, mark.as_ref());
        }
    }
    if let Some(source) = resolution.resolved.record.cloned_from.clone() {
        let reserved = Reserved::new(&view, &source, in_force.network);
        leave_to_source(&view, &reserved, project, &mut resolution.resolved);
    }
    if in_force.any() {
        let remedy = in_force.how_to_lift(name);
        resolution.resolved.notes.push(format!("project {name} is a copy: {in_force}; {remedy}"));
    }
    resolution.history.isolation = mark;
    Ok(())
}

fn leave_to_source(
    view: &MapView,
    reserved: &Reserved<'_>,
    project: &Project,
    resolved: &mut Resolved,
) {
    let routes = drop_routes(&mut resolved.deployment, |route| reserved.has_route(&route.key));
    let mut dropped = Vec::from_iter(routes.iter().map(|route| route.key.to_string()));
    let old = view.project(&project.name).into_iter().flat_map(|old| old.endpoints.values());
    let held = Vec::from_iter(old.flat_map(|own| &own.ports));
    let fixed = Vec::from_iter(project.endpoints.values().flat_map(|own| &own.ports));
    for endpoints in resolved.record.endpoints.values_mut() {
        let ports = endpoints.ports.extract_if(.., |port| {
            fixed.contains(&&*port) && !held.contains(&&*port) && reserved.has_port(port)
        });
        dropped.extend(ports.map(|port| port.to_string()));
    }
    resolved.warnings.extend(reserved.warning(&dropped));
    let drafts = resolved.deployment.services.iter_mut();
    for options in drafts.filter_map(|draft| draft.engine.options_mut()) {
        reserved.drop_container_name(options);
    }
}

fn marks_in_force(cx: &Context, project: Option<&Name>) -> Vec<Mark> {
    let view = cx.map_view();
    isolation::marks(&view)
        .into_values()
        .filter(|mark| project.is_none() || mark.project.as_ref() == project)
        .filter_map(|mark| isolation::in_force(&view, mark))
        .collect()
}

/// Lifts restrictions of one project or of all, and returns those that remain.
pub async fn lift(
    cx: &Context,
    project: Option<&Name>,
    lifted: Restrictions,
) -> Result<Vec<Isolated>, ApiError> {
    if lifted.any() {
        catch_up(cx).await;
        let marks = marks_in_force(cx, project);
        let changes = Vec::from_iter(marks.iter().flat_map(|mark| isolation::lift(mark, lifted)));
        cx.map.edit_annotated(&[], &changes).map_err(|error| of_map(&error))?;
        for mark in marks {
            let subject = mark.project.as_ref().map_or("services without a project", Name::as_str);
            let left =
                isolation::in_force(&cx.map_view(), mark.clone()).map(|mark| mark.restrictions);
            let text = format!("{subject}: now {}", left.unwrap_or_default());
            let about = if mark.project.is_some() {
                About::Project(subject)
            } else {
                About::Cluster(subject)
            };
            cx.events.add(cx.clock.wall(), "isolation.lifted", about, text);
        }
        catch_up(cx).await;
    }
    let left = marks_in_force(cx, project).into_iter();
    Ok(left.map(|Mark { project, restrictions, .. }| Isolated { project, restrictions }).collect())
}
