//! Explains whether a volume can fail over automatically and, if not, what the operator can do.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use flocker_api::{ReplicaStatus, VolumeStatus};
use flocker_base::{Name, StoreId};
use flocker_gossip::model::{Failover, Placement, VolumeSpec, VoterConfig};
use flocker_placement::takeover::{Obstacle, policy_allows};

use super::Sources;
use super::candidates::Election;

/// Why a volume does not fail over by itself.
pub(super) struct Blocked {
    pub(super) why: String,
    /// Whether something is broken. It is not if the volume is configured that way, or if a first
    /// snapshot or an image is still on its way.
    pub(super) is_fault: bool,
    /// The nodes that cannot vote or take over.
    pub(super) nodes: Vec<StoreId>,
}

const fn by_design(why: String) -> Result<(), Blocked> {
    Err(Blocked { why, is_fault: false, nodes: Vec::new() })
}

/// Whether the volume fails over by itself; if not, why, and what would change it.
pub(super) fn can_fail_over(
    sources: &Sources,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
    master: Option<StoreId>,
) -> Result<(), Blocked> {
    let name = &volume.name;
    let birth = VoterConfig::birth(volume.birth.voters.clone());
    let voters = placement.map_or(&birth, |p| &p.voters);
    let master = master.or(placement.map(|p| p.holder)).unwrap_or(volume.birth.master);
    if volume.policy.failover == Failover::Manual {
        return by_design(format!(
            "its policy is manual failover (unless containers started by Docker use it: flocker \
             volume set {name} --failover auto)"
        ));
    }
    if voters.voters.len() < 3 {
        let able = sources.nodes.iter().filter(|node| node.availability.is_active());
        if able.filter(|node| sources.lives(node.store)).count() >= 3 {
            return by_design("it has one voter, until its master has added others".to_owned());
        }
        return by_design(
            "it has one voter: automatic failover needs a third node, which can be a small \
             witness (flocker up --witness --join ...)"
                .to_owned(),
        );
    }
    let mut replicas = placement.map_or(&volume.birth.replicas, |p| &p.replicas).clone();
    replicas.retain(|store| *store != master);
    if replicas.is_empty() {
        return by_design(format!(
            "no other node holds a replica; add one with `flocker volume set {name} --replicas 1`"
        ));
    }
    let election = Election { sources, volume, voters, master };
    let voting = election.voting();
    if !voters.is_quorum(&voting) {
        let absent =
            voters.members().into_iter().filter(|it| *it != master && !voting.contains(it));
        let absent: Vec<StoreId> = absent.collect();
        if absent.is_empty() {
            // The master was the only voter, and is needed until the change is complete.
            return by_design("its new voters are being added".to_owned());
        }
        return Err(without_quorum(&election, absent));
    }
    let mut obstacles = Vec::new();
    for store in replicas {
        match election.judge(store) {
            Ok(()) => return Ok(()),
            Err(obstacle) => obstacles.push((store, obstacle)),
        }
    }
    Err(explain(&election, &obstacles))
}

/// Removing a voter that is down cannot be undone and restores no quorum, so it is never advised.
fn without_quorum(election: &Election<'_>, nodes: Vec<StoreId>) -> Blocked {
    let Election { sources, voters, master, .. } = *election;
    let has_spare = sources
        .nodes
        .iter()
        .any(|node| sources.lives(node.store) && !voters.voters.contains(&node.store));
    // The master replaces a voter only with the others' votes, and not if many nodes are down.
    let is_replaceable = matches!(nodes[..], [only] if !sources.lives(only))
        && sources.lives(master)
        && sources.down(|_| true).len() == 1;
    let or = match (is_replaceable, has_spare) {
        (false, _) => "",
        (true, true) => ", or wait until another node has taken its place",
        (true, false) => ", or add a node",
    };
    let absent = listed(nodes.iter().map(|store| sources.name(*store)));
    Blocked {
        why: format!("too few voters are available; bring {absent} back{or}"),
        is_fault: true,
        nodes,
    }
}

/// Says what keeps each replica from taking over.
fn explain(election: &Election<'_>, obstacles: &[(StoreId, Obstacle)]) -> Blocked {
    let Election { sources, volume, master, .. } = *election;
    let is_eligible = |store: StoreId| {
        policy_allows(volume.policy.failover, sources.region(store) == sources.region(master))
    };
    let eligible: Vec<_> = obstacles.iter().filter(|(store, _)| is_eligible(*store)).collect();
    if eligible.is_empty() {
        let why = format!(
            "no other node in its master's region holds a replica, and its policy keeps it there \
             (failover: in-region; to change it: flocker volume set {} --failover auto)",
            volume.name
        );
        return Blocked { why, is_fault: false, nodes: Vec::new() };
    }
    // A live node that was too slow to report is no reason for an alarm.
    let will_pass = |(store, obstacle): &&(StoreId, Obstacle)| match obstacle {
        Obstacle::Unresponsive => sources.lives(*store),
        Obstacle::NoSnapshot => !election.replication_fails(*store),
        Obstacle::NoImage(image) => !image.fetch_failed,
        _ => false,
    };
    let describe = |(store, obstacle): &&(StoreId, Obstacle)| {
        let node = sources.name(*store);
        match obstacle {
            Obstacle::Lagging => {
                let limit = humantime::format_duration(volume.policy.lag_limit);
                format!("{node} {obstacle} of {limit}")
            }
            _ => format!("{node} {obstacle}"),
        }
    };
    let why = eligible.iter().map(describe).collect::<Vec<_>>().join("; ");
    Blocked {
        why,
        is_fault: !eligible.iter().any(will_pass),
        nodes: eligible.iter().map(|(store, _)| *store).collect(),
    }
}

