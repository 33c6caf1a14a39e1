//! The simulated storage: what services write, the snapshots of it, and the ways in which both stall.
//! The true time of every write is kept, so that each election is checked against its real loss.

use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, VolumeId};
use rand::RngExt;

use super::super::event::Event;
use super::super::lag::{Writes, next_head};
use super::super::record::Stamp;
use super::agent::LAG_LIMIT;
use super::mutants::Mutant;
use super::network::chance;
use super::world::{Micros, SECOND, World};

/// What stops on a node for a while. Its control port keeps working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    /// Nothing passes its data port.
    Replication,
    /// Its snapshots fail.
    Snapshots,
    /// Its services write nothing.
    Writes,
    /// Its snapshots fail, and there is nothing to record.
    SnapshotsAndWrites,
}

/// The writes of one node since it took a volume over.
#[derive(Debug)]
pub(super) struct Tenure {
    node: usize,
    epoch: Epoch,
    /// Of each write, a lower bound for the first snapshot that has it, and its true time.
    writes: Vec<(Head, Micros)>,
}

impl World {
    /// May stall a node that is a master.
    pub(super) fn maybe_stall(&mut self) {
        let odds = match self.mutant {
            None => 150,
            Some(Mutant::HintFollowsReplication) => 600,
            Some(_) => return,
        };
        let masters: Vec<usize> = self.tenures.values().map(|tenure| tenure.node).collect();
        if masters.is_empty() || !chance(&mut self.random, odds) {
            return;
        }
        let node = masters[self.random.random_range(0..masters.len())];
        let (stall, what) = match self.random.random_range(0..6) {
            0 | 1 => (Stall::Replication, "replication stalled"),
            2 | 3 => (Stall::Snapshots, "snapshots stalled"),
            4 => (Stall::Writes, "service idle"),
            _ => (Stall::SnapshotsAndWrites, "snapshots of an idle service stalled"),
        };
        if self.stall(node).is_none() {
            let until = self.now + self.random.random_range(2 * SECOND..25 * SECOND);
            self.nodes[node].stall = Some((stall, until));
            self.note(what);
        }
    }

    fn stall(&self, node: usize) -> Option<Stall> {
        let (stall, until) = self.nodes[node].stall?;
        (self.now < until && !self.is_healing()).then_some(stall)
    }

    /// Whether snapshots can travel between two nodes.
    pub(super) fn can_replicate(&self, one: usize, other: usize) -> bool {
        self.connected(one, other)
            && [one, other].iter().all(|node| self.stall(*node) != Some(Stall::Replication))
    }

    /// Whether a node's hints advance only with replication, as in release 0.1.0.
    fn has_old_hints(&self, node: usize) -> bool {
        self.mutant == Some(Mutant::HintFollowsReplication) || self.nodes[node].is_old_release
    }

    /// Checks what an election loses, and makes the winner's replica writable.
    pub(super) fn take_over(
        &mut self,
        node: usize,
        (volume, epoch): (VolumeId, Epoch),
        is_automatic: bool,
    ) -> Result<(), String> {
        let key = (volume, epoch.generation);
        let was_writable = self.nodes[node].writable.contains_key(&volume);
        self.set_writable(node, volume, Some(epoch));
        let new = Tenure { node, epoch, writes: Vec::new() };
        let former = match self.tenures.get_mut(&key) {
            Some(tenure) if tenure.epoch >= epoch => return Ok(()),
            Some(tenure) if tenure.node == node && was_writable => {
                tenure.epoch = epoch;
                return Ok(());
            }
            _ => self.tenures.insert(key, new),
        };
        let checked = |it: &Tenure| is_automatic && !self.nodes[it.node].is_old_release;
        let Some(former) = former.filter(checked) else { return Ok(()) };
        let copy = self.nodes[node].copies.get(&volume).copied().unwrap_or_default();
        // A known limit: the master that a forced promotion replaced may have run on, so neither the number nor
        // the time of its snapshots says what they lack.
        if copy.head.epoch.generation < epoch.generation {
            return Ok(());
        }
        let lost = former.writes.iter().filter(|(head, _)| *head > copy.head).map(|it| it.1);
        let Some((first, last)) = lost.clone().next().zip(lost.clone().next_back()) else {
            return Ok(());
        };
        self.note("writes lost in a failover");
        // No voter can know of the master's last writes, even if they end a long pause: it writes
        // for up to a lease after the last heartbeat that a quorum received, and a voter that
        // crashes may lose the hints of two slow commits.
        let unreported = self.config.lease + Duration::from_millis(2_500);
        let reported = lost.filter(|at| Duration::from_micros(last - at) >= unreported).max();
        let span = Duration::from_micros(reported.unwrap_or(first) - first);
        if span > LAG_LIMIT {
            return Err(format!(
                "{volume:?}: epoch {epoch} loses {span:?} of writes with {copy:?}"
            ));
        }
        Ok(())
    }

