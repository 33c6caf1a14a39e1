//! Which nodes may take a service or a replica ([`eligible`]), and which is best ([`score`]). Pure.
//!
//! First placement, repair, moves, failover rank and stateless instances all use these functions.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_base::{Name, StoreId};
use flocker_model::{Availability, LabelKey, NodeAttribute, NodeMatch, PlacementRules, Resources};

use crate::allocate::Candidate;
use crate::colocation::Colocation;
use crate::takeover::Obstacle;

/// The most nodes whose reasons one message lists.
const MAX_LISTED: usize = 20;

/// A node as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub candidate: Candidate,
    pub name: Name,
    pub labels: BTreeMap<LabelKey, String>,
    pub availability: Availability,
    /// Why it cannot take any volume over now.
    pub obstacle: Option<Obstacle>,
    /// Its volumes can still be read, but not after its next reboot. Only the node itself knows that.
    pub has_lost_pool: bool,
    /// `None` if it is not known. Reservations are then not checked.
    pub capacity: Option<Resources>,
    /// What its services reserve.
    pub reserved: Resources,
    /// How many volumes it holds, as their master or as a replica.
    pub replicas: usize,
}

impl Host {
    /// A healthy, active node without labels.
    pub fn new(candidate: Candidate, name: Name) -> Self {
        Self {
            candidate,
            name,
            labels: BTreeMap::new(),
            availability: Availability::Active,
            obstacle: None,
            has_lost_pool: false,
            capacity: None,
            reserved: Resources::default(),
            replicas: 0,
        }
    }

    /// The same for a node whose name is not known.
    pub fn unnamed(candidate: &Candidate) -> Self {
        let name = Name::new(candidate.store.short()).unwrap_or_else(|_| candidate.region.clone());
        Self::new(candidate.clone(), name)
    }

    pub const fn store(&self) -> StoreId {
        self.candidate.store
    }

    fn value(&self, attribute: &NodeAttribute) -> Option<Cow<'_, str>> {
        Some(match attribute {
            NodeAttribute::Name => self.name.as_str().into(),
            NodeAttribute::Id => self.store().to_string().into(),
            NodeAttribute::Region => self.candidate.region.as_str().into(),
            NodeAttribute::Zone => self.candidate.zone.as_ref()?.as_str().into(),
            NodeAttribute::Label(key) => self.labels.get(key)?.into(),
        })
    }

    fn matches(&self, rule: &NodeMatch) -> bool {
        rule.accepts(self.value(&rule.attribute).as_deref())
    }

    /// Checks the hard constraints alone.
    pub fn meets(&self, rules: &PlacementRules) -> Result<(), Refusal> {
        match rules.constraints.iter().find(|it| !self.matches(it)) {
            None => Ok(()),
            Some(rule) => {
                let value = self.value(&rule.attribute);
                let found = value.map_or_else(|| "not set".to_owned(), |it| format!("'{it}'"));
                Err(Refusal::Constraint(rule.clone(), found))
            }
        }
    }

    /// Checks the constraints, and that the node has the files that the service reads.
    pub fn can_run(&self, rules: &PlacementRules) -> Result<(), Refusal> {
        self.meets(rules)?;
        let path = rules.lacking_files.get(&self.store());
        path.map_or(Ok(()), |path| Err(Refusal::NoFiles(path.clone())))
    }

    /// Checks that a further reservation fits.
    pub fn fits(&self, wanted: Resources) -> Result<(), Refusal> {
        let Some(free) = self.capacity.map(|it| it.minus(self.reserved)) else { return Ok(()) };
        if wanted.memory > free.memory {
            let (free, wanted) = (free.memory >> 20, wanted.memory.div_ceil(1 << 20));
            Err(Refusal::NoRoom(format!("{free} MiB"), format!("{wanted} MiB")))
        } else if wanted.cpu_milli > free.cpu_milli {
            let cpus = |milli: u64| format!("{}.{:02} CPUs", milli / 1000, milli % 1000 / 10);
            Err(Refusal::NoRoom(cpus(free.cpu_milli), cpus(wanted.cpu_milli)))
        } else {
            Ok(())
        }
    }

    /// How many of the constraints, and how many of the preferences, it does not match.
    pub(crate) fn mismatches(&self, rules: &PlacementRules) -> (usize, usize) {
        (rules.constraints.iter().filter(|rule| !self.matches(rule)).count(), self.unmet(rules))
    }

    /// How many of the preferences it does not match. A replica is better where it could take over.
    fn unmet(&self, rules: &PlacementRules) -> usize {
        let lacks_files = rules.lacking_files.contains_key(&self.store());
        rules.prefer.iter().filter(|it| !self.matches(it)).count() + usize::from(lacks_files)
    }
}

