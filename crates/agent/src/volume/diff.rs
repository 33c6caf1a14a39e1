//! Finds the volumes that differ between two versions of the map or of a replication table. Pure.
//! Unchanged records are compared by pointer.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::VolumeId;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

/// The volumes whose record, placement, service or routes are not as before; `None` if a node's record is not, which
/// may concern any volume.
pub(crate) fn of_maps(old: &MapView, new: &MapView) -> Option<BTreeSet<VolumeId>> {
    let nodes = |view: &MapView| view.nodes().map(Arc::as_ptr).collect::<Vec<_>>();
    if nodes(old) != nodes(new) {
        return None;
    }
    let volumes = |view| MapView::volumes(view).map(|v| (v.spec.id, v));
    let mut changed = differing(volumes(old), volumes(new), Arc::ptr_eq);
    let placements = |view| MapView::placements(view).map(|p| (p.volume, p));
    changed.extend(differing(placements(old), placements(new), Arc::ptr_eq));
    let services = |view| MapView::services(view).map(|s| (s.spec.id, s));
    for service in differing(services(old), services(new), Arc::ptr_eq) {
        let of = [old.service(&service), new.service(&service)];
        changed.extend(of.into_iter().flatten().filter_map(|s| s.spec.volume_id()));
    }
    let progress = |view| MapView::progress_records(view).map(|it| (it.spec.service, it));
    let progressed = differing(progress(old), progress(new), Arc::ptr_eq);
    if !progressed.is_empty() {
        let services = new.services().map(|it| &it.spec);
        let affected = services
            .filter(|it| progressed.contains(&it.id) || !it.options().depends_on.is_empty());
        changed.extend(affected.filter_map(ServiceSpec::volume_id));
    }
    let secrets = |view| MapView::secrets(view).map(|s| (&s.spec.name, s));
    let secrets = differing(secrets(old), secrets(new), Arc::ptr_eq);
    if !secrets.is_empty() {
        let reads = |s: &ServiceSpec| s.secrets.iter().any(|it| secrets.contains(&it.secret));
        let readers = new.services().map(|s| &s.spec).filter(|s| reads(s));
        changed.extend(readers.filter_map(ServiceSpec::volume_id));
    }
    let routes = |view| MapView::routes(view).map(|r| (&r.spec.key, r));
    for key in differing(routes(old), routes(new), Arc::ptr_eq) {
        for route in [old.route(key), new.route(key)].into_iter().flatten() {
            let of = route.spec.service;
            let service = new.service(&of).or_else(|| old.service(&of));
            changed.extend(service.and_then(|s| s.spec.volume_id()));
        }
    }
    Some(changed)
}

/// The volumes that two tables differ in.
pub(crate) fn of_tables<T: PartialEq>(
    old: &Arc<BTreeMap<VolumeId, T>>,
    new: &Arc<BTreeMap<VolumeId, T>>,
) -> BTreeSet<VolumeId> {
    if Arc::ptr_eq(old, new) {
        return BTreeSet::new();
    }
    differing(rows(old), rows(new), |a, b| a == b)
}

fn rows<T>(table: &BTreeMap<VolumeId, T>) -> impl Iterator<Item = (VolumeId, &T)> {
    table.iter().map(|(volume, row)| (*volume, row))
}

/// The ids that only one side has, or whose values are not the same. Both come in the order of their ids.
fn differing<I: Ord + Copy, T: Copy>(
    old: impl Iterator<Item = (I, T)>,
    new: impl Iterator<Item = (I, T)>,
    same: impl Fn(T, T) -> bool,
) -> BTreeSet<I> {
    let (mut old, mut new) = (old.peekable(), new.peekable());
    let mut differ = BTreeSet::new();
    loop {
        let order = match (old.peek(), new.peek()) {
            (None, None) => return differ,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((a, _)), Some((b, _))) => a.cmp(b),
        };
        let before = if order == Ordering::Greater { None } else { old.next() };
        let after = if order == Ordering::Less { None } else { new.next() };
        match (before, after) {
            (Some((_, a)), Some((_, b))) if same(a, b) => {}
            (Some((id, _)), _) | (None, Some((id, _))) => drop(differ.insert(id)),
            (None, None) => return differ,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_differs_is_found_whatever_is_missing_on_either_side(
            old: BTreeMap<u8, u8>, new: BTreeMap<u8, u8>,
        ) {
            let rows = |table: &BTreeMap<u8, u8>| table.clone().into_iter();
            let found = differing(rows(&old), rows(&new), |a, b| a == b);
            let all: BTreeSet<u8> = old.keys().chain(new.keys()).copied().collect();
            let wanted: BTreeSet<u8> =
                all.into_iter().filter(|id| old.get(id) != new.get(id)).collect();
            prop_assert_eq!(found, wanted);
        }
    }
}