    pub(super) fn set_writable(&mut self, node: usize, volume: VolumeId, epoch: Option<Epoch>) {
        let this = &mut self.nodes[node];
        let before = match epoch {
            Some(epoch) => this.writable.insert(volume, epoch),
            None => this.writable.remove(&volume),
        };
        if before != epoch {
            this.reported.remove(&volume);
            self.tell(node, Event::Writable(volume, epoch));
        }
    }

    /// A replica receives a snapshot, which replaces what it wrote itself.
    pub(super) fn receive(&mut self, node: usize, volume: VolumeId, stamp: Stamp) {
        if self.nodes[node].copies.insert(volume, stamp) != Some(stamp) {
            self.set_writable(node, volume, None);
        }
        self.tell(node, Event::LocalCopy(volume, Some(stamp)));
    }

    /// The master's service writes, and the master takes a snapshot and sends it to some replicas.
    pub(super) fn work(&mut self, node: usize, volume: VolumeId, epoch: Epoch) {
        let stall = self.stall(node);
        let mut newest = self.nodes[node].copies.get(&volume).copied().unwrap_or_default();
        // As the backends do: a later master's stream has made this a replica.
        if newest.head.epoch > epoch {
            return;
        }
        // A lone voter's lease has no end, so nothing bounds what it writes while its agent is paused.
        let this = &self.nodes[node];
        let held = this.core.as_ref().and_then(|core| core.held(volume));
        let is_unbounded =
            this.busy_until > self.now && held.is_some_and(|it| it.until == BootTime::NEVER);
        let tenure = self.tenures.get_mut(&(volume, epoch.generation));
        let mut changed = newest.head.epoch != epoch;
        if let Some(tenure) = tenure.filter(|tenure| tenure.node == node) {
            if !is_unbounded && !matches!(stall, Some(Stall::Writes | Stall::SnapshotsAndWrites)) {
                tenure.writes.push((next_head(newest.head, epoch), self.now));
            }
            changed |= tenure.writes.last().is_some_and(|(head, _)| *head > newest.head);
        }
        let unchecked = Writes { newest, complete_at: None, previous: None, stalled_at: None };
        let mut writes = self.nodes[node].reported.get(&volume).copied().unwrap_or(unchecked);
        if matches!(stall, Some(Stall::Snapshots | Stall::SnapshotsAndWrites)) {
            writes.stalled_at = Some(self.wall());
        } else {
            if changed {
                writes.previous = writes.complete_at.map(|at| (newest.head, at));
                newest =
                    Stamp { head: Head::new(epoch, newest.head.seq.0 + 1), taken_at: self.wall() };
                self.nodes[node].copies.insert(volume, newest);
                self.tell(node, Event::LocalCopy(volume, Some(newest)));
            }
            let complete_at = Some(self.nodes[node].local(self.now));
            writes = Writes { newest, complete_at, stalled_at: None, ..writes };
        }
        self.nodes[node].reported.insert(volume, writes);
        if !self.has_old_hints(node) {
            self.tell(node, Event::Written(volume, writes));
        }
        if newest.head.epoch == epoch {
            self.replicate(node, volume, newest);
        }
    }

    fn replicate(&mut self, node: usize, volume: VolumeId, stamp: Stamp) {
        for peer in self.keepers(volume) {
            let peer = self.index(peer);
            let is_up = peer != node && self.nodes[peer].core.is_some();
            if !is_up || !self.can_replicate(node, peer) || !chance(&mut self.random, 600) {
                continue;
            }
            if self.keeps_out(peer, volume, stamp.head.epoch) {
                self.note("snapshot refused");
                continue;
            }
            self.tell(peer, Event::Followed(volume, stamp.head.epoch));
            self.receive(peer, volume, stamp);
            if self.has_old_hints(node) {
                self.tell(node, Event::Replicated(volume, stamp));
            }
        }
    }
}
