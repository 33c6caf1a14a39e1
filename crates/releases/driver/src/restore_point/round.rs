//! One master's part in one attempt at a restore point. Pure.
//!
//! ```text
//!   Preparing ──Freeze──▶ Freezing ──answered──▶ Frozen ──Thaw──▶ Released
//! ```
//!
//! The coordinator sends `Thaw` only after the answers to `Freeze`. So all volumes that were frozen before their
//! master answered, and still are when `Thaw` arrives, were frozen together. Any other volume is excluded: its
//! snapshot goes on as an ordinary one. The clock only ever excludes.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

/// How long a master waits for the coordinator's next message.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a volume is not part of the common instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error("it was moving, failing over or being replaced")]
    Moving,
    #[error("another restore point was being taken")]
    Rival,
    #[error("it was not ready for the snapshot in time")]
    Slow,
    #[error("its services could not be paused")]
    NotFrozen,
    #[error("its snapshot needed too long a pause")]
    Expired,
    #[error("one of its services started or stopped meanwhile")]
    Disturbed,
    #[error("its master did not hear from the coordinating node in time")]
    Abandoned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The coordinator still waits for some volume.
    Prepare,
    Freeze,
    /// The answer to `Freeze` is about to be sent.
    Answered,
    Thaw,
    Prepared(VolumeId),
    Frozen(VolumeId),
    Excluded(VolumeId, Exclusion),
    Tick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Preparing,
    Freezing,
    Frozen,
    Released,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Preparing,
    Prepared,
    Frozen,
    Excluded(Exclusion),
}

/// What a snapshot or a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    AllPrepared,
    MayFreeze,
    /// Snapshots wait for this too, because a btrfs commit can keep another volume's writer from freezing.
    AllFrozen,
    MayThaw,
}

#[derive(Clone, Debug)]
pub(crate) struct Round {
    phase: Phase,
    volumes: BTreeMap<VolumeId, Stage>,
    deadline: BootTime,
}

impl Round {
    pub(crate) fn new(now: BootTime, volumes: &[VolumeId]) -> Self {
        let volumes = volumes.iter().map(|volume| (*volume, Stage::Preparing)).collect();
        Self { phase: Phase::Preparing, volumes, deadline: now + COORDINATOR_TIMEOUT }
    }

    /// Returns whether a wait may have ended.
    pub(crate) fn step(&mut self, now: BootTime, event: Event) -> bool {
        let before = self.barriers();
        if now >= self.deadline && self.phase != Phase::Released {
            self.abandon();
        }
        match (event, self.phase) {
            (Event::Prepare, Phase::Preparing) => self.deadline = now + COORDINATOR_TIMEOUT,
            (Event::Freeze, Phase::Preparing) => {
                self.exclude(Exclusion::Slow, |_, stage| stage == Stage::Preparing);
                self.deadline = now + COORDINATOR_TIMEOUT;
                self.phase = Phase::Freezing;
            }
            (Event::Answered, Phase::Freezing) => {
                self.exclude(Exclusion::NotFrozen, |_, stage| stage == Stage::Prepared);
                self.phase = Phase::Frozen;
            }
            (Event::Thaw, Phase::Frozen) => self.phase = Phase::Released,
            (Event::Thaw, Phase::Preparing | Phase::Freezing) => self.abandon(),
            (Event::Prepared(volume), _) => self.advance(volume, Stage::Preparing, Stage::Prepared),
            (Event::Frozen(volume), _) => self.advance(volume, Stage::Prepared, Stage::Frozen),
            (Event::Excluded(volume, why), _) => self.exclude(why, |id, _| id == volume),
            _ => {}
        }
        matches!(event, Event::Excluded(..)) || self.barriers() != before
    }

    /// When all waits end, unless the coordinator is heard.
    pub(crate) const fn deadline(&self) -> BootTime {
        self.deadline
    }

    pub(crate) fn has_passed(&self, barrier: Barrier) -> bool {
        let none_is = |stage| self.volumes.values().all(|own| *own != stage);
        match barrier {
            Barrier::AllPrepared => none_is(Stage::Preparing),
            Barrier::MayFreeze => self.phase != Phase::Preparing,
            Barrier::AllFrozen => none_is(Stage::Preparing) && none_is(Stage::Prepared),
            Barrier::MayThaw => self.phase == Phase::Released,
        }
    }

    pub(crate) fn exclusion(&self, volume: VolumeId) -> Option<Exclusion> {
        match self.volumes.get(&volume)? {
            Stage::Excluded(why) => Some(*why),
            _ => None,
        }
    }

    fn barriers(&self) -> [bool; 4] {
        [Barrier::AllPrepared, Barrier::MayFreeze, Barrier::AllFrozen, Barrier::MayThaw]
            .map(|barrier| self.has_passed(barrier))
    }

    fn advance(&mut self, volume: VolumeId, from: Stage, to: Stage) {
        if let Some(stage) = self.volumes.get_mut(&volume).filter(|stage| **stage == from) {
            *stage = to;
        }
    }

    fn abandon(&mut self) {
        self.exclude(Exclusion::Abandoned, |_, _| true);
        self.phase = Phase::Released;
    }

    fn exclude(&mut self, why: Exclusion, applies: impl Fn(VolumeId, Stage) -> bool) {
        for (volume, stage) in &mut self.volumes {
            if !matches!(stage, Stage::Excluded(_)) && applies(*volume, *stage) {
                *stage = Stage::Excluded(why);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
    const IN_ORDER: [Event; 5] = [
        Event::Prepared(VOLUME),
        Event::Freeze,
        Event::Frozen(VOLUME),
        Event::Answered,
        Event::Thaw,
    ];

    #[test]
    fn in_any_order_a_volume_counts_only_if_it_was_frozen_from_the_answer_until_the_thaw() {
        let mut proven = Vec::new();
        for number in 0..5_usize.pow(5) {
            let order = [1, 5, 25, 125, 625].map(|digit| number / digit % 5);
            let mut round = Round::new(BootTime::ZERO, &[VOLUME]);
            for index in order {
                round.step(BootTime::ZERO, IN_ORDER[index]);
            }
            if round.has_passed(Barrier::MayThaw) && round.exclusion(VOLUME).is_none() {
                proven.push(order);
            }
        }
        assert_eq!(proven, [[0, 2, 1, 3, 4], [0, 1, 2, 3, 4]]);
    }

    #[test]
    fn a_silent_coordinator_ends_every_wait_and_its_late_messages_prove_nothing() {
        for heard in 0..IN_ORDER.len() {
            let mut round = Round::new(BootTime::ZERO, &[VOLUME]);
            for event in &IN_ORDER[..heard] {
                round.step(BootTime::ZERO, *event);
            }
            assert!(round.step(round.deadline(), Event::Tick));
            assert_eq!(round.barriers(), [true; 4]);
            for event in &IN_ORDER[heard..] {
                round.step(round.deadline(), *event);
            }
            assert_eq!(round.exclusion(VOLUME), Some(Exclusion::Abandoned));
        }
    }

    #[test]
    fn the_coordinator_can_prolong_the_preparation_but_not_the_pause() {
        let at = BootTime::from_millis;
        let mut round = Round::new(at(0), &[VOLUME]);
        for (millis, event) in [
            (1500, Event::Prepare),
            (3000, Event::Freeze),
            (4000, Event::Prepare),
            (4500, Event::Freeze),
        ] {
            round.step(at(millis), event);
        }
        assert_eq!(round.deadline(), at(5000));
    }
}
