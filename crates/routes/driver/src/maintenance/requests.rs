//! `flocker maintenance`. A request that is refused changes nothing.

use std::collections::BTreeMap;

use flocker_agent::context::capabilities::{Capability, require};
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::{Context, edits};
use flocker_api::maintenance::{MaintenanceRequest, MaintenanceStatus, ProjectMaintenance};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::RouteSpec;
use flocker_manifest::route::rules::Address;
use flocker_records::view::sites_of;

use super::Window;
use crate::annotations::{MAINTENANCE, MAINTENANCE_PAGE};
use crate::route_rules::require_support;
use crate::table::rules::networks;

const MAX_PAGE_BYTES: usize = 30 * 1024;
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_ALLOWED: usize = 64;
const MAX_RETRY_AFTER_SECONDS: u32 = 7 * 86_400;
/// The most hosts that keep their page after `down`.
const MAX_HOSTS: usize = 48;

pub async fn handle(
    cx: &Context,
    request: MaintenanceRequest,
) -> Result<MaintenanceStatus, ApiError> {
    require_member(cx)?;
    let view = cx.map_view();
    let mut warnings = Vec::new();
    let (project, page, change) = match request {
        MaintenanceRequest::List => return Ok(status(&view, warnings)),
        MaintenanceRequest::On { project, message, allow, retry_after_seconds, page } => {
            let earlier = MAINTENANCE.readable(&view, &project);
            let since = earlier.as_ref().map_or_else(|| cx.clock.wall(), |window| window.since);
            let message = message.or_else(|| earlier.as_ref()?.message.clone());
            let message = message.filter(|text| !text.is_empty());
            let allow = allow.or_else(|| Some(earlier.as_ref()?.allow.clone())).unwrap_or_default();
            let hosts = hosts(&view, &project, earlier);
            let window = Window { since, message, allow, retry_after_seconds, hosts };
            check(&view, &project, &window)?;
            require(cx, Capability::StoredRouteRules)?;
            warnings.extend(require_support(cx)?);
            warnings.extend(unaffected(&view, &project));
            let change = MAINTENANCE.set(&project, &window);
            (project, page, change)
        }
        MaintenanceRequest::Off { project, page } => {
            if !MAINTENANCE.contains(&view, &project) {
                require_project(&view, &project)?;
            }
            let change = MAINTENANCE.remove(&project);
            (project, page, change)
        }
    };
    let page = page.map(|html| page_change(&project, &html)).transpose()?;
    edits::store(cx, page.into_iter().chain([change]).collect()).await?;
    cx.refresh_routes();
    Ok(status(&cx.map_view(), warnings))
}

fn usage(text: String) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

fn require_project(view: &MapView, project: &Name) -> Result<(), ApiError> {
    view.project(project).map(drop).ok_or_else(|| {
        ApiError::not_found(format!("there is no project {project}")).hint("name another with -p")
    })
}

fn check(view: &MapView, project: &Name, window: &Window) -> Result<(), ApiError> {
    require_project(view, project)?;
    if window.hosts.is_empty() {
        return Err(usage(format!("project {project} has no route whose requests the nodes read"))
            .hint("a page needs an http:// route, or an https:// route with a certificate"));
    }
    if window.message.as_ref().is_some_and(|text| text.len() > MAX_MESSAGE_BYTES) {
        return Err(usage(format!("the message exceeds {MAX_MESSAGE_BYTES} bytes")));
    }
    if window.allow.len() > MAX_ALLOWED {
        return Err(usage(format!("at most {MAX_ALLOWED} addresses or networks can be allowed")));
    }
    if !(1..=MAX_RETRY_AFTER_SECONDS).contains(&window.retry_after_seconds) {
        return Err(usage(
            "the time to retry after must be between a second and a week".to_owned(),
        ));
    }
    networks(&window.allow).map(drop).map_err(usage)
}

fn page_change(project: &Name, html: &String) -> Result<Annotation, ApiError> {
    if html.len() > MAX_PAGE_BYTES {
        return Err(usage(format!("the page exceeds {MAX_PAGE_BYTES} bytes"))
            .hint("link to its images and fonts on another host"));
    }
    Ok(if html.is_empty() {
        MAINTENANCE_PAGE.remove(project)
    } else {
        MAINTENANCE_PAGE.set(project, html)
    })
}

/// One route for each host and scheme of a project, now or when its maintenance began.
fn hosts(view: &MapView, project: &Name, earlier: Option<Window>) -> Vec<RouteSpec> {
    let sites = sites_of(view);
    let present = sites.entries().filter(|entry| entry.project == Some(project));
    let earlier = earlier.map(|window| window.hosts).unwrap_or_default();
    let mut by_host = BTreeMap::new();
    for route in earlier.iter().chain(present.map(|entry| entry.spec)) {
        let is_read = |own: &Address<'_>| !own.is_tls || route.certificate.is_some();
        by_host.extend(
            Address::of(&route.key).filter(is_read).map(|own| ((own.host, own.is_tls), route)),
        );
    }
    by_host.into_values().take(MAX_HOSTS).cloned().collect()
}

/// A warning for the ways into a project that the page does not cover.
fn unaffected(view: &MapView, project: &Name) -> Option<String> {
    let sites = sites_of(view);
    let routes = view.routes().filter(|route| {
        sites.project_of(route.service) == Some(project)
            && Address::of(&route.spec.key)
                .is_none_or(|own| own.is_tls && route.certificate.is_none())
    });
    let ports = view.project(project)?.endpoints.values().flat_map(|own| &own.ports);
    let ways = routes.map(|route| route.key.to_string()).chain(ports.map(ToString::to_string));
    let ways = Vec::from_iter(ways);
    (!ways.is_empty())
        .then(|| format!("clients still reach the project through {}", ways.join(", ")))
}

/// The projects that are in maintenance or have their own page.
fn list(view: &MapView) -> Vec<ProjectMaintenance> {
    let mut all = BTreeMap::new();
    for project in MAINTENANCE.keys(view).chain(MAINTENANCE_PAGE.keys(view)) {
        let mut own = ProjectMaintenance::new(project.clone());
        own.has_own_page = MAINTENANCE_PAGE.contains(view, &project);
        if let Some(window) = MAINTENANCE.readable(view, &project) {
            own.since = Some(window.since);
            own.message = window.message;
            own.allow = window.allow;
            own.retry_after_seconds = Some(window.retry_after_seconds);
        }
        all.insert(project, own);
    }
    all.into_values().collect()
}

fn status(view: &MapView, warnings: Vec<String>) -> MaintenanceStatus {
    MaintenanceStatus::new(list(view), warnings)
}
