//! Finds the service and the rule of each address. Pure. A route is closed if any part of its rule is missing.

use std::collections::BTreeMap;

use flocker_base::ServiceId;
use flocker_manifest::route::rules::{Address, Rule, is_extended, needs_rule};
use flocker_model::RouteKey;

use super::{Entry, Sites, excluding, roots};

const NO_RULE: &str = "its service has no readable rule for it; deploy the project again";
const NO_ROUTE: &str = "it is restricted, but its route is missing; deploy the project again";

/// The service of each address, and its rule or the reason why it is closed.
type Resolved<'a> = BTreeMap<Address<'a>, (ServiceId, Result<&'a Rule, &'static str>)>;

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

    /// The routes of the hosts that have rules.
    pub fn resolve(&self) -> Resolved<'_> {
        let mut resolved = Resolved::new();
        for (host, entries) in &self.hosts {
            let is_plain = |entry: &Entry<'_>| {
                let service = self.services.get(&entry.spec.service);
                !is_extended(&entry.spec.key) && service.is_none_or(|(_, rules)| rules.0.is_empty())
            };
            if entries.iter().all(is_plain) && self.above(host).is_empty() {
                continue;
            }
            let passes_tls = entries.iter().filter(|entry| entry.address.is_tls).all(|entry| {
                entry.spec.certificate.is_none()
                    && entry.is_root()
                    && entry.rule.as_ref().is_some_and(|rule| !rule.reads_requests())
            });
            for Entry { address, spec, rule, .. } in entries {
                let mut rule = rule.as_ref().ok_or(NO_RULE);
                if address.is_tls && passes_tls {
                    continue;
                } else if address.is_tls && spec.certificate.is_none() {
                    rule = Err("it has no certificate, which the rules of its host need");
                }
                if needs_rule(&spec.key) || !resolved.contains_key(address) {
                    resolved.insert(*address, (spec.service, rule));
                }
            }
        }
        for (service, (_, rules)) in &self.services {
            for address in rules.restricted() {
                if !resolved.contains_key(&address) && self.fallback(address, *service).is_some() {
                    resolved.insert(address, (*service, Err(NO_ROUTE)));
                }
            }
        }
        resolved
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
