//! The values that a service's secrets had in its earlier revisions, as annotations in the map. Pure.
//!
//! A value is saved, still sealed, under the number of the last revision that had it.

use std::collections::BTreeMap;

use flocker_base::{ServiceId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::{Revision, SecretName, SecretSpec};

const PREFIX: &str = "secret/";

/// A saved value.
#[derive(Clone, Debug)]
pub(crate) struct Saved<'a> {
    pub(crate) service: ServiceId,
    pub(crate) revision: u32,
    pub(crate) name: SecretName,
    sealed: &'a [u8],
}

fn key(service: ServiceId, revision: u32, name: &SecretName) -> String {
    format!("{PREFIX}{service}/{revision}/{name}")
}

impl Saved<'_> {
    pub(crate) fn removal(&self) -> Annotation {
        Annotation::remove(key(self.service, self.revision, &self.name))
    }
}

fn parse<'a>(service: ServiceId, rest: &str, sealed: &'a [u8]) -> Option<Saved<'a>> {
    let (revision, name) = rest.split_once('/')?;
    Some(Saved { service, revision: revision.parse().ok()?, name: name.parse().ok()?, sealed })
}

pub(crate) fn all(view: &MapView) -> impl Iterator<Item = Saved<'_>> {
    view.annotations(PREFIX.to_owned()).filter_map(|(key, sealed)| {
        let (service, rest) = key.split_once('/')?;
        parse(service.parse().ok()?, rest, sealed)
    })
}

pub(crate) fn of(view: &MapView, service: ServiceId) -> impl Iterator<Item = Saved<'_>> {
    let own = view.annotations(format!("{PREFIX}{service}/"));
    own.filter_map(move |(key, sealed)| parse(service, key, sealed))
}

/// The change that saves a secret's present value for a revision, unless that has one.
pub(crate) fn save(
    view: &MapView,
    service: ServiceId,
    revision: u32,
    name: &SecretName,
) -> Option<Annotation> {
    let (key, sealed) = (key(service, revision, name), &view.secret(name)?.spec.sealed);
    view.annotation(&key).is_none().then(|| Annotation::set(key, sealed.clone()))
}

/// The secrets that a revision read with other values than they have now, with those values.
pub(crate) fn to_restore(view: &MapView, revision: &Revision, now: WallTime) -> Vec<SecretSpec> {
    let reads = |name: &SecretName| revision.spec.secrets.iter().any(|used| used.secret == *name);
    let mut saved: Vec<_> = of(view, revision.spec.id)
        .filter(|saved| saved.revision >= revision.number && reads(&saved.name))
        .collect();
    // The oldest value comes last, and wins.
    saved.sort_by_key(|saved| std::cmp::Reverse(saved.revision));
    let values: BTreeMap<_, _> =
        saved.into_iter().map(|saved| (saved.name, saved.sealed)).collect();
    let differs = |(name, sealed): &(SecretName, &[u8])| {
        view.secret(name).is_some_and(|secret| secret.spec.sealed != *sealed)
    };
    let values = values.into_iter().filter(differs);
    values
        .map(|(name, sealed)| SecretSpec { name, sealed: sealed.to_vec(), changed: now })
        .collect()
}
