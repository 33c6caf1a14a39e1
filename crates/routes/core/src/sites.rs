//! Joins HTTP and HTTPS routes with their rules and projects, and says who may add one. Pure.
//! A route whose rule is unknown is closed, never open.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId};
use flocker_manifest::route::rules::{
    Address, ForwardAuth, Rule, Rules, inherits, is_extended, needs_rule,
};
use flocker_model::{ProjectSpec, RouteKey, RouteSpec, ServiceSpec};
use serde::{Deserialize, Serialize};

mod bypasses;
mod resolution;

pub use bypasses::bypass_warning;
pub use resolution::{Closed, InForce, Inherited, Target};

/// The rule of an address, stored apart from its route and its service so that it outlives them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRule {
    pub project: Option<Name>,
    pub service: Name,
    pub rule: Rule,
}

/// By URL.
pub type StoredRules = BTreeMap<String, StoredRule>;

/// An HTTP or HTTPS route.
pub struct Entry<'a> {
    pub address: Address<'a>,
    pub spec: &'a RouteSpec,
    pub project: Option<&'a Name>,
    /// `None` if the service's definition has none for it, and should.
    pub rule: Option<Rule>,
    /// It has no rule of its own, and gets the restrictions of its service's other routes.
    inherits: bool,
    /// A command has added it, so it gets those of every host, and not only of its own.
    is_added: bool,
}

impl Entry<'_> {
    fn is_root(&self) -> bool {
        self.address.path.is_empty()
    }

    fn shares_with(&self, project: Option<&Name>) -> bool {
        self.rule.as_ref().zip(project).is_some_and(|(rule, name)| rule.share_with.contains(name))
    }

    fn refusal(&self) -> String {
        let owner = self.project.map(|name| format!("project {name}"));
        let owner = owner.as_deref().unwrap_or("a service without a project");
        format!("{} belongs to {owner}, which does not share it", self.address)
    }
}

/// The routes by host.
pub struct Sites<'a> {
    hosts: BTreeMap<&'a str, Vec<Entry<'a>>>,
    /// The routes of other protocols.
    others: Vec<&'a RouteSpec>,
    services: BTreeMap<ServiceId, Service<'a>>,
    stored: StoredRules,
}

struct Service<'a> {
    name: &'a Name,
    project: Option<&'a Name>,
    rules: Rules,
    /// It has rules, but this release cannot read them.
    is_unreadable: bool,
    /// Set in a clone or a drill, which has the rules of its file without the routes. It is the name of the same
    /// service in the source, or its own if the source has none.
    original: Option<&'a Name>,
}

impl Service<'_> {
    /// The rule of one of its routes, and whether that inherits restrictions.
    fn rule_of(&self, key: &RouteKey) -> (Option<Rule>, bool) {
        match self.rules.get(key) {
            Some(rule) => (Some(rule.clone()), false),
            None if inherits(key) => ((!self.is_unreadable).then(Rule::default), true),
            None if needs_rule(key) => (None, false),
            // The route may be older than the first restriction on its host.
            None => (Some(Rule::default()), !self.rules.fits(key)),
        }
    }
}

