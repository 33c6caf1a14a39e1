//! `route add` and `route rm`: routes that are edited outside a deployment.

use std::collections::BTreeMap;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, require};
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::{find_service, require_member};
use flocker_agent::secrets;
use flocker_api::{ApiError, ChangeKind, ErrorCode, RouteChanged, RouteRequest};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{RouteKey, RouteSpec, ServiceSpec, Transport};
use flocker_manifest::route;
use flocker_manifest::route::rules::{self, Address, Rule, Rules};
use flocker_records::annotations::ROUTE_RULE;
use flocker_records::route_changes::{Authority, RouteChange};
use flocker_records::view::{networks_of, sites_of};

use crate::route_rules;

/// Does what is asked of a route.
pub fn handle(cx: &Context, request: RouteRequest) -> Result<RouteChanged, ApiError> {
    require_member(cx)?;
    match request {
        RouteRequest::Add { route, service, certificate, told, replace, reset } => {
            let key = parse(&route)?;
            let route = rules::url(&key);
            let target = find_service(cx, &service)?;
            let view = cx.map_view();
            let kept = existing(&view, &key).filter(|_| !reset);
            let certificate = certificate.or_else(|| kept?.certificate.clone());
            // Another service may not understand the PROXY protocol.
            let told = told.or_else(|| kept.filter(|old| old.service == target.id)?.told);
            let key = key_for(cx, key, &target, certificate.is_some())?;
            let spec = RouteSpec { key, service: target.id, certificate, told };
            let change = add(cx, &spec, replace)?;
            Ok(RouteChanged { route, service: Some(service), change })
        }
        RouteRequest::Remove { route } => remove(cx, &route),
    }
}

fn parse(text: &str) -> Result<RouteKey, ApiError> {
    route::parse(text).map_err(|it| ApiError::new(ErrorCode::Usage, it.to_string()).hint(it.hint))
}

/// The route that has this key's URL.
fn existing<'a>(view: &'a MapView, key: &RouteKey) -> Option<&'a RouteSpec> {
    let plain = route::parse(&rules::url(key)).unwrap_or_else(|_| key.clone());
    let keys = [rules::with_rule(&plain), rules::inheriting(&plain), plain];
    keys.iter().find_map(|key| view.route(key)).map(|route| &route.spec)
}

/// The key under which a service can have a route. Rules come only from its deployment.
fn key_for(
    cx: &Context,
    key: RouteKey,
    service: &ServiceSpec,
    has_certificate: bool,
) -> Result<RouteKey, ApiError> {
    let all = Rules::of(service.options());
    let view = cx.map_view();
    let url = rules::url(&key);
    let rule = all.get(&key);
    let is_restricted = sites_of(&view).is_restricted(service.id);
    let needs_certificate = Address::of(&key).is_some_and(|at| {
        at.is_tls && (rule.map_or(is_restricted, Rule::reads_requests) || !at.path.is_empty())
    });
    if needs_certificate && !has_certificate {
        let text = format!("{url} needs a certificate for its path or its rules");
        return Err(ApiError::new(ErrorCode::Usage, text).hint("add --certificate NAME"));
    }
    let refusal = |why: &str| {
        let text = format!("cannot route {url} to {} here: {why}", service.name);
        ApiError::new(ErrorCode::Usage, text)
            .hint("add it to the service's 'x-flocker.routes', and deploy")
    };
    let present = existing(&view, &key);
    if present.is_some_and(|old| rules::has_own_rule(&old.key) != rule.is_some()) {
        return Err(refusal("it exists with other rules"));
    }
    let key = match present.filter(|old| old.service == service.id) {
        Some(old) => old.key.clone(),
        None if rule.is_some() => rules::with_rule(&key),
        None if !is_restricted => key,
        None if Address::of(&key).is_none() => {
            return Err(refusal("it would bypass the service's access rules"));
        }
        None => {
            require(cx, Capability::StoredRouteRules)?;
            rules::inheriting(&key)
        }
    };
    if rules::is_extended(&key) {
        route_rules::require_support(cx)?;
    }
    Ok(key)
}

