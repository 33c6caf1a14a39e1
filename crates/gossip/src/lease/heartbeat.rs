//! Heartbeats: when they are sent, what they offer, and what a reply proves about a peer. Renewing
//! a lease is the holder's job.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{BootTime, Epoch, StoreId, VolumeId};

use super::candidate::copy_and_limit;
use super::core::LeaseCore;
use super::event::{Alarm, Ticket};
use super::message::{Grant, Heartbeat, Message};
use super::record::Write;
use super::state::{Peer, Sent, Standing};

impl LeaseCore {
    /// A peer answered this start: it may be asked for promises, under its newest support number.
    pub(crate) fn heard(&mut self, now: BootTime, from: StoreId, support: u64) {
        let peer = self.peers.entry(from).or_default();
        peer.heard = Some(now);
        if support > peer.support {
            self.adopt_support(from, support);
        }
    }

    /// The peer withdrew its promise once: all that it confirmed must be confirmed again.
    fn adopt_support(&mut self, from: StoreId, support: u64) {
        let peer = self.peers.entry(from).or_default();
        peer.support = support;
        peer.adopted_at = peer.next_beat;
        peer.until = BootTime::ZERO;
        let mut concerned = false;
        for (_, entry) in self.volumes.all_mut() {
            if let Some(holding) = &mut entry.holding {
                holding.confirmed.remove(&from);
                concerned |= holding.config.members().contains(&from);
            }
        }
        if concerned {
            self.urgent.insert(from);
        }
    }

    /// What was won is durable with this ticket: its voters are asked to confirm it at once, though they may have been
    /// asked for others a moment ago.
    pub(crate) fn offer_persisted(&mut self, ticket: Ticket) {
        let won = self.volumes.held().filter_map(|(_, entry)| {
            let holding = entry.holding.as_ref()?;
            let now = holding.ticket <= ticket && !self.out.is_durable(holding.ticket);
            now.then(|| holding.config.members())
        });
        let voters: BTreeSet<StoreId> = won.flatten().collect();
        self.urgent.extend(voters);
    }

    /// Sends the heartbeats that can't wait. Whether any was sent.
    pub(crate) fn send_urgent_beats(&mut self, now: BootTime) -> bool {
        let urgent = std::mem::take(&mut self.urgent);
        let mut sent = false;
        for voter in urgent {
            let unasked = self.peers.get(&voter).is_some_and(|peer| peer.unasked);
            if self.offers(voter).next().is_some() || unasked && self.counts_on(voter) {
                self.send_beat(now, voter);
                sent = true;
            } else if self.volumes.held().any(|(_, entry)| {
                entry.holding.as_ref().is_some_and(|holding| {
                    !self.out.is_durable(holding.ticket)
                        && holding.config.members().contains(&voter)
                })
            }) {
                self.urgent.insert(voter);
            }
        }
        sent
    }

    /// Whether this store votes on anything held.
    fn counts_on(&self, voter: StoreId) -> bool {
        let mut held = self.volumes.held().filter_map(|(_, entry)| entry.holding.as_ref());
        held.any(|holding| holding.config.members().contains(&voter))
    }

