//! Passes each volume's current state to the lease driver, the replicator and the table of known
//! masters. Idempotent.

use std::time::Duration;

use flocker_base::{ServiceId, VolumeId};
use flocker_gossip::lease::VolumeFacts;
use flocker_gossip::model::{VolumePolicy, VolumeSpec, VoterConfig};
use flocker_placement::relays::relays;
use flocker_records::ensembles;
use flocker_replicate::Duty;

use super::Controller;
use crate::context::capabilities::{self, Capability};
use crate::context::replicas::replica_nodes;
use crate::volume::lag::writes;
use crate::volume::{hooks, services};

impl Controller {
    /// Notes what this node owes the volume's replicas; says whether that is something else than before.
    pub(super) fn owe(&mut self, spec: &VolumeSpec) -> bool {
        let terms = |(duty, service): &(Duty, Vec<ServiceId>)| {
            let pace = (duty.interval, duty.early, duty.max_deferral);
            (duty.epoch, pace, duty.targets.clone(), duty.relays.clone(), service.clone())
        };
        let duty = self.duty(spec);
        let before = self.duties.get(&spec.id).map(terms);
        if before == duty.as_ref().map(terms) {
            return false;
        }
        match duty {
            Some(duty) => drop(self.duties.insert(spec.id, duty)),
            None => drop(self.duties.remove(&spec.id)),
        }
        true
    }

    /// Tells the lease driver what the map and the disk know. All of it is idempotent.
    pub(super) fn tell_leases(&self, spec: &VolumeSpec) {
        let cx = &self.cx;
        let placement = cx.placement(spec.id);
        let config = placement
            .as_ref()
            .map_or_else(|| VoterConfig::birth(spec.birth.voters.clone()), |p| p.voters.clone());
        let lag_limit = spec.policy.lag_limit;
        cx.leases.observe(VolumeFacts { volume: spec.id, config, lag_limit });
        if let Some(placement) = &placement {
            cx.leases.raise_seen(spec.id, placement.epoch);
        }
        let holds_copy = replica_nodes(spec, placement.as_ref()).contains(&cx.me);
        match cx.replicator.head(spec.id) {
            Some((head, taken_at)) => cx.leases.set_local_head(spec.id, head, taken_at),
            // An empty volume that was just born is a copy too: the only one there is.
            None if holds_copy && placement.is_none() => cx.leases.set_local_head(
                spec.id,
                flocker_base::Head::NONE,
                flocker_base::WallTime::default(),
            ),
            None => {}
        }
        cx.leases.set_writable(spec.id, cx.volumes.promoted.epoch(spec.id));
        if let Some(writes) = writes(cx, spec.id) {
            cx.leases.set_written(spec.id, writes);
        }
    }

    pub(super) fn learn_master(&self, volume: VolumeId) {
        let announced = self.cx.placement(volume).map(|p| (p.epoch, p.holder));
        // Confirmed at this voter: a quorum granted it that epoch, so every older one is past.
        let granted = self
            .cx
            .lease(volume)
            .and_then(|l| l.grantee)
            .filter(|(store, _, confirmed)| *confirmed && self.cx.is_live(*store))
            .map(|(store, epoch, _)| (epoch, store));
        for (epoch, store) in announced.into_iter().chain(granted) {
            if self.cx.volumes.masters.learn(volume, epoch, store) {
                self.cx.elections().settled(volume);
            }
        }
    }

    /// What this node owes the volume's replicas, if it is its working master.
    fn duty(&self, spec: &VolumeSpec) -> Option<(Duty, Vec<ServiceId>)> {
        let is_whole = self.cx.volumes.presence.loss(spec.id).is_none();
        let epoch = self.cx.writable_epoch(spec.id).filter(|_| is_whole)?;
        let placement = self.cx.placement(spec.id);
        let cx = &self.cx;
        let others =
            replica_nodes(spec, placement.as_ref()).iter().copied().filter(|s| *s != cx.me);
        let targets: Vec<_> = others.collect();
        let relays = relays(&cx.node.region, &targets, |s| cx.region_of(s), |s| cx.is_live(s));
        let service = services::stop_order(cx, spec.id).concat();
        // The recovery of a fixed primary compares its read replicas with its newest snapshot.
        let is_member = ensembles::member_with(&cx.map_view(), spec.id).is_some();
        let duty = Duty {
            volume: spec.id,
            epoch,
            interval: spec.policy.snapshot_interval,
            early: self.may_be_early(&spec.policy),
            max_deferral: if is_member { Duration::ZERO } else { spec.policy.lag_limit },
            targets,
            relays,
            quiesce: services::quiesce(&self.cx, spec.id, &service),
            hooks: hooks::of(&self.cx, &self.hook_state, spec.id),
        };
        Some((duty, service))
    }

    /// A chosen interval is kept to, and hooks run no more often than the interval says. Release 0.5.0 would keep
    /// every early snapshot.
    fn may_be_early(&self, policy: &VolumePolicy) -> bool {
        policy.snapshot_interval == VolumePolicy::default().snapshot_interval
            && policy.hooks.is_empty()
            && capabilities::require(&self.cx, Capability::Keeping).is_ok()
    }
}
