//! `flocker route`.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::{
    ApiError, ChangeKind, ErrorCode, RouteChanged, RouteList, RouteRequest, RouteStatus, Schema,
    ServiceReply, ServiceRequest, StatusReport,
};
use flocker_base::Name;
use flocker_gossip::model::Endpoints;
use flocker_manifest::Deployment;
use flocker_manifest::route::rules::{Address, Rule, is_extended, url};
use serde::Serialize;

use super::scope::Use;
use super::{CHANGING, Context, MAY_GO_ON, NOTHING_CHANGED, READING, unless_interrupted};
use crate::args::routes::{Add, Route};
use crate::names::{self, Kind, Spelled};
use crate::output::{self, Ended};
use crate::render::values;

pub(crate) async fn route(context: &Context, command: Route) -> Result<(), Ended> {
    let request = match command {
        Route::Ls => return list(context).await,
        Route::Add(Add { route, service, certificate, proxy_protocol: told, replace, reset }) => {
            let certificate = match certificate {
                Some(secret) => Some(context.name_of(&secret, Use::Read).await?),
                None => None,
            };
            let service = context.name_of(&service, Use::Change).await?;
            RouteRequest::Add { route, service, certificate, told, replace, reset }
        }
        Route::Rm(rm) => {
            check_owner(context, &rm.route).await?;
            RouteRequest::Remove { route: rm.route }
        }
    };
    let client = context.client(CHANGING);
    let before =
        unless_interrupted(context.client(READING).status_report(), NOTHING_CHANGED).await.ok();
    let done = unless_interrupted(client.route(&request), MAY_GO_ON).await?;
    if done.change != ChangeKind::Unchanged
        && let Ok(after) = context.client(READING).status_report().await
    {
        let is_added = done.change != ChangeKind::Removed && !context.json() && !context.quiet();
        let kept = restrictions_below(&done.route, &after).into_iter().filter(|_| is_added);
        for note in kept.chain(before.iter().flat_map(|before| opened(&done.route, before, &after)))
        {
            output::note(&format!("note: {}", values::clean(&note)));
        }
    }
    if context.json() {
        return output::document(done);
    }
    if context.quiet() {
        return Ok(());
    }
    let RouteChanged { route, service, change } = done;
    // A route that existed may have kept its PROXY protocol.
    if let RouteRequest::Add { service, told: None, reset, .. } = &request
        && (*reset || change != ChangeKind::Unchanged)
    {
        note_hidden_client(context, &route, service).await;
    }
    let route = values::clean(&route);
    let to = service.map_or_else(|| "a removed service".to_owned(), |it| it.to_string());
    output::result(&match change {
        ChangeKind::Created | ChangeKind::Changed => format!("{route} is routed to {to}\n"),
        ChangeKind::Unchanged => format!("{route} is already routed to {to}\n"),
        ChangeKind::Removed => format!("{route} removed; it was routed to {to}\n"),
    })
}

/// Who can reach an added route.
fn restrictions_below(route: &str, status: &StatusReport) -> Vec<String> {
    let Some(address) = Address::of_url(route) else { return Vec::new() };
    let is_below = |url: &str| Address::of_url(url).is_some_and(|own| address.covers(&own));
    let rules = status.route_rules.iter().filter(|(url, rule)| is_below(url) && rule.restricts());
    let closed = status.closed_paths.keys().filter(|url| is_below(url));
    let closed =
        closed.map(|url| format!("{url} stays closed; to open it: flocker route rm {url}"));
    rules.map(|(url, rule)| format!("{url} is restricted: {rule}")).chain(closed).collect()
}

/// The longest of these URLs that covers an address.
fn nearest<'a>(urls: impl Iterator<Item = &'a String>, address: Address<'_>) -> Option<&'a String> {
    let all = urls.filter_map(|url| Some((Address::of_url(url)?, url)));
    let covering = all.filter(|(own, _)| own.covers(&address));
    covering.max_by_key(|(own, _)| (own.host == address.host, own.path.len())).map(|(_, url)| url)
}

