//! Periodically checks the replicas and voters of the volumes that this node is master of, and
//! applies the changes that [`flocker_placement::repair`] chooses.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, StoreId, VolumeId};
use flocker_gossip::lease::{Stamp, exceeds_lag_limit};
use flocker_gossip::map::tree::Hash;
use flocker_gossip::model::{
    Availability, Failover, Placement, PlacementRules, PlacementState, VolumeSpec,
};
use flocker_placement::eligibility::Host;
use flocker_placement::repair::{Due, Kept, Limits, Mesh, Repair};
use flocker_placement::takeover::{Freshness, Occasion};
use flocker_records::ensembles;
use flocker_records::nodes::is_removed;
use flocker_replicate::ReplicaProgress;

use super::announce;
use crate::context::error::StepError;
use crate::context::nodes::nodes;
use crate::context::placement::{
    availability, host, replica_counts, sibling_masters, volume_rules,
};
use crate::context::takeover::{lasting_obstacle, peer_can_take_over};
use crate::context::{Context, colocation};
use crate::state::events::About;
use crate::state::replacement::Replacement;

/// Time between two looks at the mesh. Its nodes are gone through for each volume.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long a change of voters keeps other steps of its volume waiting.
const VOTER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The mesh as last looked at, and what has been wanted since when.
#[derive(Debug, Default)]
pub(crate) struct RepairPlanner {
    /// How long a node may be away before its replicas are recreated elsewhere.
    replace_after: Duration,
    mesh: Option<Mesh>,
    /// How many replicas each node has, and the root of the map that they were counted in.
    counts: (BTreeMap<StoreId, usize>, Option<Hash>),
    replacement: Option<Replacement>,
    next: BootTime,
    wanted: HashMap<VolumeId, (Repair, BootTime)>,
    /// What each volume was as it should be with: as long as all of it is the same, so is the answer.
    good: HashMap<VolumeId, Seen>,
}

/// What the decision for one volume rests on, briefly.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    mesh: u64,
    replacement: Option<Replacement>,
    rules: PlacementRules,
    placed: (Epoch, u64),
    whole: Vec<StoreId>,
    wanted: (u8, u8),
    votes_alone: bool,
}

impl RepairPlanner {
    pub(crate) fn new(replace_after: Duration) -> Self {
        Self { replace_after, ..Self::default() }
    }

    /// To be called before volumes are gone through. Says whether the mesh has changed, so that other
    /// things may be wanted of any volume.
    pub(crate) fn look(&mut self, cx: &Context) -> bool {
        let now = cx.now();
        if now < self.next {
            return false;
        }
        self.next = now + LOOK_EVERY;
        self.wanted.retain(|volume, _| cx.holds(*volume).is_some());
        let (root, view) = (Some(cx.map.root()), cx.map_view());
        if self.counts.1 != root {
            self.counts = (replica_counts(&view), root);
        }
        let mesh = Mesh::with_hosts(nodes(cx), self.replace_after, |it| Host {
            replicas: self.counts.0.get(&it.store).copied().unwrap_or(0),
            obstacle: lasting_obstacle(cx, it.store),
            ..host(cx, &view, it.clone())
        });
        let replacement = *locked(&cx.volumes.replacement);
        let changed = replacement != self.replacement
            || self.mesh.as_ref().is_none_or(|before| before.stamp() != mesh.stamp());
        self.replacement = replacement;
        self.mesh = Some(mesh);
        if changed {
            self.good.retain(|volume, _| cx.holds(*volume).is_some());
        }
        changed
    }

    /// When a change of this volume is due that is wanted and not due yet.
    pub(crate) fn due_at(&self, volume: VolumeId) -> Option<BootTime> {
        self.wanted.get(&volume).map(|(_, since)| *since + self.replace_after)
    }

