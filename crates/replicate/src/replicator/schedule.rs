//! When to look whether volumes changed, when to take snapshots, whom to send them to, when to try
//! again: the pure core.
//!
//! ```text
//!   rests ──due──► asked (one query for all that are due) ──changed──► waits ──► taken ──► rests
//!     ▲                         │ unchanged                                        │
//!     └─────────────────────────┘                      outbox: streams ◄───────────┘
//! ```
//!
//! A write that the kernel reports leads from `rests` to `waits` sooner (`early`).
//!
//! It reads no clock, starts no task and holds no lock: events come in with the time, commands go
//! out. A step costs what is due, however many volumes rest. One snapshot of a volume and one stream
//! to each of its replicas run at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use super::Limits;
use crate::model::{ReplicaProgress, SnapshotInfo, VolumeProgress};
pub(crate) use crate::session::Delivered;

mod covering;
mod deferring;
mod early;
mod late;
mod master;
mod messages;
mod outbox;
mod polling;
mod pruning;
mod recheck;
mod relay;

use master::{Master, Stage, Target, guid_of, rest_after, spread};
pub(crate) use messages::{Command, DutySpec, Event, Undelivered};
use outbox::Outbox;
use pruning::at_some_time;

/// When things are tried again and pruned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleConfig {
    /// Wait after the first failure; it doubles with each further one.
    pub retry_first: Duration,
    /// Longest wait between attempts.
    pub retry_most: Duration,
    /// Snapshots taken between two prunings.
    pub prune_every: u32,
    /// Longest time between them, however few are taken.
    pub prune_after: Duration,
    /// How long the common base with a replica that does not answer is kept for it. After that it
    /// gets an older one that both still hold, or a full copy.
    pub base_kept_for: Duration,
}

impl Default for ScheduleConfig {
    fn default() -> Self {
        Self {
            retry_first: Duration::from_millis(500),
            retry_most: Duration::from_secs(30),
            prune_every: 60,
            prune_after: Duration::from_secs(3600),
            base_kept_for: Duration::from_secs(7 * 24 * 3600),
        }
    }
}

/// The core.
#[derive(Debug)]
pub(crate) struct Schedule {
    config: ScheduleConfig,
    masters: BTreeMap<VolumeId, Master>,
    /// The volumes that rest, by when they are due.
    resting: BTreeSet<(BootTime, VolumeId)>,
    /// When volumes may be due for an early snapshot.
    early: BTreeSet<(BootTime, VolumeId)>,
    /// The volumes that share the time for early snapshots, by when they last took of it.
    charged: BTreeSet<(BootTime, VolumeId)>,
    /// The volumes whose snapshot waits for a place, by when they were due.
    waiting: BTreeSet<(BootTime, VolumeId)>,
    /// Volumes of which it is being found out whether they changed, by when that is late.
    unsure: BTreeSet<(BootTime, VolumeId)>,
    /// When the query that runs now began, and what it asks about.
    looking: Option<(BootTime, Vec<VolumeId>)>,
    /// Volumes whose snapshot has a place, and most at once.
    taking: BTreeSet<VolumeId>,
    takes: usize,
    outbox: Outbox,
    /// Failed streams, by when they are tried again.
    retries: BTreeSet<(BootTime, VolumeId, StoreId)>,
    /// Volumes whose progress changed since it was last asked for.
    changed: BTreeSet<VolumeId>,
    prunes: Vec<Command>,
    /// When the copies of volumes that others lead are pruned next.
    prune_copies_at: Option<BootTime>,
}

impl Schedule {
    pub(crate) fn new(config: ScheduleConfig, limits: &Limits) -> Self {
        Self {
            config,
            masters: BTreeMap::new(),
            resting: BTreeSet::new(),
            early: BTreeSet::new(),
            charged: BTreeSet::new(),
            waiting: BTreeSet::new(),
            unsure: BTreeSet::new(),
            looking: None,
            taking: BTreeSet::new(),
            takes: limits.snapshots.max(1),
            outbox: Outbox::new(limits.sends),
            retries: BTreeSet::new(),
            changed: BTreeSet::new(),
            prunes: Vec::new(),
            prune_copies_at: None,
        }
    }

