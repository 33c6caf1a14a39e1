//! Lists, labels and removes nodes. A removal is a mark in the map; `maintenance::node_removal`
//! acts on it on every node.

use std::collections::BTreeMap;

use async_trait::async_trait;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::release;
use flocker_agent::context::lookup::nodes::{edit, find};
use flocker_agent::context::lookup::require_member;
use flocker_base::StoreId;
use flocker_base::clock::millis;
use flocker_gossip::map::{Edit, MapView, NodeChange};
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{
    Availability, Failover, LabelKey, NodeSpec, Placement, Removal, VolumeSpec, Voters,
};
use flocker_placement::voters::MIN_VOTERS;
use flocker_records::{history, host_paths};

use super::AgentOperations;
use crate::api::{
    ApiError, ErrorCode, NodeDetails, NodeInfo, NodeJoined, NodeLabel, NodeLabelled, NodeList,
    NodeOperations, NodeRemove, NodeRemoved, NodeState, NodeVolume, RecoveryPlan,
};

#[async_trait]
impl NodeOperations for AgentOperations {
    async fn nodes(&self) -> Result<NodeList, ApiError> {
        let cx = &self.cx;
        let mut nodes: Vec<NodeInfo> = cx.map_view().nodes().map(|n| info(cx, &n.spec)).collect();
        nodes.sort_by(|a, b| (&a.region, &a.name, a.store).cmp(&(&b.region, &b.name, b.store)));
        Ok(NodeList { viewed_from: cx.name.clone(), nodes })
    }

    async fn node(&self, node: String) -> Result<NodeDetails, ApiError> {
        let cx = &self.cx;
        let view = cx.map_view();
        let spec = find(&view, &node)?;
        let volumes = volumes_of(&view, spec.store);
        let outcome = removal(cx, &view, &spec);
        Ok(NodeDetails {
            node: info(cx, &spec),
            volumes,
            removal_needs_force: outcome.needs_force,
            removal_means: outcome.means,
        })
    }

    async fn remove_node(&self, request: NodeRemove) -> Result<NodeRemoved, ApiError> {
        let cx = &self.cx;
        require_member(cx)?;
        let view = cx.map_view();
        let spec = find(&view, &request.node)?;
        let NodeSpec { store, name, removed, .. } = spec.clone();
        if removed {
            return Ok(NodeRemoved { node: name, store, means: Vec::new() });
        }
        if store == cx.me {
            let text = format!("{name} is this node and cannot remove itself");
            return Err(ApiError::new(ErrorCode::Usage, text).hint("run this on another node"));
        }
        let outcome = removal(cx, &view, &spec);
        if !outcome.needs_force.is_empty() && !request.force {
            let text = format!("{name} was not removed: {}", outcome.needs_force.join("; "));
            return Err(ApiError::new(ErrorCode::NotPermitted, text)
                .hint("resolve that first, or add --force"));
        }
        let mark = Removal { at: cx.clock.wall(), by: cx.me };
        edit(cx, vec![Edit::ChangeNode(store, NodeChange::Remove(mark))])?;
        tracing::warn!(%store, %name, force = request.force, "a node was removed from the cluster");
        Ok(NodeRemoved { node: name, store, means: outcome.means })
    }

    async fn recovery_plan(&self) -> Result<RecoveryPlan, ApiError> {
        flocker_agent::diagnosis::recovery::plan(&self.cx).await
    }

    async fn label_node(&self, request: NodeLabel) -> Result<NodeLabelled, ApiError> {
        let cx = &self.cx;
        require_member(cx)?;
        let usage = |text: String| ApiError::new(ErrorCode::Usage, text);
        let mut labels = BTreeMap::new();
        for (key, value) in request.labels {
            let key = LabelKey::new(key).map_err(|e| usage(e.to_string()))?;
            if let Some(value) = &value {
                key.check(value).map_err(|e| usage(e.to_string()))?;
            }
            labels.insert(key, value);
        }
        let spec = find(&cx.map_view(), &request.node)?;
        if spec.removed {
            return Err(usage(format!("{} was removed from the cluster", spec.name)));
        }
        edit(cx, vec![Edit::ChangeNode(spec.store, NodeChange::Label(labels))])?;
        let after = cx.map_view();
        let labels = after.node(&spec.store).map(|n| shown_labels(&n.spec)).unwrap_or_default();
        Ok(NodeLabelled { node: spec.name, labels })
    }
}

