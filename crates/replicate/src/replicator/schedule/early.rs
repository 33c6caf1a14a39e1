//! Snapshots ahead of the interval: soon after a write, as often as a share of the node's time allows. Pure.
//!
//! A volume pays for each scheduled snapshot, and for sending it, by waiting before its next early one. This is the
//! generic cell rate algorithm, a token bucket that is kept as one instant. The volumes that have had a snapshot
//! lately divide the share equally. The interval is never lengthened: a volume whose periodic snapshots alone cost
//! more than its part gets no others.

use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

use super::Schedule;
use super::master::{Master, Stage, Target, guid_of};

/// The wait after the first write, which lets the writes that belong to it follow.
const SETTLE: Duration = Duration::from_millis(100);
/// Early snapshots and their streams take at most one part in so many of the time.
const SHARE: u32 = 10;
/// The least average time between two of a volume, however cheap they are. Each one is a commit on several disks.
pub(super) const MIN_GAP: Duration = Duration::from_secs(1);
/// So much waiting is forgiven after a quiet time.
const CREDIT: Duration = Duration::from_secs(3);
/// The least time between two that are hastened. A volume may end each chain of its log as soon as that begins.
const HASTENED_GAP: Duration = Duration::from_secs(10);

/// What decides a volume's next early snapshot.
#[derive(Debug, Default)]
pub(super) struct Early {
    pub(super) is_allowed: bool,
    /// The first write that was reported since the last snapshot began.
    written_at: Option<BootTime>,
    /// Whether the snapshot that waits for a place is an early one.
    is_next: bool,
    /// Whether the next one ignores the debts, and from when another may.
    is_hastened: bool,
    may_hasten_at: BootTime,
    suspended_until: BootTime,
    by_cost: Debt,
    by_count: Debt,
    charged_at: BootTime,
}

impl Early {
    /// A snapshot begins, and will hold what was written. Returns whether it is an early one.
    pub(super) fn begin(&mut self) -> bool {
        self.written_at = None;
        self.is_hastened = false;
        std::mem::take(&mut self.is_next)
    }
}

/// When what was spent is paid for.
#[derive(Debug, Default)]
struct Debt(BootTime);

impl Debt {
    /// It never outlasts the interval, so a volume that has become quiet is soon served again.
    fn add(&mut self, now: BootTime, wait: Duration, interval: Duration) {
        self.0 = (self.0.max(now.saturating_sub(CREDIT)) + wait).min(now + interval);
    }
}

impl Master {
    /// Whether another snapshot would reach a replica sooner. One that keeps up is waited for: if it skipped a
    /// snapshot, it might have to fetch that as history.
    fn has_use_for_early(&self) -> bool {
        let newest = guid_of(&self.newest);
        let previous = self.previous.map(|(head, _)| head);
        let working = || self.targets.values().filter(|target| target.failures == 0);
        let is_current = |target: &Target| target.progress.acked_guid == newest;
        let is_one_behind =
            |target: &Target| previous.is_some() && target.progress.acked == previous;
        working().any(is_current) && !working().any(is_one_behind)
    }

    fn early_at(&self) -> Option<BootTime> {
        let Early { is_allowed, written_at, suspended_until, by_cost, by_count, .. } = &self.early;
        let settled = self.covered_until.max((*written_at)? + SETTLE);
        let is_ready = *is_allowed && matches!(self.stage, Stage::Rests(_)) && self.is_open();
        let paid_at =
            if self.early.is_hastened { BootTime::ZERO } else { by_cost.0.max(by_count.0) };
        (is_ready && self.has_use_for_early()).then(|| settled.max(*suspended_until).max(paid_at))
    }
}

impl Schedule {
    pub(super) fn written(&mut self, now: BootTime, volume: VolumeId) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        master.early.written_at.get_or_insert(now);
        self.plan_early(volume);
    }

    pub(super) fn hasten_early(&mut self, now: BootTime, volume: VolumeId) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        if master.early.may_hasten_at <= now {
            master.early.is_hastened = true;
            master.early.may_hasten_at = now + HASTENED_GAP;
            self.plan_early(volume);
        }
    }

    pub(super) fn suspend_early(&mut self, volume: VolumeId, until: BootTime) {
        if let Some(master) = self.masters.get_mut(&volume) {
            master.early.suspended_until = until;
        }
    }

    /// Call this after whatever may have made an early snapshot possible.
    pub(super) fn plan_early(&mut self, volume: VolumeId) {
        let at = self.masters.get(&volume).and_then(Master::early_at);
        self.early.extend(at.map(|at| (at, volume)));
    }

    /// Lets those whose time has come wait for a place. That time may have moved since it was planned.
    pub(super) fn begin_early(&mut self, now: BootTime) {
        while let Some((_, volume)) = self.early.first().copied().filter(|(at, _)| *at <= now) {
            self.early.pop_first();
            let Some(master) = self.masters.get_mut(&volume) else { continue };
            if master.early_at().is_some_and(|at| at <= now) {
                master.early.is_next = true;
                self.becomes_unsure(now, volume);
                self.go(volume, Stage::Waits(now));
            } else {
                self.plan_early(volume);
            }
        }
    }

    /// Charges a volume for work that took so long. `gap` is [`MIN_GAP`] for a snapshot, and zero for a stream.
    pub(super) fn charge(
        &mut self,
        now: BootTime,
        volume: VolumeId,
        cost: Duration,
        gap: Duration,
    ) {
        let Some(master) = self.masters.get_mut(&volume).filter(|it| it.early.is_allowed) else {
            return;
        };
        let Master { early, interval, .. } = master;
        self.charged.remove(&(std::mem::replace(&mut early.charged_at, now), volume));
        while self.charged.first().is_some_and(|(at, _)| *at + *interval < now) {
            self.charged.pop_first();
        }
        self.charged.insert((now, volume));
        let sharers = u32::try_from(self.charged.len()).unwrap_or(u32::MAX);
        // The time that the work took counts towards the wait.
        let began = now.saturating_sub(cost);
        let wait = cost.saturating_mul(SHARE).saturating_mul(sharers);
        early.by_cost.add(began, wait, cost + *interval);
        early.by_count.add(now, gap, *interval);
    }
}
