//! The reconcile loop's work queue. Pure. Events add volumes to it, and a slow periodic sweep
//! covers all of them in case an event was missed.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

/// How long a round through all volumes takes.
const ROUND: Duration = Duration::from_secs(60);

/// When a volume that was looked at is to be looked at again, whatever happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// In the next pass.
    Soon,
    /// In the first pass from this instant on.
    At(BootTime),
    /// When something concerns it.
    Event,
}

/// The volumes to look at in one pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    /// The volumes.
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// Whether something concerns one of them, or a round is over. If not, this is the slow round, and
    /// what follows from all volumes together is as it was.
    pub(crate) concerned: bool,
}

/// The volumes to look at, and when.
#[derive(Debug, Default)]
pub(crate) struct WorkQueue {
    known: Vec<VolumeId>,
    soon: BTreeSet<VolumeId>,
    later: BTreeSet<(BootTime, VolumeId)>,
    /// How many of those known the round has come past, and when it began.
    passed: usize,
    began: BootTime,
}

impl WorkQueue {
    /// These volumes are there.
    pub(crate) fn know(&mut self, volumes: Vec<VolumeId>) {
        self.known = volumes;
    }

    /// Something concerns this volume.
    pub(crate) fn concern(&mut self, volume: VolumeId) {
        self.soon.insert(volume);
    }

    /// Something concerns every volume.
    pub(crate) fn concern_all(&mut self) {
        self.soon.extend(&self.known);
    }

    /// The volume was looked at.
    pub(crate) fn looked(&mut self, volume: VolumeId, next: Next) {
        match next {
            Next::Soon => drop(self.soon.insert(volume)),
            Next::At(at) => drop(self.later.insert((at, volume))),
            Next::Event => {}
        }
    }

    /// Takes out what is to be looked at now.
    pub(crate) fn due(&mut self, now: BootTime) -> Due {
        let mut volumes = std::mem::take(&mut self.soon);
        while let Some((_, volume)) = self.later.first().filter(|(at, _)| *at <= now).copied() {
            self.later.pop_first();
            volumes.insert(volume);
        }
        let mut concerned = !volumes.is_empty();
        let share = now.saturating_since(self.began).as_secs_f64() / ROUND.as_secs_f64();
        let until = part(self.known.len(), share);
        volumes.extend(self.known.get(self.passed..until).unwrap_or_default());
        self.passed = self.passed.max(until);
        if share >= 1.0 {
            (self.passed, self.began) = (0, now);
            concerned = true;
        }
        Due { volumes, concerned }
    }
}

/// So much of a number, rounded down and at most all of it.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share of a count that is far below 2^52"
)]
fn part(all: usize, share: f64) -> usize {
    if share >= 1.0 { all } else { (all as f64 * share.max(0.0)) as usize }
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;

    use super::*;

    fn volume(n: u8) -> VolumeId {
        VolumeId::new(WallTime::from_millis(1), [n; 10])
    }

    fn at(secs: u64) -> BootTime {
        BootTime::from_millis(secs * 1_000)
    }

    fn due(queue: &mut WorkQueue, secs: u64) -> (Vec<u8>, bool) {
        let due = queue.due(at(secs));
        (due.volumes.iter().map(|v| v.as_bytes()[15]).collect(), due.concerned)
    }

    #[test]
    fn what_is_at_rest_is_looked_at_when_something_concerns_it() {
        let mut queue = WorkQueue { began: at(1), ..WorkQueue::default() };
        queue.know(vec![volume(1), volume(2), volume(3)]);
        assert_eq!(due(&mut queue, 1), (vec![], false));
        queue.concern(volume(2));
        assert_eq!(due(&mut queue, 1), (vec![2], true));
        queue.looked(volume(2), Next::Soon);
        assert_eq!(due(&mut queue, 1), (vec![2], true), "it is not at rest");
        queue.looked(volume(2), Next::At(at(4)));
        assert_eq!(due(&mut queue, 3), (vec![], false));
        assert_eq!(due(&mut queue, 4), (vec![2], true));
        queue.looked(volume(2), Next::Event);
        assert_eq!(due(&mut queue, 5), (vec![], false));
        queue.concern_all();
        assert_eq!(due(&mut queue, 5), (vec![1, 2, 3], true));
    }

    #[test]
    fn a_slow_round_comes_to_every_volume_once() {
        let mut queue = WorkQueue::default();
        queue.know((0..120).map(volume).collect());
        let mut seen = Vec::new();
        for secs in 1..60 {
            let (volumes, concerned) = due(&mut queue, secs);
            assert!(volumes.len() == 2 && !concerned, "{volumes:?}");
            seen.extend(volumes);
        }
        let (last, concerned) = due(&mut queue, 60);
        assert!(concerned, "the round is over");
        seen.extend(last);
        assert_eq!(seen, (0..120).collect::<Vec<u8>>());
        // A pass that comes late makes up for it, and fewer volumes than before are no trouble.
        assert_eq!(due(&mut queue, 90).0.len(), 60);
        queue.know(vec![volume(7)]);
        assert_eq!(due(&mut queue, 91).0.len(), 0);
        assert_eq!(due(&mut queue, 200), (vec![], true));
        assert_eq!(due(&mut queue, 300), (vec![7], true));
    }
}
