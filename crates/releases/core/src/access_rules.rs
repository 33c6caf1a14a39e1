//! Fits the routes of a rollback or a restore to the present. Pure. Only a deployment lifts a restriction.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_manifest::route::rules::{Address, Rules, has_own_rule, needs_rule, url};
use flocker_plan::model;
use flocker_records::annotations::ROUTE_RULE;
use flocker_records::route_changes::{with_last_restrictions, without_earlier_lifts};

use crate::definitions::{Definitions, Route};

impl Definitions {
    /// Keeps the present routes, rules and passwords of the services on restricted hosts, and drops the routes that
    /// do not fit their service's rules. Returns warnings.
    pub fn keep_access_rules(&mut self, view: &MapView, present: &Self) -> Vec<String> {
        let rules = Vec::from_iter(present.specs().map(|spec| Rules::of(spec.options())));
        let hosts = BTreeSet::from_iter(rules.iter().flat_map(Rules::restricted).map(|at| at.host));
        let is_restricted =
            |route: &Route| Address::of(&route.spec.key).is_some_and(|at| hosts.contains(at.host));
        let routes = present.active_routes().filter(|route| is_restricted(route));
        let kept = BTreeSet::from_iter(routes.map(|route| &route.service));
        let mut warnings = self.keep_stored_rules(view, present, &kept);
        for old in present.specs().filter(|old| kept.contains(&old.name)) {
            let Some(new) = self.services.get_mut(&old.name) else { continue };
            let mut differs = Rules::of(new.spec.options()) != Rules::of(old.options());
            model::inherit_route_rules(&mut new.spec, old);
            for name in Rules::secrets(old.options()) {
                let Some(secret) = present.secrets.get(&name) else { continue };
                differs |=
                    self.secrets.insert(name, secret.clone()).is_some_and(|was| was != *secret);
            }
            if differs {
                warnings.push(format!(
                    "service {} keeps its present routes, access rules and passwords; deploy to change them",
                    old.name
                ));
            }
        }
        let is_kept = |route: &Route| {
            is_restricted(route)
                || (kept.contains(&route.service) && Address::of(&route.spec.key).is_some())
        };
        let earlier = BTreeSet::from_iter(self.active_routes().map(|route| url(&route.spec.key)));
        self.routes.retain(|_, route| !is_kept(route));
        for (key, route) in present.routes.iter().filter(|(_, route)| is_kept(route)) {
            if self.services.contains_key(&route.service) {
                self.routes.insert(key.clone(), route.clone());
            }
        }
        self.drop_unfit_routes();
        let left = BTreeSet::from_iter(self.active_routes().map(|route| url(&route.spec.key)));
        warnings.extend(earlier.difference(&left).map(|route| {
            format!("the route {route} is left out, because the rules in force do not cover it")
        }));
        warnings
    }

    /// Gives the services that are not `kept` the restrictions and passwords that their addresses had last.
    fn keep_stored_rules(
        &mut self,
        view: &MapView,
        present: &Self,
        kept: &BTreeSet<&Name>,
    ) -> Vec<String> {
        let all = BTreeMap::from_iter(ROUTE_RULE.all(view));
        let stored = all.clone().into_iter();
        let stored = BTreeMap::from_iter(
            stored.filter(|(_, own)| own.project.as_ref() == Some(&self.project.name)),
        );
        for name in stored.values().filter_map(|own| own.rule.basic_auth.as_ref()) {
            self.secrets.extend(present.secrets.get(name).map(|own| (name.clone(), own.clone())));
        }
        let mut warnings = Vec::new();
        for (name, service) in &mut self.services {
            let mut rules = Rules::of(service.spec.options());
            let released = rules.clone();
            for (url, rule) in &mut rules.0 {
                *rule = without_earlier_lifts(&all, url, rule);
                *rule = with_last_restrictions(&stored, url, rule);
            }
            if rules != released && !kept.contains(name) {
                rules.store(&mut service.spec.engine);
                warnings.push(format!(
                    "service {name} gets its last access rules; deploy to change them"
                ));
            }
        }
        warnings
    }

    /// Drops the routes that their service's rules exclude, and those whose address has a route with a rule.
    /// A route that an operator has added stays, and inherits its service's restrictions.
    pub fn drop_unfit_routes(&mut self) {
        let services = self.services.iter();
        let rules =
            BTreeMap::from_iter(services.map(|(name, own)| (name, Rules::of(own.spec.options()))));
        self.routes.retain(|_, Route { spec, service, is_from_file }| {
            (!*is_from_file && !needs_rule(&spec.key))
                || rules.get(service).is_none_or(|rules| rules.fits(&spec.key))
        });
        let keys = self.active_routes().map(|route| &route.spec.key);
        let ruled = BTreeSet::from_iter(keys.filter(|key| has_own_rule(key)).map(url));
        self.routes.retain(|_, Route { spec, .. }| {
            has_own_rule(&spec.key) || !ruled.contains(&url(&spec.key))
        });
    }
}
