//! The routes in force: the service and the rule of each address, from deployed routes, added routes and stored
//! rules. Pure. A route is closed if any part of its rule is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flocker_base::ServiceId;
use flocker_manifest::route::rules::{Address, Rule, is_extended, needs_rule};
use flocker_model::RouteKey;

use super::{Entry, Sites, StoredRule, StoredRules, excluding, roots};
use crate::inheritance::{Declared, Hierarchy};

/// Why an address is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    NoRule,
    NoRuleAbove,
    NoRoute,
    NoCertificate,
    /// It is restricted, and its service is gone. This is intended, and no problem.
    NoService,
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoRule => "its service has no readable rule for it; deploy the project again",
            Self::NoRuleAbove => "a route above it has no readable rule; deploy that one again",
            Self::NoRoute => "it is restricted, but its route is missing; deploy the project again",
            Self::NoCertificate => "it has no certificate, which the rules of its host need",
            Self::NoService => "it is restricted, and no service is behind it",
        })
    }
}

/// Where a restriction comes from that is not an address's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inherited {
    /// A shorter path, or a wildcard.
    FromAbove,
    /// The other routes of its service.
    FromService,
}

/// What becomes of the requests for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// All zeros for [`Closed::NoService`].
    pub service: ServiceId,
    pub rule: Result<Rule, Closed>,
    pub inherited: Option<Inherited>,
    /// It is `https://`, and the nodes have no certificate with which to read its requests.
    is_opaque: bool,
}

impl Target {
    /// Whether any client reaches the service.
    pub fn is_open(&self) -> bool {
        self.rule.as_ref().is_ok_and(Rule::is_open)
    }

    /// Whether its restrictions repeat those of another route of its service.
    pub(crate) fn is_copied(&self) -> bool {
        self.inherited == Some(Inherited::FromService)
    }

    /// Replaces its rule with one that has inherited restrictions. It is closed if those are unknown.
    fn inherit(&mut self, rule: Option<Rule>, source: Inherited) {
        if self.rule.as_ref().is_ok_and(|own| Some(own) != rule.as_ref()) {
            self.rule = rule.ok_or(Closed::NoRuleAbove);
            self.inherited.get_or_insert(source);
        }
    }
}

/// The target of each address.
#[derive(Clone, Debug, Default)]
pub struct InForce<'a>(pub BTreeMap<Address<'a>, Target>);

impl<'a> InForce<'a> {
    fn on(&self, host: &'a str, is_tls: bool) -> impl Iterator<Item = (&Address<'a>, &Target)> {
        let from = self.0.range(Address { host, is_tls, path: "" }..);
        from.take_while(move |(own, _)| own.host == host && own.is_tls == is_tls)
    }

    /// The host whose routes get an address's requests: its own, or else a wildcard.
    fn host_for(&self, address: Address<'a>) -> Option<&'a str> {
        if self.on(address.host, address.is_tls).next().is_some() {
            return Some(address.host);
        }
        // Wildcards sort before all names.
        let mut wildcards = self.0.keys().take_while(|own| own.host.starts_with('*'));
        let found =
            wildcards.find(|own| own.is_tls == address.is_tls && own.is_wildcard_of(address.host));
        found.map(|own| own.host)
    }

    /// The route that gets an address's requests.
    pub fn find(&self, address: Address<'a>) -> Option<(Address<'a>, &Target)> {
        let routes = self.on(self.host_for(address)?, address.is_tls);
        let longest = routes.filter(|(own, _)| own.covers(&address)).last();
        longest.map(|(own, target)| (*own, target))
    }

    /// Adds a path to a host. If a wildcard serves that host, it goes on serving the other paths.
    fn add_path(&mut self, address: Address<'a>, target: Target) {
        if let Some(wildcard) = self.host_for(address).filter(|host| *host != address.host) {
            let routes = self.on(wildcard, address.is_tls);
            let copies = Vec::from_iter(
                routes.map(|(own, to)| (Address { host: address.host, ..*own }, to.clone())),
            );
            self.0.extend(copies);
        }
        self.0.insert(address, target);
    }

    /// A host passes TLS through only as a whole, and without rules.
    fn close_opaque(&mut self) {
        let needs_reading = |address: &Address<'_>, target: &Target| {
            !target.is_opaque
                || !address.path.is_empty()
                || !target.rule.as_ref().is_ok_and(|rule| !rule.reads_requests())
        };
        let read = self.0.iter().filter(|(at, target)| at.is_tls && needs_reading(at, target));
        let hosts = BTreeSet::from_iter(read.map(|(address, _)| address.host));
        for (address, target) in &mut self.0 {
            if target.is_opaque && hosts.contains(address.host) {
                target.rule = Err(Closed::NoCertificate);
            }
        }
    }
}

