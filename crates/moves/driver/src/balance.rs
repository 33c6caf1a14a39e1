//! What this node knows of its own automatic moves and of its pressure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};
use flocker_placement::pressure::Monitor;

/// The first and the longest delay after an attempt that did not disturb the service.
const RETRY: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(8)];
/// The same after one that stopped it in vain.
const RETRY_AFTER_STOP: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6 * 3600)];

#[derive(Debug, Default)]
pub struct BalanceState {
    /// The volumes that are being moved away, and their targets.
    pub(crate) moving: BTreeMap<VolumeId, StoreId>,
    pub failures: BTreeMap<VolumeId, MoveFailure>,
    pub monitor: Monitor,
    /// The source of the move that this node has accepted.
    pub(crate) accepted_from: Option<StoreId>,
    /// The latest decision about this node's pressure.
    pub(crate) advice: Option<String>,
    pub full_disks: BTreeMap<StoreId, FullDisk>,
}

/// A node's disk that is nearly full.
#[derive(Clone, Copy, Debug)]
pub struct FullDisk {
    /// From when this node may act on it.
    pub due: BootTime,
    pub percent: u64,
    /// The share of it that this node's replicas have left since `percent` last fell.
    pub shed: u64,
}

/// Why a volume that should move has not.
#[derive(Clone, Debug, Default)]
pub struct MoveFailure {
    pub why: String,
    pub(crate) retry_at: BootTime,
    /// The targets that have failed.
    pub targets: BTreeSet<StoreId>,
    attempts: u32,
    /// How many of the attempts stopped the service.
    pub stops: u32,
}

impl MoveFailure {
    pub fn add(&mut self, now: BootTime, target: StoreId, has_stopped: bool) {
        // Once all targets have failed, each gets another turn.
        if !self.targets.insert(target) {
            self.targets = [target].into();
        }
        let (count, factor, [first, longest]) = if has_stopped {
            (&mut self.stops, 4_u32, RETRY_AFTER_STOP)
        } else {
            (&mut self.attempts, 2, RETRY)
        };
        self.retry_at = now + first.saturating_mul(factor.saturating_pow(*count)).min(longest);
        *count = count.saturating_add(1);
    }
}

/// The indices of these volumes in the order in which they get a slot for a move: those not tried yet,
/// then those that have waited longest. So moves that keep being refused do not starve the others.
pub(crate) fn in_turn(
    volumes: impl IntoIterator<Item = VolumeId>,
    failures: &BTreeMap<VolumeId, MoveFailure>,
) -> Vec<usize> {
    let since = |volume| failures.get(&volume).map_or(BootTime::ZERO, |it| it.retry_at);
    let mut turns: Vec<_> = volumes.into_iter().map(since).zip(0..).collect();
    turns.sort_unstable();
    turns.into_iter().map(|(_, index)| index).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [StoreId; 2] = [StoreId::from_bytes([1; 16]), StoreId::from_bytes([2; 16])];

    #[test]
    fn only_attempts_that_stop_the_service_become_rare() {
        let delays = |has_stopped| {
            let mut failure = MoveFailure::default();
            [(); 9].map(|()| {
                failure.add(BootTime::ZERO, NODES[0], has_stopped);
                (failure.retry_at - BootTime::ZERO).as_secs()
            })
        };
        assert_eq!(delays(false), [1, 2, 4, 8, 8, 8, 8, 8, 8]);
        assert_eq!(delays(true), [2, 8, 32, 128, 512, 2048, 8192, 21_600, 21_600]);
    }

    #[test]
    fn refused_moves_leave_the_slots_to_the_others_and_then_take_turns() {
        // The first three are refused, each time after longer than their delay.
        let mut left: Vec<VolumeId> = (0..6).map(|it| VolumeId::from_bytes([it; 16])).collect();
        let (mut failures, mut tried) = (BTreeMap::<VolumeId, MoveFailure>::new(), Vec::new());
        for round in 1..=6 {
            let turns = in_turn(left.iter().copied(), &failures);
            for volume in [left[turns[0]], left[turns[1]]] {
                let (number, now) = (volume.as_bytes()[0], BootTime::from_millis(round * 10_000));
                tried.push(number);
                if number < 3 {
                    failures.entry(volume).or_default().add(now, NODES[0], false);
                } else {
                    left.retain(|it| *it != volume);
                }
            }
        }
        assert_eq!(tried[..9], [0, 1, 2, 3, 4, 5, 0, 1, 2]);
    }

    #[test]
    fn targets_that_have_all_failed_take_turns() {
        let mut failure = MoveFailure::default();
        let tried = [(); 6].map(|()| {
            let next = NODES.iter().position(|it| !failure.targets.contains(it)).unwrap_or(0);
            failure.add(BootTime::ZERO, NODES[next], false);
            next
        });
        assert_eq!(tried, [0, 1, 0, 1, 0, 1]);
    }
}