fn is_restricted(status: &StatusReport, address: Address<'_>) -> bool {
    let routes = status.status.routes.iter().map(|own| &own.route);
    let urls = routes.chain(status.route_rules.keys()).chain(status.closed_paths.keys());
    nearest(urls, address).is_some_and(|url| {
        status.closed_paths.contains_key(url)
            || status.route_rules.get(url).is_some_and(Rule::restricts)
    })
}

/// What a change of one route has opened.
fn opened(route: &String, before: &StatusReport, after: &StatusReport) -> Vec<String> {
    let known = before.route_rules.keys().chain(before.closed_paths.keys());
    let note = |url: &String| {
        let address = Address::of_url(url)?;
        let serving = nearest(after.status.routes.iter().map(|own| &own.route), address)?;
        let service = &after.status.routes.iter().find(|own| own.route == *serving)?.service;
        let is_open = after.route_rules.get(serving).is_none_or(Rule::is_open);
        (is_open && is_restricted(before, address) && !is_restricted(after, address)).then(|| {
            format!("{url} is no longer restricted: every client reaches service {service} there")
        })
    };
    BTreeSet::from_iter(known.chain([route])).into_iter().filter_map(note).collect()
}

/// Refuses to send rules to an agent that would store them and go on serving the unrestricted routes.
pub(super) async fn check_agent(
    context: &Context,
    deployment: &Deployment,
) -> Result<(), ApiError> {
    if deployment.routes.iter().any(|route| is_extended(&route.key)) {
        let agent = context.client(READING).version().await?;
        if ["0.1.", "0.2.", "0.3."].iter().any(|old| agent.version.starts_with(old)) {
            let text = format!(
                "cannot use a route with a path, a wildcard or a rule while node {} runs release {}",
                agent.node, agent.version
            );
            return Err(ApiError::new(ErrorCode::Usage, text).hint("upgrade every node first"));
        }
    }
    Ok(())
}

/// Says so if a service will see the proxy's address on a new route. The route stands even if this fails.
pub(super) async fn note_hidden_client(context: &Context, route: &str, service: &Name) {
    if let Ok(key) = flocker_manifest::route::parse(route)
        && let Ok(Ports { main, endpoints, is_plain }) = ports_of(context, service).await
        && let Ok(status) = context.client(READING).status().await
    {
        let http: Vec<u16> =
            status.nodes.iter().filter_map(|node| Some(node.http?.port())).collect();
        let is_publisher = flocker_manifest::route::is_publisher(&endpoints, main, is_plain, &http);
        if let Some(text) =
            flocker_manifest::route::hidden_client(&key, service.as_str(), is_publisher)
        {
            output::note(&format!("note: {}", values::clean(&text)));
        }
    }
}

/// A service's main port, and its published ones.
pub(super) struct Ports {
    pub(super) main: Option<u16>,
    pub(super) endpoints: Endpoints,
    /// It has no `x-flocker`.
    is_plain: bool,
}

pub(super) async fn ports_of(context: &Context, service: &Name) -> Result<Ports, ApiError> {
    let client = context.client(READING);
    let show = ServiceRequest::Show { service: service.clone() };
    let ServiceReply::Details(details) = client.service(&show, |_| {}).await? else {
        return Err(ApiError::internal("unexpected response from the agent"));
    };
    let exposed = details.definition.iter().find(|setting| setting.name == "expose");
    let main = exposed.and_then(|setting| setting.value.split(',').next()?.parse::<u16>().ok());
    let projects = client.projects().await?.projects;
    let endpoints = projects.iter().find_map(|project| {
        project.endpoints.get(project.services.iter().find(|(_, name)| *name == service)?.0)
    });
    let is_plain = details.definition.iter().all(|setting| setting.name != "default variables");
    Ok(Ports { main, endpoints: endpoints.cloned().unwrap_or_default(), is_plain })
}