/// What a service, or a volume with all its services, asks of a node.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    pub rules: PlacementRules,
    container: bool,
    /// The kind of storage that an existing volume is on.
    pub storage: Option<Name>,
    /// The project that it shares a node with.
    pub project: Option<Arc<Colocation>>,
    /// Where that project's volumes are expected to go, while their node is lost or drained.
    pub successor: Option<StoreId>,
    /// The service's other instances by node, and by the value of each spread attribute.
    per_node: BTreeMap<StoreId, u16>,
    per_value: BTreeMap<(usize, Option<String>), u16>,
}

impl Needs {
    pub fn new(rules: PlacementRules, container: bool) -> Self {
        Self { rules, container, ..Self::default() }
    }

    /// Counts another instance of the service, or member of its set, on this node.
    pub fn add_sibling(&mut self, host: &Host) {
        *self.per_node.entry(host.store()).or_default() += 1;
        for key in self.spread_keys(host).collect::<Vec<_>>() {
            *self.per_value.entry(key).or_default() += 1;
        }
    }

    pub(crate) fn siblings_on(&self, host: &Host) -> u16 {
        self.per_node.get(&host.store()).copied().unwrap_or(0)
    }

    fn spread_keys(&self, host: &Host) -> impl Iterator<Item = (usize, Option<String>)> {
        let values = self.rules.spread.iter().map(|it| host.value(it).map(Cow::into_owned));
        values.enumerate()
    }
}

/// The rules of a volume: those of all its services together.
pub fn combined<'a>(all: impl IntoIterator<Item = &'a PlacementRules>) -> PlacementRules {
    all.into_iter().fold(PlacementRules::default(), |mut sum, rules| {
        sum.constraints.extend_from_slice(&rules.constraints);
        sum.lacking_files.extend(rules.lacking_files.clone());
        sum.prefer.extend_from_slice(&rules.prefer);
        sum.near.extend_from_slice(&rules.near);
        sum.apart.extend_from_slice(&rules.apart);
        sum.region_of.extend_from_slice(&rules.region_of);
        sum.spread.extend_from_slice(&rules.spread);
        sum.max_per_node = sum.max_per_node.into_iter().chain(rules.max_per_node).min();
        sum.rebalance = sum.rebalance.into_iter().chain(rules.rebalance).min();
        sum.reserves = sum.reserves.plus(rules.reserves);
        sum
    })
}

/// What a node is to be given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It runs the service.
    Service,
    /// It holds a replica, which reserves no CPU or memory.
    Replica,
}

/// Why a node is not eligible. The text follows the node's name in a sentence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Obstacle(Obstacle),
    #[error("has lost the file of its pool")]
    LostPool,
    #[error("is a witness")]
    Witness,
    #[error("has no responding Docker daemon")]
    NoDocker,
    #[error("uses a different storage backend")]
    Storage,
    #[error("does not match '{0}' (it is {1})")]
    Constraint(NodeMatch, String),
    #[error("has no files in {0}")]
    NoFiles(String),
    #[error("already runs the {0} instance(s) that max_replicas_per_node allows")]
    MaxPerNode(u16),
    #[error("is {0}")]
    Marked(Availability),
    #[error("has {0} unreserved, and {1} are needed")]
    NoRoom(String, String),
}

/// Whether the node may be given the role. A mark or a lack of room is reported only if nothing else is in
/// the way, because a failover disregards both.
pub fn eligible(host: &Host, needs: &Needs, role: Role) -> Result<(), Refusal> {
    let node = &host.candidate;
    let require = |holds: bool, refusal| if holds { Ok(()) } else { Err(refusal) };
    host.obstacle.clone().map_or(Ok(()), |it| Err(Refusal::Obstacle(it)))?;
    require(!node.witness, Refusal::Witness)?;
    require(needs.storage.is_none() || needs.storage == node.storage, Refusal::Storage)?;
    require(node.docker || !needs.container, Refusal::NoDocker)?;
    match role {
        Role::Service => host.can_run(&needs.rules)?,
        Role::Replica => host.meets(&needs.rules)?,
    }
    if let (Role::Service, Some(limit)) = (role, needs.rules.max_per_node) {
        require(needs.siblings_on(host) < limit, Refusal::MaxPerNode(limit))?;
    }
    require(host.availability.is_active(), Refusal::Marked(host.availability))?;
    if role == Role::Service { host.fits(needs.rules.reserves) } else { Ok(()) }
}

/// How well a node suits a service. Less is better, and each field outranks those after it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Score {
    /// The service's instances on the node.
    pub siblings: u16,
    /// The preferences that the node does not match.
    pub(crate) unmet: usize,
    /// The instances on nodes with the same value of each spread attribute.
    pub spread: Vec<u16>,
}

/// Callers break ties by what they know besides: replicas, distance and load.
pub fn score(host: &Host, needs: &Needs) -> Score {
    let count = |key| needs.per_value.get(&key).copied().unwrap_or(0);
    Score {
        siblings: needs.siblings_on(host),
        unmet: host.unmet(&needs.rules),
        spread: needs.spread_keys(host).map(count).collect(),
    }
}

