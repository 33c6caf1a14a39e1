//! Isolates the copy that a restore makes.

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_documents::isolation::{Mark, Restrictions};
use flocker_gossip::map::MapView;
use flocker_records::isolation;
use flocker_releases::isolation::{new_id, obstacle};
use flocker_routes::acme::records;

use crate::saved::Definitions;

/// Marks what a restore is about to define. Returns the services that it has set to stopped, each with the reason.
pub fn for_restore(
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
        saved.secrets.retain(|name, _| Some(name) != records::account_secret().as_ref());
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
    if records::account_secret().is_some_and(|account| view.secret(&account).is_some()) {
        let text = "this cluster would order certificates for the restored host names";
        return Err(ApiError::new(ErrorCode::Usage, text).hint("run 'flocker https disable' first"));
    }
    Ok(())
}
