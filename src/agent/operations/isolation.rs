//! Isolates the copy that a restore or a deployment makes, and lifts its restrictions on request.

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::EngineKind;

#[cfg(test)]
mod tests;

use crate::agent::backup::saved::Definitions;
use crate::agent::context::Context;
use crate::agent::context::barrier::catch_up;
use crate::agent::context::capabilities::{self, Capability};
use crate::agent::context::error::of_map;
use crate::agent::deploy::project::{Resolution, Resolved};
use crate::agent::routing::acme;
use crate::agent::state::isolation;
use crate::api::{ApiError, ErrorCode};
use crate::manifest::project::Project;
use crate::transfer::isolation::{Isolated, Mark, Restrictions};

fn new_id(cx: &Context) -> String {
    data_encoding::HEXLOWER.encode(&cx.random10())
}

fn obstacle(service: &Name, engine: &EngineKind) -> Option<String> {
    let reason = match engine.container() {
        Some(container) => isolation::obstacle(container)?,
        None => "it is a plain process".to_owned(),
    };
    Some(format!("service {service} cannot be isolated, because {reason}"))
}

/// Marks the services of a project that is a copy already, or whose request asks for isolation.
pub(crate) fn for_deployment(
    cx: &Context,
    project: &Project,
    resolution: &mut Resolution,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let name = &project.name;
    let mut mark = isolation::marks(&view).remove(&Some(name.clone()));
    let restrictions =
        |mark: &Option<Mark>| Some(isolation::in_force(&view, mark.clone()?)?.restrictions);
    let is_asked =
        project.deployment.services.iter().any(|draft| Mark::of(draft.engine.options()).is_some());
    if is_asked && restrictions(&mark) != Some(Restrictions::ALL) {
        capabilities::require(cx, Capability::Isolation)?;
        // Its old containers would run on until their updates have succeeded.
        if view.project(name).is_some_and(|old| !old.services.is_empty()) {
            let text = format!("project {name} is already deployed without full isolation");
            return Err(ApiError::new(ErrorCode::Usage, text)
                .hint(format!("remove its services first: flocker down -p {name}")));
        }
        mark = Some(Mark { id: new_id(cx), project: Some(name.clone()), ..Mark::REQUEST });
    }
    let in_force = restrictions(&mark).unwrap_or_default();
    for draft in &mut resolution.resolved.deployment.services {
        if in_force.network
            && let Some(text) = obstacle(&draft.name, &draft.engine)
        {
            return Err(ApiError::new(ErrorCode::BadManifest, text)
                .hint("change it or leave it out; see 'flocker isolation --help'"));
        }
        if let Some(options) = draft.engine.options_mut() {
            Mark::set(options, mark.as_ref());
        }
    }
    let original = resolution.resolved.record.cloned_from.as_ref();
    if in_force.network && original.is_some_and(|original| view.project(original).is_some()) {
        drop_new_addresses(&view, project, &mut resolution.resolved);
    }
    if in_force.any() {
        resolution.resolved.notes.push(format!("project {name} is a copy: {in_force}"));
    }
    resolution.history.isolation = mark;
    Ok(())
}

/// A copy's file is its original's. A route or fixed port in it may be free only because the original is down, or
/// has yet to be deployed from that file.
fn drop_new_addresses(view: &MapView, project: &Project, resolved: &mut Resolved) {
    let routes =
        resolved.deployment.routes.extract_if(.., |route| view.route(&route.key).is_none());
    let mut dropped = Vec::from_iter(routes.map(|route| route.key.to_string()));
    let old = view.project(&project.name).into_iter().flat_map(|old| old.endpoints.values());
    let held = Vec::from_iter(old.flat_map(|own| &own.ports));
    let fixed = Vec::from_iter(project.endpoints.values().flat_map(|own| &own.ports));
    for endpoints in resolved.record.endpoints.values_mut() {
        let ports = endpoints
            .ports
            .extract_if(.., |port| fixed.contains(&&*port) && !held.contains(&&*port));
        dropped.extend(ports.map(|port| port.to_string()));
    }
    if !dropped.is_empty() {
        resolved.warnings.push(format!(
            "an isolated copy does not take {}: reach it with 'flocker route add'",
            dropped.join(", ")
        ));
    }
}