    /// Takes the event in and answers what to do. `jitter` is any random number.
    pub(crate) fn step(&mut self, now: BootTime, jitter: u64, event: Event) -> Vec<Command> {
        match event {
            Event::Duties(duties) => self.set_duties(now, duties),
            Event::Written(volume) => self.written(now, volume),
            Event::EarlySuspended(volume, until) => self.suspend_early(volume, until),
            Event::Covered { volume, complete_at, until } => self.cover(volume, complete_at, until),
            Event::BaseWanted(volume) => self.hasten_early(now, volume),
            Event::Looked(result) => self.looked(now, &result),
            Event::Readying(volume) => drop(self.taking.remove(&volume)),
            Event::Snapshotted(volume, result) => {
                self.taking.remove(&volume);
                self.snapshotted(now, jitter, volume, result);
            }
            Event::Unchanged(volume, newest, took) => {
                self.taking.remove(&volume);
                self.snapshotted(now, jitter, volume, Ok(newest));
                self.rest_after(now, volume, took);
            }
            Event::Sent(volume, to, result) => {
                self.outbox.ended(
                    volume,
                    to,
                    Some(result.as_ref().map_or_else(|error| error.reached, |_| true)),
                );
                self.sent(now, jitter, volume, to, result);
            }
            Event::Acknowledged(volume, to, info) => self.acknowledged(now, volume, to, info),
            Event::ExtentIndex(volume, to, whole) => {
                if let Some(target) = self.target(volume, to) {
                    target.begin(now, whole);
                    self.changed.insert(volume);
                }
            }
            Event::Noticed(volume, newest) => self.noticed(now, jitter, volume, newest),
            Event::Reached(volume, to, delivered) => {
                self.deliver(now, volume, to, delivered);
                self.offer(now, volume);
            }
            Event::Deferred(volume, until) => self.defer(volume, until),
            Event::Resumed(volume, until) => self.resume(now, volume, until),
            Event::Returned(store) => self.returned(now, store),
            Event::Rescaled(volumes) => self.rescaled(now, volumes),
            Event::Tick => {}
        }
        self.prune_copies_in_time(now, jitter);
        self.find_late(now);
        self.commands(now)
    }

    /// When to step again at the latest.
    pub(crate) fn next_deadline(&self) -> BootTime {
        let due = self.resting.first().filter(|_| self.looking.is_none()).map(|(at, _)| *at);
        let retry = self.retries.first().map(|(at, ..)| *at);
        let early = self.early.first().map(|(at, _)| *at);
        due.into_iter().chain(retry).chain(early).min().unwrap_or(BootTime::NEVER)
    }

