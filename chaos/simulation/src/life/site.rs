//! What the manual says that each command does to the wiki's routes, and what clients then reach. Pure.
//!
//! It uses none of the agent's decisions. Where the manual leaves a choice, it gives every possibility.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use super::file::{AUTHENTICATOR, File, HOSTS, Name, PATHS, PORTS, POSTS, Route, Rule};
use crate::checks::routes::{Access, Guard, Guards, Table, Url};

#[cfg(test)]
mod tests;

/// The service to which commands add routes. Every file has it.
pub(super) const MAIN: Name = "site";

/// The restrictions that the main service has on each of its addresses.
type Sources = BTreeMap<Url, Guards>;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Site {
    /// Whether the main service is defined.
    is_up: bool,
    has_guest: bool,
    /// What the file says of each route of each service. `route rm` does not edit the file.
    rules: BTreeMap<(Name, Url), Rule>,
    /// The file's routes as the current release has them, each with its service.
    released: BTreeMap<Url, Name>,
    /// The file's routes that are served.
    pub(super) routes: BTreeMap<Url, Name>,
    /// The routes that commands have added. They wait while the project is down.
    pub(super) added: BTreeSet<Url>,
    /// The last rule of each address, which outlives its route.
    lasting: BTreeMap<Url, Route>,
}

pub(super) fn guards_of(rule: &Rule) -> Guards {
    rule.iter().filter(|(_, is_set)| **is_set).map(|(guard, _)| *guard).collect()
}

fn restricts(rule: &Rule) -> bool {
    rule.values().any(|is_set| *is_set)
}

fn rule_with(guards: Guards) -> Rule {
    guards.into_iter().map(|guard| (guard, true)).collect()
}

/// An earlier rule with the restrictions that its address had last. It lifts only what both lift.
fn restricted_like(earlier: &Rule, last: &Rule) -> Rule {
    let mut rule = last.clone();
    rule.retain(|guard, is_set| *is_set || earlier.get(guard) == Some(&false));
    rule
}

/// The shorter paths that cover an address, the nearest first.
pub(super) fn above(url: Url) -> Vec<Url> {
    let Url::Http(host, path) = url else { return Vec::new() };
    let covers = |own: &Name| path.strip_prefix(*own).is_some_and(|rest| rest.starts_with('/'));
    PATHS.into_iter().rev().filter(covers).map(|own| Url::Http(host, own)).collect()
}

/// Each kind of restriction comes from the nearest address that sets or lifts it.
fn inherited(url: Url, written: impl Fn(Url) -> Option<Route>) -> Guards {
    let chain = Vec::from_iter(once(url).chain(above(url)).filter_map(written));
    let mut rule = Rule::new();
    for route in &chain {
        let is_login = chain[0].service == AUTHENTICATOR && route.service != AUTHENTICATOR;
        for (guard, is_set) in &route.rule {
            if !(is_login && *is_set && *guard == Guard::ForwardAuth) {
                rule.entry(*guard).or_insert(*is_set);
            }
        }
    }
    guards_of(&rule)
}

/// The restrictions of a path. If hosts differ, those of the preferred one count, or without a preference all.
fn on_path(sources: &Sources, url: Url, preferred: Option<Name>) -> Guards {
    let Url::Http(_, path) = url else { return Guards::new() };
    let mut all = HOSTS.into_iter().filter_map(|host| sources.get(&Url::Http(host, path)));
    match preferred {
        Some(host) => {
            sources.get(&Url::Http(host, path)).or_else(|| all.next()).cloned().unwrap_or_default()
        }
        None => all.flatten().copied().collect(),
    }
}

/// What clients reach.
impl Site {
    pub(super) fn table(&self) -> Table {
        let http = HOSTS.into_iter().flat_map(|host| PATHS.map(|path| Url::Http(host, path)));
        let all = http.chain([POSTS.1]).chain(PORTS.map(Url::Tcp));
        all.map(|url| (url, self.access(url))).collect()
    }

