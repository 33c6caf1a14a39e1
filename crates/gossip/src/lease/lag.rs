//! The lag limit: which replicas may take over without an operator. Pure.
//!
//! A replica is within the limit if the writes that it lacks span no more than the limit, from the
//! first of them to the master's newest write. The master knows when it wrote, so it sends its
//! voters a hint with each heartbeat, whether or not replication works:
//!
//! - `head` is the oldest snapshot that is known to be within the limit. If snapshots have stalled
//!   for longer than the limit, it is the next snapshot, which does not exist yet.
//! - `taken_at` is the time of the newest write.
//!
//! Voters judge a replica below `head` by the age of its snapshot. Release 0.1.0 applies the same
//! test to the same fields, so its voters enforce the limit for a newer master.

use std::collections::VecDeque;
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, StoreId, VolumeId, WallTime};

use super::core::LeaseCore;
use super::record::Stamp;
use super::state::Volume;

/// At most about this many snapshots are remembered for a volume. The limit is enforced early by at
/// most this fraction of it.
const MAX_MARKS: u32 = 64;

/// What a master's storage reports about the writes to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Writes {
    /// The newest snapshot on the master.
    pub newest: Stamp,
    /// The last time it was known to contain every write. `None` if that has not been checked yet.
    pub complete_at: Option<BootTime>,
    /// The snapshot before it, and the last time that one was known to contain every write.
    pub previous: Option<(Head, BootTime)>,
    /// The current time if the next snapshot is overdue. The service is then assumed to be writing.
    pub stalled_at: Option<WallTime>,
}

/// Whether a replica with this snapshot is too far behind to take over, by the master's hint.
#[must_use]
pub fn exceeds_lag_limit(hint: Stamp, replica: Stamp, limit: Duration) -> bool {
    hint.head > replica.head && hint.taken_at.saturating_since(replica.taken_at) > limit
}

/// A lower bound for the snapshot that a master of this epoch takes after `head`.
pub(crate) fn next_head(head: Head, epoch: Epoch) -> Head {
    Head::new(head.epoch, head.seq.0.saturating_add(1)).max(Head::new(epoch, 0))
}

/// Whether a voter replaces the hint that it has. A hint may fall by one snapshot: a stalled
/// snapshot can turn out to have had nothing to record.
pub(crate) fn supersedes(hint: Stamp, known: Stamp) -> bool {
    hint != known && next_head(hint.head, Epoch::ZERO) >= known.head
}

/// A snapshot, and the last time it was known to contain every write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Mark {
    snapshot: Stamp,
    complete_at: BootTime,
}

impl Mark {
    /// A later instant on the clock that stamped the snapshot, leaving out idle time. Measured from
    /// the snapshot, it is immune to steps of the wall clock and to the skew between masters.
    fn project(&self, to: BootTime) -> WallTime {
        self.snapshot.taken_at + to.saturating_since(self.complete_at)
    }
}

/// A master's recent snapshots, from which it computes its hint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct WriteLog {
    /// Snapshots that are within the limit, oldest first. The last one is the newest snapshot.
    marks: VecDeque<Mark>,
    /// Of those beyond the limit, the one that looks freshest by its timestamp.
    expired: Option<Mark>,
    /// The newest snapshot, and when it was first reported. Its writes ended by then.
    newest: Option<(Stamp, BootTime)>,
    /// Both clocks at a report of a stall that still lasts.
    stalled: Option<(BootTime, WallTime)>,
}

impl WriteLog {
    /// The log of a replica that has just become master: nothing was written after its snapshot.
    pub(crate) fn starting_from(snapshot: Stamp, now: BootTime) -> Self {
        Self { marks: [Mark { snapshot, complete_at: now }].into(), ..Self::default() }
    }

    /// Whether the hint changes as time passes.
    pub(crate) const fn is_stalled(&self) -> bool {
        self.stalled.is_some()
    }

    fn record(&mut self, now: BootTime, writes: Writes, limit: Duration) {
        let Writes { newest, complete_at, previous, stalled_at } = writes;
        self.stalled = stalled_at.map(|wall| self.stalled.unwrap_or((now, wall)));
        if self.newest.is_none_or(|(known, _)| known != newest) {
            self.newest = Some((newest, now));
        }
        self.marks.retain(|mark| mark.snapshot.head <= newest.head);
        for (head, at) in previous.into_iter().chain(complete_at.map(|at| (newest.head, at))) {
            match self.marks.back_mut() {
                Some(last) if last.snapshot.head == head => {
                    last.complete_at = last.complete_at.max(at);
                }
                _ if head == newest.head => {
                    self.push(Mark { snapshot: newest, complete_at: at }, limit);
                }
                _ => {}
            }
        }
    }

    /// A mark stands for every snapshot up to the next mark, so dropping one errs on the safe side.
    fn push(&mut self, mark: Mark, limit: Duration) {
        let mut recent = self.marks.iter().rev().map(|mark| mark.complete_at);
        if let (Some(last), Some(before)) = (recent.next(), recent.next())
            && last.saturating_since(before) < limit / MAX_MARKS
        {
            self.marks.pop_back();
        }
        self.marks.push_back(mark);
    }

