//! The check that every change of routes passes: it compares who can reach what, before and after. Pure.
//!
//! Only a deployment or a route command lifts a restriction. For any other change, the stored rules that this
//! returns keep each restriction in force.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_manifest::route::rules::{Address, Rule};

use crate::sites::{Closed, InForce, Inherited, Sites, StoredRule, StoredRules, Target};

#[cfg(test)]
mod tests;

/// Which restrictions a change may lift.
#[derive(Clone, Debug)]
pub enum Authority {
    /// Those of the services that it deploys, and those of the URLs that it gives them.
    Deployment { services: BTreeSet<Name>, urls: BTreeSet<String> },
    /// Those of the routes that it changes, and that of a URL that it removes.
    RouteCommand { removed: Option<String> },
    /// None. It is a rollback or a restore.
    GoingBack,
    /// None. It removes services, and the user knows that their hosts go with them.
    Removal,
}

#[derive(Debug)]
pub struct Review {
    /// The stored rules from now on.
    pub stored: StoredRules,
    /// What the user is to know, a sentence each.
    pub warnings: Vec<String>,
}

/// Reviews a change to the routes of these projects.
pub fn review(
    before: &Sites<'_>,
    after: Sites<'_>,
    projects: &[Option<&Name>],
    authority: &Authority,
) -> Review {
    let (old, new) = (declared(before, projects), declared(&after, projects));
    let is_own = |stored: &StoredRule| projects.contains(&stored.project.as_ref());
    let mut stored = before.stored().clone();
    remember(&mut stored, old.clone());
    match authority {
        Authority::Deployment { services, urls } => stored.retain(|url, own| {
            !(urls.contains(url) || is_own(own) && services.contains(&own.service))
        }),
        Authority::RouteCommand { removed } => stored.retain(|url, _| {
            let is_changed = old.get(url).is_some_and(|was| new.get(url) != Some(was));
            removed.as_ref() != Some(url) && !is_changed
        }),
        Authority::GoingBack | Authority::Removal => {}
    }
    remember(&mut stored, new);
    stored.retain(|_, own| {
        let Rule { share_with, lifts, .. } = &own.rule;
        !is_own(own) || own.rule.restricts() || !share_with.is_empty() || !lifts.is_empty()
    });
    let after = after.with_stored(stored.clone());
    if matches!(authority, Authority::GoingBack | Authority::Removal) {
        stored.extend(endangered(before, &after, projects));
    }
    let after = after.with_stored(stored.clone());
    let mut warnings = differences(before, &after, authority);
    warnings.extend(bypasses(before, &after, authority));
    Review { stored, warnings }
}

/// The restrictions of added routes that a change would lift, because it ends the routes that they are copied from.
fn endangered(before: &Sites<'_>, after: &Sites<'_>, projects: &[Option<&Name>]) -> StoredRules {
    let old = before.in_force();
    let new = after.in_force();
    let copies = old.0.iter().filter(|(_, target)| target.is_copied());
    let all = copies.filter_map(|(address, target)| {
        let was = stored_rule(before, target, projects)?;
        let now = restriction(after, &new, *address).unwrap_or_default();
        (!lost_checks(&was.rule, &now).is_empty()).then(|| (address.to_string(), was))
    });
    all.collect()
}

/// The ways round a restriction that are new. A deployment names all those of its services.
fn bypasses(before: &Sites<'_>, after: &Sites<'_>, authority: &Authority) -> Vec<String> {
    let known = before.bypasses();
    let is_told = |found: &(Name, String)| match authority {
        Authority::Deployment { services, .. } if services.contains(&found.0) => true,
        Authority::Removal => false,
        _ => !known.contains(found),
    };
    after.bypasses().into_iter().filter(is_told).map(|(_, warning)| warning).collect()
}

/// The rule that the routes of these projects give each address.
fn declared(sites: &Sites<'_>, projects: &[Option<&Name>]) -> StoredRules {
    let all = sites.declared().0.into_iter().filter_map(|(address, target)| {
        Some((address.to_string(), stored_rule(sites, &target, projects)?))
    });
    all.collect()
}

/// The rule of a target, if it is known and belongs to one of these projects.
fn stored_rule(
    sites: &Sites<'_>,
    target: &Target,
    projects: &[Option<&Name>],
) -> Option<StoredRule> {
    let project = sites.project_of(target.service);
    let service = sites.name_of(target.service).filter(|_| projects.contains(&project))?;
    let rule = target.rule.clone().ok()?;
    Some(StoredRule { project: project.cloned(), service: service.clone(), rule })
}