    /// What may become of a client. There is a choice only if the main service restricts one path differently on
    /// two hosts: an added host then has the restrictions of at least one of them.
    pub(super) fn access(&self, url: Url) -> Vec<Access> {
        let Some(service) = self.serving(url) else { return vec![Access::Nothing] };
        let most = self.guards(url, None);
        let mut choices = BTreeSet::from(HOSTS.map(|host| self.guards(url, Some(host))));
        for guard in &most {
            let stricter = choices.iter().map(|own| own.iter().chain([guard]).copied().collect());
            let stricter: Vec<Guards> = stricter.collect();
            choices.extend(stricter);
        }
        let to_service = |guards| Access::Service(service.to_owned(), guards);
        let mut all = Vec::from_iter(choices.into_iter().map(to_service));
        // The guest inherits from a project that is gone, with its authentication service and perhaps its passwords.
        all.extend((!self.is_up && !most.is_empty()).then_some(Access::Unavailable));
        all
    }

    /// The service of an address's own route.
    pub(super) fn service(&self, url: Url) -> Option<Name> {
        let guest = (self.has_guest && url == POSTS.1).then_some(POSTS.0);
        let added = (self.is_up && self.added.contains(&url)).then_some(MAIN);
        self.routes.get(&url).copied().or(added).or(guest)
    }

    /// The longest path wins. A restricted path is closed to the routes of other services.
    pub(super) fn serving(&self, url: Url) -> Option<Name> {
        self.service(url).or_else(|| {
            let service = self.serving(*above(url).first()?)?;
            self.restriction(url).is_none_or(|last| last.service == service).then_some(service)
        })
    }

    /// The last restriction of an address, unless that has ended.
    pub(super) fn restriction(&self, url: Url) -> Option<&Route> {
        self.lasting.get(&url).filter(|last| restricts(&last.rule))
    }

    /// What the file says of the route for an address.
    pub(super) fn file_rule(&self, url: Url) -> Rule {
        let rule = self.routes.get(&url).and_then(|service| self.rules.get(&(*service, url)));
        rule.cloned().unwrap_or_default()
    }

    /// What an address says for itself: by its route, or by the restriction that it still has.
    fn written(&self, url: Url) -> Option<Route> {
        let last = self.restriction(url);
        let Some(service) = self.service(url) else { return last.cloned() };
        let own = self.file_rule(url);
        let rule = match last {
            Some(last) if !restricts(&own) => restricted_like(&own, &last.rule),
            _ => own,
        };
        Some(Route { service, rule })
    }

    /// The restrictions on a served address.
    pub(super) fn guards(&self, url: Url, preferred: Option<Name>) -> Guards {
        let sources = self.sources();
        inherited(url, |at| {
            let written = self.written(at);
            let mut rule = rule_with(self.copied(at, &sources, preferred));
            if rule.is_empty() {
                return written;
            }
            rule.extend(written.into_iter().flat_map(|route| route.rule));
            Some(Route { service: MAIN, rule })
        })
    }

    /// The restrictions that the file sets on the main service's routes.
    fn file_sources(&self) -> Sources {
        let own =
            self.rules.iter().filter(|((service, _), rule)| *service == MAIN && restricts(rule));
        own.map(|((_, url), rule)| (*url, guards_of(rule))).collect()
    }

    /// Those, and the ones that it inherits or that have outlived its routes.
    fn sources(&self) -> Sources {
        let mut sources = self.file_sources();
        let lasting = self.lasting.iter().filter(|(_, last)| last.service == MAIN);
        let lasting = lasting.filter(|(_, last)| restricts(&last.rule));
        let lasting = lasting.map(|(url, last)| (*url, guards_of(&last.rule)));
        let (mut copies, own): (Sources, Sources) =
            lasting.partition(|(url, _)| self.is_under_added(*url));
        sources.extend(own);
        for (url, _) in self.routes.iter().filter(|(_, service)| **service == MAIN) {
            sources.insert(*url, inherited(*url, |at| self.written(at)));
        }
        sources.retain(|_, guards| !guards.is_empty());
        // What an added host has got counts only once its origin is gone.
        copies.retain(|url, _| on_path(&sources, *url, None).is_empty());
        sources.extend(copies);
        sources
    }

    fn is_under_added(&self, url: Url) -> bool {
        once(url).chain(above(url)).any(|at| self.added.contains(&at))
    }