fn shown_labels(spec: &NodeSpec) -> BTreeMap<String, String> {
    spec.labels.iter().map(|(k, v)| (k.to_string(), v.clone())).collect()
}

fn info(cx: &Context, spec: &NodeSpec) -> NodeInfo {
    let members = cx.members.borrow();
    let member = members.nodes.get(&spec.store).filter(|_| !spec.removed);
    let is_self = spec.store == cx.me;
    let now = cx.clock.wall();
    let state = match member.map(|m| m.liveness) {
        _ if spec.removed => NodeState::Removed,
        _ if is_self => NodeState::Live,
        Some(Liveness::Live) => NodeState::Live,
        Some(Liveness::Suspected) => NodeState::Suspected,
        Some(Liveness::Left) => NodeState::Left,
        None => NodeState::Unknown,
    };
    let since_removal = spec.removal.map(|r| millis(now.saturating_since(r.at)));
    let since = member.map(|m| millis(cx.now().saturating_since(m.since)));
    NodeInfo {
        store: spec.store,
        name: spec.name.clone(),
        region: spec.region.clone(),
        witness: spec.witness,
        availability: cx.map_view().node_marks(&spec.store).availability,
        state,
        state_for_ms: if spec.removed { since_removal } else { since },
        version: member.map(|m| release(&m.facts.version).to_owned()),
        incarnation: member.map(|m| m.incarnation.0),
        control: member.map(|m| m.facts.control),
        data: member.map(|m| m.facts.data),
        http: member.and_then(|m| m.facts.http),
        storage: member.and_then(|m| m.facts.storage.clone()),
        is_self,
        rtt_ms: cx.control_rtt(spec.store).filter(|_| !spec.removed).map(millis),
        labels: shown_labels(spec),
        joined: spec.origin.map(|origin| NodeJoined {
            ms_ago: millis(now.saturating_since(origin.at)),
            by: cx.name_of(origin.by),
            token: origin.token,
        }),
        removed_by: spec.removal.map(|r| cx.name_of(r.by)),
    }
}

/// What a volume rests on, by its placement or, before there is one, by its birth.
struct Rests<'a> {
    master: StoreId,
    copies: &'a [StoreId],
    voters: &'a Voters,
}

fn rests<'a>(spec: &'a VolumeSpec, placement: Option<&'a Placement>) -> Rests<'a> {
    match placement {
        Some(p) => Rests { master: p.holder, copies: &p.replicas, voters: &p.voters.voters },
        None => Rests {
            master: spec.birth.master,
            copies: &spec.birth.replicas,
            voters: &spec.birth.voters,
        },
    }
}

fn volumes_of(view: &MapView, store: StoreId) -> Vec<NodeVolume> {
    let mut volumes: Vec<NodeVolume> = view
        .volumes()
        .map(|volume| {
            let rests = rests(&volume.spec, view.placement(&volume.spec.id).map(|p| &**p));
            NodeVolume {
                volume: volume.spec.name.clone(),
                master: rests.master == store,
                copy: rests.copies.contains(&store),
                votes: rests.voters.contains(&store),
            }
        })
        .filter(|v| v.master || v.copy || v.votes)
        .collect();
    volumes.sort_by(|a, b| a.volume.cmp(&b.volume));
    volumes
}

/// What the removal of a node would bring about.
#[derive(Debug, Default)]
struct Outcome {
    needs_force: Vec<String>,
    means: Vec<String>,
}