/// Stores rules, but replaces no restriction with an open rule, or with a part of itself.
fn remember(stored: &mut StoredRules, rules: StoredRules) {
    for (url, new) in rules {
        let is_stricter = |old: &StoredRule| {
            let is_part = old.service == new.service
                && new.rule.below(&old.rule) == old.rule
                && !lost_checks(&old.rule, &new.rule).is_empty();
            old.rule.restricts() && (is_part || !new.rule.restricts())
        };
        if !stored.get(&url).is_some_and(is_stricter) {
            stored.insert(url, new);
        }
    }
}

/// The restriction of the nearest other address that covers this one, if that has one. The other scheme counts if
/// this one has no such address.
fn restriction_around<'s>(stored: &'s StoredRules, url: &str) -> Option<&'s Rule> {
    let address = Address::of_url(url)?;
    let nearest = |is_tls| {
        let all = stored.iter().filter_map(|(url, own)| Some((Address::of_url(url)?, &own.rule)));
        let inner = Address { is_tls, ..address };
        let around = all.filter(|(other, _)| *other != address && other.covers(&inner));
        around.max_by_key(|(other, _)| (other.host == address.host, other.path.len()))
    };
    let (_, rule) = nearest(address.is_tls).or_else(|| nearest(!address.is_tls))?;
    rule.restricts().then_some(rule)
}

/// The restriction that the stored rules have for a URL.
fn last_restriction<'s>(stored: &'s StoredRules, url: &str) -> Option<&'s Rule> {
    let own = stored.get(url).map(|own| &own.rule);
    own.or_else(|| restriction_around(stored, url)).filter(|rule| rule.restricts())
}

/// A restricting rule that returns with a rollback or a restore, with the restrictions that its URL had last. If those
/// are from a route above it, they replace only restrictions of the same kind. It inherits the rest, and keeps its own.
pub fn with_last_restrictions(stored: &StoredRules, url: &str, rule: &Rule) -> Rule {
    let Some(last) = last_restriction(stored, url).filter(|_| rule.restricts()) else {
        return rule.clone();
    };
    if stored.contains_key(url) {
        return rule.restricted_like(last);
    }
    let mut rule = rule.clone();
    rule.basic_auth = rule.basic_auth.take().map(|own| last.basic_auth.clone().unwrap_or(own));
    if rule.forward_auth.is_some() && last.forward_auth.is_some() {
        rule.forward_auth.clone_from(&last.forward_auth);
        rule.trusted_proxies.clone_from(&last.trusted_proxies);
    }
    if !rule.allow.is_empty() && !last.allow.is_empty() {
        rule.allow.clone_from(&last.allow);
        rule.trusted_proxies.clone_from(&last.trusted_proxies);
    }
    rule
}

/// A rule that returns with a rollback or a restore. Below a stored restriction, it lifts only what its URL lifted last.
pub fn without_earlier_lifts(stored: &StoredRules, url: &str, rule: &Rule) -> Rule {
    let covers = |other: &str| {
        let both = Address::of_url(other).zip(Address::of_url(url));
        both.is_some_and(|(above, own)| {
            other != url && above.covers(&Address { is_tls: above.is_tls, ..own })
        })
    };
    let mut rule = rule.clone();
    if stored.iter().any(|(other, own)| own.rule.restricts() && covers(other)) {
        let last = stored.get(url).map(|own| &own.rule.lifts);
        rule.lifts.retain(|kind| last.is_some_and(|lifts| lifts.contains(kind)));
    }
    rule
}

/// Tells of a restriction that an address does not set itself.
fn inheritance(address: Address<'_>, source: Inherited, service: &str) -> String {
    match source {
        Inherited::FromAbove => format!(
            "{address} inherits the restrictions of the routes above it; to lift one, set it to \
             false on this route"
        ),
        Inherited::FromService => format!(
            "{address} inherits the restrictions of service {service}; to open it, give it a route \
             in the file"
        ),
    }
}

