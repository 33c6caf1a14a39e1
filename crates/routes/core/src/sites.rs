//! Joins HTTP and HTTPS routes with their rules and projects, and says who may add one. Pure.
//! A route whose rule is unknown is closed, never open.

use std::collections::BTreeMap;

use flocker_base::{Name, ServiceId};
use flocker_manifest::route::rules::{Address, Rule, Rules, is_extended};
use flocker_model::{ProjectSpec, RouteKey, RouteSpec, ServiceSpec};

pub(crate) mod resolution;

/// An HTTP or HTTPS route.
pub struct Entry<'a> {
    pub address: Address<'a>,
    pub spec: &'a RouteSpec,
    pub project: Option<&'a Name>,
    /// `None` if the service's definition has none for it, and should.
    pub rule: Option<Rule>,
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
    services: BTreeMap<ServiceId, (Option<&'a Name>, Rules)>,
}

impl<'a> Sites<'a> {
    /// Of two versions of a service, or two projects that name it, the later counts.
    pub fn new(
        routes: &mut dyn Iterator<Item = &'a RouteSpec>,
        services: &mut dyn Iterator<Item = &'a ServiceSpec>,
        projects: &mut dyn Iterator<Item = &'a ProjectSpec>,
    ) -> Self {
        let mut owners = BTreeMap::new();
        for project in projects {
            owners.extend(project.services.values().map(|name| (name, &project.name)));
        }
        let mut sites = Self { hosts: BTreeMap::new(), services: BTreeMap::new() };
        for service in services {
            let name = service.member.as_ref().map_or(&service.name, |member| &member.set);
            let details = (owners.get(name).copied(), Rules::of(service.options()));
            sites.services.insert(service.id, details);
        }
        let unknown = (None, Rules::default());
        for spec in routes {
            let Some(address) = Address::of(&spec.key) else { continue };
            let (project, rules) = sites.services.get(&spec.service).unwrap_or(&unknown);
            let rule = rules.get(&spec.key).cloned();
            let rule = rule.or_else(|| rules.fits(&spec.key).then(Rule::default));
            let entry = Entry { address, spec, project: *project, rule };
            sites.hosts.entry(address.host).or_default().push(entry);
        }
        sites
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry<'a>> {
        self.hosts.values().flatten()
    }

    pub fn project_of(&self, service: ServiceId) -> Option<&'a Name> {
        self.services.get(&service)?.0
    }

    /// The rules that do something, by route.
    pub fn rules(&self) -> BTreeMap<String, Rule> {
        let shown = |entry: &Entry<'_>| {
            let rule = entry.rule.clone().filter(|rule| *rule != Rule::default())?;
            Some((entry.address.to_string(), rule))
        };
        self.entries().filter_map(shown).collect()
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
            [] => objector(above, project),
            _ if is_plain => None,
            _ => objector(present, project),
        };
        objector.or_else(|| self.shadowed(address, project)).map(Entry::refusal)
    }

    /// A host of another project whose requests a wildcard would get, because it has only the other scheme.
    fn shadowed(&self, wildcard: Address<'_>, project: Option<&Name>) -> Option<&Entry<'a>> {
        let below = self.hosts.iter().filter(|(host, entries)| {
            wildcard.is_wildcard_of(host)
                && entries.iter().all(|entry| entry.address.is_tls != wildcard.is_tls)
        });
        below.map(|(_, entries)| entries).find_map(|entries| objector(entries, project))
    }
}

fn roots<'s, 'a>(entries: &'s [Entry<'a>]) -> Vec<&'s Entry<'a>> {
    entries.iter().filter(|entry| entry.is_root()).collect()
}

/// The route of an owner of a host that does not share it with this project. The owners are the projects that route
/// the whole host, or else all that have a path on it.
fn objector<'s, 'a>(entries: &'s [Entry<'a>], project: Option<&Name>) -> Option<&'s Entry<'a>> {
    let mut owners = roots(entries);
    if owners.is_empty() {
        owners.extend(entries);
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