fn removal(cx: &Context, view: &MapView, spec: &NodeSpec) -> Outcome {
    if spec.removed {
        return Outcome::default();
    }
    let lives = |store: StoreId| {
        store != spec.store
            && cx.is_live(store)
            && !view.node(&store).is_some_and(|n| n.spec.removed)
    };
    let volumes = view.volumes().map(|v| (&v.spec, view.placement(&v.spec.id).map(|p| &**p)));
    let others = view.nodes().filter(|node| !node.removed && node.store != spec.store);
    let others: Vec<&NodeSpec> = others.map(|node| &node.spec).collect();
    let mut outcome = outcome(spec, cx.is_live(spec.store), volumes, lives, &others);
    for placement in view.placements().filter(|placement| placement.holder == spec.store) {
        let Some(service) = cx.pinned_by(placement.volume) else { continue };
        let paths = host_paths::of_volume(view, placement.volume).join(", ");
        outcome.means.push(format!(
            "service {service} stays down until another node has its files in {paths}"
        ));
    }
    for (service, _) in flocker_agent::diagnosis::image_copies::last_copies(cx, &[spec.store]) {
        outcome.needs_force.push(format!("no other live node has the image of service {service}"));
    }
    add_lost_history(cx, view, spec, &mut outcome);
    let nodes: Vec<NodeInfo> = view.nodes().map(|node| info(cx, &node.spec)).collect();
    if may_be_cut_off_from(spec.store, &nodes) {
        outcome.needs_force.push(format!(
            "{} reaches no majority, so {} may still be serving with the other nodes (check on one of them)",
            cx.name, spec.name
        ));
    }
    outcome
}

/// Adds the snapshots and branches that only this node has.
fn add_lost_history(cx: &Context, view: &MapView, node: &NodeSpec, outcome: &mut Outcome) {
    let name = &node.name;
    let is_known = flocker_agent::history::are_only_copies_known(cx, node.store);
    for volume in view.volumes().map(|listed| &listed.spec) {
        let lost = Vec::from_iter(history::only_copies(view, volume.id, node.store)).join(", ");
        let placed = view.placement(&volume.id).is_some_and(|it| it.replicas.contains(&node.store));
        let text = if !lost.is_empty() {
            format!("{name} has the only copy of {lost} of volume {}", volume.name)
        } else if !is_known && (placed || volume.birth.replicas.contains(&node.store)) {
            format!(
                "{name} has never said whether it has the only copy of snapshots of volume {}",
                volume.name
            )
        } else {
            continue;
        };
        if volume.policy.trash.is_some() {
            outcome.means.push(format!("{text}, which is in the trash"));
        } else {
            let drain = format!("flocker node drain {name} --for-removal");
            outcome.needs_force.push(format!("{text} (while it is up, '{drain}' sees to that)"));
        }
    }
}

/// Whether `target` is one of several unreachable nodes that are at least as many as the live ones.
/// This node's map may then lack the work that `target` has. Nodes that left or were drained get none.
fn may_be_cut_off_from(target: StoreId, nodes: &[NodeInfo]) -> bool {
    let live = nodes.iter().filter(|node| node.state == NodeState::Live).count();
    let unreachable: Vec<&NodeInfo> = nodes
        .iter()
        .filter(|node| matches!(node.state, NodeState::Suspected | NodeState::Unknown))
        .collect();
    unreachable.len() >= live.max(2)
        && unreachable.iter().any(|node| {
            node.store == target
                && matches!(node.availability, Availability::Active | Availability::Cordoned)
        })
}

