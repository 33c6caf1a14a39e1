//! Chooses the nodes that run a stateless service's instances. Pure: every node computes the same
//! answer, and few instances move when a node joins or leaves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use flocker_base::{Name, ServiceId, StoreId};
use flocker_model::{Availability, ServiceSpec};

use crate::colocation::{Colocation, count};
use crate::eligibility::{Host, Needs, Role, Tier, score, tier};

/// A node that takes instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    pub host: Host,
    /// Services that keep failing there. It gets only the instances that no other node can take.
    pub unable: Vec<ServiceId>,
    /// The instances that it runs. Needed only if it is cordoned, or the service has constraints or follows volumes.
    pub runs: BTreeMap<ServiceId, u16>,
    /// The containers that stay unless the node is drained: its Docker is silent, or a move would cost something.
    pub anchored: BTreeMap<ServiceId, u16>,
}

impl Site {
    pub const fn new(host: Host) -> Self {
        Self { host, unable: Vec::new(), runs: BTreeMap::new(), anchored: BTreeMap::new() }
    }
}

/// A cordoned node keeps the instances that it runs. So does one that no longer matches a constraint,
/// if they have nowhere to go.
fn instance_tier(service: ServiceId, site: &Site, host: &Host, needs: &Needs) -> Option<Tier> {
    let keeps = needs.siblings_on(host) < site.runs.get(&service).copied().unwrap_or(0);
    match tier(host, needs, Role::Service) {
        Tier::Marked(Availability::Cordoned) if keeps => Some(Tier::Eligible),
        Tier::Mismatched(_) => keeps.then_some(Tier::Mismatched(Availability::Active)),
        Tier::Unable => None,
        tier => Some(tier),
    }
}

/// How many instances each node runs. A global service runs once on every node that meets its
/// constraints, marked or not.
pub fn shares(service: &ServiceSpec, needs: Needs, sites: &[Site]) -> BTreeMap<StoreId, u16> {
    if !service.options().global {
        return spread(service.id, service.instances, needs, sites);
    }
    let hosts = sites
        .iter()
        .filter(|site| site.host.candidate.docker || site.anchored.contains_key(&service.id))
        .map(|site| &site.host);
    hosts.filter(|it| it.can_run(&needs.rules).is_ok()).map(|it| (it.store(), 1)).collect()
}

/// Spreads instances by [`score`], then as evenly as possible over regions, then over zones. A single one
/// stays with its project. Among equals
/// the node with the highest weight for this service goes first (rendezvous hashing, Thaler and
/// Ravishankar 1998).
pub fn spread(
    service: ServiceId,
    instances: u16,
    mut needs: Needs,
    sites: &[Site],
) -> BTreeMap<StoreId, u16> {
    let mut able: Vec<_> = sites
        .iter()
        .map(|it| (Reverse(weight(service.as_bytes(), it.host.store())), it, it.host.clone()))
        .collect();
    let mut chosen = BTreeMap::new();
    let mut regions: HashMap<&Name, u16> = HashMap::new();
    let mut zones: HashMap<(&Name, &Name), u16> = HashMap::new();
    for _ in 0..instances {
        let ranked = able.iter().enumerate().filter_map(|(index, (weight, site, host))| {
            let is_anchored =
                site.anchored.get(&service).is_some_and(|count| needs.siblings_on(host) < *count)
                    && host.availability < Availability::Drained
                    && host.can_run(&needs.rules).is_ok()
                    && needs.rules.max_per_node.is_none_or(|most| needs.siblings_on(host) < most);
            let tier = if is_anchored {
                Tier::Eligible
            } else {
                instance_tier(service, site, host, &needs)?
            };
            let node = &host.candidate;
            let in_region = regions.get(&node.region).copied().unwrap_or(0);
            let zone = node.zone.as_ref().and_then(|zone| zones.get(&(&node.region, zone)));
            // A cordoned node keeps its instances, whatever joins the cluster.
            let is_new = !is_anchored && (tier != Tier::Eligible || host.availability.is_active());
            let closeness = needs
                .project
                .as_ref()
                .map(|project| closeness(service, site, project, needs.successor));
            let place = (closeness, in_region, zone.copied().unwrap_or(0), *weight, node.store);
            Some((site.unable.contains(&service), is_new, tier, score(host, &needs), place, index))
        });
        let Some((.., index)) = ranked.min() else { break };
        let (_, site, host) = &mut able[index];
        let node = &site.host.candidate;
        needs.add_sibling(host);
        host.reserved = host.reserved.plus(needs.rules.reserves);
        *chosen.entry(node.store).or_default() += 1;
        *regions.entry(&node.region).or_default() += 1;
        if let Some(zone) = &node.zone {
            *zones.entry((&node.region, zone)).or_default() += 1;
        }
    }
    chosen
}