/// For what must run somewhere even if no node is eligible. A later tier applies only if no node is in
/// an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    #[default]
    Eligible,
    Overcommitted,
    Marked(Availability),
    /// It does not match a constraint, or lacks the files of a host path.
    Mismatched(Availability),
    Unable,
}

pub fn tier(host: &Host, needs: &Needs, role: Role) -> Tier {
    match eligible(host, needs, role) {
        Ok(()) => Tier::Eligible,
        Err(Refusal::NoRoom(..)) => Tier::Overcommitted,
        Err(Refusal::Marked(mark)) => Tier::Marked(mark),
        Err(Refusal::Constraint(..) | Refusal::NoFiles(_)) => Tier::Mismatched(host.availability),
        Err(_) => Tier::Unable,
    }
}

/// The order in which replicas try to take over; less is sooner. It never excludes one. Reservations
/// do not count, because nodes would disagree about them while several volumes fail over.
pub fn failover_order(host: &Host, needs: &Needs) -> (Tier, Score) {
    (tier(host, needs, Role::Replica), score(host, needs))
}

/// How a service's node compares with the others that could run it.
pub fn standing(current: &Host, hosts: &[Host], needs: &Needs) -> String {
    let own = score(current, needs);
    let others = hosts.iter().filter(|it| it.store() != current.store());
    let others: Vec<_> = others.filter(|it| eligible(it, needs, Role::Service).is_ok()).collect();
    let best = others.iter().map(|it| (score(it, needs), &it.name)).min();
    let comparison = match best {
        None => "no other node is eligible".to_owned(),
        Some((best, name)) if best.unmet < own.unmet => {
            format!("{name} matches {} more preference(s)", own.unmet - best.unmet)
        }
        Some((best, name)) if best < own => format!("{name} would spread its instances better"),
        Some((best, _)) if best == own => {
            format!("none of the {} other eligible node(s) suits its rules better", others.len())
        }
        Some(_) => format!("it suits its rules best of {} eligible nodes", others.len() + 1),
    };
    format!("placed on {}: {comparison}", current.name)
}

/// Each of these nodes that cannot run the service, with the reason.
pub fn refusals<'a>(hosts: impl IntoIterator<Item = &'a Host>, needs: &Needs) -> String {
    let refusal = |it: &Host| eligible(it, needs, Role::Service).err();
    let refused = hosts.into_iter().filter_map(|it| Some(format!("{} {}", it.name, refusal(it)?)));
    let mut all: Vec<String> = refused.collect();
    all.sort();
    if all.len() > MAX_LISTED {
        let more = all.split_off(MAX_LISTED).len();
        all.push(format!("and {more} more"));
    }
    all.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{GIB, host, labelled, rules, store};

    #[test]
    fn each_refused_node_has_its_own_reason() {
        let wanted = rules(serde_json::json!({
            "constraints": ["node.labels.disk == ssd", "node.region != us"],
            "reserves": {"memory": 2 * GIB},
        }));
        let ssd = |number, region| labelled(host(number, region), "disk", "ssd");
        let hosts = [
            host(1, "eu"),
            ssd(2, "us"),
            Host { availability: Availability::Cordoned, ..ssd(3, "eu") },
            Host { reserved: Resources { cpu_milli: 0, memory: 7 * GIB }, ..ssd(4, "eu") },
            Host { obstacle: Some(Obstacle::DiskFull), ..ssd(5, "eu") },
            ssd(6, "eu"),
        ];
        let needs = Needs::new(wanted, true);
        assert_eq!(
            refusals(&hosts, &needs),
            "n1 does not match 'node.labels.disk == ssd' (it is not set); \
             n2 does not match 'node.region != us' (it is 'us'); n3 is cordoned; \
             n4 has 1024 MiB unreserved, and 2048 MiB are needed; n5 has a full disk"
        );
        assert_eq!(
            eligible(&hosts[3], &needs, Role::Replica),
            Ok(()),
            "a replica reserves nothing"
        );
    }

    #[test]
    fn a_failover_tries_preferred_nodes_first_and_marked_ones_late() {
        let wanted = rules(serde_json::json!({
            "constraints": ["node.hostname != n0", "node.hostname != n1"],
            "prefer": ["node.region == us"],
            "reserves": {"memory": GIB},
        }));
        let drained = Host { availability: Availability::Drained, ..host(2, "us") };
        let full = Resources { cpu_milli: 4000, memory: 8 * GIB };
        let mut hosts = [
            Host { availability: Availability::Cordoned, ..host(0, "us") },
            host(1, "us"),
            drained,
            host(3, "eu"),
            Host { reserved: full, replicas: 9, ..host(4, "us") },
        ];
        let needs = Needs::new(wanted, true);
        hosts.sort_by_key(|it| failover_order(it, &needs));
        assert_eq!(hosts.map(|it| it.store()), [4, 3, 2, 1, 0].map(store));
    }
}