/// Names the route's project. In one project, another's route is refused.
async fn check_owner(context: &Context, route: &str) -> Result<(), Ended> {
    let all = context.names().await?;
    let Ok(key) = flocker_manifest::route::parse(route) else { return Ok(()) };
    if all.projects.is_empty() && context.global.project_name.is_none() {
        return Ok(());
    }
    let status = unless_interrupted(context.client(READING).status(), NOTHING_CHANGED).await?;
    let Some(found) = status.routes.iter().find(|own| own.route == url(&key)) else {
        return Ok(());
    };
    let owner =
        context.resolve(&Spelled::cluster_service(&found.service), Use::Read).await?.project;
    let current = names::project_of(&all, &context.scope()?)?.map(|project| &project.name);
    if let Some(project) = current.filter(|project| Some(*project) != owner.as_ref())
        && (owner.is_some() || context.global.project_name.is_some())
    {
        let hint = owner.map_or_else(
            || "omit -p".to_owned(),
            |owner| format!("project {owner} has it: add -p {owner}"),
        );
        return Err(ApiError::not_found(format!("project {project} has no route {key}"))
            .hint(hint)
            .into());
    }
    owner.map_or(Ok(()), |owner| context.announce(&owner))
}

#[derive(Serialize)]
struct Routes {
    routes: Vec<ListedRoute>,
    /// The restrictions that are inherited, or have outlived their routes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    restricted_paths: BTreeMap<String, Rule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    closed_paths: Vec<String>,
}

impl Schema for Routes {
    const SCHEMA: &'static str = RouteList::SCHEMA;
}

#[derive(Serialize)]
struct ListedRoute {
    #[serde(flatten)]
    route: RouteStatus,
    /// The primary of a database cluster that it leads to now.
    #[serde(skip_serializing_if = "Option::is_none")]
    primary: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<Rule>,
}

async fn list(context: &Context) -> Result<(), Ended> {
    let client = context.client(READING);
    let mut report = unless_interrupted(client.status_report(), NOTHING_CHANGED).await?;
    let status = &mut report.status;
    let mut restricted_paths = report.route_rules.clone();
    restricted_paths.retain(|url, _| status.routes.iter().all(|own| own.route != *url));
    context.retain_own(&mut status.routes, Kind::Service, |route| route.service.as_str()).await?;
    if context.global.project_name.is_some() {
        let project = context.project().await?.0;
        report.closed_paths.retain(|_, owner| owner.as_ref() == Some(&project));
        report.maintenance.retain(|own| *own == project);
        let routes =
            Vec::from_iter(status.routes.iter().filter_map(|own| Address::of_url(&own.route)));
        restricted_paths.retain(|url, _| {
            Address::of_url(url).is_some_and(|path| routes.iter().any(|own| own.covers(&path)))
        });
    }
    if context.json() {
        let listed = |route: &RouteStatus| ListedRoute {
            route: route.clone(),
            primary: report.primaries.get(&route.service).cloned(),
            rules: report.route_rules.get(&route.route).cloned(),
        };
        let routes = status.routes.iter().map(listed).collect();
        let closed_paths = report.closed_paths.into_keys().collect();
        output::document(Routes { routes, restricted_paths, closed_paths })
    } else if context.quiet() {
        let line = |it: &RouteStatus| format!("{}\n", values::clean(&it.route));
        output::result(&status.routes.iter().map(line).collect::<String>())
    } else {
        let restricted =
            restricted_paths.iter().map(|(url, rule)| format!("{url} is restricted: {rule}"));
        let closed = report.closed_paths.keys();
        let closed =
            closed.map(|url| format!("{url} is closed: it is restricted, and has no service"));
        let paused =
            report.maintenance.iter().map(|name| format!("project {name} is in maintenance"));
        let lines = restricted.chain(closed).chain(paused).map(|line| values::clean(&line) + "\n");
        output::result(
            &(crate::render::routes_of(&report, &context.style()) + &String::from_iter(lines)),
        )
    }
}
