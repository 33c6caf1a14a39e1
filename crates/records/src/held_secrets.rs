//! The values that a service's previous definition keeps while its update waits. Pure.
//!
//! A release changes its secrets first, because its jobs need them. A held value belongs to one revision, so the
//! new definition never reads it. It ends when the secret changes otherwise, or that revision is deployed again.

use std::borrow::Cow;
use std::collections::BTreeMap;

use flocker_gossip::map::{Annotation, MapView};
use flocker_model::{SecretName, SecretSpec, ServiceSpec};

use crate::annotations::HELD_SECRET;
use crate::lifecycle::{effective, revision, revision_in};

/// The sealed value that is held for this definition.
pub fn held(view: &MapView, service: &ServiceSpec, name: &SecretName) -> Option<Vec<u8>> {
    let (reader, sealed) = HELD_SECRET.readable(view, &(service.id, name.clone()))?;
    (reader == revision_in(view, service)).then_some(sealed)
}

/// The sealed value that this definition reads. `None` if there is no such secret.
pub fn sealed<'a>(
    view: &'a MapView,
    service: &ServiceSpec,
    name: &SecretName,
) -> Option<Cow<'a, [u8]>> {
    let present = view.secret(name)?.spec.sealed.as_slice();
    Some(held(view, service, name).map_or(Cow::Borrowed(present), Cow::Owned))
}

/// The changes to make together with these new values. Each service comes with its present and its next definition.
pub fn for_update(
    view: &MapView,
    secrets: &[SecretSpec],
    services: &[(&ServiceSpec, &ServiceSpec)],
) -> Vec<Annotation> {
    let is_changed = |name: &SecretName| secrets.iter().any(|secret| secret.name == *name);
    let mut changes = BTreeMap::new();
    for (key, (reader, _)) in HELD_SECRET.all(view) {
        let returns = services.iter().any(|(_, new)| new.id == key.0 && revision(new) == reader);
        if returns || is_changed(&key.1) {
            let removal = HELD_SECRET.remove(&key);
            changes.insert(key, removal);
        }
    }
    for (old, new) in services.iter().filter(|(_, new)| !new.options().depends_on.is_empty()) {
        let running = effective(view, old);
        let reader = revision(&running);
        if reader == revision(new) {
            continue;
        }
        for used in running.secrets.iter().filter(|used| is_changed(&used.secret)) {
            let Some(value) = sealed(view, &running, &used.secret) else { continue };
            let key = (running.id, used.secret.clone());
            let change = HELD_SECRET.set(&key, &(reader, value.into_owned()));
            changes.insert(key, change);
        }
    }
    changes.into_values().collect()
}

/// The changes that keep a definition's values through its restart, which gives it another revision.
pub fn for_restart(view: &MapView, old: &ServiceSpec, new: &ServiceSpec) -> Vec<Annotation> {
    let pass_on = |name: &SecretName| {
        let value = held(view, old, name)?;
        Some(HELD_SECRET.set(&(old.id, name.clone()), &(revision(new), value)))
    };
    old.secrets.iter().filter_map(|used| pass_on(&used.secret)).collect()
}

/// The changes that forget all held values of a secret.
pub fn forget(view: &MapView, name: &SecretName) -> Vec<Annotation> {
    let keys = HELD_SECRET.keys(view).filter(|(_, own)| own == name);
    keys.map(|key| HELD_SECRET.remove(&key)).collect()
}
