//! Why one service stands still, and who is to let it run on. Pure: it signals nothing.
//!
//! Only the guard lets run on what was stopped while its lease was over, or by an agent that is gone. It
//! does so when it is told of a stop; none may be forgotten before it has, or the service stands for good.

use std::collections::BTreeSet;

use super::{Hold, Stop};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holds {
    by: BTreeSet<Hold>,
    /// How many stops there were that the guard is to end.
    stops: u64,
    /// Whether it has yet to end the newest.
    open: bool,
}

impl Holds {
    /// What an agent before this one may have stopped, whether that shows already or not: a process that
    /// waits for its disk stops only afterwards.
    pub(super) fn in_doubt() -> Self {
        Self { stops: 1, open: true, ..Self::default() }
    }

    /// Holds it for this reason as well.
    pub(super) fn add(&mut self, hold: Hold) {
        self.by.insert(hold);
        if hold == Hold::Lease {
            self.stops += 1;
            self.open = true;
        }
    }

    /// Lifts a hold. Whether none is left, so that it runs on.
    pub(super) fn lift(&mut self, hold: Hold) -> bool {
        self.by.remove(&hold);
        if hold == Hold::Lease {
            self.open = false;
        } else if self.has(Hold::Lease) {
            // The guard may have resumed it just before the snapshot stopped it again, and has to do so once more.
            self.stops += 1;
        }
        self.by.is_empty()
    }

    /// The guard is to end what was a snapshot's hold.
    pub(super) fn hand_over(&mut self) {
        self.by.remove(&Hold::Snapshot);
        self.add(Hold::Lease);
    }

    /// The guard has ended this stop. A later one it has yet to end.
    pub(super) fn resumed(&mut self, stop: Stop) {
        if self.to_resume() == Some(stop) {
            self.lift(Hold::Lease);
        }
    }

    /// The stop that the guard has yet to end.
    pub(super) fn to_resume(&self) -> Option<Stop> {
        self.open.then_some(Stop(self.stops))
    }

    pub(super) fn are_none(&self) -> bool {
        self.by.is_empty()
    }

    pub(super) fn has(&self, hold: Hold) -> bool {
        self.by.contains(&hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_is_open_until_the_guard_has_ended_that_very_one() {
        let mut holds = Holds::default();
        holds.add(Hold::Snapshot);
        assert_eq!(holds.to_resume(), None, "who took the snapshot lets it run on");
        holds.hand_over();
        let first = holds.to_resume().expect("the guard does");
        assert!(!holds.has(Hold::Snapshot) && holds.has(Hold::Lease));
        // Its word comes late: another snapshot was taken meanwhile, and the lease was over again.
        holds.add(Hold::Snapshot);
        holds.hand_over();
        holds.resumed(first);
        let second = holds.to_resume().expect("still to be ended");
        assert!(second > first && !holds.are_none());
        holds.resumed(second);
        assert!(holds.are_none() && holds.to_resume().is_none());
    }

    #[test]
    fn a_snapshot_between_the_guards_resumption_and_its_answer_does_not_stop_it_for_good() {
        let mut holds = Holds::in_doubt();
        holds.add(Hold::Lease);
        let resumed_by_guard = holds.to_resume().expect("it was found frozen");
        holds.add(Hold::Snapshot);
        assert!(!holds.lift(Hold::Snapshot), "the engine leaves it stopped");
        holds.resumed(resumed_by_guard);
        let again = holds.to_resume().expect("the guard has to resume it again");
        holds.resumed(again);
        assert!(holds.are_none() && holds.to_resume().is_none());
    }

    #[test]
    fn what_was_found_may_be_about_to_stop_and_can_be_held_meanwhile() {
        let mut holds = Holds::in_doubt();
        let stop = holds.to_resume().expect("nobody knows");
        assert!(holds.are_none(), "it may just as well run");
        holds.add(Hold::Snapshot);
        holds.resumed(stop);
        assert!(holds.has(Hold::Snapshot) && holds.to_resume().is_none());
        assert!(holds.lift(Hold::Snapshot));
    }
}
