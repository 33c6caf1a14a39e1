//! The values that a service's secrets had in its earlier revisions, as annotations in the map. Pure.
//!
//! A value is saved, still sealed, under the number of the last revision that had it.

use std::collections::BTreeMap;

use flocker_base::{ServiceId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{Revision, SecretName, SecretSpec};

use crate::annotations::SECRET;

/// A saved value.
#[derive(Clone, Debug)]
pub struct Saved {
    pub service: ServiceId,
    pub revision: u32,
    pub name: SecretName,
    sealed: Vec<u8>,
}

impl Saved {
    pub fn removal(&self) -> Annotation {
        SECRET.remove(&(self.service, (self.revision, self.name.clone())))
    }
}

pub fn all(view: &MapView) -> impl Iterator<Item = Saved> {
    let all = SECRET.all(view);
    all.map(|((service, (revision, name)), sealed)| Saved { service, revision, name, sealed })
}

pub fn of(view: &MapView, service: ServiceId) -> impl Iterator<Item = Saved> {
    SECRET.under(view, &service).filter_map(move |((revision, name), sealed)| {
        Some(Saved { service, revision, name, sealed: sealed? })
    })
}

/// The change that saves a secret's present value for a revision, unless that has one.
pub fn save(
    view: &MapView,
    service: ServiceId,
    revision: u32,
    name: &SecretName,
) -> Option<Annotation> {
    let key = (service, (revision, name.clone()));
    let secret = view.secret(name).filter(|_| !SECRET.contains(view, &key))?;
    Some(SECRET.set(&key, &secret.spec.sealed))
}

/// The secrets that a revision read with other values than they have now, with those values.
pub fn to_restore(view: &MapView, revision: &Revision, now: WallTime) -> Vec<SecretSpec> {
    let reads = |name: &SecretName| revision.spec.secrets.iter().any(|used| used.secret == *name);
    let mut saved: Vec<_> = of(view, revision.spec.id)
        .filter(|saved| saved.revision >= revision.number && reads(&saved.name))
        .collect();
    // The oldest value comes last, and wins.
    saved.sort_by_key(|saved| std::cmp::Reverse(saved.revision));
    let values: BTreeMap<_, _> =
        saved.into_iter().map(|saved| (saved.name, saved.sealed)).collect();
    let differs = |(name, sealed): &(SecretName, Vec<u8>)| {
        view.secret(name).is_some_and(|secret| secret.spec.sealed != *sealed)
    };
    let values = values.into_iter().filter(differs);
    values.map(|(name, sealed)| SecretSpec { name, sealed, changed: now }).collect()
}