    /// An added route has its service's restrictions, on the same paths.
    fn copied(&self, url: Url, sources: &Sources, preferred: Option<Name>) -> Guards {
        if self.routes.contains_key(&url) || self.serving(url) != Some(MAIN) {
            return Guards::new();
        }
        let mut paths = Vec::from_iter(self.is_under_added(url).then_some(url));
        if self.added.contains(&url) {
            paths.extend(above(url));
        }
        paths.into_iter().flat_map(|at| on_path(sources, at, preferred)).collect()
    }
}

/// What commands do.
impl Site {
    /// The file's routes replace those of the last one. Its services and its URLs have only its restrictions.
    pub(super) fn deployed(&self, file: &File) -> Self {
        let mut next = self.clone();
        let all = || file.routes.iter();
        next.is_up = true;
        next.rules = all().map(|(url, own)| ((own.service, *url), own.rule.clone())).collect();
        next.routes = all().map(|(url, own)| (*url, own.service)).collect();
        next.released = next.routes.clone();
        next.added.retain(|url| !file.routes.contains_key(url));
        next.lasting.retain(|url, last| {
            !file.routes.contains_key(url) && !file.services.contains_key(last.service)
        });
        next.remembered()
    }

    pub(super) fn down(&self) -> Self {
        let Self { has_guest, added, lasting, .. } = self.clone();
        self.keeping_copies(Self { has_guest, added, lasting, ..Self::default() })
    }

    pub(super) fn with_guest(&self) -> Self {
        Self { has_guest: true, ..self.clone() }
    }

    /// A clone or a drill, with this route. A restriction that has outlived its route counts if the copy has its
    /// service, so there is one for each choice of those services. `present` is the original now.
    pub(super) fn copies_with_route(&self, url: Url, present: &Self) -> Vec<Self> {
        let mut choices = BTreeSet::from([BTreeSet::from([MAIN])]);
        for last in self.lasting.values() {
            for mut services in choices.clone() {
                services.insert(last.service);
                choices.insert(services);
            }
        }
        // A route without a rule may be forgotten once a command has removed it.
        let mut served = self.clone();
        served
            .rules
            .retain(|(service, at), rule| !rule.is_empty() || self.routes.get(at) == Some(service));
        // So may a whole host without a rule.
        let mut sites = vec![self.clone(), served];
        for mut site in sites.clone() {
            site.rules.retain(|(_, at), rule| !rule.is_empty() || !above(*at).is_empty());
            sites.push(site);
        }
        let copies = choices.iter().flat_map(|services| {
            sites.iter().map(move |site| site.copy_with_route(url, services, present))
        });
        Vec::from_iter(BTreeSet::from_iter(copies))
    }

    /// The main service has its own restrictions, and those that it inherits. Where its file says nothing, the
    /// original's present rules count.
    fn copy_with_route(&self, url: Url, services: &BTreeSet<Name>, present: &Self) -> Self {
        let mut defined = self.rules.clone();
        for (at, last) in &self.lasting {
            if services.contains(last.service) && restricts(&last.rule) {
                let rule = defined.entry((last.service, *at)).or_default();
                if !restricts(rule) {
                    rule.clone_from(&last.rule);
                }
            }
        }
        let written = |at: Url| {
            let all = defined.iter().filter(|((_, own), _)| *own == at);
            let all = all.map(|((service, _), rule)| Route { service, rule: rule.clone() });
            let own = all.max_by_key(|route| (restricts(&route.rule), route.service == MAIN));
            let outside = present.written(at).filter(|route| restricts(&route.rule));
            let outside =
                outside.map(|route| Route { rule: rule_with(guards_of(&route.rule)), ..route });
            own.clone().filter(|route| !route.rule.is_empty()).or(outside).or(own)
        };
        let own = defined.keys().copied().filter(|(service, _)| *service == MAIN);
        let rules = own.map(|key| (key, rule_with(inherited(key.1, written)))).collect();
        Self { is_up: true, rules, added: [url].into(), ..Self::default() }
    }

    /// A command changes no rule of the file, and opens no port to a service with restrictions.
    pub(super) fn may_refuse_adding(&self, url: Url) -> bool {
        let has_rules = !self.lasting.is_empty() || self.rules.values().any(restricts);
        self.rules.keys().any(|(_, own)| *own == url) || (has_rules && matches!(url, Url::Tcp(_)))
    }

