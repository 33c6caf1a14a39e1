//! Chooses which of a volume's services the next step concerns. Pure.
//!
//! [`super::reconcile`] decides for one service. In a group it is shown the one that needs a step most
//! urgently, or none. It is never shown one that is only slow or broken, so such a service keeps neither the
//! others from starting nor the volume from being announced and repaired.

use flocker_base::{BootTime, Epoch};

use super::reconcile::RunningInstance;

/// A service of a volume, or what still runs of one that was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member {
    /// Whether it is to run, or to keep running.
    pub(super) is_wanted: bool,
    pub(super) instance: Option<RunningInstance>,
    /// When it may be started; `None` while something else has to happen first.
    pub(super) start_at: Option<BootTime>,
}

/// What to do about a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Focus {
    /// Decide for the member with this index.
    On(usize),
    /// Decide as for a volume without services, and look again at this time, if one is given.
    Nobody(Option<BootTime>),
}

/// `members` are in start order. `held` is the epoch of this node's lease.
pub(super) fn focus(members: &[Member], held: Option<Epoch>, now: BootTime) -> Focus {
    let first = |test: &dyn Fn(&Member) -> bool| members.iter().position(test);
    if members.len() == 1 {
        return Focus::On(0);
    }
    let Some(epoch) = held else {
        let running = first(&|it| it.instance.is_some());
        return running
            .or_else(|| first(&|it| it.is_wanted))
            .map_or(Focus::Nobody(None), Focus::On);
    };
    let start_at = |it: &Member| it.start_at.filter(|_| it.is_wanted && it.instance.is_none());
    let is_outdated = |it: &Member| it.instance.is_some_and(|runs| !it.is_wanted || !runs.current);
    first(&|it| it.instance.is_some_and(|runs| runs.epoch != epoch))
        .or_else(|| members.iter().rposition(is_outdated))
        .or_else(|| first(&|it| start_at(it).is_some_and(|at| at <= now)))
        .map_or_else(|| Focus::Nobody(members.iter().filter_map(start_at).min()), Focus::On)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch::new(0, 2);
    const NOW: BootTime = BootTime::from_millis(1000);
    const DUE: Member = Member { is_wanted: true, instance: None, start_at: Some(NOW) };

    const fn running(epoch: Epoch, ready: bool, current: bool) -> Member {
        Member { instance: Some(RunningInstance { epoch, ready, current }), ..DUE }
    }

    #[test]
    fn what_may_not_run_ends_before_anything_starts() {
        let (stale, outdated) =
            (running(Epoch::new(0, 1), true, true), running(EPOCH, true, false));
        let removed = Member { is_wanted: false, ..running(EPOCH, true, true) };
        assert_eq!(focus(&[DUE, outdated, stale], Some(EPOCH), NOW), Focus::On(2));
        assert_eq!(
            focus(&[DUE, outdated, outdated], Some(EPOCH), NOW),
            Focus::On(2),
            "dependants first"
        );
        assert_eq!(focus(&[DUE, removed], Some(EPOCH), NOW), Focus::On(1));
        assert_eq!(focus(&[DUE, running(EPOCH, true, true)], None, NOW), Focus::On(1));
    }

    #[test]
    fn a_slow_or_broken_member_holds_up_nothing() {
        let later = BootTime::from_millis(2000);
        let (slow, crashed) =
            (running(EPOCH, false, true), Member { start_at: Some(later), ..DUE });
        let without_image = Member { start_at: None, ..DUE };
        assert_eq!(focus(&[slow, crashed, without_image, DUE], Some(EPOCH), NOW), Focus::On(3));
        assert_eq!(
            focus(&[slow, crashed, without_image], Some(EPOCH), NOW),
            Focus::Nobody(Some(later))
        );
        assert_eq!(focus(&[slow, without_image], Some(EPOCH), NOW), Focus::Nobody(None));
    }
}