fn outcome<'a>(
    spec: &NodeSpec,
    is_live: bool,
    volumes: impl Iterator<Item = (&'a VolumeSpec, Option<&'a Placement>)>,
    lives: impl Fn(StoreId) -> bool,
    others: &[&NodeSpec],
) -> Outcome {
    let (store, name) = (spec.store, &spec.name);
    let mut found = Outcome::default();
    if is_live {
        found.needs_force.push(format!(
            "{name} is still up (stop its agent first so that its services move, unless the node \
             is stolen or compromised)"
        ));
    }
    for (volume, placement) in volumes {
        let rests = rests(volume, placement);
        let policy = &volume.policy;
        let volume = &volume.name;
        let mut risks = Vec::new();
        if rests.master == store {
            risks.push(format!("it is the master of volume {volume}"));
        }
        // During a change of voters, an election also needs a majority of the former ones.
        let former = placement.and_then(|placement| placement.voters.joint.as_ref());
        let sets = [rests.voters].into_iter().chain(former).filter(|set| set.contains(&store));
        let mut counts =
            sets.map(|set| (set.iter().filter(|voter| lives(**voter)).count(), set.len()));
        if let Some((left, all)) = counts.find(|(left, all)| left * 2 <= *all) {
            risks.push(format!(
                "volume {volume} would have {left}/{all} live voters, too few to elect a master"
            ));
        }
        if policy.trash.is_some() {
            let lost = || format!("volume {volume} in the trash may no longer be restorable");
            found.means.extend((!risks.is_empty()).then(lost));
            continue;
        }
        found.needs_force.extend(risks);
        if rests.voters.contains(&store) {
            let effect = match rests.voters.len() {
                1 => "has no master until you recover it as status advises",
                _ if others.len() >= MIN_VOTERS => "loses a voter until another node replaces it",
                _ if policy.failover == Failover::Manual => "loses a voter",
                _ => "will no longer fail over automatically: that needs three nodes",
            };
            found.means.push(format!("volume {volume} {effect}"));
        }
        if rests.copies.contains(&store) {
            let left = rests.copies.iter().filter(|copy| lives(**copy)).count();
            let has_spare =
                others.iter().any(|node| !node.witness && !rests.copies.contains(&node.store));
            let effect = match (has_spare, left) {
                (true, _) => format!("{left} live replica(s) left until it is replaced"),
                (false, 1) => "one node has the only copy".to_owned(),
                (false, _) => format!("{left} live replica(s) left"),
            };
            found.means.push(format!("volume {volume} loses a replica: {effect}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, Head, Name, VolumeId};
    use flocker_gossip::model::{Birth, PlacementState, VolumePolicy, VoterConfig};

    use super::*;
    use crate::agent::wiring::testing::TestCluster;

    fn store(id: u8) -> StoreId {
        StoreId::from_bytes([id; 16])
    }

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn volume(master: u8, copies: &[u8], voters: &[u8]) -> VolumeSpec {
        VolumeSpec {
            id: VolumeId::from_bytes([1; 16]),
            name: name("data"),
            policy: VolumePolicy::default(),
            birth: Birth {
                master: store(master),
                replicas: copies.iter().map(|id| store(*id)).collect(),
                voters: voters.iter().map(|id| store(*id)).collect(),
            },
        }
    }

    fn of(spec: &VolumeSpec, placed: Option<&Placement>, node: u8, live: &[u8]) -> Outcome {
        let node = NodeSpec::new(store(node), name("n"), name("eu"));
        let is_live = live.iter().any(|id| store(*id) == node.store);
        let lives = |s: StoreId| s != node.store && live.iter().any(|id| store(*id) == s);
        let others = [1, 2, 3, 4].map(|id| NodeSpec::new(store(id), name("other"), name("eu")));
        let others: Vec<_> = others.iter().filter(|other| other.store != node.store).collect();
        outcome(&node, is_live, [(spec, placed)].into_iter(), lives, &others)
    }

    #[tokio::test]
    async fn an_isolated_node_removes_another_only_by_force() {
        let cluster = TestCluster::start(3).await;
        cluster.isolate(0).await;
        let remove = async |at: usize, node: &str, force| {
            cluster.nodes[at].api.remove_node(NodeRemove { node: node.to_owned(), force }).await
        };
        let error = remove(0, "node-3", false).await.expect_err("node-3 is up");
        assert!(error.to_string().contains("node-1 reaches no majority"), "{error}");
        assert!(cluster.nodes[0].cx.map_view().nodes().all(|node| !node.spec.removed));
        remove(0, "node-3", true).await.expect("force overrides it");
        remove(1, "node-1", false).await.expect("the majority needs no force");
    }

    #[tokio::test]
    async fn only_unexplained_absences_suggest_a_partition() {
        use Availability::{Active, Cordoned, Drained, Retired};
        use NodeState::{Left, Live, Removed, Suspected, Unknown};
        let cluster = TestCluster::start(1).await;
        let template = cluster.nodes[0].api.nodes().await.expect("a list").nodes.remove(0);
        // The first node is the one to remove.
        for (states, availability, expected) in [
            (&[Suspected, Live][..], Active, false),
            (&[Suspected, Unknown, Live], Cordoned, true),
            (&[Suspected, Suspected, Live, Live], Active, true),
            (&[Suspected, Suspected, Live, Live, Live], Active, false),
            (&[Suspected, Left, Removed, Live], Active, false),
            (&[Left, Suspected, Suspected, Live], Active, false),
            (&[Suspected, Suspected, Live], Drained, false),
            (&[Unknown, Unknown, Live], Retired, false),
        ] {
            let node = |(&state, id)| NodeInfo {
                store: store(id),
                state,
                availability,
                ..template.clone()
            };
            let nodes: Vec<NodeInfo> = states.iter().zip(0..).map(node).collect();
            assert_eq!(
                may_be_cut_off_from(store(0), &nodes),
                expected,
                "{states:?}, {availability}"
            );
        }
    }

    #[test]
    fn a_dead_node_without_part_in_anything_just_goes() {
        let found = of(&volume(1, &[1, 2], &[1, 2, 3]), None, 9, &[1, 2, 3]);
        assert!(found.needs_force.is_empty() && found.means.is_empty());
    }

    #[test]
    fn a_dead_replica_goes_with_a_word_on_what_is_lost() {
        let found = of(&volume(1, &[1, 2, 3], &[1, 2, 3]), None, 3, &[1, 2]);
        assert!(found.needs_force.is_empty(), "{found:?}");
        assert_eq!(found.means.len(), 2);
        assert!(found.means[1].contains("2 live replica(s) left"), "{found:?}");
    }

    #[test]
    fn a_live_node_a_master_and_a_needed_vote_need_force() {
        let spec = volume(1, &[1, 2], &[1, 2, 3]);
        let live = of(&spec, None, 3, &[1, 2, 3]);
        assert!(
            live.needs_force.len() == 1 && live.needs_force[0].contains("is still up"),
            "{live:?}"
        );
        let master = of(&spec, None, 1, &[2, 3]);
        assert!(master.needs_force[0].contains("master of volume data"), "{master:?}");
        let vote = of(&spec, None, 3, &[1]);
        assert!(vote.needs_force[0].contains("1/3 live voters"), "{vote:?}");
        let lone = of(&volume(1, &[1, 2], &[1]), None, 1, &[2]);
        assert_eq!(lone.needs_force.len(), 2, "master and only voter: {lone:?}");
    }

    #[test]
    fn the_placement_counts_once_there_is_one() {
        let spec = volume(1, &[1, 2], &[1, 2, 3]);
        let moved = Placement {
            volume: spec.id,
            epoch: Epoch::new(0, 2),
            sequence: 1,
            holder: store(2),
            voters: VoterConfig::birth(spec.birth.voters.clone()),
            replicas: vec![store(2), store(1)],
            head: Head::NONE,
            state: PlacementState::Active,
        };
        assert!(of(&spec, Some(&moved), 1, &[2, 3]).needs_force.is_empty());
        assert_eq!(of(&spec, Some(&moved), 2, &[1, 3]).needs_force.len(), 1);

        let mut changing = moved;
        changing.voters.joint = Some([store(2), store(4)].into_iter().collect());
        let former = of(&spec, Some(&changing), 4, &[1, 2, 3]);
        assert!(former.needs_force[0].contains("1/2 live voters"), "{former:?}");
    }
}
