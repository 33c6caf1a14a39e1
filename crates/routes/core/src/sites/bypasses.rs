//! The routes that reach a service without the restrictions of its other routes. Pure.

use std::collections::BTreeMap;

use flocker_base::{Name, ServiceId};
use flocker_manifest::route::rules::{Address, Rule, url};

use super::{InForce, Sites};

/// The warning about a way into a service that avoids the restrictions of an address.
pub fn bypass_warning(way: &str, service: &Name, restricted: Address<'_>) -> String {
    format!("{way} reaches service {service} without the access rules of {restricted}")
}

impl Sites<'_> {
    /// A warning for each such route, with its service.
    pub(crate) fn bypasses(&self) -> Vec<(Name, String)> {
        let all = self.in_force();
        let mut warnings = Vec::new();
        for route in self.entries().map(|entry| entry.spec).chain(self.others.iter().copied()) {
            let Some(service) = self.name_of(route.service) else { continue };
            let mut restrictions = self.restrictions(route.service, &all).into_iter();
            let exposed = restrictions.find(|(restricted, rule)| {
                Address::of(&route.key).is_none_or(|open| exposes(&all, open, *restricted, rule))
            });
            if let Some((restricted, _)) = exposed {
                let way = format!("the route {}", url(&route.key));
                warnings.push((service.clone(), bypass_warning(&way, service, restricted)));
            }
        }
        warnings
    }

    /// The restrictions of a service: those in force, and those of its definition that have no route, as in a clone.
    pub fn restrictions<'s>(
        &'s self,
        service: ServiceId,
        all: &InForce<'s>,
    ) -> BTreeMap<Address<'s>, Rule> {
        let own =
            all.0.iter().filter(|(_, target)| target.service == service && !target.is_copied());
        let in_force = own.filter_map(|(at, target)| Some((*at, target.rule.clone().ok()?)));
        let is_copy = self.services.get(&service).is_some_and(|own| own.original.is_some());
        let copied =
            is_copy.then(|| self.rules_of_copy(service, &self.hierarchy(&self.stored, all)));
        let rules = self.defined_rules(service).chain(copied.unwrap_or_default()).chain(in_force);
        rules.filter(|(_, rule)| rule.restricts()).collect()
    }
}

/// Whether the route at `open` lets further clients reach what its service restricts on another host.
fn exposes<'a>(
    all: &InForce<'a>,
    open: Address<'a>,
    restricted: Address<'a>,
    restriction: &Rule,
) -> bool {
    let Some(Ok(rule)) = all.0.get(&open).map(|target| &target.rule) else { return false };
    if open.host == restricted.host || restriction.redirect.is_some() {
        return false;
    }
    let same_path = all.0.get(&Address { path: restricted.path, ..open });
    let opens_all = rule.exposes(open.path, restriction, restricted.path)
        && same_path.is_none_or(|target| target.is_open());
    let counterpart = all.find(Address { path: open.path, ..restricted });
    let opens_part =
        restriction.strip_prefix || counterpart.is_some_and(|(found, _)| found == restricted);
    opens_all || (rule.is_open() && opens_part)
}
