//! What the agents of the simulated nodes do: campaign, fetch, snapshot, move, change voters.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Epoch, StoreId, VolumeId};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::event::{Event, LeaseError, LeaseEvent, Outcome, Request, VolumeFacts};
use super::super::invariants::check_fresh;
use super::super::lag::{exceeds_lag_limit, next_head};
use super::super::message::Packet;
use super::super::record::Stamp;
use super::mutants::Mutant;
use super::network::chance;
use super::world::{Item, Micros, SECOND, World};
use crate::model::VoterConfig;

/// A master's epoch and voters, as the map has them.
pub(super) type Placed = (Epoch, VoterConfig);

const MILLISECOND: Micros = 1_000;
pub(super) const LAG_LIMIT: Duration = Duration::from_secs(3);

impl World {
    /// Tells a core that has just started what its agent knows.
    pub(super) fn introduce(&mut self, node: usize) {
        for (volume, voters) in self.volumes.clone() {
            let placed = self.nodes[node].placed.get(&volume).cloned();
            let config = placed.map_or_else(|| VoterConfig::birth(voters), |(_, config)| config);
            let facts = VolumeFacts { volume, config, lag_limit: LAG_LIMIT };
            self.tell(node, Event::Observe(facts));
            if let Some(copy) = self.nodes[node].copies.get(&volume).copied() {
                self.tell(node, Event::LocalCopy(volume, Some(copy)));
            }
            if let Some(epoch) = self.nodes[node].writable.get(&volume).copied() {
                self.tell(node, Event::Writable(volume, Some(epoch)));
            }
        }
    }

    /// A packet arrives, unless its link was cut meanwhile.
    pub(super) fn deliver(&mut self, from: usize, to: usize, mut packet: Packet) {
        if self.network.cut.contains(&(from, to)) {
            self.note("message lost");
            return;
        }
        let sender = self.nodes[from].store;
        let receiver = &self.nodes[to];
        if let Some(mutant) = self.mutant {
            let support = receiver.durable.supports.get(&sender).map_or(0, |r| r.support);
            let newest = receiver.newest_beats.get(&sender).copied().unwrap_or(0);
            for message in &mut packet.messages {
                mutant.spoil_message(message, support, newest);
            }
            packet.vitals = packet.vitals.filter(|_| mutant != Mutant::WipedVoter);
        }
        self.tell(to, Event::Packet { from: sender, packet });
    }

    fn agent(&mut self, node: usize, after: Micros, event: Event) {
        let life = self.nodes[node].life;
        self.put(after, Item::Agent { node, life, event });
    }

    fn campaign(&mut self, node: usize, volume: VolumeId, rank: u32) {
        let reason = "simulated".to_owned();
        self.agent(node, MILLISECOND, Event::Campaign { volume, rank, reason });
    }

    pub(super) fn react(&mut self, node: usize, event: &LeaseEvent) -> Result<(), String> {
        let me = self.nodes[node].store;
        match *event {
            LeaseEvent::Won { volume, epoch, ref config, ref election, .. } => {
                if config.version.epoch == epoch && epoch.counter == 1 && epoch.generation > 0 {
                    self.note("promoted by force");
                }
                let newest = self.winners.newest(volume);
                self.note(match newest {
                    Some(newest) if newest == epoch => "kept across a restart",
                    Some(_) => "taken over",
                    None => "epoch won",
                });
                self.winners.check(volume, epoch, me)?;
                // Under an epoch that goes on, voters remember what it replicated itself since.
                let is_automatic = !self.promoted.remove(&(node, volume)) && election.is_some();
                if is_automatic {
                    let copy = self.data_of(node, volume);
                    let voters = self.nodes.iter().map(|node| &node.durable);
                    check_fresh((volume, epoch, me), copy, LAG_LIMIT, voters)?;
                }
                self.take_over(node, (volume, epoch), is_automatic)?;
            }
            LeaseEvent::Renewed { volume, .. } => {
                let held = self.nodes[node].core.as_ref().and_then(|core| core.held(volume));
                if held.is_some_and(|held| !held.frozen) && self.frozen.remove(&(node, volume)) {
                    self.note("thawed");
                }
            }
            LeaseEvent::Freeze { volume, .. } => {
                self.frozen.insert((node, volume));
                self.note("frozen");
            }
            LeaseEvent::Lost { volume, .. } => {
                self.frozen.remove(&(node, volume));
                self.note("volume lost");
            }
            LeaseEvent::HolderSilent { volume, .. } => {
                self.note("holder silent");
                let rank = self.random.random_range(0..3);
                self.campaign(node, volume, rank);
            }
            LeaseEvent::HolderReleased { volume, successor } => match successor {
                Some(successor) if successor == me => {
                    self.note("handed over");
                    self.campaign(node, volume, 0);
                }
                Some(_) => {}
                None => {
                    self.note("released to no one");
                    let rank = self.random.random_range(0..3);
                    self.campaign(node, volume, rank);
                }
            },
            LeaseEvent::Behind { volume, at, .. } => {
                self.note("election refused for its copy");
                let from = self.index(at);
                self.put(30 * MILLISECOND, Item::Fetch { node, from, volume });
            }
            LeaseEvent::NeedsDecision { .. } => self.note("needs a decision"),
            LeaseEvent::VotersChanged { .. } => self.note("voters changed"),
            LeaseEvent::CampaignFailed { .. } => self.note("campaign failed"),
        }
        Ok(())
    }