impl Sites<'_> {
    /// Drops the paths on hosts whose owners do not share them, and returns their keys with the reasons.
    pub fn drop_unshared(&mut self) -> BTreeMap<RouteKey, String> {
        let mut dropped = BTreeMap::new();
        for entries in self.hosts.values_mut() {
            let roots = roots(entries);
            for entry in entries.iter() {
                let owner = excluding(&roots, entry.address, entry.project);
                dropped.extend(owner.map(|owner| (entry.spec.key.clone(), owner.refusal())));
            }
            entries.retain(|entry| !dropped.contains_key(&entry.spec.key));
        }
        dropped
    }

    /// What the routes and their services say, without the stored rules.
    pub(crate) fn declared(&self) -> InForce<'_> {
        let mut all = InForce::default();
        for Entry { address, spec, rule, .. } in self.entries() {
            if needs_rule(&spec.key) || !all.0.contains_key(address) {
                let target = Target {
                    service: spec.service,
                    rule: rule.clone().ok_or(Closed::NoRule),
                    inherited: None,
                    is_opaque: address.is_tls && spec.certificate.is_none(),
                };
                all.0.insert(*address, target);
            }
        }
        for entry in self.entries().filter(|entry| entry.inherits) {
            self.copy_restrictions(entry, self.defined_rules(entry.spec.service), &mut all);
        }
        all
    }

    /// Restricts the paths of a route that these rules of its service restrict.
    fn copy_restrictions<'s>(
        &self,
        entry: &'s Entry<'_>,
        rules: impl Iterator<Item = (Address<'s>, Rule)>,
        all: &mut InForce<'s>,
    ) {
        let Some(target) = all.0.get(&entry.address).filter(|own| own.rule.is_ok()).cloned() else {
            return;
        };
        let mut sources =
            Vec::from_iter(rules.filter(|(_, rule)| rule.restricts() && rule.redirect.is_none()));
        // A route of unknown origin may be a second host of the file, so it gets only those of its own host.
        let is_on_host = |(source, _): &(Address<'_>, Rule)| source.host == entry.address.host;
        if !entry.is_added && sources.iter().any(is_on_host) {
            sources.retain(is_on_host);
        }
        // By the path that the service sees.
        let mut by_path = BTreeMap::new();
        for (source, rule) in sources {
            by_path.entry(if rule.strip_prefix { "" } else { source.path }).or_insert(rule);
        }
        // Longer paths come first, and shorter ones add only what those lack.
        for (path, rule) in by_path.into_iter().rev() {
            let restricted = Address { path, ..entry.address };
            let is_served_by_entry = entry.address.covers(&restricted)
                && all.find(restricted).is_some_and(|(_, own)| own.service == target.service)
                && self.on(restricted.host).iter().all(|other| other.address != restricted);
            let address = if restricted.covers(&entry.address) {
                entry.address
            } else if is_served_by_entry {
                restricted
            } else {
                continue;
            };
            let open = Target { rule: Ok(Rule::default()), ..target.clone() };
            let own = all.0.entry(address).or_insert(open);
            let copy = Rule::default().restricted_like(&rule);
            let combined = own.rule.as_ref().ok().map(|old| old.below(&copy));
            own.inherit(combined, Inherited::FromService);
        }
    }

    /// The routes in force.
    pub fn in_force(&self) -> InForce<'_> {
        self.in_force_with(&self.stored)
    }

    fn in_force_with<'s>(&'s self, stored: &'s StoredRules) -> InForce<'s> {
        let mut all = self.declared();
        self.apply_stored(stored, &mut all);
        for (id, service) in &self.services {
            for address in service.rules.restricted() {
                if !all.0.contains_key(&address) && self.fallback(address, *id).is_some() {
                    let rule = Err(Closed::NoRoute);
                    let target = Target { service: *id, rule, inherited: None, is_opaque: false };
                    all.0.insert(address, target);
                }
            }
        }
        self.restrict_added(stored, &mut all);
        let hierarchy = self.hierarchy(stored, &all);
        for (address, target) in &mut all.0 {
            target.inherit(hierarchy.in_effect(*address), Inherited::FromAbove);
        }
        all.close_opaque();
        all
    }

    /// Gives the added routes what their services have beyond their definitions: stored and inherited restrictions.
    fn restrict_added<'s>(&'s self, stored: &'s StoredRules, all: &mut InForce<'s>) {
        let hierarchy = self.hierarchy(stored, all);
        for entry in self.entries().filter(|entry| entry.is_added) {
            let service = entry.spec.service;
            let outlived = stored.iter().filter(|(_, own)| self.is_stored_for(own, service));
            let outlived = outlived
                .filter_map(|(url, own)| Some((Address::of_url(url)?, own.rule.clone())))
                .filter(|(address, _)| address.host != entry.address.host);
            let of_file = self.entries().filter(|own| own.spec.service == service && !own.is_added);
            let in_effect =
                of_file.filter_map(|own| Some((own.address, hierarchy.in_effect(own.address)?)));
            // The first rule for a path counts. A stored one may be another added host's copy, which inherits nothing.
            let rules = in_effect.chain(self.rules_of_copy(service, &hierarchy)).chain(outlived);
            self.copy_restrictions(entry, rules, all);
        }
    }

    /// The rules that a service of a copy would have if its project had the routes of its file. Where that file says
    /// nothing, the cluster's rules count, whichever project or removed service they come from.
    pub(super) fn rules_of_copy<'s>(
        &'s self,
        id: ServiceId,
        cluster: &Hierarchy<'s>,
    ) -> Vec<(Address<'s>, Rule)> {
        let Some(original) = self.services.get(&id).and_then(|own| own.original) else {
            return Vec::new();
        };
        let project = self.project_of(id);
        let others = self.services.keys().copied().filter(|own| self.project_of(*own) == project);
        let mut declared = BTreeMap::new();
        // Of two rules for an address, a restriction counts, and then the service's own.
        for member in others.chain([id]) {
            for (address, rule) in self.defined_rules(member) {
                if rule.restricts() || !declared.contains_key(&address) {
                    let service = self.name_of(member);
                    declared.insert(address, Declared { service, project, rule: Some(rule) });
                }
            }
        }
        for (address, other) in &cluster.0 {
            let Some(mut rule) = other.rule.clone() else { continue };
            // Only the copy's own file makes exceptions.
            rule.lifts.clear();
            if let Some(asked) = rule.forward_auth.as_mut().filter(|own| own.project.is_none()) {
                asked.project = other.project.cloned();
            }
            let known = declared.get(address);
            if known.is_none_or(|own| rule.restricts() && own.rule == Some(Rule::default())) {
                declared.insert(*address, Declared { rule: Some(rule), ..*other });
            }
        }
        let hierarchy = Hierarchy(declared);
        // The copy has noted a whole host only if the wildcard above it is in its own file.
        let below_wildcard = self.entries().filter(|own| {
            !own.is_added
                && !self.above(own.address.host).is_empty()
                && self.name_of(own.spec.service) == Some(original)
        });
        let defined = self.defined_rules(id).map(|(address, _)| address);
        let addresses = defined.chain(below_wildcard.map(|own| own.address));
        addresses.filter_map(|address| Some((address, hierarchy.in_effect(address)?))).collect()
    }

    /// What each address says for itself. A closed one has its last known rule.
    pub(super) fn hierarchy<'s>(
        &'s self,
        stored: &'s StoredRules,
        all: &InForce<'s>,
    ) -> Hierarchy<'s> {
        let mut declared = BTreeMap::new();
        for (url, own) in stored.iter().filter(|(_, own)| own.rule.restricts()) {
            let last = Declared {
                service: Some(&own.service),
                project: own.project.as_ref(),
                rule: Some(own.rule.clone()),
            };
            declared.extend(Address::of_url(url).map(|address| (address, last)));
        }
        for (address, target) in &all.0 {
            let rule = match &target.rule {
                Ok(rule) => Some(rule.clone()),
                Err(_) if declared.contains_key(address) => continue,
                // It repeats the stored restriction of the other scheme.
                Err(Closed::NoService) => {
                    let other = Address { is_tls: !address.is_tls, ..*address };
                    stored.get(&other.to_string()).map(|own| own.rule.clone())
                }
                Err(_) => {
                    let mut defined = self.defined_rules(target.service);
                    defined.find(|(own, _)| own == address).map(|(_, rule)| rule)
                }
            };
            let service = self.name_of(target.service);
            let project = self.project_of(target.service);
            declared.insert(*address, Declared { service, project, rule });
        }
        Hierarchy(declared)
    }

    /// Applies the restrictions that have outlived their routes.
    fn apply_stored<'s>(&self, rules: &'s StoredRules, all: &mut InForce<'s>) {
        for (url, stored) in rules.iter().filter(|(_, stored)| stored.rule.restricts()) {
            let Some(address) = Address::of_url(url) else { continue };
            // While the address has its own restriction, its deployment has decided about the other scheme.
            let other = Address { is_tls: !address.is_tls, ..address };
            let is_own =
                |target: &Target| self.project_of(target.service) == stored.project.as_ref();
            let is_decided = all.0.get(&address).is_some_and(|own| !own.is_open())
                || rules.get(&other.to_string()).is_some_and(|own| own.rule.is_open());
            if !is_decided
                && all.find(other).is_some_and(|(_, target)| target.is_open() && is_own(target))
            {
                self.keep_restricted(other, stored, all);
            }
            self.keep_restricted(address, stored, all);
        }
    }

    /// Applies a stored restriction, unless the address has one of its own or no route leads there.
    fn keep_restricted<'s>(
        &self,
        address: Address<'s>,
        stored: &StoredRule,
        all: &mut InForce<'s>,
    ) {
        let Some((found, target)) = all.find(address) else { return };
        let mut target = target.clone();
        if found == address {
            let is_copied = target.is_copied();
            target.rule = target.rule.map(|own| match (own.restricts(), is_copied) {
                (false, _) => own.restricted_like(&stored.rule),
                (true, true) => own.below(&stored.rule),
                (true, false) => own,
            });
        } else if self.name_of(target.service) == Some(&stored.service) {
            target.rule = Ok(stored.rule.clone());
        } else {
            target.service = ServiceId::from_bytes([0; 16]);
            target.rule = Err(Closed::NoService);
        }
        all.add_path(address, target);
    }

    /// The routes in force on the hosts that have rules. TLS that passes through is left out.
    pub fn resolve(&self) -> BTreeMap<Address<'_>, Target> {
        let mut all = self.in_force().0;
        let has_rules = |entry: &Entry<'_>| {
            let service = self.services.get(&entry.spec.service);
            is_extended(&entry.spec.key) || service.is_some_and(|own| !own.rules.0.is_empty())
        };
        let ruled = all.iter().filter(|(address, target)| {
            !address.path.is_empty()
                || target.rule != Ok(Rule::default())
                || self.on(address.host).iter().any(has_rules)
                || !self.above(address.host).is_empty()
        });
        let hosts = BTreeSet::from_iter(ruled.map(|(address, _)| address.host));
        all.retain(|at, target| {
            hosts.contains(at.host) && !(target.is_opaque && target.rule.is_ok())
        });
        all
    }

    /// The rules that do something, by URL. A route that is closed has the rule that it was deployed with.
    pub fn rules(&self) -> BTreeMap<String, Rule> {
        let deployed = self.entries().filter_map(|own| Some((own.address, own.rule.clone()?)));
        let in_force =
            self.in_force().0.into_iter().filter_map(|(at, target)| Some((at, target.rule.ok()?)));
        let rules = deployed.chain(in_force).filter(|(_, rule)| *rule != Rule::default());
        rules.map(|(address, rule)| (address.to_string(), rule)).collect()
    }

    /// The restricted addresses that no service is behind.
    pub fn closed(&self) -> impl Iterator<Item = (&String, &StoredRule)> {
        let in_force = self.in_force();
        self.stored.iter().filter(move |(url, stored)| {
            let target = Address::of_url(url).and_then(|address| in_force.0.get(&address));
            stored.rule.restricts() && target.is_none_or(|own| own.rule == Err(Closed::NoService))
        })
    }

    /// The addresses that would be open without the stored rules.
    pub fn guarded_by_stored(&self) -> Vec<String> {
        let none = StoredRules::new();
        let declared = self.in_force_with(&none);
        let guarded = self.in_force().0.into_iter().filter(|(address, target)| {
            !target.is_open() && declared.find(*address).is_some_and(|(_, own)| own.is_open())
        });
        let stored = guarded.filter(|(_, target)| target.rule != Err(Closed::NoRoute));
        stored.map(|(address, _)| address.to_string()).collect()
    }

    /// The addresses with inherited restrictions that release 0.5 does not apply.
    pub fn guarded_by_inheritance(&self) -> Vec<String> {
        // Its key does not say that it was added, and its service has no restriction on its host.
        let is_unmarked = |entry: &Entry<'_>| {
            let service = self.services.get(&entry.spec.service);
            entry.is_added
                && !needs_rule(&entry.spec.key)
                && service.is_some_and(|own| own.rules.fits(&entry.spec.key))
        };
        let guarded =
            self.in_force().0.into_iter().filter(|(address, target)| match target.inherited {
                Some(Inherited::FromAbove) => !target.is_open(),
                Some(Inherited::FromService) => self.on(address.host).iter().any(is_unmarked),
                None => false,
            });
        guarded.map(|(address, _)| address.to_string()).collect()
    }

    /// A route of this service that gets an address's requests if that has no route of its own.
    pub fn fallback(&self, address: Address<'_>, service: ServiceId) -> Option<Address<'_>> {
        let is_other =
            |entry: &&Entry<'_>| entry.address != address && entry.address.is_tls == address.is_tls;
        let mut entries = self.on(address.host);
        if !entries.iter().any(|entry| is_other(&entry)) {
            entries = self.above(address.host);
        }
        let own = entries.iter().filter(is_other).filter(|entry| entry.spec.service == service);
        own.map(|entry| entry.address).find(|other| other.covers(&address))
    }
}
