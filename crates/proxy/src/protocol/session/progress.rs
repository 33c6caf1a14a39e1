//! How far a session has come with its master's order, and what it does next. Pure.

use super::relay::Mode;
use crate::service::activity::Obstacle;
use crate::service::orders::{Action, Answer, Order, Stage};

/// The state of one session on one server.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) order: Order,
    /// An inspection has yet to read the session's state.
    pub(super) is_read_due: bool,
    pub(super) is_paused: bool,
    /// How many requests had been sent when the state was read. It holds until there is another.
    saved_at: Option<u64>,
    /// Why that state cannot be carried.
    pub(super) obstacle: Option<String>,
    /// What the trial login has found.
    pub(super) finding: Option<Obstacle>,
}

impl Progress {
    /// Returns whether the order begins a round.
    pub(super) fn follow(&mut self, order: Order) -> bool {
        let former = std::mem::replace(&mut self.order, order);
        let is_new = order.action != Action::Run
            && (former.round != order.round || former.action == Action::Run);
        if is_new || order.action == Action::Run {
            (self.is_paused, self.is_read_due) = (false, order.action == Action::Inspect);
        }
        is_new
    }

    pub(super) const fn is_draining(&self) -> bool {
        matches!(self.order.action, Action::Pause | Action::Suspend | Action::End)
    }

    /// Whether the session has paused and is to leave its server.
    pub(super) const fn is_dismissed(&self) -> bool {
        self.is_paused && matches!(self.order.action, Action::Suspend | Action::End)
    }

    pub(super) const fn mode(&self) -> Mode {
        match (self.is_paused, self.is_draining() || self.is_read_due) {
            (true, _) => Mode::Paused,
            (false, true) => Mode::Pausing,
            (false, false) => Mode::Open,
        }
    }

    pub(super) fn answer(&self, is_probing: bool) -> Answer {
        self.order.answer(match self.order.action {
            _ if self.is_paused => Stage::Paused,
            Action::Inspect if is_probing => Stage::Running,
            Action::Inspect if self.is_read_due => Stage::Probed,
            Action::Inspect => Stage::Inspected,
            _ => Stage::Running,
        })
    }

    /// The session is idle after so many requests. Returns whether its state has to be read; otherwise it pauses.
    pub(super) fn needs_read(&mut self, requests: u64) -> bool {
        let needs_read = self.is_read_due || self.saved_at != Some(requests);
        self.is_paused = !needs_read && self.is_draining();
        needs_read
    }

    /// The state was read after so many requests, or else has to be read again.
    pub(super) fn read(&mut self, requests: Option<u64>, obstacle: Option<String>) {
        (self.is_read_due, self.saved_at, self.obstacle) = (false, requests, obstacle);
    }

    /// The session does not become idle, and ends if the drain goes ahead.
    pub(super) fn stuck(&mut self, reason: &str) {
        self.read(None, Some(reason.to_owned()));
        self.is_paused = self.is_draining();
    }

    /// Drops an obstacle that later requests may have removed.
    pub(super) fn forget_outdated(&mut self, requests: u64) {
        if !self.is_paused && self.saved_at != Some(requests) {
            self.obstacle = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_reuses_the_state_of_an_inspection_and_a_refusal_undoes_its_pause() {
        let mut progress = Progress::default();
        let [inspect, pause] = [(1, Action::Inspect), (3, Action::Pause)]
            .map(|(round, action)| Order { round, action });
        assert!(progress.follow(inspect) && !progress.follow(inspect));
        assert_eq!((progress.mode(), progress.answer(false).stage), (Mode::Pausing, Stage::Probed));
        assert!(progress.needs_read(5));
        progress.read(Some(5), None);
        assert_eq!((progress.mode(), progress.answer(false).stage), (Mode::Open, Stage::Inspected));
        assert!(progress.follow(pause) && !progress.needs_read(5));
        assert_eq!((progress.mode(), progress.is_dismissed()), (Mode::Paused, false));
        progress.follow(pause.then(Action::Run));
        assert_eq!(progress.mode(), Mode::Open);
        progress.follow(Order { round: 5, action: Action::Suspend });
        assert!(progress.needs_read(6) && !progress.is_dismissed());
        progress.read(Some(6), None);
        assert!(!progress.needs_read(6) && progress.is_dismissed());
    }
}
