//! Turns the hosts that have rules into the proxy's routes. Pure.

use std::net::IpAddr;

use flocker_gossip::model::SecretName;
use flocker_manifest::route::rules::Rule;
use flocker_proxy::{ForwardAuth, Htpasswd, HttpRoute, Redirect, RouteTable, TrustedNet};
use flocker_routes_core::sites::{Closed, Entry, Sites, Target};

/// Reads the password file in a secret.
pub type Passwords<'a> = dyn FnMut(&SecretName) -> Result<Htpasswd, String> + 'a;

/// Routes that are not served, each with a sentence that names it and the reason.
pub type Problems = Vec<(String, String)>;

/// Takes the hosts with rules out of a table that has all its certificates, and returns their routes.
pub fn apply(
    sites: &Sites<'_>,
    table: &mut RouteTable,
    passwords: &mut Passwords<'_>,
) -> (Vec<HttpRoute>, Problems) {
    let (mut routes, mut problems) = (Vec::new(), Vec::new());
    for (address, Target { service, rule, .. }) in &sites.resolve() {
        let path = if address.path.is_empty() { "/" } else { address.path };
        let mut route = HttpRoute::new(address.host, path, *service);
        route.is_tls = address.is_tls;
        route.is_closed = *rule == Err(Closed::NoService);
        let rule = rule.as_ref().map_err(Closed::to_string);
        if !route.is_closed
            && let Err(why) = rule.and_then(|rule| configure(&mut route, sites, rule, passwords))
        {
            route.users = Some(Htpasswd::default());
            problems.push((address.to_string(), format!("{address}: {why}")));
        }
        if !address.is_tls && has_automatic_https(sites, address.host, table) {
            let mut secure = route.clone();
            secure.is_tls = true;
            routes.push(secure);
        }
        routes.push(route);
    }
    for route in &routes {
        let names = if route.is_tls { &mut table.tls_names } else { &mut table.hosts };
        names.remove(&route.host);
    }
    (routes, problems)
}

/// Under a wildcard with automatic HTTPS, a host must not fall to the wildcard's route for lack of a certificate.
fn has_automatic_https(sites: &Sites<'_>, host: &str, table: &RouteTable) -> bool {
    let is_http = |entries: &[Entry<'_>]| entries.iter().all(|entry| !entry.address.is_tls);
    let has_certificate = |host: &str| table.certificates.contains_key(host);
    let above = sites.above(host);
    let is_covered = above.first().is_some_and(|entry| has_certificate(entry.address.host));
    (has_certificate(host) || (is_covered && is_http(above))) && is_http(sites.on(host))
}

fn configure(
    route: &mut HttpRoute,
    sites: &Sites<'_>,
    rule: &Rule,
    passwords: &mut Passwords<'_>,
) -> Result<(), String> {
    // It comes first, so that the service's other routes lose the headers that it names even if this one is closed.
    if let Some(own) = &rule.forward_auth {
        let service = sites.asked_service(route.service, own);
        let parsed = ForwardAuth::new(service.unwrap_or(route.service), &own.path, &own.headers);
        route.forward_auth =
            Some(parsed.ok_or("its 'forward-auth' has an invalid path or header")?);
        if service.is_none() {
            return Err(format!(
                "its 'forward-auth' names service {}, which no longer exists in its project",
                own.service
            ));
        }
    }
    route.allow = Some(networks(&rule.allow)?).filter(|allowed| !allowed.is_empty());
    route.trusted_proxies = networks(&rule.trusted_proxies)?;
    route.users = rule.basic_auth.as_ref().map(passwords).transpose()?;
    route.strip_prefix = rule.strip_prefix;
    route.redirect =
        rule.redirect.as_ref().map(|to| Redirect::new(&to.to, to.status, to.keep_path));
    Ok(())
}

pub(crate) fn networks(texts: &[String]) -> Result<Vec<TrustedNet>, String> {
    let parse = |text: &String| match text.parse::<IpAddr>() {
        Ok(one) => format!("{one}/{}", if one.is_ipv4() { 32 } else { 128 }).parse::<TrustedNet>(),
        Err(_) => text.parse(),
    };
    let parsed: Result<_, _> = texts.iter().map(parse).collect();
    parsed.map_err(|error| error.to_string())
}