impl<'a> Sites<'a> {
    /// Of two versions of a service, or two projects that name it, the later counts.
    pub fn new(
        routes: &mut dyn Iterator<Item = &'a RouteSpec>,
        services: &mut dyn Iterator<Item = &'a ServiceSpec>,
        projects: &mut dyn Iterator<Item = &'a ProjectSpec>,
    ) -> Self {
        let mut owners = BTreeMap::new();
        let mut by_name = BTreeMap::new();
        for project in projects {
            by_name.insert(&project.name, project);
            owners.extend(project.services.values().map(|name| (name, project)));
        }
        let (hosts, stored) = Default::default();
        let mut sites = Self { hosts, others: Vec::new(), services: BTreeMap::new(), stored };
        for service in services {
            let unit = service.member.as_ref().map_or(&service.name, |member| &member.set);
            let rules = Rules::of(service.options());
            let owner: Option<&'a ProjectSpec> = owners.get(unit).copied();
            let original = owner.and_then(|copy| {
                let source = by_name.get(copy.cloned_from.as_ref()?).copied();
                let key = copy.services.iter().find(|(_, name)| *name == unit).map(|(key, _)| key);
                let name = source.zip(key).and_then(|(source, key)| source.services.get(key));
                Some(name.unwrap_or(unit))
            });
            let details = Service {
                name: &service.name,
                project: owner.map(|project| &project.name),
                original,
                is_unreadable: rules.0.is_empty()
                    && service.options().label(Rules::LABEL).is_some(),
                rules,
            };
            sites.services.insert(service.id, details);
        }
        for spec in routes {
            let Some(address) = Address::of(&spec.key) else {
                sites.others.push(spec);
                continue;
            };
            let is_added = inherits(&spec.key);
            let service = sites.services.get(&spec.service);
            let (rule, inherits) = match service {
                Some(service) => service.rule_of(&spec.key),
                None => ((!needs_rule(&spec.key)).then(Rule::default), false),
            };
            let project = service.and_then(|service| service.project);
            let entry = Entry { address, spec, project, rule, inherits, is_added };
            sites.hosts.entry(address.host).or_default().push(entry);
        }
        sites
    }

    #[must_use]
    pub fn with_stored(self, stored: StoredRules) -> Self {
        Self { stored, ..self }
    }

    /// Marks the routes with these URLs as added by a command. The key says so only if the service had a restriction
    /// at that time.
    #[must_use]
    pub fn with_added(mut self, urls: &BTreeSet<String>) -> Self {
        for entry in self.hosts.values_mut().flatten() {
            if let Some(service) = self.services.get(&entry.spec.service)
                && !needs_rule(&entry.spec.key)
                && service.rules.get(&entry.spec.key).is_none()
                && urls.contains(&entry.address.to_string())
            {
                entry.rule = (!service.is_unreadable).then(Rule::default);
                entry.inherits = true;
                entry.is_added = true;
            }
        }
        self
    }

    /// The rules in the definition of a service.
    fn defined_rules(&self, id: ServiceId) -> impl Iterator<Item = (Address<'_>, Rule)> {
        let rules = self.services.get(&id).into_iter().flat_map(|own| &own.rules.0);
        rules.filter_map(|(url, rule)| Some((Address::of_url(url)?, rule.clone())))
    }

    pub const fn stored(&self) -> &StoredRules {
        &self.stored
    }

    /// Whether a service has a restriction: in its definition, stored, or inherited.
    pub fn is_restricted(&self, id: ServiceId) -> bool {
        self.stored.values().any(|stored| self.is_stored_for(stored, id))
            || !self.restrictions(id, &self.in_force()).is_empty()
    }

    /// Whether a stored rule is a restriction of this service.
    fn is_stored_for(&self, stored: &StoredRule, id: ServiceId) -> bool {
        stored.rule.restricts()
            && self.name_of(id) == Some(&stored.service)
            && self.project_of(id) == stored.project.as_ref()
    }

    /// The service that a route of `asker` is to ask. One that has since taken its name is not trusted.
    pub fn asked_service(&self, asker: ServiceId, rule: &ForwardAuth) -> Option<ServiceId> {
        let expected = rule.project.as_ref().or_else(|| self.project_of(asker));
        let is_expected = |id: &ServiceId| match (self.project_of(*id), expected) {
            (Some(owner), Some(expected)) => owner == expected,
            (None, _) => rule.project.is_none(),
            (Some(_), None) => true,
        };
        self.service_named(&rule.service).filter(is_expected)
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry<'a>> {
        self.hosts.values().flatten()
    }