fn differences(before: &Sites<'_>, after: &Sites<'_>, authority: &Authority) -> Vec<String> {
    let (old, new) = (before.in_force(), after.in_force());
    let stored = before.stored().keys().filter_map(|url| Address::of_url(url));
    let addresses = BTreeSet::from_iter(old.0.keys().chain(new.0.keys()).copied().chain(stored));
    let mut warnings = Vec::new();
    for address in addresses {
        let was = restriction(before, &old, address);
        let Some((_, target)) = new.find(address) else { continue };
        let service = after.name_of(target.service).map_or("", Name::as_str);
        let was_closed = old.0.get(&address).is_some_and(|own| own.rule == Err(Closed::NoService));
        let asked = target.rule.as_ref().ok().and_then(|rule| rule.forward_auth.as_ref());
        if let Some(asked) = asked.map(|asked| &asked.service)
            && before.service_named(asked).is_some()
            && after.service_named(asked).is_none()
        {
            warnings.push(format!(
                "{address} is closed from now on, because its 'forward-auth' asks service {asked}"
            ));
        }
        let inherited_before = old.0.get(&address).and_then(|own| own.inherited);
        if let Some(source) = new.0.get(&address).and_then(|own| own.inherited)
            && inherited_before.is_none()
            && target.rule.is_ok()
        {
            warnings.push(inheritance(address, source, service));
        }
        let was_served = old.0.get(&address).is_some_and(|own| own.rule.is_ok());
        match (&target.rule, was) {
            (Err(why @ Closed::NoCertificate), _) if was_served => {
                warnings.push(format!("{address} is closed from now on, because {why}"));
            }
            (Ok(rule), Some(_)) if rule.is_open() => warnings.push(format!(
                "{address} is no longer restricted: every client reaches service {service} there"
            )),
            (Ok(rule), Some(was)) if rule.restricts() => {
                let lost = lost_checks(&was, rule).into_iter();
                warnings.extend(lost.map(|what| format!("{address} no longer {what}")));
            }
            (Err(Closed::NoService), _) if !was_closed && new.0.contains_key(&address) => {
                warnings.push(format!(
                    "{address} stays closed, because {}; to give it to the host's other routes: \
                     flocker route rm {address}",
                    Closed::NoService
                ));
            }
            _ => {}
        }
    }
    if matches!(authority, Authority::GoingBack) {
        let kept = after.guarded_by_stored().into_iter().filter(|url| {
            let target = Address::of_url(url).and_then(|address| new.0.get(&address));
            target.is_some_and(|target| target.rule.is_ok())
        });
        warnings
            .extend(kept.map(|url| format!("{url} keeps its access rules; deploy to change them")));
    }
    if !matches!(authority, Authority::Removal) {
        warnings
            .extend(unserved(&old, &new).iter().map(|host| format!("{host} is no longer served")));
    }
    warnings
}

/// The restriction that an address has, also while no service is behind it.
fn restriction<'s>(
    sites: &Sites<'_>,
    in_force: &InForce<'s>,
    address: Address<'s>,
) -> Option<Rule> {
    let rule = in_force.find(address).and_then(|(_, target)| target.rule.as_ref().ok());
    let stored = || last_restriction(sites.stored(), &address.to_string());
    rule.or_else(stored).filter(|rule| rule.restricts()).cloned()
}

/// The ways in which a restriction admits more clients than the one that it replaces.
fn lost_checks(old: &Rule, new: &Rule) -> Vec<&'static str> {
    let is_wider = new.allow.is_empty() || new.allow.iter().any(|own| !old.allow.contains(own));
    let all = [
        (old.basic_auth.is_some() && new.basic_auth.is_none(), "needs a password"),
        (old.forward_auth.is_some() && new.forward_auth.is_none(), "asks another service"),
        (!old.allow.is_empty() && is_wider, "admits only the addresses that it did"),
    ];
    all.into_iter().filter_map(|(is_lost, what)| is_lost.then_some(what)).collect()
}

/// The hosts that lose their front page, or their last path.
fn unserved<'s>(old: &InForce<'s>, new: &InForce<'s>) -> BTreeSet<&'s str> {
    let has_root = |all: &InForce<'s>, host| {
        [false, true]
            .into_iter()
            .any(|is_tls| all.find(Address { host, is_tls, path: "" }).is_some())
    };
    let served = BTreeSet::from_iter(new.0.keys().map(|address| address.host));
    let hosts = old.0.keys().map(|address| address.host);
    hosts
        .filter(|host| !has_root(new, host) && (has_root(old, host) || !served.contains(host)))
        .collect()
}
