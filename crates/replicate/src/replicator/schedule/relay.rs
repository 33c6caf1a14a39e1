//! By which way a snapshot gets to a replica: from here, or from another replica in its region, which has
//! it first. That one is waited for only so long, and not used for a while once it failed. Pure.

use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use super::Schedule;
use super::master::{Master, guid_of};
use super::outbox::Size;

/// A replica that has not got anything new for so long is not waited for by those behind it.
const PATIENCE: Duration = Duration::from_secs(10);
/// The same for one that is getting its first copy, as far as is known. After a failover that is each, and
/// those behind it may have been up to date.
const FIRST_PATIENCE: Duration = Duration::from_secs(60);
/// A way that failed is not taken again for so long, and then for twice as long each time up to the latter.
const AGAIN: Duration = Duration::from_secs(10);
const MAX_AGAIN_AT: Duration = Duration::from_secs(300);

/// What is known of a replica's way.
#[derive(Debug, Default)]
pub(super) struct Way {
    /// The replica that is to pass snapshots on to it.
    pub(super) relay: Option<StoreId>,
    /// Since when it waits for that one to have something new.
    held: Option<BootTime>,
    /// Until when it is sent to from here whatever `relay` says.
    direct_until: BootTime,
    /// How often the way failed in a row.
    failures: u32,
    /// By which way the stream goes that waits or runs.
    pub(super) through: Option<StoreId>,
}

enum Next {
    Now(Option<StoreId>),
    Wait(BootTime),
}

impl Way {
    /// The way failed, or brought nothing: the next stream goes from here.
    pub(super) fn failed(&mut self, now: BootTime) {
        let pause = AGAIN.saturating_mul(1 << self.failures.min(10)).min(MAX_AGAIN_AT);
        self.failures += 1;
        self.direct_until = now + pause;
    }

    /// It brought something new.
    pub(super) fn worked(&mut self) {
        self.failures = 0;
    }
}

impl Master {
    /// How the replica gets what it lacks.
    fn next(&self, now: BootTime, to: StoreId) -> Next {
        let Some(target) = self.targets.get(&to) else { return Next::Now(None) };
        if target.progress.acked_guid == guid_of(&self.newest) {
            // Nothing new is to pass: it is only asked whether it still has it.
            return Next::Now(None);
        }
        let way = &target.way;
        let relay = way.relay.filter(|relay| *relay != to && now >= way.direct_until);
        let Some((relay, ahead)) = relay.and_then(|it| Some((it, self.targets.get(&it)?))) else {
            return Next::Now(None);
        };
        if ahead.progress.acked > target.progress.acked {
            return Next::Now(Some(relay));
        }
        // A first copy takes its time, and a second one over the same long way would take as much.
        let first = ahead.progress.acked.is_none() && target.progress.acked.is_none();
        let begins = first && ahead.sending.is_some() && ahead.failures == 0;
        let patience = if begins { FIRST_PATIENCE } else { PATIENCE };
        let until = way.held.unwrap_or(now) + patience;
        if now < until { Next::Wait(until) } else { Next::Now(None) }
    }
}

impl Schedule {
    /// Lets a stream wait for each replica that lacks the newest snapshot.
    pub(super) fn offer(&mut self, now: BootTime, volume: VolumeId) {
        self.plan_early(volume);
        let Some(master) = self.masters.get_mut(&volume) else { return };
        let Some(newest) = master.newest.as_ref().map(|info| (info.guid, info.bytes)) else {
            return;
        };
        let head = master.newest.as_ref().map(|info| info.head);
        let stores: Vec<StoreId> = master.targets.keys().copied().collect();
        for store in stores {
            let next = master.next(now, store);
            let Some(target) = master.targets.get_mut(&store) else { continue };
            let rests = target.retry_at.is_none() || target.way.held.is_some();
            let free = !target.waits && target.sending.is_none() && rests;
            // A stream carries the backend's newest snapshot, of which this schedule may not have been told yet.
            let is_ahead = target.progress.acked > head && !target.doubted;
            if !target.lacks(newest.0) || is_ahead || !free || self.outbox.runs(volume, store) {
                continue;
            }
            match next {
                Next::Now(through) => {
                    target.waits = true;
                    target.retry_at = None;
                    if target.way.held.take().is_some() && through.is_none() {
                        // Waiting for it each time would be to lag for good.
                        target.way.failed(now);
                    }
                    target.way.through = through;
                    let full = target.progress.acked_guid.is_none();
                    let size = Size::of(if full { newest.1 } else { target.last_delta });
                    self.outbox.wait(volume, store, now, size);
                }
                Next::Wait(until) => {
                    target.way.held.get_or_insert(now);
                    if target.retry_at != Some(until) {
                        target.retry_at = Some(until);
                        self.retries.insert((until, volume, store));
                    }
                }
            }
        }
    }
}