    /// After `route add`. A route that the file has for the main service may return as the file's, and does if it
    /// has a rule.
    pub(super) fn with_route(&self, url: Url) -> Vec<Self> {
        if self.service(url) == Some(MAIN) {
            return vec![self.clone()];
        }
        let rule = self.rules.get(&(MAIN, url));
        let mut all = Vec::new();
        if rule.is_none_or(Rule::is_empty) {
            let mut added = self.clone();
            added.routes.remove(&url);
            added.added.insert(url);
            all.push(self.after_command(added));
        }
        if rule.is_some() {
            let mut returned = self.clone();
            returned.routes.insert(url, MAIN);
            all.push(self.after_command(returned));
        }
        all
    }

    /// The routes and the closed paths.
    pub(super) fn removable(&self) -> BTreeSet<Url> {
        let is_closed =
            |url: &&Url| self.restriction(**url).is_some() && self.serving(**url).is_none();
        let closed = self.lasting.keys().filter(is_closed);
        self.routes.keys().chain(&self.added).chain(closed).copied().collect()
    }

    /// A shorter route must not get the requests that the file restricts.
    pub(super) fn may_refuse_removing(&self, url: Url) -> bool {
        let has_shorter = above(url).into_iter().any(|at| self.service(at).is_some());
        !self.removable().contains(&url) || (has_shorter && !self.guards(url, None).is_empty())
    }

    /// After `route rm`, which also ends the restriction of that address.
    pub(super) fn without_route(&self, url: Url) -> Self {
        let mut next = self.clone();
        next.routes.remove(&url);
        next.added.remove(&url);
        next.lasting.remove(&url);
        self.after_command(next)
    }

    /// A route command ends the restrictions of the routes that it changes.
    fn after_command(&self, mut next: Self) -> Self {
        let old = self.own_rules();
        let new = next.own_rules();
        next.lasting.retain(|url, _| old.get(url).is_none_or(|own| new.get(url) == Some(own)));
        next.remembered()
    }

    /// After a rollback or a restore to an earlier state with these services. A route that `route rm` had removed
    /// from that release may return or not, and so may one whose URL another service keeps.
    pub(super) fn returned(
        &self,
        earlier: &Self,
        services: &BTreeSet<Name>,
        is_restore: bool,
    ) -> Vec<Self> {
        let guarded = self.rules.iter().filter(|(_, rule)| restricts(rule));
        let hosts = BTreeSet::from_iter(guarded.filter_map(|((_, url), _)| url.host()));
        let is_on_restricted_host = |url: Url| url.host().is_some_and(|host| hosts.contains(host));
        let served = self.routes.keys().chain(&self.added).copied();
        let served = served.filter(|url| is_on_restricted_host(*url));
        let kept = BTreeSet::from_iter(served.filter_map(|url| self.service(url)));
        // The services on a host with a restriction keep their present HTTP routes and rules.
        let is_kept = |url: Url, service: Name| {
            is_on_restricted_host(url) || (url.host().is_some() && kept.contains(service))
        };

        let mut base = Self { is_up: services.contains(MAIN), ..self.clone() };
        base.rules.retain(|(service, _), _| kept.contains(service));
        for (key @ (service, url), rule) in &earlier.rules {
            if !kept.contains(service) {
                base.rules.insert(*key, self.returning_rule(*url, rule));
            }
        }
        base.rules.retain(|(service, _), _| services.contains(service));
        base.routes.retain(|url, service| is_kept(*url, service) && services.contains(*service));
        let once_added = earlier.added.iter().copied().filter(|url| !is_kept(*url, MAIN));
        base.added.extend(once_added.clone().filter(|_| is_restore));

        let mut all = Vec::new();
        let choices = [&earlier.released, &earlier.routes].map(|it| [(it, true), (it, false)]);
        for (routes, prefers_present) in choices.into_iter().flatten() {
            let mut next = base.clone();
            let returning = routes.iter().filter(|(url, service)| !is_kept(**url, service));
            next.routes.extend(returning.map(|(url, service)| (*url, *service)));
            if prefers_present {
                next.routes.extend(base.routes.clone());
            }
            next.routes.retain(|_, service| services.contains(*service));
            let mut contested = next.added.clone();
            contested.retain(|url| next.routes.contains_key(url));
            contested.extend(once_added.clone().filter(|url| self.routes.contains_key(url)));
            let mut outcomes = vec![next];
            for url in contested {
                outcomes = outcomes.iter().flat_map(|own| own.settled(url)).collect();
            }
            all.extend(outcomes);
        }
        let release = |own: Self| Self { released: own.routes.clone(), ..own }.remembered();
        all.into_iter().map(release).map(|next| self.keeping_copies(next)).collect()
    }