/// How well a node keeps a single instance with its project; less is better. It runs beside the volumes. While
/// their node cannot take it, it starts on their successor, and stays wherever it has started until they arrive.
/// A project without volumes gathers round the instances that cannot move, or on the node that its name picks.
fn closeness(
    service: ServiceId,
    site: &Site,
    project: &Colocation,
    successor: Option<StoreId>,
) -> impl Ord + use<> {
    let node = site.host.store();
    let attraction = (
        count(&project.masters, node),
        project.anchor().is_some_and(|(_, master)| master == node),
        site.runs.contains_key(&service),
        successor == Some(node),
        project.followers.iter().any(|other| site.anchored.contains_key(other)),
    );
    (
        Reverse(attraction),
        site.host.mismatches(&project.rules),
        weight(project.name.as_str().as_bytes(), node),
    )
}

/// A node's weight for the service, volume or project with this id.
pub(crate) fn weight(id: &[u8], store: StoreId) -> u64 {
    let both = [id, &store.as_bytes()[..]].concat();
    let hash = blake3::hash(&both);
    number_of(&hash)
}

/// A hash as a number, for what only has to be told apart.
pub fn number_of(hash: &blake3::Hash) -> u64 {
    hash.as_bytes().iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::testing::{host, labelled, rules};

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn site(number: u8, region: &str, zone: &str) -> Site {
        let mut host = host(number, region);
        (host.candidate.zone, host.candidate.docker) = (Some(name(zone)), number != 1);
        Site::new(host)
    }

    fn plain(container: bool) -> Needs {
        Needs::new(rules(json!({})), container)
    }

    /// The instances on each of the sites.
    fn counts(instances: u16, wanted: serde_json::Value, sites: &[Site]) -> Vec<u16> {
        let chosen = spread(service(1), instances, Needs::new(rules(wanted), false), sites);
        sites.iter().map(|it| chosen.get(&it.host.store()).copied().unwrap_or(0)).collect()
    }

    #[test]
    fn an_anchored_instance_stays_until_its_node_is_drained() {
        let service = ServiceId::from_bytes([9; 16]);
        for home in 0..2 {
            let mut sites = [site(1, "eu", "a"), site(2, "eu", "a")];
            sites[home].anchored.insert(service, 1);
            let at_home = |count, sites: &[Site]| {
                let needs = Needs::default();
                spread(service, count, needs, sites).get(&sites[home].host.store()).copied()
            };
            assert_eq!([at_home(1, &sites), at_home(2, &sites)], [Some(1); 2]);
            sites[home].host.availability = Availability::Drained;
            assert_eq!(at_home(1, &sites), None);
        }
    }

    #[test]
    fn anchored_instances_stay_together_unless_a_rule_forbids_it() {
        let mut sites = [1, 2, 3].map(|it| Site::new(host(it, "eu")));
        sites[0].anchored.insert(service(1), 3);
        assert_eq!(counts(3, json!({}), &sites), [3, 0, 0]);
        assert_eq!(counts(3, json!({"max_per_node": 1}), &sites), [1, 1, 1]);
    }

    #[test]
    fn a_cordoned_node_keeps_its_instances_and_a_drained_one_is_the_last_resort() {
        let mut sites = [1, 2, 3].map(|it| Site::new(host(it, "eu")));
        sites[0].host.availability = Availability::Drained;
        sites[1].host.availability = Availability::Cordoned;
        sites[1].runs.insert(service(1), 1);
        assert_eq!(counts(1, json!({}), &sites), [0, 1, 0]);
        assert_eq!(counts(4, json!({}), &sites), [0, 1, 3]);
        assert_eq!(counts(4, json!({}), &sites[..2]), [0, 4]);
        assert_eq!(counts(4, json!({}), &sites[..1]), [4]);
    }

    #[test]
    fn rules_decide_where_instances_go_and_stop_none_that_has_no_other_place() {
        let rack = |(number, rack)| Site::new(labelled(host(number, "eu"), "rack", rack));
        let mut sites = [(1, "a"), (2, "a"), (3, "b")].map(rack);
        assert_eq!(counts(2, json!({"spread": ["node.labels.rack"]}), &sites)[2], 1);
        assert_eq!(counts(2, json!({"prefer": ["node.labels.rack == a"]}), &sites), [1, 1, 0]);
        let in_b = json!({"constraints": ["node.labels.rack == b"], "max_per_node": 2});
        assert_eq!(counts(3, in_b.clone(), &sites), [0, 0, 2]);
        sites[0].runs.insert(service(1), 1);
        assert_eq!(counts(3, in_b.clone(), &sites), [1, 0, 2]);
        assert_eq!(counts(2, in_b, &sites), [0, 0, 2]);
        sites[0].host.reserved.cpu_milli = 3500;
        assert_eq!(counts(4, json!({"reserves": {"cpu_milli": 1000}}), &sites), [0, 2, 2]);
    }

    fn service(number: u8) -> ServiceId {
        ServiceId::from_bytes([number; 16])
    }

    fn count(chosen: &BTreeMap<StoreId, u16>, sites: &[Site], of: impl Fn(&Site) -> bool) -> u16 {
        sites.iter().filter(|s| of(s)).filter_map(|s| chosen.get(&s.host.store())).sum()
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
            let two = spread(service(number), 2, plain(false), &sites);
            assert_eq!(count(&two, &sites, |s| s.host.candidate.region == name("us")), 1);
            let three = spread(service(number), 3, plain(false), &sites);
            for zone in ["a", "b"] {
                let there = |s: &Site| {
                    s.host.candidate.region == name("eu")
                        && s.host.candidate.zone == Some(name(zone))
                };
                assert_eq!(count(&three, &sites, there), 1);
            }
            let seven = spread(service(number), 7, plain(false), &sites);
            assert!(seven.len() == 5 && seven.values().all(|n| *n <= 2), "{seven:?}");
        }
        assert!(spread(service(1), 3, plain(false), &[]).is_empty());
    }

    #[test]
    fn who_cannot_run_it_is_left_out() {
        let mut sites = [site(1, "eu", "a"), site(2, "eu", "a"), site(3, "eu", "a")];
        sites[1].unable.push(service(9));
        let chosen = spread(service(9), 3, plain(true), &sites);
        assert_eq!(chosen, [(sites[2].host.store(), 3)].into());
    }

    #[test]
    fn the_only_possible_node_keeps_trying() {
        // The first has no Docker.
        let mut sites = [site(1, "eu", "a"), site(2, "eu", "a"), site(3, "eu", "a")];
        sites[1].unable.push(service(1));
        let chosen = spread(service(1), 2, plain(true), &sites[..2]);
        assert_eq!(chosen, [(sites[1].host.store(), 2)].into());
        assert_eq!(counts(1, json!({"constraints": ["node.hostname == n2"]}), &sites), [0, 1, 0]);
        assert_eq!(counts(2, json!({"max_per_node": 1}), &sites[1..]), [1, 1]);
    }

    proptest! {
        #[test]
        fn a_node_that_goes_takes_few_instances_of_others_along(
            regions in prop::collection::vec(0u8..3, 2..12),
            number in any::<u8>(), instances in 1u16..20, gone in any::<prop::sample::Index>(),
        ) {
            let region = |r: &u8| ["a", "b", "c"][usize::from(*r)];
            let sites: Vec<_> = (1u8..).zip(&regions).map(|(n, r)| site(n, region(r), "z")).collect();
            let before = spread(service(number), instances, plain(false), &sites);
            prop_assert_eq!(before.values().sum::<u16>(), instances);
            let mut left = sites.clone();
            let gone = left.remove(gone.index(sites.len())).host.store();
            let after = spread(service(number), instances, plain(false), &left);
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