/// Marks what a restore is about to define. Returns the services that it has set to stopped, each with the reason.
pub(crate) fn for_restore(
    cx: &Context,
    restrictions: Restrictions,
    is_copy: bool,
    saved: &mut Definitions,
) -> Result<Vec<(Name, String)>, ApiError> {
    let view = cx.map_view();
    if restrictions.any() {
        capabilities::require(cx, Capability::Isolation)?;
        if !is_copy {
            require_spare_cluster(&view)?;
        }
        saved.secrets.retain(|name, _| Some(name) != acme::account_secret().as_ref());
    } else if !is_copy {
        return Ok(Vec::new());
    }
    let mut present = isolation::marks(&view);
    present.retain(|name, _| {
        !is_copy || saved.project_specs().any(|own| Some(&own.name) == name.as_ref())
    });
    // A repeated restore keeps the definitions as they are, but a lifted restriction must apply again.
    let is_intact = present.values().all(|mark| {
        let full = Mark { restrictions: Restrictions::ALL, ..mark.clone() };
        isolation::in_force(&view, full.clone()) == Some(full)
    });
    let id = present.into_values().find(|_| is_intact).map_or_else(|| new_id(cx), |mark| mark.id);
    let mark = |project: Option<Name>, earlier: Option<Mark>| {
        let kept = earlier.filter(|_| !is_copy).map(|mark| mark.restrictions).unwrap_or_default();
        restrictions.any().then(|| Mark {
            id: id.clone(),
            project,
            restrictions: restrictions.union(kept),
        })
    };
    for project in &mut saved.projects {
        let earlier = project.history.as_mut().and_then(|history| history.isolation.take());
        if let Some(mark) = mark(Some(project.spec.name.clone()), earlier) {
            project.history.get_or_insert_default().isolation = Some(mark);
        }
    }
    let owners =
        Vec::from_iter(saved.service_specs().map(|spec| saved.service_owner(spec).cloned()));
    let mut stopped = Vec::new();
    for (spec, owner) in saved.services.iter_mut().map(|service| &mut service.spec).zip(owners) {
        if restrictions.network
            && let Some(text) = obstacle(&spec.name, &spec.engine)
        {
            // A process has no place for a mark, so nothing would keep it from being started.
            if spec.engine.container().is_none() {
                return Err(ApiError::new(ErrorCode::Usage, text)
                    .hint("add --allow-network, or restore single volumes"));
            }
            stopped.extend(
                (!spec.stopped).then(|| (spec.name.clone(), format!("{text}: it stays stopped"))),
            );
            spec.stopped = true;
        }
        if let Some(options) = spec.engine.options_mut() {
            let mark = mark(owner, Mark::of(options));
            Mark::set(options, mark.as_ref());
        }
    }
    Ok(stopped)
}

/// In production, a drill of everything would replace the real services and cut them off.
fn require_spare_cluster(view: &MapView) -> Result<(), ApiError> {
    let mut containers = view.services().filter(|service| service.engine.container().is_some());
    if let Some(real) = containers.find(|service| !isolation::of(view, service).any()) {
        let text =
            format!("--drill needs a spare cluster, and this one has the service {}", real.name);
        return Err(ApiError::new(ErrorCode::Usage, text).hint("copy one project with -p and --as"));
    }
    if acme::account_secret().is_some_and(|account| view.secret(&account).is_some()) {
        let text = "this cluster would order certificates for the restored host names";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("run 'flocker https disable' first"));
    }
    Ok(())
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
pub(crate) async fn lift(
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
            cx.events.add(cx.clock.wall(), "isolation.lifted", subject, text);
        }
        catch_up(cx).await;
    }
    let left = marks_in_force(cx, project).into_iter();
    Ok(left.map(|Mark { project, restrictions, .. }| Isolated { project, restrictions }).collect())
}