/// Names for a sentence.
fn listed(names: impl IntoIterator<Item = Name>) -> String {
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    names.join(" and ")
}

/// A copy that is further behind than its volume's lag limit.
pub(super) struct Late {
    pub(super) node: Name,
    /// How far, for people.
    pub(super) lag: String,
    pub(super) limit: String,
    /// Whether it has the newest snapshot, and the next one is late.
    pub(super) has_newest: bool,
    /// What the last attempt to send it something ended with, if it failed.
    pub(super) error: Option<String>,
}

/// The copies that are further behind than the volume's lag limit.
pub(super) fn late(sources: &Sources, volume: &VolumeStatus) -> Vec<Late> {
    let spec = sources.volumes.iter().map(|(spec, _)| spec).find(|spec| spec.id == volume.id);
    let Some(limit) = spec.map(|spec| spec.policy.lag_limit) else { return Vec::new() };
    let shown = |time: Duration| humantime::format_duration(time).to_string();
    let error = |node: &Name| {
        let mut told = sources.copies(volume.id).flat_map(|(_, copy)| &copy.replicas);
        told.find_map(|r| r.error.clone().filter(|_| sources.name(r.store) == *node))
    };
    let of_copy = |copy: &ReplicaStatus| {
        let lag = copy.lag_ms.map(Duration::from_millis).filter(|lag| *lag > limit)?;
        Some(Late {
            node: copy.node.clone(),
            lag: shown(Duration::from_secs(lag.as_secs())),
            limit: shown(limit),
            has_newest: copy.acked,
            error: error(&copy.node),
        })
    };
    volume.replicas.iter().filter_map(of_copy).collect()
}

/// The live replicas that may have data, best first: undamaged, then newest.
fn promotable(sources: &Sources, spec: &VolumeSpec, placement: Option<&Placement>) -> Vec<Name> {
    let copy = |store| sources.copies(spec.id).find(|(on, _)| *on == store).map(|(_, copy)| copy);
    let head = |store| copy(store).and_then(|copy| copy.head);
    let mut replicas = placement.map_or(&spec.birth.replicas, |p| &p.replicas).clone();
    replicas.retain(|&store| {
        sources.lives(store)
            && (head(store).is_some() || !sources.has_told_all(store))
            && sources.reports.get(&store).is_none_or(|report| !report.condemned)
    });
    replicas.sort_by_key(|&store| {
        (copy(store).is_some_and(|copy| copy.damage.is_some()), Reverse(head(store)))
    });
    replicas.into_iter().map(|store| sources.name(store)).collect()
}

/// The command that promotes the best live replica, and whether it uses force. `None` if an
/// election can still succeed, or if no live node has the data.
pub(super) fn promotion(sources: &Sources, volume: &VolumeStatus) -> Option<(String, bool)> {
    let (spec, placement) = sources.volumes.iter().find(|(spec, _)| spec.id == volume.id)?;
    let last = placement.as_ref().map_or(spec.birth.master, |p| p.holder);
    let replicas = promotable(sources, spec, placement.as_ref());
    let mut live = replicas.iter();
    // Of a master that lives and lost its voters, its own copy is the newest.
    let last_name = sources.name(last);
    let copy = if sources.lives(last) { &last_name } else { live.next()? };
    let name = &volume.name;
    let birth = VoterConfig::birth(spec.birth.voters.clone());
    let voters = placement.as_ref().map_or(&birth, |placement| &placement.voters);
    let (up, down): (BTreeSet<_>, _) =
        voters.members().into_iter().partition(|voter| sources.lives(*voter));
    if !voters.is_quorum(&up) {
        let gone = sources.name(if *copy == last_name { *down.first()? } else { last });
        let command = format!("flocker volume promote {name} --node {copy} --force --gone {gone}");
        return Some((command, true));
    }
    let region = |name: &Name| sources.nodes.iter().find(|n| n.name == *name).map(|n| &n.region);
    let away = !live.chain([copy]).any(|node| region(node) == sources.region(last));
    let policy = spec.policy.failover;
    let waits = policy == Failover::Manual || (policy == Failover::InRegion && away);
    waits.then(|| (format!("flocker volume promote {name} --node {copy}"), false))
}
