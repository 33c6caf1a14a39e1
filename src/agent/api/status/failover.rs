//! Explains whether a volume can fail over automatically and, if not, what the operator can do.

use std::time::Duration;

use flocker_base::{Name, StoreId};
use flocker_gossip::model::{Failover, Placement, VolumeSpec};

use super::Sources;
use crate::api::{ReplicaStatus, VolumeStatus};

/// Whether the volume fails over by itself; if not, why, and what would change it.
pub(super) fn can_fail_over(
    sources: &Sources,
    volume: &VolumeSpec,
    placement: Option<&Placement>,
    master: Option<StoreId>,
    replicas: &[ReplicaStatus],
) -> Result<(), String> {
    let name = &volume.name;
    let voters = placement.map_or(&volume.birth.voters, |p| &p.voters.voters);
    if volume.policy.failover == Failover::Manual {
        return Err(format!(
            "its policy is manual failover (unless Docker's own containers use it: flocker volume set {name} \
             --failover auto)"
        ));
    }
    if voters.len() < 3 {
        return Err("it has one voter: with a third node, however small, it fails over by itself (one that \
                    only votes: flocker up --witness --join ...)"
            .to_owned());
    }
    let others = |s: &&StoreId| Some(**s) != master && sources.lives(**s);
    if voters.iter().filter(others).count() * 2 <= voters.len() {
        let away = voters.iter().filter(|s| !sources.lives(**s)).map(|s| sources.name(*s));
        return Err(format!(
            "too few of its voters live to elect another master: start {} again, or remove it for good \
             (flocker node rm)",
            listed(away)
        ));
    }
    another_copy(sources, volume, master, replicas)
}

/// Whether another live node has a copy that may lead.
fn another_copy(
    sources: &Sources,
    volume: &VolumeSpec,
    master: Option<StoreId>,
    replicas: &[ReplicaStatus],
) -> Result<(), String> {
    let name = &volume.name;
    let master = master.map(|store| sources.name(store));
    let elsewhere = || replicas.iter().filter(|copy| Some(&copy.node) != master.as_ref());
    let live: Vec<_> = elsewhere().filter(|copy| sources.is_live(&copy.node)).collect();
    if live.is_empty() {
        let away: Vec<_> = elsewhere().map(|copy| copy.node.clone()).collect();
        return Err(if away.is_empty() {
            format!("no other node is to hold a copy (flocker volume set {name} --replicas 1)")
        } else {
            format!("no other live node holds a copy: start {} again", listed(away))
        });
    }
    let limit = volume.policy.lag_limit;
    // One that has the newest snapshot may lead, however long the next one takes.
    let is_near = |lag| Duration::from_millis(lag) <= limit;
    let is_fresh = |copy: &&ReplicaStatus| {
        copy.head.is_some() && (copy.acked || copy.lag_ms.is_none_or(is_near))
    };
    let able: Vec<_> = live.iter().copied().filter(is_fresh).collect();
    if able.is_empty() {
        return Err(if live.iter().all(|copy| copy.head.is_none()) {
            "no other node has a whole copy yet: the first one is on its way".to_owned()
        } else {
            format!(
                "each other copy is further behind than its lag limit of {}",
                humantime::format_duration(limit)
            )
        });
    }
    let region = |name: &Name| sources.nodes.iter().find(|n| n.name == *name).map(|n| &n.region);
    let home = master.as_ref().and_then(region);
    let near = able.iter().any(|copy| region(&copy.node) == home);
    if volume.policy.failover == Failover::InRegion && !near {
        return Err(format!(
            "no other live node of its master's region holds a copy, and its policy keeps it there \
             (failover: in-region; to change it: flocker volume set {name} --failover auto)"
        ));
    }
    Ok(())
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

/// The command that gives a volume a master which no election can; nothing if one still can.
pub(super) fn promotion(sources: &Sources, volume: &VolumeStatus) -> Option<String> {
    let (spec, placement) = sources.volumes.iter().find(|(spec, _)| spec.id == volume.id)?;
    let last = placement.as_ref().map_or(spec.birth.master, |p| p.holder);
    let mut live = volume.replicas.iter().map(|copy| &copy.node).filter(|n| sources.is_live(n));
    // Of a master that lives and lost its voters, its own copy is the newest.
    let last_name = sources.name(last);
    let copy = if sources.lives(last) { &last_name } else { live.next()? };
    let name = &volume.name;
    let dead = |voter: &&Name| !sources.is_live(voter);
    if volume.voters.iter().filter(|voter| !dead(voter)).count() * 2 <= volume.voters.len() {
        let gone = if *copy == last_name { volume.voters.iter().find(dead)? } else { &last_name };
        return Some(format!("flocker volume promote {name} --node {copy} --force --gone {gone}"));
    }
    let region = |name: &Name| sources.nodes.iter().find(|n| n.name == *name).map(|n| &n.region);
    let away = !live.chain([copy]).any(|node| region(node) == sources.region(last));
    let policy = spec.policy.failover;
    let waits = policy == Failover::Manual || (policy == Failover::InRegion && away);
    waits.then(|| format!("flocker volume promote {name} --node {copy}"))
}
