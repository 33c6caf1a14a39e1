//! How a service's master directs the sessions that other nodes hold. It gives each an [`Order`], and each gives an
//! [`Answer`] with the order's round. Only the latest of each matters, so they travel as one word.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use ring::rand::{SystemRandom, generate};

/// What a session is to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Action {
    #[default]
    Run,
    /// Find out whether it could be carried, and go on.
    Inspect,
    /// Stop at an idle point and stay connected. [`Action::Run`] undoes it.
    Pause,
    /// Leave the server, and resume on the next one if possible.
    Suspend,
    /// Leave the server for good.
    End,
    /// Restore its state on this server, and send nothing of its client's until the next order.
    Gather,
}

/// How far a session has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The connection takes no orders.
    #[default]
    Unfollowed,
    Running,
    /// Its login was tried, and its state is yet to be read.
    Probed,
    Inspected,
    Paused,
    Suspended,
    /// Suspended, and the next server is to wait for it.
    Returning,
    Restored,
    /// The new server lacks data that the old one had.
    DataLost,
    /// Its client has left, or it never had one.
    Quit,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Order {
    pub(crate) round: u32,
    pub(crate) action: Action,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) round: u32,
    pub(crate) stage: Stage,
}

/// How many of a service's sessions have reached the stages that a drain reports.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    suspended: AtomicUsize,
    returning: AtomicUsize,
    /// Each connection counts in one of these two: when it reaches [`Stage::Quit`], or else when it closes.
    pub(super) quit: AtomicUsize,
    pub(super) closed: AtomicUsize,
}

fn word(round: u32, code: u8) -> u64 {
    u64::from(round) << 8 | u64::from(code)
}

/// An unknown code is the default.
fn parts<T: Copy + Default>(word: u64, all: &[T]) -> (u32, T) {
    let [code, a, b, c, d, ..] = word.to_le_bytes();
    (u32::from_le_bytes([a, b, c, d]), all.get(usize::from(code)).copied().unwrap_or_default())
}

impl Order {
    const ACTIONS: [Action; 6] = {
        use Action::{End, Gather, Inspect, Pause, Run, Suspend};
        [Run, Inspect, Pause, Suspend, End, Gather]
    };

    /// The first order of a new round, whose number is random and not 0.
    pub(crate) fn begin(action: Action) -> Self {
        let random = generate(&SystemRandom::new()).map_or(0, |it| u32::from_ne_bytes(it.expose()));
        Self { round: random | 1, action }
    }

    /// The next order of the same round.
    pub(crate) const fn then(self, action: Action) -> Self {
        Self { action, ..self }
    }

    pub(crate) const fn answer(self, stage: Stage) -> Answer {
        Answer { round: self.round, stage }
    }

    pub(crate) fn to_word(self) -> u64 {
        word(self.round, self.action as u8)
    }

    pub(crate) fn from_word(word: u64) -> Self {
        let (round, action) = parts(word, &Self::ACTIONS);
        Self { round, action }
    }
}

impl Answer {
    const STAGES: [Stage; 10] = [
        Stage::Unfollowed,
        Stage::Running,
        Stage::Probed,
        Stage::Inspected,
        Stage::Paused,
        Stage::Suspended,
        Stage::Returning,
        Stage::Restored,
        Stage::DataLost,
        Stage::Quit,
    ];
    pub(crate) const QUIT: Self = Self { round: 0, stage: Stage::Quit };

    pub(crate) fn to_word(self) -> u64 {
        word(self.round, self.stage as u8)
    }

    pub(crate) fn from_word(word: u64) -> Self {
        let (round, stage) = parts(word, &Self::STAGES);
        Self { round, stage }
    }
}

impl Tally {
    pub(super) fn count(&self, stage: Stage) {
        let is_suspended = matches!(stage, Stage::Suspended | Stage::Returning);
        self.suspended.fetch_add(is_suspended.into(), Relaxed);
        self.returning.fetch_add((stage == Stage::Returning).into(), Relaxed);
    }

    /// All suspended sessions, and those of them that return first.
    pub(super) fn read(&self) -> [usize; 2] {
        [&self.suspended, &self.returning].map(|count| count.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_answers_keep_their_words_between_releases() {
        for (code, action) in (0..).zip(Order::ACTIONS) {
            let order = Order { round: 0x8000_0001, action };
            assert_eq!(order.to_word(), 0x80_0000_0100 | code);
            assert_eq!(Order::from_word(order.to_word()), order);
        }
        for (code, stage) in (0..).zip(Answer::STAGES) {
            let answer = Answer { round: 7, stage };
            assert_eq!(answer.to_word(), 0x700 | code);
            assert_eq!(Answer::from_word(answer.to_word()), answer);
        }
        assert_eq!(Order::from_word(0x7ff).action, Action::Run);
    }
}
