//! The model's writes that only the first master has, and the hint that it sends about them.

use super::super::lag::Writes;
use super::*;

/// Where the first master has writes beyond the lag limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unreplicated {
    InASnapshot,
    InNoSnapshot,
}

impl Bounds {
    /// The first master writes, and one heartbeat carries its hint to these voters.
    pub(super) fn write(&self, state: &mut System, voters: &[usize]) {
        if self.unreplicated == Some(Unreplicated::InASnapshot) {
            state.copies[0] += 1;
            self.step(state, 0, Event::LocalCopy(volume(), Some(stamp(state.copies[0]))));
        }
        let Some(kind) = self.unreplicated.filter(|_| !self.hint_follows_replication) else {
            return self.step(state, 0, Event::Replicated(volume(), stamp(REPLICATED)));
        };
        let stalled_at =
            (kind == Unreplicated::InNoSnapshot).then(|| stamp(REPLICATED + 1).taken_at);
        let complete_at = Some(self.now(state, 0).saturating_sub(Duration::from_secs(10)));
        let writes =
            Writes { newest: stamp(state.copies[0]), complete_at, previous: None, stalled_at };
        for voter in &stores(voters) {
            state.cores[0].peers.entry(*voter).or_default().unasked = true;
            state.cores[0].urgent.insert(*voter);
        }
        self.step(state, 0, Event::Written(volume(), writes));
        self.deliver_among(state, voters);
    }

    /// Tells the first master's core, at its start, that its replica is writable.
    pub(super) fn restore_writable(&self, state: &mut System, node: usize) {
        if node == 0 && self.unreplicated.is_some() {
            self.step(state, node, Event::Writable(volume(), Some(stamp(0).head.epoch)));
        }
    }

    /// Whether every elected master has those writes. A forced one may lack them.
    pub(super) fn keeps_lag_limit(&self, state: &System) -> bool {
        let is_elected =
            |node: &usize| self.valid(state, *node).is_some_and(|it| it.epoch.generation == 0);
        (0..self.nodes).filter(is_elected).all(|node| match self.unreplicated {
            None => true,
            Some(Unreplicated::InASnapshot) => state.copies[node] > REPLICATED,
            Some(Unreplicated::InNoSnapshot) => node == 0,
        })
    }
}
