//! Which restrictions a route has from the routes above it. Pure.
//!
//! Each of `basic-auth`, `allow` and `forward-auth` comes from the nearest route that sets it, whichever service or
//! project that has. A route below one whose rule is unknown has no known rule either.

use std::collections::BTreeMap;
use std::iter::successors;

use flocker_base::Name;
use flocker_manifest::route::rules::{Address, Rule};

/// A route, or a restriction that has outlived one.
pub(crate) struct Declared<'a> {
    pub(crate) service: Option<&'a Name>,
    pub(crate) project: Option<&'a Name>,
    /// `None` if it cannot be read.
    pub(crate) rule: Option<Rule>,
}

/// What each address says for itself.
pub(crate) struct Hierarchy<'a>(pub(crate) BTreeMap<Address<'a>, Declared<'a>>);

impl<'a> Hierarchy<'a> {
    /// The rule of an address, with the restrictions that it inherits.
    pub(crate) fn in_effect(&self, address: Address<'a>) -> Option<Rule> {
        let own = self.0.get(&address)?;
        let mut rule = own.rule.clone()?;
        let lifts = rule.lifts.clone();
        for ancestor in successors(self.above(address), |at| self.above(*at)) {
            let source = self.0.get(&ancestor)?;
            let mut above = source.rule.clone()?;
            // The login pages must be reachable before the login.
            if source.service != own.service {
                above.forward_auth.take_if(|asked| Some(&asked.service) == own.service);
            }
            if let Some(asked) = &mut above.forward_auth
                && asked.project.is_none()
                && source.project != own.project
            {
                asked.project = source.project.cloned();
            }
            rule = rule.below(&above);
        }
        rule.lifts = lifts;
        Some(rule)
    }

    /// The route that an address inherits from. The other scheme counts if its own has only redirects above it. A
    /// redirect ignores the other scheme, so that it asks for no password over plain HTTP.
    fn above(&self, address: Address<'a>) -> Option<Address<'a>> {
        let only_redirects = |at: Address<'a>| {
            let rule = self.0.get(&at).and_then(|own| own.rule.as_ref());
            rule.is_some_and(|rule| rule.redirect.is_some() && !rule.restricts())
        };
        let nearest = self.nearest(address, address.is_tls);
        let mut ancestors = successors(nearest, |at| self.nearest(*at, at.is_tls));
        if only_redirects(address) || !ancestors.all(only_redirects) {
            return nearest;
        }
        self.nearest(address, !address.is_tls).or(nearest)
    }

    /// Under one scheme, the longest shorter path of the host, or else the longest matching path of its wildcard.
    fn nearest(&self, address: Address<'a>, is_tls: bool) -> Option<Address<'a>> {
        // Wildcards sort before all names.
        let mut wildcards = self.0.keys().take_while(|own| own.host.starts_with('*'));
        let wildcard = wildcards.find(|own| own.is_wildcard_of(address.host)).map(|own| own.host);
        let on = |host: &'a str| {
            let paths = successors(Some(address.path), |path| Some(path.rsplit_once('/')?.0));
            paths.map(move |path| Address { host, is_tls, path })
        };
        let mut candidates = on(address.host).skip(1).chain(wildcard.into_iter().flat_map(on));
        candidates.find(|candidate| self.0.contains_key(candidate))
    }
}
