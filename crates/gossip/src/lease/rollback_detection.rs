//! Detects stores that were restored from a backup or a machine snapshot. Such a store has fewer
//! changes than it once announced and has forgotten its promises, so it must neither vote nor be
//! master until it has a new store id.
//!
//! Only durable changes are announced, and each start reports how many it found. A crash or a
//! delayed packet is therefore never taken for a rollback.

use std::collections::BTreeSet;

use flocker_base::StoreId;

use super::core::LeaseCore;
use super::event::{Alarm, CampaignFailure};
use super::message::{Message, Vitals};
use super::record::{Start, ToldRecord, Write};

impl LeaseCore {
    /// What a packet to this store tells beside its messages.
    #[must_use]
    pub fn vitals(&self, to: StoreId) -> Vitals {
        Vitals {
            opened: self.out.opened(),
            written: self.out.written(),
            heard: self.peers.get(&to).map_or(0, |peer| peer.told.changes),
        }
    }

    /// Whether this store ever told its vitals, and so reads those of others.
    #[must_use]
    pub fn reads_vitals(&self, store: StoreId) -> bool {
        self.peers.get(&store).is_some_and(|peer| peer.told != ToldRecord::default())
    }

    /// Whether this store is known to be a restored or copied one, which votes and leads no more.
    #[must_use]
    pub const fn is_condemned(&self) -> bool {
        self.node.condemned
    }

    /// Greets all that this store has to do with, at its start: whoever was told of more changes than it
    /// has says so while it still waits.
    pub(crate) fn greet_peers(&mut self) {
        let mut peers = BTreeSet::new();
        for (_, entry) in self.volumes.all_mut() {
            peers.extend(entry.record.iter().flat_map(|record| record.config.members()));
            peers.extend(entry.record.as_ref().and_then(|record| record.grantee));
            peers.extend(entry.holder.iter().flat_map(|holder| holder.config.members()));
        }
        peers.remove(&self.me);
        if !self.node.condemned {
            peers.into_iter().for_each(|peer| self.out.greet(peer));
        }
    }

    /// Takes in what a peer tells of itself. Whether it may be believed.
    pub(crate) fn heed_vitals(&mut self, from: StoreId, start: Start, vitals: Vitals) -> bool {
        let peer = self.peers.entry(from).or_default();
        let ToldRecord { incarnation, changes } = peer.told;
        if start.incarnation > incarnation && vitals.opened < changes {
            let had = vitals.opened;
            self.out.alarm(Alarm::WentBack { store: from, had, told: changes });
            self.out.send(from, Message::WentBack { refused: start, told: changes }, 0);
            return false;
        }
        let told =
            ToldRecord { incarnation: start.incarnation, changes: changes.max(vitals.written) };
        if told != peer.told {
            peer.told = told;
            self.untold.insert(from);
        }
        if vitals.heard > self.out.written() {
            self.on_went_back(vitals.heard);
        }
        true
    }

    /// Has what peers told of themselves written, if anything is written at all.
    pub(crate) fn note_told(&mut self) {
        if !self.out.has_writes() {
            return;
        }
        for store in std::mem::take(&mut self.untold) {
            let told = self.peers.get(&store).map(|peer| peer.told).unwrap_or_default();
            self.out.write(Write::Told(store, told));
        }
    }

    /// A peer was told of more changes of this store than there are.
    pub(crate) fn on_went_back(&mut self, told: u64) {
        let had = self.out.written();
        self.condemn(Alarm::Restored { had, told });
    }

    /// This store is a copy or an old one: it votes and leads no more.
    pub(crate) fn condemn(&mut self, why: Alarm) {
        if self.node.condemned {
            return;
        }
        self.node.condemned = true;
        self.out.write(Write::Node(self.node));
        self.out.alarm(why);
        let holding: Vec<_> = self.volumes.held().map(|(volume, _)| *volume).collect();
        for volume in holding {
            self.lose(volume, None);
        }
        let all: Vec<_> = self.volumes.keys().copied().collect();
        for volume in all {
            self.end_promotion(volume, &CampaignFailure::Condemned);
            let entry = self.volume_mut(volume);
            entry.campaign = None;
            entry.releasing = None;
            self.out.touch(volume);
        }
    }
}