    /// `down` and a way back lift nothing on an added host, even if they end the route that it has a restriction from.
    fn keeping_copies(&self, mut next: Self) -> Self {
        let sources = self.sources();
        let preferred = Some(HOSTS[0]);
        let mut kept = Vec::new();
        for url in HOSTS.into_iter().flat_map(|host| PATHS.map(|path| Url::Http(host, path))) {
            if self.copied(url, &sources, preferred).is_empty() {
                continue;
            }
            let was = self.guards(url, preferred);
            let now = if next.serving(url).is_some() {
                next.guards(url, preferred)
            } else {
                let last = once(url).chain(above(url)).find_map(|at| next.restriction(at));
                last.map(|last| guards_of(&last.rule)).unwrap_or_default()
            };
            if !was.is_subset(&now) {
                kept.push((url, Route { service: MAIN, rule: rule_with(was) }));
            }
        }
        next.lasting.extend(kept);
        next
    }

    /// A way back meets a URL that was a file's in one state, and a command's in the other. Either may decide.
    fn settled(&self, url: Url) -> [Self; 3] {
        let mut as_file_says = self.clone();
        as_file_says.added.remove(&url);
        let mut taken_over = as_file_says.clone();
        taken_over.routes.insert(url, MAIN);
        let mut added = self.clone();
        added.routes.remove(&url);
        added.added.insert(url);
        [as_file_says, taken_over, added]
    }

    /// A way back lifts no restriction: neither by an earlier one in its place, nor by an earlier `false` below it.
    fn returning_rule(&self, url: Url, earlier: &Rule) -> Rule {
        let mut rule = earlier.clone();
        if above(url).into_iter().any(|at| self.restriction(at).is_some()) {
            let last = self.lasting.get(&url).map(|last| &last.rule);
            rule.retain(|guard, is_set| {
                *is_set || last.and_then(|it| it.get(guard)) == Some(&false)
            });
        }
        match self.restriction(url) {
            Some(last) if restricts(&rule) => restricted_like(&rule, &last.rule),
            _ => rule,
        }
    }

    /// The rules that belong to addresses: those of the file's routes, and what the file gives to added routes.
    fn own_rules(&self) -> BTreeMap<Url, Route> {
        let of_file = |(url, service)| (url, Route { service, rule: self.file_rule(url) });
        let mut all = BTreeMap::from_iter(self.routes.clone().into_iter().map(of_file));
        let sources = self.file_sources();
        let bare = Self { lasting: BTreeMap::new(), ..self.clone() };
        for host in self.added.iter().filter_map(|url| url.host()) {
            for url in PATHS.map(|path| Url::Http(host, path)) {
                let rule = rule_with(bare.copied(url, &sources, Some(HOSTS[0])));
                if !rule.is_empty() {
                    all.insert(url, Route { service: MAIN, rule });
                }
            }
        }
        all
    }

    /// Makes the present rules last. An open rule replaces no restriction, and nor does a part of it.
    fn remembered(mut self) -> Self {
        for (url, route) in self.own_rules() {
            let is_stricter = |last: &Route| {
                let is_part = last.service == route.service
                    && last.rule != route.rule
                    && !self.routes.contains_key(&url)
                    && guards_of(&route.rule).is_subset(&guards_of(&last.rule));
                is_part || !restricts(&route.rule)
            };
            if !self.restriction(url).is_some_and(is_stricter) {
                self.lasting.insert(url, route);
            }
        }
        self.lasting.retain(|_, last| !last.rule.is_empty());
        self
    }
}
