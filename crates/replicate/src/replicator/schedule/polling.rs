//! Decides when volumes are polled for changes. A poll can load the whole storage, so idle volumes
//! are polled together, and volumes that change constantly get their snapshots without one.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

use super::master::{Master, Stage};
use super::{Command, Schedule};

/// Volumes that are due within so long are looked at together with those that are due now, each at
/// most an eighth of its interval early.
const TOGETHER: Duration = Duration::from_secs(1);
/// A volume in which nothing changed, which took long to see, rests for so many times as long, and for no longer
/// than the latter.
const REST: u32 = 10;
const MAX_REST: Duration = Duration::from_secs(60);

impl Schedule {
    /// The query about all volumes that are due. Those that change all the time get a snapshot unasked, and those
    /// whose epoch has none yet: it tells every replica whose line is the newer.
    pub(super) fn look(&mut self, now: BootTime) -> Option<Command> {
        if self.looking.is_some() || self.resting.first().is_none_or(|(due, _)| *due > now) {
            return None;
        }
        let due: Vec<(BootTime, VolumeId)> = self
            .resting
            .range(..=(now + TOGETHER, VolumeId::from_bytes([0xff; 16])))
            .filter(|(due, volume)| {
                let early = self.masters.get(volume).map_or(Duration::ZERO, |m| m.interval / 8);
                *due <= now + early
            })
            .copied()
            .collect();
        let mut ask = Vec::new();
        for (due, volume) in due {
            let covered_until = self.masters.get(&volume).map(|master| master.covered_until);
            if let Some(until) = covered_until.filter(|until| now < *until) {
                self.postpone(volume, until);
                continue;
            }
            let due = due.min(now);
            self.becomes_unsure(now, volume);
            if self.masters.get(&volume).is_some_and(Master::is_to_be_asked) {
                self.go(volume, Stage::Asked(due));
                ask.push(volume);
            } else {
                self.go(volume, Stage::Waits(due));
            }
        }
        self.looking = (!ask.is_empty()).then(|| (now, ask.clone()));
        self.looking.is_some().then_some(Command::Look(ask))
    }

    /// Takes in which volumes changed.
    pub(super) fn looked(&mut self, now: BootTime, result: &Result<BTreeSet<VolumeId>, String>) {
        if let Err(error) = result {
            // Each volume then says itself what is wrong with it.
            tracing::debug!(error, "cannot tell which volumes changed: checking all of them");
        }
        let (began, asked) = self.looking.take().unwrap_or_default();
        for volume in asked {
            let Some(master) = self.masters.get_mut(&volume) else { continue };
            let Stage::Asked(since) = master.stage else { continue };
            if result.as_ref().map_or(true, |changed| changed.contains(&volume)) {
                self.go(volume, Stage::Waits(since));
            } else {
                master.confirm(began);
                master.changes = 0;
                let due = together(now, master.interval);
                self.rest(volume, due);
                self.is_sure(volume);
                self.plan_early(volume);
                self.prune_in_time(now, volume);
            }
        }
    }

    /// Leaves the disk some rest after a look that took so long for nothing.
    pub(super) fn rest_after(&mut self, now: BootTime, volume: VolumeId, took: Duration) {
        let until = now + took.saturating_mul(REST).min(MAX_REST);
        let stage = self.masters.get(&volume).map(|master| master.stage);
        if matches!(stage, Some(Stage::Rests(due)) if due < until) {
            self.rest(volume, until);
        }
    }
}

/// When a volume that rests is looked at again: together with all others of this interval, so that one look
/// serves them, and never much later than after it.
fn together(now: BootTime, interval: Duration) -> BootTime {
    let soonest = now + interval / 4;
    let beyond = soonest.since_boot().as_nanos() % interval.as_nanos().max(1);
    match u64::try_from(beyond) {
        Ok(beyond) if beyond > 0 => soonest + (interval - Duration::from_nanos(beyond)),
        _ => soonest,
    }
}