    /// The hint for the voters. `None` until storage has reported.
    fn hint(&mut self, now: BootTime, epoch: Epoch, limit: Duration) -> Option<Stamp> {
        let (newest, reported_at) = self.newest?;
        let written_at = if self.is_stalled() { now } else { reported_at };
        let is_within = |mark: &Mark| written_at.saturating_since(mark.complete_at) <= limit;
        while let Some(mark) = self.marks.front().copied()
            && mark.snapshot.head < newest.head
            && !is_within(&mark)
        {
            self.marks.pop_front();
            self.expired = self.expired.into_iter().chain([mark]).max_by_key(|it| it.project(now));
        }
        let (oldest, taken_at) = match (self.marks.front(), self.stalled) {
            (oldest, None) => (oldest.map_or(newest.head, |it| it.snapshot.head), newest.taken_at),
            (oldest, Some((boot, wall))) => {
                let wall = wall + now.saturating_since(boot);
                match oldest {
                    Some(mark) if is_within(mark) => (mark.snapshot.head, wall),
                    Some(mark) => (next_head(newest.head, epoch), wall.max(mark.project(now))),
                    None => (next_head(newest.head, epoch), wall),
                }
            }
        };
        let projected = self.expired.map(|mark| mark.project(written_at)).unwrap_or_default();
        Some(Stamp { head: oldest, taken_at: taken_at.max(projected) })
    }
}

impl Volume {
    /// Whether this node's writable directory has the writes that a hint asks for.
    pub(crate) fn has_written(&self, head: Head) -> bool {
        let writable = self.copy.zip(self.writable);
        writable.is_some_and(|(copy, epoch)| head <= next_head(copy.head, epoch))
    }

    /// How fresh this node's data is, as it tells the voters in an election.
    pub(crate) fn claimed_copy(&self) -> Stamp {
        let copy = self.copy.unwrap_or_default();
        let unsnapshotted = self.required.filter(|hint| self.has_written(hint.head));
        Stamp { head: copy.head.max(unsnapshotted.unwrap_or_default().head), ..copy }
    }

    /// The hint of a new master until its storage reports. Voters that it adds meanwhile need one. It asks for no
    /// writes that the master lacks itself: its election has given those up.
    pub(crate) fn inherited_hint(&self) -> Option<Stamp> {
        let voted = self.record.as_ref().and_then(|record| record.hint);
        let is_here = |hint: &Stamp| {
            self.copy.is_none_or(|copy| hint.head <= copy.head) || self.has_written(hint.head)
        };
        let own = self.copy.filter(|copy| copy.head != Head::NONE);
        voted.filter(is_here).max(self.required.filter(is_here)).max(own)
    }

    /// The first hint of a new epoch. If this node last reported writes that no snapshot contains, its service may
    /// have written for one more lease. The voters learn that with the confirmation, before it writes again.
    pub(crate) fn hint_on_election(&self, lease: Duration) -> Option<Stamp> {
        let reported = self.record.as_ref().and_then(|record| record.hint);
        let unsnapshotted = reported.zip(self.copy).zip(self.writable);
        let unreported = unsnapshotted
            .filter(|((hint, copy), _)| {
                hint.taken_at > copy.taken_at && self.has_written(hint.head)
            })
            .map(|((hint, copy), epoch)| Stamp {
                head: next_head(copy.head, epoch),
                taken_at: hint.taken_at + lease,
            });
        self.inherited_hint().max(unreported)
    }
}

impl LeaseCore {
    /// The hint that this node sends as the master of a volume, or else the one that it has as a voter.
    #[must_use]
    pub fn lag_hint(&self, volume: VolumeId) -> Option<Stamp> {
        let entry = self.volumes.get(&volume)?;
        let sent = entry.holding.as_ref().and_then(|holding| holding.hint);
        sent.or_else(|| entry.record.as_ref()?.hint)
    }

    pub(crate) fn on_written(&mut self, now: BootTime, volume: VolumeId, writes: Writes) {
        let Some(entry) = self.volumes.get_mut(&volume) else { return };
        let (Some(holding), Some(facts)) = (&mut entry.holding, &entry.facts) else { return };
        holding.writes.record(now, writes, facts.lag_limit);
        self.update_hint(now, volume);
    }

    /// Advances the hints of volumes whose snapshots are stalled. Storage may never report again.
    pub(crate) fn update_stalled_hints(&mut self, now: BootTime) {
        let is_stalled =
            |entry: &Volume| entry.holding.as_ref().is_some_and(|it| it.writes.is_stalled());
        let stalled = self.volumes.held().filter(|(_, entry)| is_stalled(entry));
        for volume in stalled.map(|(volume, _)| *volume).collect::<Vec<_>>() {
            self.update_hint(now, volume);
        }
    }

    fn update_hint(&mut self, now: BootTime, volume: VolumeId) {
        let Some(entry) = self.volumes.get_mut(&volume) else { return };
        let (Some(holding), Some(facts)) = (&mut entry.holding, &entry.facts) else { return };
        let hint = holding.writes.hint(now, holding.epoch, facts.lag_limit);
        if hint == holding.hint {
            return;
        }
        let head = |hint: Option<Stamp>| hint.map(|hint| hint.head);
        // A planned move may follow at once, and its target must not be refused.
        if head(hint) < head(holding.hint) {
            for voter in holding.config.members() {
                self.peers.entry(voter).or_default().unasked = true;
                self.urgent.insert(voter);
            }
        }
        holding.hint = hint;
        holding.told.clear();
        self.out.touch(volume);
    }

    /// The hint of release 0.1.0: the newest replicated snapshot.
    pub(crate) fn on_replicated(&mut self, volume: VolumeId, stamp: Stamp) {
        let Some(holding) = self.volume_mut(volume).holding.as_mut() else { return };
        if holding.hint.is_none_or(|known| known.head < stamp.head) {
            holding.hint = Some(stamp);
            holding.told.clear();
        }
    }

    /// A voter acknowledges a hint before it is durable, so it is sent again after a restart.
    pub(crate) fn resend_hints(&mut self, voter: StoreId) {
        for holding in self.volumes.all_mut().filter_map(|(_, entry)| entry.holding.as_mut()) {
            holding.told.remove(&voter);
        }
    }
}

#[cfg(test)]
mod tests;
