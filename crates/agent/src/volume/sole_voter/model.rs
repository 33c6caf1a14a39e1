//! Checks every interleaving of two replacements, a reboot, the reconcile steps and the spread of the map, for
//! one member on three nodes. Any node can be replaced at any time, and its packets always get through.
//!
//! The steps, the rounds and the packet filter are the agent's own. The lease is reduced to what a sole voter's
//! is: it lasts until its node reboots or sees a later generation.

use std::collections::HashSet;
use std::net::Ipv4Addr;

use flocker_base::{Epoch, StoreId};
use flocker_gossip::model::{ConfigVersion, Failover, Placement, VoterConfig};
use flocker_records::generations::{Owners, before_round, next_round};

use crate::volume::reconcile::tests::{observed, placement, service, volume};
use crate::volume::reconcile::{
    self, Lease, LocalCopy, ObservedState, Released, RunningInstance, Step,
};

const NODES: usize = 3;
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const FIRST: Epoch = Epoch::new(0, 1);

/// A rule that a negative control leaves out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Without {
    Nothing,
    SoleVoter,
    Claims,
    Filter,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The last epoch that it won, and whether a reboot has closed it.
    won: Option<(Epoch, bool)>,
    has_other_voters: bool,
    promoted: Option<Epoch>,
    running: Option<Epoch>,
    /// The generation whose writes are in its live directory, and in no branch.
    writes: Option<u32>,
    is_replacing: bool,
    /// Its map: the announced epoch and master, and each node's claimed round.
    placed: (Epoch, usize),
    claims: [u16; NODES],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; NODES],
    newest: Epoch,
    replacements: u8,
    has_rebooted: bool,
}

type Checked<T> = Result<T, &'static str>;

fn require(holds: bool, violation: &'static str) -> Checked<()> {
    if holds { Ok(()) } else { Err(violation) }
}

fn store(node: usize) -> StoreId {
    StoreId::from_bytes([u8::try_from(node + 1).unwrap(); 16])
}

fn sole(node: usize, epoch: Epoch) -> VoterConfig {
    let version = ConfigVersion { epoch: Epoch::new(epoch.generation, 1), number: 1 };
    VoterConfig { version, ..VoterConfig::birth([store(node)]) }
}

impl Node {
    /// Its last epoch, unless it knows of a later generation.
    fn own(&self) -> Option<(Epoch, bool)> {
        self.won.filter(|(epoch, _)| epoch.generation >= self.placed.0.generation)
    }

    fn round(&self, me: usize, without: Without) -> u16 {
        let others = (0..NODES).filter(|node| *node != me && without != Without::Claims);
        let seen = self.won.map_or(self.placed.0, |(epoch, _)| epoch.max(self.placed.0));
        next_round(seen, others.map(|node| self.claims[node]))
    }

    fn decide(&self, me: usize, without: Without) -> Step {
        let mut spec = volume();
        spec.policy.failover = Failover::Manual;
        let member = service(&spec);
        let (epoch, master) = self.placed;
        let placed =
            Placement { epoch, voters: sole(master, epoch), ..placement(&spec, store(master), 0) };
        let voters = match self.own() {
            Some(_) if self.has_other_voters => VoterConfig::birth(spec.birth.voters.clone()),
            Some((own, _)) => sole(me, own),
            None => placed.voters.clone(),
        };
        let (lease, released) = match self.own() {
            Some((epoch, false)) => (Lease::Held { epoch }, Released::No),
            Some((_, true)) => (Lease::None, Released::ToMe),
            None => (Lease::None, Released::No),
        };
        let state = ObservedState {
            placement: Some(&placed),
            service: Some(&member),
            lease,
            released,
            voters: Some(&voters),
            others_epoch: (master != me).then_some(epoch),
            master_silent: true,
            others_can: false,
            copy: LocalCopy { has_snapshot: true, promoted: self.promoted },
            // It never becomes ready, as when its peers are down.
            instance: self.running.map(|epoch| RunningInstance {
                epoch,
                ready: false,
                current: true,
            }),
            ..observed(&spec, store(me))
        };
        if without == Without::SoleVoter {
            reconcile::next_step(&state)
        } else {
            super::next_step(&state)
        }
    }

    fn reconcile(mut self, me: usize, without: Without) -> Checked<Self> {
        match self.decide(me, without) {
            Step::Campaign { .. } => {
                let (epoch, _) = self.own().ok_or("suspicion starts an election")?;
                self.won = Some((epoch.next(), false));
            }
            Step::TakeVote => self.has_other_voters = false,
            Step::Promote { epoch } => self.promoted = Some(epoch),
            Step::Announce { epoch } => self.placed = self.placed.max((epoch, me)),
            Step::Start { epoch } => {
                require(!self.has_other_voters, "a member depends on other nodes")?;
                require(self.placed.0.generation == epoch.generation, "it starts unannounced")?;
                let is_mixed = self.writes.is_some_and(|older| older != epoch.generation);
                require(!is_mixed, "a deposed instance's writes are in no branch")?;
                self.running = Some(epoch);
                self.writes = Some(epoch.generation);
            }
            Step::Kill(_) => self.running = None,
            Step::KeepTail { .. } => {
                require(self.running.is_none(), "a branch is taken under a writer")?;
                self.promoted = None;
                self.writes = None;
            }
            Step::Rest | Step::AwaitReady => {
                let own = self.own().map(|(epoch, _)| epoch);
                require(self.running == own, "the wrong instance runs, or none")?;
                require(own.is_some() || self.writes.is_none(), "writes stay hidden")?;
            }
            _ => return Err("an unexpected step"),
        }
        Ok(self)
    }