    /// How far those volumes have come whose progress changed since the last call. `None` for
    /// those that are no longer this node's duty.
    pub(crate) fn take_changed(&mut self) -> Vec<(VolumeId, Option<VolumeProgress>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|volume| (volume, self.progress(volume))).collect()
    }

    /// How far the volume has come, if it is this node's duty.
    pub(crate) fn progress(&self, volume: VolumeId) -> Option<VolumeProgress> {
        let master = self.masters.get(&volume)?;
        let replicas = master.targets.iter();
        Some(VolumeProgress {
            newest: master.newest.clone(),
            snapshot_error: master.error.clone(),
            late_since: master.late_since,
            complete_at: master.complete_at(),
            previous: master.previous,
            pinned: master.pinned(),
            replicas: replicas.map(|(store, target)| (*store, target.progress.clone())).collect(),
        })
    }

    fn target(&mut self, volume: VolumeId, to: StoreId) -> Option<&mut Target> {
        self.masters.get_mut(&volume).and_then(|master| master.targets.get_mut(&to))
    }

    fn set_duties(&mut self, now: BootTime, duties: Vec<DutySpec>) {
        let volumes: BTreeSet<VolumeId> = duties.iter().map(|duty| duty.volume).collect();
        let lost: Vec<VolumeId> =
            self.masters.keys().filter(|volume| !volumes.contains(volume)).copied().collect();
        for volume in lost {
            self.leave(volume);
            self.masters.remove(&volume);
            self.changed.insert(volume);
        }
        for duty in duties {
            self.set_duty(now, duty);
        }
    }

    fn set_duty(&mut self, now: BootTime, duty: DutySpec) {
        let volume = duty.volume;
        let known = self.masters.get(&volume);
        let stage = known.map_or(Stage::Rests(now), |master| master.stage);
        if known.is_none_or(|master| master.epoch != duty.epoch) {
            self.leave(volume);
            // A snapshot that is being taken ends as it would have.
            let stage = if matches!(stage, Stage::Taken(_)) { stage } else { Stage::Rests(now) };
            let [.., a, b] = *volume.as_bytes();
            let chance = u64::from(u16::from_le_bytes([a, b]));
            let prune_at = now + at_some_time(self.config.prune_after, chance);
            self.masters.insert(volume, Master::new(duty.epoch, duty.interval, stage, prune_at));
            self.enter(volume, stage);
            self.changed.insert(volume);
        } else if let Stage::Rests(due) = stage
            && due > now + duty.interval
        {
            self.rest(volume, now + duty.interval);
        }
        let Some(master) = self.masters.get_mut(&volume) else { return };
        master.interval = duty.interval;
        master.early.is_allowed = duty.early;
        let same = master.targets.keys().eq(&duty.targets);
        master.targets.retain(|store, _| duty.targets.contains(store));
        for store in duty.targets {
            // What it lacks is not known yet: it lags by the time from now on at least, or a new master would
            // never say that a copy is late.
            let progress = ReplicaProgress { whole_until: Some(now), ..Default::default() };
            let fresh = || Target { since: now, progress: progress.clone(), ..Target::default() };
            let target = master.targets.entry(store).or_insert_with(fresh);
            target.way.relay = duty.relays.get(&store).copied();
        }
        if !same {
            self.changed.insert(volume);
            self.offer(now, volume);
        }
    }

    /// Takes the volume out of every line that it stands in.
    fn leave(&mut self, volume: VolumeId) {
        match self.masters.get(&volume).map(|master| master.stage) {
            Some(Stage::Rests(at)) => self.resting.remove(&(at, volume)),
            Some(Stage::Waits(at)) => self.waiting.remove(&(at, volume)),
            _ => false,
        };
    }

    fn enter(&mut self, volume: VolumeId, stage: Stage) {
        match stage {
            Stage::Rests(at) => self.resting.insert((at, volume)),
            Stage::Waits(at) => self.waiting.insert((at, volume)),
            Stage::Asked(_) | Stage::Taken(_) => false,
        };
        if let Some(master) = self.masters.get_mut(&volume) {
            master.stage = stage;
            master.is_postponed = false;
        }
    }

    fn go(&mut self, volume: VolumeId, stage: Stage) {
        self.leave(volume);
        self.enter(volume, stage);
    }

    fn rest(&mut self, volume: VolumeId, until: BootTime) {
        self.go(volume, Stage::Rests(until));
    }

    fn snapshotted(
        &mut self,
        now: BootTime,
        jitter: u64,
        volume: VolumeId,
        result: Result<Option<SnapshotInfo>, String>,
    ) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        let Stage::Taken(began) = master.stage else { return };
        let due = match result {
            Ok(newest) => {
                // A slow disk leaves the service some time between two snapshots.
                let spread = spread(master.interval, jitter);
                self.take_newest(now, began, volume, newest);
                (began + spread).max(now + spread / 4)
            }
            Err(error) => {
                master.failures += 1;
                master.error = Some(error);
                now + self.config.back_off(master.failures, jitter).max(master.retry_interval())
            }
        };
        self.changed.insert(volume);
        self.rest(volume, due);
        self.charge(now, volume, now - began, early::MIN_GAP);
        self.plan_early(volume);
    }

    fn noticed(
        &mut self,
        now: BootTime,
        jitter: u64,
        volume: VolumeId,
        newest: Option<SnapshotInfo>,
    ) {
        let Some(master) = self.masters.get(&volume) else { return };
        if let Stage::Rests(_) = master.stage {
            let due = now + spread(master.interval, jitter);
            self.rest(volume, due);
        }
        self.take_newest(now, now, volume, newest);
        if self.masters.get(&volume).is_some_and(|it| !matches!(it.stage, Stage::Rests(_))) {
            self.becomes_unsure(now, volume);
        }
    }

    /// At `whole` the newest snapshot was all that there was.
    fn take_newest(
        &mut self,
        now: BootTime,
        whole: BootTime,
        volume: VolumeId,
        newest: Option<SnapshotInfo>,
    ) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        master.failures = 0;
        if guid_of(&newest) == guid_of(&master.newest) {
            master.changes = 0;
        } else {
            master.previous = master.newest.as_ref().map(|it| it.head).zip(master.complete_at());
            master.since_pruned += 1;
            master.changes += 1;
        }
        if master.error.take().is_some() || newest != master.newest {
            self.changed.insert(volume);
        }
        master.newest = newest;
        master.confirm(whole);
        master.judge();
        self.is_sure(volume);
        self.prune_in_time(now, volume);
        self.offer(now, volume);
    }

    fn sent(
        &mut self,
        now: BootTime,
        jitter: u64,
        volume: VolumeId,
        to: StoreId,
        result: Result<Delivered, Undelivered>,
    ) {
        let config = self.config.clone();
        let Some(target) = self.target(volume, to) else { return };
        target.sending = None;
        let relayed = target.way.through.take().is_some();
        match result {
            Ok(delivered) => {
                let cost = delivered.cost;
                if relayed && target.progress.acked >= Some(delivered.info.head) {
                    target.way.failed(now);
                } else if relayed {
                    target.way.worked();
                }
                self.deliver(now, volume, to, delivered);
                self.charge(now, volume, cost, Duration::ZERO);
            }
            Err(_) if relayed => target.way.failed(now),
            Err(error) => {
                target.failures += 1;
                let rest = rest_after(error.in_vain, target.failures);
                let at = now + config.back_off(target.failures, jitter).max(rest);
                target.retry_at = Some(at);
                target.progress.error = Some(error.why);
                self.retries.insert((at, volume, to));
            }
        }
        self.changed.insert(volume);
        self.offer(now, volume);
    }

    /// A stream to a busy volume's replica lasts for several snapshots, and its lag must not grow for all that time.
    fn acknowledged(&mut self, now: BootTime, volume: VolumeId, to: StoreId, info: SnapshotInfo) {
        // The end of the stream can overtake this.
        let is_news = |target: &&mut Target| {
            target.sending.is_some() && target.progress.acked < Some(info.head)
        };
        let Some(target) = self.target(volume, to).filter(is_news) else { return };
        let delivered = Delivered { info, bytes: target.last_delta, cost: Duration::ZERO };
        self.deliver(now, volume, to, delivered);
        self.offer(now, volume);
    }

    fn deliver(&mut self, now: BootTime, volume: VolumeId, to: StoreId, delivered: Delivered) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        let Some(target) = master.targets.get_mut(&to) else { return };
        target.deliver(now, delivered);
        master.judge();
        self.changed.insert(volume);
    }

    fn commands(&mut self, now: BootTime) -> Vec<Command> {
        let mut commands = std::mem::take(&mut self.prunes);
        while let Some((at, volume, to)) = self.retries.first().copied().filter(|r| r.0 <= now) {
            self.retries.pop_first();
            if let Some(target) = self.target(volume, to).filter(|t| t.retry_at == Some(at)) {
                target.retry_at = None;
                self.offer(now, volume);
            }
        }
        commands.extend(self.look(now));
        self.begin_early(now);
        while self.taking.len() < self.takes {
            let Some((_, volume)) = self.waiting.first().copied() else { break };
            self.go(volume, Stage::Taken(now));
            self.taking.insert(volume);
            let is_early = self.masters.get_mut(&volume).is_some_and(|master| master.early.begin());
            commands.push(if is_early {
                Command::Early(volume)
            } else {
                Command::Snapshot(volume)
            });
        }
        while let Some((volume, to)) = self.outbox.next() {
            let master = self.masters.get_mut(&volume);
            let wanted = master.and_then(|master| {
                let target = master.targets.get_mut(&to).filter(|target| target.waits)?;
                target.waits = false;
                let newest = guid_of(&master.newest)?;
                target.lacks(newest).then(|| {
                    target.sending = Some(newest);
                    self.changed.insert(volume);
                    if target.progress.acked_guid.is_none() {
                        target.first.get_or_insert(newest);
                    }
                    target.way.through
                })
            });
            match wanted {
                Some(None) => commands.push(Command::Send(volume, to)),
                Some(Some(relay)) => commands.push(Command::Relay(volume, to, relay)),
                // The duty has ended since, or someone else sent it.
                None => self.outbox.ended(volume, to, None),
            }
        }
        commands
    }
}

#[cfg(test)]
mod tests;
