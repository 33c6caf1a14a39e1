//! `route add` and `route rm`: routes that are edited outside a deployment.

use flocker_agent::context::Context;
use flocker_agent::context::lookup::{find_service, require_member};
use flocker_agent::secrets;
use flocker_api::{ApiError, ChangeKind, ErrorCode, RouteChanged, RouteRequest};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{RouteKey, RouteSpec, ServiceSpec, Transport};
use flocker_manifest::route;
use flocker_manifest::route::rules::{self, Address, Rule, Rules};
use flocker_records::view::{networks_of, sites_of};

use crate::route_rules;

/// Does what is asked of a route.
pub fn handle(cx: &Context, request: RouteRequest) -> Result<RouteChanged, ApiError> {
    require_member(cx)?;
    match request {
        RouteRequest::Add { route, service, certificate, told, replace } => {
            let key = parse(&route)?;
            let route = rules::url(&key);
            let target = find_service(cx, &service)?;
            let key = key_for(cx, key, &target, certificate.is_some())?;
            let spec = RouteSpec { key, service: target.id, certificate, told };
            let change = add(cx, spec, replace)?;
            Ok(RouteChanged { route, service: Some(service), change })
        }
        RouteRequest::Remove { route } => remove(cx, &route),
    }
}

fn parse(text: &str) -> Result<RouteKey, ApiError> {
    route::parse(text).map_err(|it| ApiError::new(ErrorCode::Usage, it.to_string()).hint(it.hint))
}

/// The key under which a service can have a route. Rules come only from its deployment.
fn key_for(
    cx: &Context,
    key: RouteKey,
    service: &ServiceSpec,
    has_certificate: bool,
) -> Result<RouteKey, ApiError> {
    let (all, name, url) = (Rules::of(service.options()), &service.name, rules::url(&key));
    let (view, ruled) = (cx.map_view(), rules::with_rule(&key));
    let rule = all.get(&key);
    let needs_certificate = Address::of(&key).is_some_and(|at| {
        at.is_tls && (rule.is_some_and(Rule::reads_requests) || !at.path.is_empty())
    });
    if needs_certificate && !has_certificate {
        let text = format!("{url} needs a certificate for its path or its rules");
        return Err(ApiError::new(ErrorCode::Usage, text).hint("add --certificate NAME"));
    }
    let (key, other) = if rule.is_some() { (ruled, key) } else { (key, ruled) };
    if rules::is_extended(&key) {
        route_rules::require_support(cx)?;
    }
    let why = if other != key && view.route(&other).is_some() {
        "it exists with other rules"
    } else if rule.is_none() && all.restricted().next().is_some() {
        "it would bypass the service's access rules"
    } else {
        return Ok(key);
    };
    Err(ApiError::new(ErrorCode::Usage, format!("cannot route {url} to {name} here: {why}"))
        .hint("add it to the service's 'x-flocker.routes', and deploy"))
}

fn add(cx: &Context, new: RouteSpec, replace: bool) -> Result<ChangeKind, ApiError> {
    let (view, key) = (cx.map_view(), &new.key);
    let usage = |text: String, hint: &str| Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
    match &new.certificate {
        Some(_) if !route::may_be_tls(key) && !route::is_ssh(key) => {
            return usage(format!("{key} does not use a certificate"), "omit the certificate");
        }
        Some(name) => secrets::check_stored(cx, &view, name, key)?,
        None if route::is_ssh(key) => {
            let text = format!("{key} needs an SSH host key");
            return usage(text, "specify the secret that contains it: --ssh-key NAME");
        }
        None if route::needs_certificate(key) => {
            let text = format!("{key} uses TLS and needs a certificate");
            return usage(text, "specify the secret that contains it: --certificate NAME");
        }
        None => {}
    }
    let others = view.routes().map(|it| &it.spec).filter(|it| it.key != *key);
    secrets::check_key(key, new.certificate.as_ref(), others)?;
    if let Some(other) = route::contested(key, view.routes().map(|it| &it.spec.key)) {
        return Err(ApiError::new(ErrorCode::Busy, format!("{key} uses the same port as {other}"))
            .hint(format!("use another port, or remove that route: flocker route rm {other}")));
    }
    if let Some(service) = publisher(&view, key).filter(|_| view.route(key).is_none()) {
        let text = format!("{key} uses a port that service {} publishes", service.name);
        return Err(ApiError::new(ErrorCode::Busy, text).hint("use another port for the route"));
    }
    let sites = sites_of(&view);
    route_rules::check(&sites, &sites, &new)?;
    let change = match view.route(key).map(|it| &it.spec) {
        None => ChangeKind::Created,
        Some(there) if *there == new => return Ok(ChangeKind::Unchanged),
        Some(there) if there.service != new.service && !replace => {
            let of = view.service(&there.service).map(|it| it.spec.name.to_string());
            let of = of.as_deref().unwrap_or("a removed service");
            return Err(ApiError::new(ErrorCode::Busy, format!("{key} already points to {of}"))
                .hint("use --replace to point it to another service"));
        }
        Some(_) => ChangeKind::Changed,
    };
    secrets::write(cx, vec![Edit::PutRoute(new)])?;
    cx.refresh_routes();
    Ok(change)
}

/// The service that publishes a route's port.
fn publisher<'a>(view: &'a MapView, key: &RouteKey) -> Option<&'a ServiceSpec> {
    let ((number, _), networks) = (key.port()?, networks_of(view));
    let mut tcp = networks.published().filter(|(.., port)| port.transport == Transport::Tcp);
    tcp.find(|(.., port)| port.ports().contains(&number)).map(|(_, service, _)| service)
}

fn remove(cx: &Context, text: &str) -> Result<RouteChanged, ApiError> {
    let (view, key) = (cx.map_view(), parse(text)?);
    let there =
        view.route(&key).or_else(|| view.route(&rules::with_rule(&key))).ok_or_else(|| {
            let hint = match publisher(&view, &key) {
                Some(it) => {
                    format!("{} publishes the port: remove it from 'ports' and deploy", it.name)
                }
                None => "list them: flocker route ls".to_owned(),
            };
            ApiError::not_found(format!("there is no route {key}")).hint(hint)
        })?;
    let service = view.service(&there.spec.service).map(|it| it.spec.name.clone());
    let (route, sites) = (rules::url(&key), sites_of(&view));
    if sites.rules().get(&route).is_some_and(Rule::restricts)
        && let Some(other) = Address::of(&key).and_then(|at| sites.fallback(at, there.spec.service))
    {
        let text = format!("without {route}, {other} would serve what it restricts");
        return Err(ApiError::new(ErrorCode::Busy, text)
            .hint(format!("remove it from the file and deploy, or remove {other} first")));
    }
    secrets::write(cx, vec![Edit::DeleteRoute(there.spec.key.clone())])?;
    cx.refresh_routes();
    Ok(RouteChanged { route, service, change: ChangeKind::Removed })
}
