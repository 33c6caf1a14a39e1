//! The mesh's nodes as placement sees them: liveness, load, free space, storage and Docker.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_base::{Name, StoreId};
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{Availability, ProjectSpec};
use flocker_placement::allocate::Candidate;
use flocker_placement::repair::{Node, Presence};

use super::Context;
use super::capabilities::{Capability, lacks};
use super::placement::availability;

/// The ports on which the agents listen once a project has this record, apart from those of TLS and the API.
pub fn agent_ports(cx: &Context, record: &ProjectSpec) -> BTreeSet<u16> {
    let (view, mut ports) = (cx.map_view(), BTreeSet::from_iter(cx.http_ports()));
    for node in cx.members.borrow().nodes.values() {
        ports.extend([node.facts.control.port(), node.facts.data.port()]);
    }
    ports.extend(view.routes().filter_map(|route| Some(route.spec.key.port()?.0)));
    let others =
        view.projects().map(|listed| &listed.spec).filter(|other| other.name != record.name);
    let endpoints = others.chain([record]).flat_map(|project| project.endpoints.values());
    for port in endpoints.flat_map(|endpoints| &endpoints.ports) {
        ports.extend(port.pairs().map(|(published, _)| published));
    }
    ports
}

/// Whether a node said that it can run containers.
pub fn has_docker(cx: &Context, store: StoreId) -> bool {
    let members = cx.members.borrow();
    let told = || members.nodes.get(&store).is_some_and(|member| member.facts.docker);
    if store == cx.me { cx.docker.answers() } else { told() }
}

/// Whether a peer last reported release 0.1.
pub fn is_old_release(cx: &Context, store: StoreId) -> bool {
    lacks(cx, store, Capability::Format2)
}

/// A node that may run services and last reported release 0.1, which cannot read container options.
pub fn old_node(cx: &Context) -> Option<Name> {
    let (members, view) = (Arc::clone(&cx.members.borrow()), cx.map_view());
    let is_full = |store: &StoreId| {
        *store != cx.me && view.node(store).is_none_or(|it| !it.spec.removed && !it.spec.witness)
    };
    let full = members.nodes.iter().filter(|(store, _)| is_full(store));
    let old = full.filter(|(_, member)| !Capability::Format2.is_in(&member.facts.version));
    old.map(|(_, member)| member.facts.name.clone()).min()
}

/// What is told of the share of a disk that is in use may be off by so many hundredths.
const LOAD_STEP: u8 = 5;

/// The nodes of the map, and those that have joined so lately that it does not list them yet.
pub fn nodes(cx: &Context) -> Vec<Node> {
    let members = Arc::clone(&cx.members.borrow());
    let loads = cx.loads();
    let view = cx.map_view();
    let now = cx.now();
    let member_presence = |store: &StoreId| match members.nodes.get(store) {
        _ if *store == cx.me => Presence::Live,
        // A restored node neither votes nor takes over, so it is replaced like one that is away.
        Some(m) if m.liveness == Liveness::Live => match cx.health.peers.restored_since(*store) {
            Some(since) => Presence::Away(now.saturating_since(since)),
            None => Presence::Live,
        },
        Some(m) => Presence::Away(now.saturating_since(m.since)),
        None => Presence::Away(now.saturating_since(cx.node.started)),
    };
    let candidate = |store: StoreId, region: Name, witness: bool| Candidate {
        store,
        region,
        witness,
        zone: match members.nodes.get(&store) {
            _ if store == cx.me => cx.node.zone.clone(),
            member => member.and_then(|m| m.facts.zone.clone()),
        },
        load: loads.get(&store).copied().unwrap_or(0),
        storage: match members.nodes.get(&store) {
            _ if store == cx.me => Some(cx.node.storage.clone()),
            member => member.and_then(|m| m.facts.storage.clone()),
        },
        docker: has_docker(cx, store),
    };
    let room = |store: &StoreId| {
        let member = members.nodes.get(store)?;
        let (capacity, load) = (member.facts.capacity.as_ref()?, member.load?);
        // A node with ZFS tells of the disk that its records are on, not of its pool.
        let is_told = member.facts.storage.as_ref().is_some_and(|kind| kind.as_str() != "zfs");
        // It is told in steps: the most that there may be counts.
        let free = 100_u8.saturating_sub(load.disk).saturating_add(LOAD_STEP);
        is_told.then(|| capacity.disk / 100 * u64::from(free))
    };
    let mut nodes: Vec<Node> = view
        .nodes()
        .map(|listed| Node {
            candidate: candidate(
                listed.spec.store,
                listed.spec.region.clone(),
                listed.spec.witness,
            ),
            presence: if listed.spec.removed {
                Presence::Removed
            } else {
                member_presence(&listed.spec.store)
            },
            room: room(&listed.spec.store),
        })
        .collect();
    let unlisted = members.nodes.iter().filter(|(store, _)| view.node(store).is_none());
    nodes.extend(unlisted.map(|(store, member)| Node {
        candidate: candidate(*store, member.facts.region.clone(), false),
        presence: member_presence(store),
        room: room(store),
    }));
    nodes
}

/// The live nodes that may vote on a lease without a volume, and how many there are with those that are away.
pub fn possible_voters(cx: &Context) -> (Vec<Candidate>, usize) {
    let (view, mut all) = (cx.map_view(), nodes(cx));
    let stays = |node| node == cx.me || availability(&view, node) != Availability::Retired;
    all.retain(|node| node.presence != Presence::Removed && stays(node.candidate.store));
    let total = all.len();
    let live = all.into_iter().filter(|node| node.presence == Presence::Live);
    (live.map(|node| node.candidate).collect(), total)
}

/// The nodes that may take a volume: those that live, this one first.
pub fn candidates(cx: &Context) -> Vec<Candidate> {
    let mut nodes = nodes(cx);
    nodes.sort_by_key(|it| it.candidate.store != cx.me);
    let nodes = nodes.into_iter();
    nodes.filter(|n| n.presence == Presence::Live).map(|n| n.candidate).collect()
}