    pub(super) fn noticed(&mut self, outcome: &Result<Outcome, LeaseError>) {
        self.note(match outcome {
            Ok(Outcome::Released(_)) => "release done",
            Ok(Outcome::Voters(_)) => "change done",
            Ok(Outcome::Won(_)) => "promotion done",
            Err(_) => "request refused",
        });
    }

    pub(super) fn connected(&self, one: usize, other: usize) -> bool {
        !self.network.cut.contains(&(one, other)) && !self.network.cut.contains(&(other, one))
    }

    /// A node pulls another's copy.
    pub(super) fn fetch(&mut self, node: usize, from: usize, volume: VolumeId) {
        if self.nodes[from].core.is_none() || !self.can_replicate(node, from) {
            return;
        }
        let theirs = self.nodes[from].copies.get(&volume).copied().unwrap_or_default();
        let own = self.nodes[node].copies.get(&volume).copied().unwrap_or_default();
        self.receive(node, volume, theirs.max(own));
    }

    /// The agents look at a volume, now and then: those that have it.
    pub(super) fn poll(&mut self, volume: VolumeId) {
        let every = self.scale.poll_every;
        let every = if self.is_healing() { every.min(2 * SECOND) } else { every };
        self.put(every, Item::Poll(volume));
        for node in 0..self.nodes.len() {
            self.gossip(node, volume);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].copies.contains_key(&volume) {
                self.poll_one(node, volume);
            }
        }
    }

    /// The map: masters say what they are, and it spreads to whoever is connected; in a large mesh by
    /// way of a few.
    fn gossip(&mut self, node: usize, volume: VolumeId) {
        let count = self.nodes.len();
        let peers: Vec<usize> = if self.scale.is_large() {
            (0..3).map(|_| self.random.random_range(0..count)).collect()
        } else {
            (0..count).collect()
        };
        let Some(core) = &self.nodes[node].core else { return };
        let own = core.held(volume).and_then(|held| Some((held.epoch, core.view(volume)?.config)));
        let order = |(epoch, config): &Placed| (*epoch, config.version);
        let near = peers.into_iter().filter(|peer| self.connected(node, *peer));
        let told = near.filter_map(|peer| self.nodes[peer].placed.get(&volume));
        let newest = told.chain(&own).max_by_key(|placed| order(placed));
        let Some(newest) = newest else { return };
        if self.nodes[node].placed.get(&volume).map(order) >= Some(order(newest)) {
            return;
        }
        let (epoch, config) = newest.clone();
        self.nodes[node].placed.insert(volume, (epoch, config.clone()));
        let facts = VolumeFacts { volume, config, lag_limit: LAG_LIMIT };
        self.tell(node, Event::Observe(facts));
        self.tell(node, Event::Seen(volume, epoch));
    }

    /// A person has this copy lead.
    fn promote(&mut self, node: usize, volume: VolumeId) {
        let me = self.nodes[node].store;
        let keepers = self.keepers(volume);
        let size = *[1, 1, 3].choose(&mut self.random).expect("not empty");
        let mut voters = BTreeSet::from([me]);
        while voters.len() < size.min(keepers.len()) {
            voters.extend(keepers.choose(&mut self.random).copied());
        }
        let force = chance(&mut self.random, 800).then(|| voters.into());
        self.promoted.insert((node, volume));
        self.tell(node, Event::Promote { volume, force, request: Request(3) });
    }

    /// A node's snapshot, or the next one if it has written since.
    fn data_of(&self, node: usize, volume: VolumeId) -> Stamp {
        let this = &self.nodes[node];
        let copy = this.copies.get(&volume).copied().unwrap_or_default();
        let written = this.writable.get(&volume).map(|epoch| next_head(copy.head, *epoch));
        Stamp { head: written.unwrap_or(copy.head), ..copy }
    }

    /// Whether a voter's hint asks for writes that no node has any more, except as a branch, or for those that a
    /// forced promotion was to give up before it was interrupted, or that its master never replicated.
    fn needs_operator(&self, voter: usize, volume: VolumeId) -> bool {
        let record = self.nodes[voter].core.as_ref().and_then(|core| core.record(volume));
        let Some((hint, config)) = record.and_then(|it| Some((it.hint?, it.config.version.epoch)))
        else {
            return false;
        };
        let is_behind = |node| exceeds_lag_limit(hint, self.data_of(node, volume), LAG_LIMIT);
        let has_old_copy = self.data_of(voter, volume).head.epoch.generation < config.generation;
        (hint.head.epoch.generation < config.generation || has_old_copy) && is_behind(voter)
            || (0..self.nodes.len()).all(is_behind)
    }

    /// Those that have a copy.
    pub(super) fn keepers(&self, volume: VolumeId) -> Vec<StoreId> {
        let keepers = self.nodes.iter().filter(|node| node.copies.contains_key(&volume));
        keepers.map(|node| node.store).collect()
    }

    fn poll_one(&mut self, node: usize, volume: VolumeId) {
        let now = self.nodes[node].local(self.now);
        let me = self.nodes[node].store;
        let Some(view) = self.nodes[node].core.as_ref().and_then(|core| core.view(volume)) else {
            return;
        };
        let held = view.held.filter(|held| now < held.until && !held.frozen);
        let Some(held) = held else {
            let votes = view.config.members().contains(&me);
            let free = if votes || !self.scale.is_large() {
                view.grantee.is_none() || view.silent || view.released
            } else {
                self.misses_master(node, volume)
            };
            // A former master may be the only node with its last writes, and have no vote.
            let wrote = !votes && self.nodes[node].writable.contains_key(&volume);
            let free = free || wrote && self.misses_master(node, volume);
            let reserved = view.successor.is_some_and(|successor| successor != me);
            if !self.is_healing() && chance(&mut self.random, 12) {
                self.promote(node, volume);
            } else if self.is_healing() && free && self.needs_operator(node, volume) {
                self.note("promoted without the lost writes");
                self.promoted.insert((node, volume));
                self.tell(node, Event::Promote { volume, force: None, request: Request(3) });
            } else if view.held.is_none() && !view.campaigning && free && !reserved {
                let rank = self.random.random_range(0..3);
                self.campaign(node, volume, rank);
            }
            return;
        };
        self.work(node, volume, held.epoch);
        if self.is_healing() {
            return;
        }
        if chance(&mut self.random, 40) {
            self.release(node, volume);
        } else if chance(&mut self.random, 40) {
            self.change_voters(node, volume);
        } else {
            self.discard(node, volume, held.epoch, &view.config);
        }
    }

    /// Whether the master that this node's map names is itself, or does not answer: one that has no vote
    /// goes by that.
    fn misses_master(&self, node: usize, volume: VolumeId) -> bool {
        let placed = self.nodes[node].placed.get(&volume);
        let master = placed.and_then(|(epoch, _)| self.winners.of(volume, *epoch));
        let master = master.map(|store| self.index(store));
        master.is_none_or(|master| {
            master == node || self.nodes[master].core.is_none() || !self.connected(node, master)
        })
    }

    /// Whether a node takes no snapshots of this epoch.
    pub(super) fn keeps_out(&self, node: usize, volume: VolumeId, epoch: Epoch) -> bool {
        self.nodes[node].core.as_ref().is_some_and(|core| core.floor(volume) > epoch)
    }

    /// A copy more than there are to be goes, if it is no voter's and its node follows who asks for it: one that
    /// was promoted meanwhile keeps what it leads with.
    fn discard(&mut self, node: usize, volume: VolumeId, epoch: Epoch, config: &VoterConfig) {
        let keepers = self.keepers(volume);
        let members = config.members();
        let spare = keepers.iter().find(|store| !members.contains(store));
        let spare = spare.map(|store| self.index(*store)).filter(|spare| {
            let view = self.nodes[*spare].core.as_ref().and_then(|core| core.view(volume));
            let follows = view.is_some_and(|view| view.max_epoch_seen <= epoch);
            *spare != node && follows && self.connected(node, *spare)
        });
        if let Some(spare) = spare.filter(|_| keepers.len() > self.scale.copies) {
            self.nodes[spare].copies.remove(&volume);
            self.set_writable(spare, volume, None);
            self.tell(spare, Event::LocalCopy(volume, None));
        }
    }

    fn release(&mut self, node: usize, volume: VolumeId) {
        let successor = self.keepers(volume).choose(&mut self.random).copied();
        let successor = successor.filter(|_| chance(&mut self.random, 800));
        if let Some(to) = successor.map(|store| self.index(store)) {
            self.fetch(to, node, volume);
        }
        self.tell(node, Event::Release { volume, successor, request: Request(1) });
    }

    /// In a large mesh one of the new voters may be a node that had nothing to do with the volume.
    fn change_voters(&mut self, node: usize, volume: VolumeId) {
        let mut stores = self.keepers(volume);
        if self.scale.is_large() {
            stores.extend(self.nodes.choose(&mut self.random).map(|node| node.store));
            stores.sort_unstable();
            stores.dedup();
        }
        let size = *[1, 3, 3, 3, 5].choose(&mut self.random).expect("not empty");
        let size = if size > stores.len() { 3 } else { size };
        if size > stores.len() {
            return;
        }
        let mut voters: BTreeSet<StoreId> =
            stores.sample(&mut self.random, size).copied().collect();
        if size == 1 {
            voters = BTreeSet::from([self.nodes[node].store]);
        }
        for voter in &voters {
            let voter = self.index(*voter);
            if !self.nodes[voter].copies.contains_key(&volume) {
                self.fetch(voter, node, volume);
            }
        }
        self.tell(node, Event::ChangeVoters { volume, voters: voters.into(), request: Request(2) });
    }
}