    /// What is to be changed now about a volume that this node leads and that is at rest.
    pub(crate) fn due(
        &mut self,
        cx: &Context,
        spec: &VolumeSpec,
        placement: Option<&Placement>,
    ) -> Option<(Epoch, Repair)> {
        let mesh = self.mesh.as_mut()?;
        // The trash is repaired only so that it outlasts the removal of nodes.
        let placement = placement.filter(|p| {
            p.state == PlacementState::Active
                || (p.state == PlacementState::Deleted && has_leaving_node(cx, p))
        })?;
        let lease = cx.lease(spec.id)?;
        let epoch = cx.holds(spec.id).filter(|epoch| *epoch == placement.epoch)?;
        // One change of voters at a time.
        if lease.config.joint.is_some() || lease.config != placement.voters {
            return None;
        }
        let whole = complete_replicas(cx, spec);
        let votes_alone = ensembles::votes_alone(&cx.map_view(), spec.id);
        let seen = Seen {
            votes_alone,
            mesh: mesh.stamp(),
            replacement: self.replacement.filter(|it| it.volume == spec.id),
            rules: volume_rules(&cx.map_view(), spec.id),
            placed: (placement.epoch, placement.sequence),
            whole: whole.clone(),
            wanted: (spec.policy.local_replicas, spec.policy.remote_replicas),
        };
        if self.good.get(&spec.id) == Some(&seen) {
            return None;
        }
        let progress = cx.replicator.progress();
        let newest = progress.borrow().get(&spec.id).and_then(|progress| progress.newest.clone());
        let bytes = newest.map_or(0, |newest| newest.bytes);
        let service = cx.service_of(spec.id);
        let contained = service.is_some_and(|service| service.engine.container().is_some());
        let kept = Kept {
            master: cx.me,
            policy: &spec.policy,
            replicas: &placement.replicas,
            whole: &whole,
            voters: &lease.config.voters,
            contained,
            bytes,
        };
        let replacement = seen.replacement.map(|it| (it.from, it.to));
        let siblings = sibling_masters(&cx.map_view(), spec.id);
        let rules = seen.rules.clone();
        let project = colocation::all(cx).of_volume(spec.id).cloned();
        let limits =
            Limits { volume: Some(spec.id), rules, replacement, siblings, project, votes_alone };
        let Some((change, due)) = mesh.next_change(&kept, &limits) else {
            self.wanted.remove(&spec.id);
            let wanted = usize::from(seen.wanted.0) + usize::from(seen.wanted.1) + 1;
            if placement.replicas.len() >= wanted {
                // Else a node may have room for another one soon, which is no other mesh.
                self.good.insert(spec.id, seen);
            }
            return None;
        };
        if due == Due::Later {
            let now = cx.now();
            let (known, since) =
                self.wanted.entry(spec.id).or_insert_with(|| (change.clone(), now));
            if !known.is_like(&change, &placement.replicas) {
                (*known, *since) = (change, now);
                return None;
            }
            if now.saturating_since(*since) < self.replace_after {
                return None;
            }
        }
        if let Some(store) = change.added(&placement.replicas) {
            mesh.count_replica(store);
        }
        Some((epoch, change))
    }
}

fn has_leaving_node(cx: &Context, placement: &Placement) -> bool {
    let view = cx.map_view();
    let mut nodes = placement.replicas.iter().chain(placement.voters.voters.iter());
    nodes
        .any(|node| is_removed(&view, *node) || availability(&view, *node) == Availability::Retired)
}

fn complete_replicas(cx: &Context, spec: &VolumeSpec) -> Vec<StoreId> {
    cx.replicator.progress().borrow().get(&spec.id).map_or_else(Vec::new, |progress| {
        let replicas = progress.replicas.iter();
        replicas.filter(|(s, r)| can_take_over(cx, spec, **s, r)).map(|(s, _)| *s).collect()
    })
}

/// Whether a replica could take over, whatever the failover policy: an operator may promote it.
fn can_take_over(
    cx: &Context,
    spec: &VolumeSpec,
    store: StoreId,
    replica: &ReplicaProgress,
) -> bool {
    let snapshot = replica.acked.zip(replica.acked_taken_at);
    let snapshot = snapshot.map(|(head, taken_at)| Stamp { head, taken_at });
    let freshness = match (snapshot, cx.leases.lag_hint(spec.id)) {
        (None, _) => Freshness::Empty,
        (Some(own), Some(hint)) if exceeds_lag_limit(hint, own, spec.policy.lag_limit) => {
            Freshness::Lagging
        }
        (Some(_), _) => Freshness::Fresh,
    };
    peer_can_take_over(cx, (spec.id, store), freshness, Occasion::Failover(Failover::Auto))
}

/// Makes the change.
pub(crate) async fn apply(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    epoch: Epoch,
    change: Repair,
) -> Result<(), StepError> {
    let names = |stores: &[StoreId]| {
        let names: Vec<_> = stores.iter().map(|s| cx.name_of(*s).to_string()).collect();
        names.join(", ")
    };
    match change {
        Repair::Replicas(replicas) => {
            let text = format!("the replicas of {} are now on {}", volume.name, names(&replicas));
            announce::publish_placement(cx, volume, epoch, move |_| replicas).await?;
            tracing::info!(volume = %volume.name, "{text}");
            cx.events.add(
                cx.clock.wall(),
                "copies.changed",
                About::Volume(volume.name.as_str()),
                text,
            );
            Ok(())
        }
        Repair::Voters(voters) => {
            tracing::info!(volume = %volume.name, voters = names(&voters), "changing the voters");
            // The new ones are announced by the loop, and told among the events by the lease.
            let change = cx.leases.change_voters(volume.id, voters);
            match tokio::time::timeout(VOTER_CHANGE_TIMEOUT, change).await {
                Ok(changed) => changed.map(drop).map_err(Into::into),
                // It goes on by itself, and the volume is not to wait for it.
                Err(_late) => Ok(()),
            }
        }
    }
}