/// Writes a route command's change, together with the rules that outlive routes.
fn write(cx: &Context, view: &MapView, change: &RouteChange<'_>) -> Result<(), ApiError> {
    let is_rewritten = |old: &RouteSpec| change.written.iter().any(|new| new.key == old.key);
    let removed = change.removed.iter().filter(|old| !is_rewritten(old));
    let mut edits = Vec::from_iter(removed.map(|old| Edit::DeleteRoute(old.key.clone())));
    edits.extend(change.written.iter().map(|new| Edit::PutRoute((*new).clone())));
    let annotations = change.review(view).annotations;
    cx.map.edit_annotated(&edits, &annotations).map_err(|error| of_map(&error))?;
    cx.refresh_routes();
    Ok(())
}

fn add(cx: &Context, new: &RouteSpec, replace: bool) -> Result<ChangeKind, ApiError> {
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
    route_rules::check(&sites, &sites, new)?;
    let present = existing(&view, key);
    let kind = match present {
        None => ChangeKind::Created,
        Some(there) if there == new => return Ok(ChangeKind::Unchanged),
        Some(there) if there.service != new.service && !replace => {
            let of = view.service(&there.service).map(|it| it.spec.name.to_string());
            let of = of.as_deref().unwrap_or("a removed service");
            return Err(ApiError::new(ErrorCode::Busy, format!("{key} already points to {of}"))
                .hint("use --replace to point it to another service"));
        }
        Some(_) => ChangeKind::Changed,
    };
    // A route that stays with its service keeps its origin. One with a rule is the deployed file's.
    let is_new = present.is_none_or(|old| old.service != new.service);
    let origin = is_new.then(|| (rules::url(key), rules::has_own_rule(key)));
    let change = RouteChange {
        from_file: BTreeMap::from_iter(origin),
        written: vec![new],
        removed: Vec::from_iter(present),
        ..RouteChange::new(Authority::RouteCommand { removed: None })
    };
    write(cx, &view, &change)?;
    Ok(kind)
}

/// The service that publishes a route's port.
fn publisher<'a>(view: &'a MapView, key: &RouteKey) -> Option<&'a ServiceSpec> {
    let ((number, _), networks) = (key.port()?, networks_of(view));
    let mut tcp = networks.published().filter(|(.., port)| port.transport == Transport::Tcp);
    tcp.find(|(.., port)| port.ports().contains(&number)).map(|(_, service, _)| service)
}

/// Removes a route, or the restriction of a path that has none.
fn remove(cx: &Context, text: &str) -> Result<RouteChanged, ApiError> {
    let view = cx.map_view();
    let key = parse(text)?;
    let route = rules::url(&key);
    let present = existing(&view, &key);
    let stored = ROUTE_RULE.get(&view, &route);
    if present.is_none() && stored.is_ok_and(|own| own.is_none_or(|own| !own.rule.restricts())) {
        let hint = match publisher(&view, &key) {
            Some(it) => {
                format!("{} publishes the port: remove it from 'ports' and deploy", it.name)
            }
            None => "list them: flocker route ls".to_owned(),
        };
        return Err(ApiError::not_found(format!("there is no route {key}")).hint(hint));
    }
    let sites = sites_of(&view);
    let address = Address::of(&key);
    let in_force = sites.in_force();
    let service = present.map(|own| own.service);
    let service = service.or_else(|| Some(in_force.0.get(&address?)?.service));
    let service = service.and_then(|id| view.service(&id)).map(|own| &own.spec);
    if let Some((service, address)) = service.zip(address) {
        // The rule is in the service's definition, so it would stay in force without this route.
        let is_deployed =
            Rules::of(service.options()).restricted().any(|own| own.path == address.path);
        if is_deployed
            && sites.rules().get(&route).is_some_and(Rule::restricts)
            && let Some(other) = sites.fallback(address, service.id)
        {
            let text = format!("without {route}, {other} would serve what it restricts");
            return Err(ApiError::new(ErrorCode::Busy, text)
                .hint(format!("remove it from the file and deploy, or remove {other} first")));
        }
    }
    let change = RouteChange {
        removed: Vec::from_iter(present),
        ..RouteChange::new(Authority::RouteCommand { removed: Some(route.clone()) })
    };
    if present.is_none() {
        // The review does not see a stored rule that cannot be read.
        cx.map.edit_annotated(&[], &[ROUTE_RULE.remove(&route)]).map_err(|error| of_map(&error))?;
    }
    write(cx, &view, &change)?;
    let service = service.map(|own| own.name.clone());
    Ok(RouteChanged { route, service, change: ChangeKind::Removed })
}
