//! Chooses the nodes that run a stateless service's instances. Pure: every node computes the same
//! answer, and few instances move when a node joins or leaves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use flocker_base::{Name, ServiceId, StoreId};

/// A node that takes instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Site {
    pub(crate) store: StoreId,
    pub(crate) region: Name,
    pub(crate) zone: Option<Name>,
    /// Whether containers can run there.
    pub(crate) docker: bool,
    /// Services that it cannot run at the moment.
    pub(crate) unable: Vec<ServiceId>,
}

/// How many instances each node runs: no node a second one before all have one, then as even as can be over
/// regions, then over zones. Among equals the node with the highest weight for this service goes first
/// (rendezvous hashing, Thaler and Ravishankar 1998).
pub(crate) fn spread(
    service: ServiceId,
    instances: u16,
    contained: bool,
    sites: &[Site],
) -> BTreeMap<StoreId, u16> {
    let able = |site: &&Site| (site.docker || !contained) && !site.unable.contains(&service);
    let able: Vec<_> =
        sites.iter().filter(able).map(|s| (Reverse(weight(service, s.store)), s)).collect();
    let mut chosen = BTreeMap::new();
    let mut regions: HashMap<&Name, u16> = HashMap::new();
    let mut zones: HashMap<(&Name, &Name), u16> = HashMap::new();
    for _ in 0..instances {
        let next = able.iter().min_by_key(|(weight, site)| {
            let here = chosen.get(&site.store).copied().unwrap_or(0);
            let in_region = regions.get(&site.region).copied().unwrap_or(0);
            let zone = site.zone.as_ref().and_then(|zone| zones.get(&(&site.region, zone)));
            (here, in_region, zone.copied().unwrap_or(0), *weight, site.store)
        });
        let Some((_, site)) = next else { break };
        *chosen.entry(site.store).or_default() += 1;
        *regions.entry(&site.region).or_default() += 1;
        if let Some(zone) = &site.zone {
            *zones.entry((&site.region, zone)).or_default() += 1;
        }
    }
    chosen
}

fn weight(service: ServiceId, store: StoreId) -> u64 {
    let both = [*service.as_bytes(), *store.as_bytes()].concat();
    let hash = blake3::hash(&both);
    number_of(&hash)
}

/// A hash as a number, for what only has to be told apart.
pub(crate) fn number_of(hash: &blake3::Hash) -> u64 {
    hash.as_bytes().iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn site(number: u8, region: &str, zone: &str) -> Site {
        let (store, zone) = (StoreId::from_bytes([number; 16]), Some(name(zone)));
        Site { store, region: name(region), zone, docker: number != 1, unable: Vec::new() }
    }

    fn service(number: u8) -> ServiceId {
        ServiceId::from_bytes([number; 16])
    }

    fn count(chosen: &BTreeMap<StoreId, u16>, sites: &[Site], of: impl Fn(&Site) -> bool) -> u16 {
        sites.iter().filter(|s| of(s)).filter_map(|s| chosen.get(&s.store)).sum()
    }

    #[test]
    fn instances_are_apart_as_far_as_there_are_regions_zones_and_machines() {
        let sites = [
            site(1, "eu", "a"),
            site(2, "eu", "a"),
            site(3, "eu", "b"),
            site(4, "eu", "b"),
            site(5, "us", "a"),
        ];
        for number in 0..50 {
            let two = spread(service(number), 2, false, &sites);
            assert_eq!(count(&two, &sites, |s| s.region == name("us")), 1);
            let three = spread(service(number), 3, false, &sites);
            for zone in ["a", "b"] {
                let there = |s: &Site| s.region == name("eu") && s.zone == Some(name(zone));
                assert_eq!(count(&three, &sites, there), 1);
            }
            let seven = spread(service(number), 7, false, &sites);
            assert!(seven.len() == 5 && seven.values().all(|n| *n <= 2), "{seven:?}");
        }
        assert!(spread(service(1), 3, false, &[]).is_empty());
    }

    #[test]
    fn who_cannot_run_it_is_left_out() {
        let mut sites = [site(1, "eu", "a"), site(2, "eu", "a"), site(3, "eu", "a")];
        sites[1].unable.push(service(9));
        let chosen = spread(service(9), 3, true, &sites);
        assert_eq!(chosen, [(sites[2].store, 3)].into());
    }

    proptest! {
        #[test]
        fn a_node_that_goes_takes_few_instances_of_others_along(
            regions in prop::collection::vec(0u8..3, 2..12),
            number in any::<u8>(), instances in 1u16..20, gone in any::<prop::sample::Index>(),
        ) {
            let region = |r: &u8| ["a", "b", "c"][usize::from(*r)];
            let sites: Vec<_> = (1u8..).zip(&regions).map(|(n, r)| site(n, region(r), "z")).collect();
            let before = spread(service(number), instances, false, &sites);
            prop_assert_eq!(before.values().sum::<u16>(), instances);
            let mut left = sites.clone();
            let gone = left.remove(gone.index(sites.len())).store;
            let after = spread(service(number), instances, false, &left);
            let lost = before.get(&gone).copied().unwrap_or(0);
            let ended: u16 = before
                .iter()
                .filter(|(store, _)| **store != gone)
                .map(|(store, n)| n.saturating_sub(after.get(store).copied().unwrap_or(0)))
                .sum();
            prop_assert!(lost > 0 || before == after, "a node that ran none is not missed");
            prop_assert!(ended <= lost, "{ended} end elsewhere for {lost} that are lost");
        }
    }
}