    /// What this voter is to confirm: durable here, not refused there.
    fn offers(&self, voter: StoreId) -> impl Iterator<Item = (VolumeId, Epoch)> + '_ {
        self.volumes.held().filter_map(move |(volume, entry)| {
            let holding = entry.holding.as_ref()?;
            let open = !holding.confirmed.contains(&voter)
                && holding.config.members().contains(&voter)
                && self.out.is_durable(holding.ticket)
                && !matches!(holding.standing.get(&voter), Some(Standing::Refused(_)));
            open.then_some((*volume, holding.epoch))
        })
    }

    fn send_beat(&mut self, now: BootTime, voter: StoreId) {
        let limit = self.config.batch;
        let confirm: Vec<_> = self.offers(voter).take(limit).collect();
        let mut hints = Vec::new();
        for (volume, entry) in self.volumes.held() {
            if let Some(holding) = &entry.holding
                && let Some(hint) = holding.hint
                && !holding.told.contains(&voter)
                && holding.config.members().contains(&voter)
                && hints.len() < limit
            {
                hints.push((*volume, holding.epoch, hint));
            }
        }
        let stalled = self.is_stalled(now);
        let lease = self.config.lease;
        // Not if the next one goes sooner anyway.
        let repeat_at = Some(now + self.config.repeat).filter(|at| *at < self.next_beat);
        // Before that, a service may run under a lease of an earlier start.
        let settled = now >= self.settled_at && voter != self.me;
        let peer = self.peers.entry(voter).or_default();
        peer.next_beat += 1;
        peer.unasked = false;
        let seq = peer.next_beat;
        let want = !stalled && peer.heard.is_some_and(|heard| now.saturating_since(heard) < lease);
        let gives_back = !want && peer.lapsed && settled;
        // To one that has answered nothing for a lease, the regular ones are enough.
        peer.repeat_at = repeat_at.filter(|_| want && voter != self.me);
        // An answer to what is given back must count for nothing when it comes late.
        peer.sent.retain(|_, sent| !gives_back && now.saturating_since(sent.at) < lease);
        let told = hints.iter().map(|(volume, _, hint)| (*volume, *hint)).collect();
        peer.sent.insert(seq, Sent { at: now, lease, wanted: want, hints: told });
        let support = peer.support;
        let lease = if gives_back { Duration::ZERO } else { lease };
        let beat = Heartbeat { seq, want, support, lease, confirm, hints };
        self.out.send(voter, Message::Heartbeat(beat), 0);
    }

    /// Whether the disk has not answered for a whole lease: then nothing is asked for, so that
    /// a node with a dead disk does not keep what it can't serve.
    pub(crate) fn is_stalled(&self, now: BootTime) -> bool {
        self.out.stalled_for(now) > self.config.lease
    }

    /// Gives back at once what voters promise that have answered nothing for a lease: they may hear this
    /// node all the while, and would keep its volumes for it though it can't use them. Whether any has
    /// lapsed.
    fn lapse_timer(&mut self, now: BootTime) -> bool {
        let (me, lease) = (self.me, self.config.lease);
        let lapsed =
            |(store, peer): &(&StoreId, &Peer)| **store != me && peer.lapses_at(lease) <= now;
        let lapsed: Vec<_> = self.peers.iter().filter(lapsed).map(|(store, _)| *store).collect();
        for store in &lapsed {
            self.peers.entry(*store).or_default().lapsed = true;
            if self.counts_on(*store) {
                self.send_beat(now, *store);
            }
        }
        !lapsed.is_empty()
    }

    /// Repeats what may have been lost. Whether anything was.
    fn repeat_timer(&mut self, now: BootTime) -> bool {
        let due = self.peers.iter().filter(|(_, peer)| peer.repeat_at.is_some_and(|at| at <= now));
        let due: Vec<_> = due.map(|(store, _)| *store).collect();
        for store in &due {
            self.peers.entry(*store).or_default().repeat_at = None;
            if self.counts_on(*store) {
                self.send_beat(now, *store);
            }
        }
        // The node's own vote counts from then, too.
        if !due.is_empty() && self.counts_on(self.me) {
            self.send_beat(now, self.me);
        }
        !due.is_empty()
    }

    /// Sends the heartbeats that are due: one to each voter of anything held, rarely while they are answered
    /// and soon again where one is not. A voter's promise ends a lease after the newest, so the older
    /// that is when a master dies, the sooner another follows; and one lost costs a moment alone.
    /// Whether any was due.
    pub(crate) fn beat_timer(&mut self, now: BootTime) -> bool {
        let lapsed = self.lapse_timer(now);
        let regular = now >= self.next_beat && self.send_beats(now);
        self.repeat_timer(now) || regular || lapsed
    }

    /// The regular heartbeats. Whether anything is held.
    fn send_beats(&mut self, now: BootTime) -> bool {
        let voters: BTreeSet<_> = self
            .volumes
            .held()
            .filter_map(|(_, entry)| entry.holding.as_ref())
            .flat_map(|holding| holding.config.members())
            .collect();
        if voters.is_empty() {
            return false;
        }
        self.next_beat = now + self.config.heartbeat;
        let stalled = self.out.stalled_for(now);
        if stalled <= self.config.lease {
            self.stall_told = false;
        } else if !std::mem::replace(&mut self.stall_told, true) {
            self.out.alarm(Alarm::DiskStalled(stalled));
        }
        if !self.out.is_writing() && now.saturating_since(self.last_write) >= self.config.lease {
            self.out.write(Write::Node(self.node));
        }
        self.offer_grants();
        self.update_stalled_hints(now);
        for voter in voters {
            self.send_beat(now, voter);
        }
        true
    }

    /// Asks voters that are behind to grant what a quorum granted, so that the loss of one more
    /// voter does not end the lease.
    fn offer_grants(&mut self) {
        for (volume, entry) in self.volumes.held() {
            let Some(holding) = &entry.holding else { continue };
            if !self.out.is_durable(holding.ticket) {
                continue;
            }
            let (copy, lag_limit) = copy_and_limit(entry);
            for voter in holding.config.members() {
                let behind = match holding.standing.get(&voter) {
                    Some(Standing::Refused(max)) => *max < holding.epoch,
                    Some(Standing::Granted) => false,
                    None => !holding.again && !holding.confirmed.contains(&voter),
                };
                if behind {
                    let (volume, epoch) = (*volume, holding.epoch);
                    let config = holding.config.clone();
                    let grant = Grant { volume, epoch, config, copy, lag_limit };
                    self.out.send(voter, Message::Grant(grant), 0);
                }
            }
        }
    }
}