    fn merge(&mut self, other: &Self) {
        self.placed = self.placed.max(other.placed);
        for (own, theirs) in self.claims.iter_mut().zip(other.claims) {
            *own = theirs.max(*own);
        }
    }
}

impl State {
    fn with(mut self, index: usize, node: Node) -> Self {
        self.nodes[index] = node;
        self
    }

    /// The end of a replacement: the barrier with one peer, which makes half of the nodes, and the promotion.
    fn force(mut self, me: usize, peer: usize, without: Without) -> Checked<Self> {
        let mut node = Node { is_replacing: false, ..self.nodes[me] };
        node.merge(&self.nodes[peer]);
        self.nodes[peer].merge(&node);
        if node.round(me, without) == node.claims[me] {
            let round = before_round(node.claims[me]).generation + (1 << Epoch::FORCER_BITS);
            let epoch = Epoch::new(round + u32::try_from(me).unwrap(), 1);
            require(epoch > self.newest, "an earlier replacement outranks a later one")?;
            self.newest = epoch;
            node.won = Some((epoch, false));
            node.has_other_voters = false;
        }
        Ok(self.with(me, node))
    }

    fn successors(self, without: Without) -> Checked<Vec<Self>> {
        let mut next = Vec::new();
        for (me, node) in self.nodes.into_iter().enumerate() {
            next.push(self.with(me, node.reconcile(me, without)?));
            next.push(self.with(me, Node { running: None, ..node }));
            if let Some((epoch, _)) = node.won.filter(|_| !self.has_rebooted) {
                let won = Some((epoch, true));
                let rebooted = Node { won, running: None, is_replacing: false, ..node };
                next.push(Self { has_rebooted: true, ..self.with(me, rebooted) });
            }
            if self.replacements < 2 && node.own().is_none() && !node.is_replacing {
                let mut claiming = Node { is_replacing: true, ..node };
                claiming.claims[me] = node.round(me, without);
                next.push(Self { replacements: self.replacements + 1, ..self.with(me, claiming) });
            }
            for peer in (0..NODES).filter(|peer| *peer != me) {
                let mut informed = node;
                informed.merge(&self.nodes[peer]);
                next.push(self.with(me, informed));
                if node.is_replacing && peer != node.placed.1 {
                    next.push(self.force(me, peer, without)?);
                }
            }
        }
        Ok(next)
    }

    /// Each node, having heard of any one instance, lets it through unless its map has a later generation.
    fn check_network(&self, without: Without) -> Checked<()> {
        let instances =
            self.nodes.iter().enumerate().filter_map(|(host, node)| Some((host, node.running?)));
        for (host, epoch) in instances {
            for Node { placed: (known, master), .. } in self.nodes {
                let mut owners = Owners::default();
                owners.learn(ADDRESS, epoch, store(host));
                if without != Without::Filter {
                    owners.learn(ADDRESS, known, store(master));
                }
                let passes =
                    [owners.may_send(ADDRESS, store(host)), !owners.is_deposed(ADDRESS, epoch)];
                if epoch.generation < known.generation {
                    require(passes == [false; 2], "a deposed instance reaches a peer")?;
                } else {
                    require(passes == [true; 2], "the newest instance is cut off")?;
                }
            }
        }
        Ok(())
    }
}

fn explore(without: Without) -> Checked<HashSet<State>> {
    let replica = Node { placed: (FIRST, 0), ..Node::default() };
    let master = Node { won: Some((FIRST, false)), has_other_voters: true, ..replica };
    let mut open = vec![State { nodes: [master, replica, replica], ..State::default() }];
    let mut seen = HashSet::new();
    while let Some(state) = open.pop() {
        state.check_network(without)?;
        let changed = state.successors(without)?.into_iter().filter(|next| *next != state);
        open.extend(changed.filter(|next| seen.insert(*next)));
    }
    Ok(seen)
}

#[test]
fn a_member_runs_until_its_node_learns_of_a_replacement_and_informed_nodes_shut_it_out() {
    let states = explore(Without::Nothing).unwrap();
    let is_split = |state: &State| state.nodes.iter().all(|node| node.running.is_some());
    assert!(states.iter().any(|state| is_split(state) && state.has_rebooted));
}

#[test]
fn the_model_fails_without_each_rule() {
    let violation = |without| explore(without).expect_err("a violation");
    let early = ["a member depends on other nodes", "it starts unannounced"];
    assert!(early.contains(&violation(Without::SoleVoter)));
    assert_eq!(violation(Without::Claims), "an earlier replacement outranks a later one");
    assert_eq!(violation(Without::Filter), "a deposed instance reaches a peer");
}

#[test]
fn a_member_does_not_start_during_a_change_of_voters() {
    let spec = volume();
    let member = service(&spec);
    let epoch = Epoch::ZERO.next();
    let former = Some(spec.birth.voters.clone());
    for (joint, expected) in [(former, Step::TakeVote), (None, Step::Start { epoch })] {
        let voters = VoterConfig { joint, ..sole(0, epoch) };
        let placed = Placement { epoch, voters: voters.clone(), ..placement(&spec, store(0), 0) };
        let state = ObservedState {
            placement: Some(&placed),
            service: Some(&member),
            lease: Lease::Held { epoch },
            voters: Some(&voters),
            copy: LocalCopy { has_snapshot: true, promoted: Some(epoch) },
            ..observed(&spec, store(0))
        };
        assert_eq!(super::next_step(&state), expected);
    }
}
