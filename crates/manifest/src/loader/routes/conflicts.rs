//! Finds HTTP and HTTPS routes of one file that contradict one another.

use std::collections::BTreeMap;

use super::Route;
use crate::error::Problem;
use crate::route::rules::{Address, Rule};

/// Browsers give up after this many.
const MAX_REDIRECTS: usize = 20;

type Hosts<'a> = BTreeMap<&'a str, Vec<(Address<'a>, &'a Route)>>;

pub(super) fn check(routes: &[Route]) -> Result<(), Problem> {
    let mut hosts = Hosts::new();
    for route in routes {
        if let Some(address) = Address::of(&route.draft.key) {
            hosts.entry(address.host).or_default().push((address, route));
        }
    }
    for &(address, route) in hosts.values().flatten() {
        if let Some((what, hint)) = conflict(&hosts, address, route) {
            return Err(Problem::new(route.line, &route.path, what).hint(hint));
        }
    }
    Ok(())
}

fn conflict(hosts: &Hosts<'_>, own: Address<'_>, route: &Route) -> Option<(String, &'static str)> {
    let Route { draft, rule, .. } = route;
    let inheriting = in_effect(hosts, own);
    if own.is_tls && draft.certificate.is_none() && (rule.reads_requests() || !own.path.is_empty())
    {
        return Some((
            format!("{own} passes TLS through, so the nodes cannot apply a path or a rule"),
            "add 'certificate: SECRET' next to 'routes', or use http:// with 'flocker https enable'",
        ));
    }
    for (address, other) in hosts.get(own.host)? {
        if own.is_tls && address.is_tls && other.draft.certificate != draft.certificate {
            let what = format!("{own} and {address} have one host but different certificates");
            return Some((what, "give both services the same 'certificate'"));
        }
        if other.draft.service == draft.service
            && (rule.strip_prefix || other.rule.strip_prefix)
            && rule.restricts()
            && in_effect(hosts, *address).exposes(address.path, &inheriting, own.path)
        {
            let what = format!("with 'strip-prefix', {address} opens what {own} restricts");
            return Some((what, "restrict both routes alike, or remove 'strip-prefix'"));
        }
    }
    if let Some((address, other)) = lookup(hosts, Address { is_tls: !own.is_tls, ..own })
        && other.draft.service == draft.service
        && let theirs = in_effect(hosts, address)
        && ((rule.restricts() && theirs.is_open())
            || (inheriting.is_open() && other.rule.restricts()))
    {
        let (open, restricted) = if inheriting.is_open() { (own, address) } else { (address, own) };
        let what = format!("{open} opens what {restricted} restricts");
        return Some((what, "restrict both schemes, or redirect http:// to https://"));
    }
    loops(hosts, own, route).then(|| {
        let hint = "give the target its own route; automatic HTTPS redirects to https:// by itself";
        (format!("the redirect of {own} leads into a loop"), hint)
    })
}

/// The rule of a route, with what it inherits from the shorter paths of its host in this file.
fn in_effect(hosts: &Hosts<'_>, address: Address<'_>) -> Rule {
    let routes = hosts.get(address.host).into_iter().flatten();
    let mut covering = Vec::from_iter(routes.filter(|(own, _)| own.covers(&address)));
    covering.sort_by_key(|(own, _)| own.path.len());
    covering.iter().fold(Rule::default(), |above, (_, route)| route.rule.below(&above))
}

/// The route with the longest matching path.
fn lookup<'a>(hosts: &Hosts<'a>, wanted: Address<'_>) -> Option<(Address<'a>, &'a Route)> {
    let routes = hosts.get(wanted.host.to_ascii_lowercase().as_str())?.iter().copied();
    let matching = routes.filter(|(own, _)| own.covers(&Address { host: own.host, ..wanted }));
    matching.max_by_key(|(own, _)| own.path.len())
}

fn loops<'a>(hosts: &Hosts<'a>, mut at: Address<'a>, mut route: &'a Route) -> bool {
    let mut rest = String::new();
    for _ in 0..MAX_REDIRECTS {
        let Some(redirect) = &route.rule.redirect else { return false };
        let to = redirect.to.split(['?', '#']).next().unwrap_or_default();
        let to = Address::of_url(to).unwrap_or(Address { path: to.trim_end_matches('/'), ..at });
        let path = [to.path, if redirect.keep_path { rest.as_str() } else { "" }].concat();
        // With automatic HTTPS, an http:// route serves both schemes.
        let find = |is_tls| lookup(hosts, Address { host: to.host, is_tls, path: &path });
        let Some(next) = find(to.is_tls).or_else(|| find(false)) else { return false };
        (at, route) = next;
        rest = path[at.path.len()..].to_owned();
    }
    true
}
