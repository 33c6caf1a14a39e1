//! The situations in which routes must have been compared for a run to mean something. Pure.

use super::file::{HOSTS, PATHS, POSTS};
use super::site::{MAIN, Site, above, guards_of};
use crate::checks::routes::{Guard, Guards, Url};

/// The kind of command that has run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Deploy,
    Add,
    Remove,
    Down,
    Rollback,
    Restore,
    Clone,
    Drill,
}

/// Whether a situation has arisen between the routes before a command and those after it.
type Test = fn(&Site, &Site) -> bool;

#[rustfmt::skip]
const ALL: &[(&str, Event, Test)] = &[
    ("an HTTP route was deleted from the file", Event::Deploy, |old, new| ended(old, new).any(|url| url.host().is_some())),
    ("a TCP route was deleted from the file", Event::Deploy, |old, new| ended(old, new).any(|url| url.host().is_none())),
    ("a longer path inherited basic-auth of its service", Event::Deploy, |_, new| inherits(new, Guard::Password, true)),
    ("a longer path inherited basic-auth of another service", Event::Deploy, |_, new| inherits(new, Guard::Password, false)),
    ("a longer path inherited allow of its service", Event::Deploy, |_, new| inherits(new, Guard::Addresses, true)),
    ("a longer path inherited allow of another service", Event::Deploy, |_, new| inherits(new, Guard::Addresses, false)),
    ("a longer path inherited forward-auth of its service", Event::Deploy, |_, new| inherits(new, Guard::ForwardAuth, true)),
    ("a longer path inherited forward-auth of another service", Event::Deploy, |_, new| inherits(new, Guard::ForwardAuth, false)),
    ("another project inherited a restriction", Event::Deploy, |_, new| new.service(POSTS.1).is_some() && is_restricted(new, POSTS.1)),
    ("false opened a path", Event::Deploy, |_, new| has_exception(new)),
    ("the file gave a restricted service a second host", Event::Deploy, |_, new| has_second_host(new)),
    ("a restricted path lost its service", Event::Deploy, |old, new| urls().any(|url| old.serving(url).is_some() && is_closed(new, url))),
    ("a host was added before its service's restriction", Event::Deploy, |old, new| old.added == new.added && !restricts_added(old) && restricts_added(new)),
    ("a deployment lifted the restriction of an added host", Event::Deploy, |old, new| old.added == new.added && restricts_added(old) && !restricts_added(new)),
    ("an added route returned after down", Event::Deploy, |old, new| new.added.iter().any(|url| old.service(*url).is_none())),
    ("the file took an added route over", Event::Deploy, |old, new| old.added != new.added),
    ("a host was added after its service's restriction", Event::Add, |old, new| !restricts_added(old) && restricts_added(new)),
    ("route rm removed an added route", Event::Remove, |old, new| old.added != new.added),
    ("route rm removed a route of the file", Event::Remove, |old, new| old.routes != new.routes),
    ("down removed restricted routes", Event::Down, |old, _| has_restriction(old)),
    ("a rollback changed the routes", Event::Rollback, |old, new| old.routes != new.routes),
    ("a rollback met a restriction", Event::Rollback, |old, _| has_restriction(old)),
    ("a rollback met an added route", Event::Rollback, |old, _| !old.added.is_empty()),
    ("a restore changed the routes", Event::Restore, |old, new| old.routes != new.routes),
    ("a restore met a restriction", Event::Restore, |old, _| has_restriction(old)),
    ("a clone of a restricted service got a route", Event::Clone, |_, new| restricts_added(new)),
    ("a drill of a restricted service got a route", Event::Drill, |_, new| restricts_added(new)),
];

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|(name, ..)| *name)
}

pub(super) fn met(event: Event, before: &Site, after: &Site) -> Vec<&'static str> {
    let met = ALL.iter().filter(|(_, own, test)| *own == event && test(before, after));
    met.map(|(name, ..)| *name).collect()
}

fn urls() -> impl Iterator<Item = Url> {
    HOSTS.into_iter().flat_map(|host| PATHS.map(|path| Url::Http(host, path)))
}

fn is_restricted(site: &Site, url: Url) -> bool {
    site.serving(url).is_some() && !site.guards(url, None).is_empty()
}

fn is_closed(site: &Site, url: Url) -> bool {
    site.restriction(url).is_some() && site.serving(url).is_none()
}

fn has_restriction(site: &Site) -> bool {
    urls().any(|url| site.restriction(url).is_some())
}

/// The routes without a rule that the main service has lost.
fn ended(before: &Site, after: &Site) -> impl Iterator<Item = Url> {
    let own = before.routes.iter().filter(|(_, service)| **service == MAIN).map(|(url, _)| *url);
    own.filter(move |url| before.file_rule(*url).is_empty() && !after.routes.contains_key(url))
}

/// The routes above an address, each with the restrictions that it sets.
fn set_above(site: &Site, url: Url) -> impl Iterator<Item = (Url, Guards)> {
    above(url).into_iter().map(move |at| (at, guards_of(&site.file_rule(at))))
}

fn inherits(site: &Site, guard: Guard, is_same_service: bool) -> bool {
    site.routes.keys().copied().any(|url| {
        let source = set_above(site, url).find(|(_, guards)| guards.contains(&guard));
        source.is_some_and(|(at, _)| (site.service(at) == site.service(url)) == is_same_service)
            && !site.file_rule(url).contains_key(&guard)
            && site.guards(url, None).contains(&guard)
    })
}

fn has_exception(site: &Site) -> bool {
    site.routes.keys().copied().any(|url| {
        !site.file_rule(url).is_empty()
            && !is_restricted(site, url)
            && set_above(site, url).any(|(_, guards)| !guards.is_empty())
    })
}

fn has_second_host(site: &Site) -> bool {
    let own = |host: &'static str| {
        let all = PATHS.into_iter().map(move |path| Url::Http(host, path));
        all.filter(move |url| site.routes.get(url) == Some(&MAIN))
    };
    own(HOSTS[0]).any(|url| is_restricted(site, url)) && own(HOSTS[1]).next().is_some()
}

/// Whether a path is restricted on a whole host that a command has added.
fn restricts_added(site: &Site) -> bool {
    site.added.iter().any(|added| match *added {
        Url::Http(host, "") => PATHS.into_iter().any(|it| is_restricted(site, Url::Http(host, it))),
        _ => false,
    })
}