    pub fn project_of(&self, service: ServiceId) -> Option<&'a Name> {
        self.services.get(&service)?.project
    }

    pub fn name_of(&self, service: ServiceId) -> Option<&'a Name> {
        Some(self.services.get(&service)?.name)
    }

    pub fn service_named(&self, name: &Name) -> Option<ServiceId> {
        self.services.iter().find(|(_, service)| service.name == name).map(|(id, _)| *id)
    }

    pub fn on(&self, host: &str) -> &[Entry<'a>] {
        self.hosts.get(host).map(Vec::as_slice).unwrap_or_default()
    }

    /// The routes of the wildcard that matches a host.
    pub fn above(&self, host: &str) -> &[Entry<'a>] {
        match host.split_once('.') {
            Some((first, domain)) if first != "*" => self.on(&format!("*.{domain}")),
            _ => &[],
        }
    }

    /// Why a project may not have this route.
    pub fn obstacle(&self, key: &RouteKey, project: Option<&Name>) -> Option<String> {
        let address = Address::of(key)?;
        let (present, above) = (self.on(address.host), self.above(address.host));
        if let Some(holder) = present.iter().find(|entry| entry.address == address) {
            if holder.project != project && holder.spec.key != *key {
                return Some(holder.refusal());
            }
            // Callers decide whether a route with the same key changes hands.
            return excluding(&roots(present), address, project).map(Entry::refusal);
        }
        // Earlier releases let two projects have the two schemes of a host.
        let is_plain = !is_extended(key) && present.iter().all(|own| !is_extended(&own.spec.key));
        let objector = match present {
            [] => objector(above.iter().collect(), project),
            _ if is_plain => None,
            _ => objector(self.strangers(present, address.host, project), project),
        };
        objector.or_else(|| self.shadowed(address, project)).map(Entry::refusal)
    }

    /// The routes that this project has not let onto a host. Those that it has do not keep it from returning.
    fn strangers<'s>(
        &self,
        entries: &'s [Entry<'a>],
        host: &str,
        project: Option<&Name>,
    ) -> Vec<&'s Entry<'a>> {
        let own = self.stored.iter().filter(|(url, stored)| {
            stored.project.as_ref() == project
                && Address::of_url(url).is_some_and(|address| address.host == host)
        });
        let guests = Vec::from_iter(own.flat_map(|(_, stored)| &stored.rule.share_with));
        let is_guest = |entry: &Entry<'_>| {
            // A guest that has taken the whole host since is its owner now.
            let has_taken_over = entry.is_root() && entry.address.host == host;
            !has_taken_over && entry.project.is_some_and(|name| guests.contains(&name))
        };
        entries.iter().filter(|entry| !is_guest(entry)).collect()
    }

    /// A host of another project whose requests a wildcard would get, because it has only the other scheme.
    fn shadowed(&self, wildcard: Address<'_>, project: Option<&Name>) -> Option<&Entry<'a>> {
        let below = self.hosts.iter().filter(|(host, entries)| {
            wildcard.is_wildcard_of(host)
                && entries.iter().all(|entry| entry.address.is_tls != wildcard.is_tls)
        });
        let mut strangers =
            below.map(|(_, entries)| self.strangers(entries, wildcard.host, project));
        strangers.find_map(|entries| objector(entries, project))
    }
}

fn roots<'s, 'a>(entries: &'s [Entry<'a>]) -> Vec<&'s Entry<'a>> {
    entries.iter().filter(|entry| entry.is_root()).collect()
}

/// The route of an owner of a host that does not share it with this project. The owners are the projects that route
/// the whole host, or else all that have a path on it.
fn objector<'s, 'a>(
    mut owners: Vec<&'s Entry<'a>>,
    project: Option<&Name>,
) -> Option<&'s Entry<'a>> {
    if owners.iter().any(|entry| entry.is_root()) {
        owners.retain(|entry| entry.is_root());
    }
    let agrees = |owner: Option<&Name>| {
        owner == project
            || owners.iter().any(|own| own.project == owner && own.shares_with(project))
    };
    owners.iter().copied().find(|entry| !agrees(entry.project))
}

/// The owner that keeps an existing path from being served: it has stopped sharing, or was across a partition.
fn excluding<'s, 'a>(
    roots: &[&'s Entry<'a>],
    address: Address<'_>,
    project: Option<&Name>,
) -> Option<&'s Entry<'a>> {
    let is_welcome = address.path.is_empty()
        || roots.iter().any(|root| root.project == project || root.shares_with(project));
    roots.first().copied().filter(|_| !is_welcome)
}
