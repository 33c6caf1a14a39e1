//! Stops an encrypted database connection between two transactions. Pure.
//!
//! A drain holds the client's bytes first and asks the server afterwards, so no transaction can begin behind the
//! answer. While the server reports one, a single message passes for each answer. The first message after a commit
//! therefore stays held, however busy the client is.

use std::time::Duration;

use tokio::time::Instant;

/// The server has to report an idle session for this long: it may not have read a pipelined request yet.
const CONFIRMATION: Duration = Duration::from_millis(50);
/// How old the last request has to be if it has no reply, or may be a `BEGIN` that the server does not show.
const SILENCE: Duration = Duration::from_secs(1);
/// How many messages pass on a [`Doing::NothingVisible`] connection, for a transaction to show.
const TRIAL_MESSAGES: u8 = 16;

/// What a server reports of a connection. Of several reports the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doing {
    /// An endless stream, whose client reconnects.
    Replication,
    Nothing,
    /// MariaDB does not show a transaction until it uses a table.
    NothingVisible,
    Statement,
    /// A dump, or other work under table locks.
    Dump,
    Transaction,
    /// The server cannot be asked, or does not list the connection.
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Open,
    Holding,
    /// For good.
    Shut,
}

/// The state of a connection just before its server is asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    at: Instant,
    passed: u64,
    is_waiting: bool,
}

#[derive(Debug, Default)]
pub(super) struct Valve {
    position: Position,
    /// How many of the client's messages have passed.
    passed: u64,
    is_waiting: bool,
    may_pass: bool,
    passed_at: Option<Instant>,
    is_answered: bool,
    trial_messages: u8,
    idle_since: Option<Instant>,
    pub(super) is_unknown: bool,
    /// The session is idle, and stays so until the valve opens.
    pub(super) is_parked: bool,
}

impl Valve {
    pub(super) fn hold(&mut self) {
        if self.position == Position::Open {
            self.position = Position::Holding;
            self.trial_messages = TRIAL_MESSAGES;
        }
    }

    pub(super) fn open(&mut self) {
        if self.position == Position::Holding {
            self.position = Position::Open;
            self.unpark();
        }
    }

    pub(super) const fn shut(&mut self) {
        self.position = Position::Shut;
    }

    const fn unpark(&mut self) {
        self.is_parked = false;
        self.idle_since = None;
    }

    /// Whether the client's next message passes. `None` while it is held.
    pub(super) fn admit(&mut self, now: Instant) -> Option<bool> {
        if self.position == Position::Shut {
            return Some(false);
        }
        self.is_waiting = self.position == Position::Holding && !self.may_pass && !self.is_unknown;
        if self.is_waiting {
            return None;
        }
        self.may_pass = false;
        self.passed += 1;
        self.passed_at = Some(now);
        self.is_answered = false;
        self.unpark();
        Some(true)
    }

    pub(super) const fn note_reply(&mut self) {
        self.is_answered = true;
    }

    pub(super) const fn mark(&self, at: Instant) -> Mark {
        Mark { at, passed: self.passed, is_waiting: self.is_waiting }
    }

    /// Takes the answer to a question that was sent after `mark`.
    pub(super) fn observe(&mut self, mark: Mark, doing: Doing, now: Instant) {
        self.is_unknown = doing == Doing::Unknown;
        if self.position != Position::Holding || mark.passed != self.passed || self.may_pass {
            return;
        }
        match doing {
            Doing::NothingVisible if mark.is_waiting && self.trial_messages > 0 => {
                self.trial_messages -= 1;
            }
            Doing::Nothing | Doing::NothingVisible => {
                let may_have_begun = doing == Doing::NothingVisible && self.trial_messages > 0;
                let is_settled = self.is_answered && !may_have_begun
                    || self.passed_at.is_none_or(|at| mark.at - at >= SILENCE);
                let idle_for = mark.at - *self.idle_since.get_or_insert(now);
                self.is_parked = is_settled && idle_for >= CONFIRMATION;
                return;
            }
            Doing::Transaction => self.trial_messages = 0,
            Doing::Dump => self.trial_messages = TRIAL_MESSAGES,
            // It may be the end of a commit, so that a `BEGIN` passes now.
            Doing::Statement if mark.is_waiting => self.trial_messages = self.trial_messages.max(1),
            Doing::Statement | Doing::Replication | Doing::Unknown => {}
        }
        // A message that came after the question may follow the commit.
        self.may_pass = mark.is_waiting;
        self.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holding() -> (Valve, Instant) {
        let mut valve = Valve::default();
        valve.hold();
        (valve, Instant::now())
    }

    fn report(valve: &mut Valve, doing: Doing, now: Instant) {
        valve.observe(valve.mark(now), doing, now);
    }

    #[test]
    fn a_transaction_cannot_begin_behind_the_answer() {
        let (mut valve, now) = holding();
        report(&mut valve, Doing::Nothing, now);
        assert!(!valve.is_parked && valve.admit(now).is_none());
        report(&mut valve, Doing::Nothing, now + CONFIRMATION);
        assert!(valve.is_parked && valve.admit(now).is_none());
        valve.shut();
        valve.open();
        assert_eq!(valve.admit(now), Some(false));
    }

    #[test]
    fn a_client_without_pauses_stops_after_its_commit() {
        let (mut valve, now) = holding();
        for doing in [Doing::NothingVisible, Doing::Transaction] {
            assert_eq!(valve.admit(now), None);
            report(&mut valve, doing, now);
            assert_eq!(valve.admit(now), Some(true));
        }
        let during_commit = valve.mark(now);
        valve.note_reply();
        assert_eq!(valve.admit(now), None);
        valve.observe(during_commit, Doing::Transaction, now);
        for at in [now, now + CONFIRMATION] {
            report(&mut valve, Doing::NothingVisible, at);
        }
        assert!(valve.is_parked && valve.admit(now).is_none());
        valve.open();
        assert_eq!(valve.admit(now), Some(true), "the move was refused");
    }

    #[test]
    fn an_answer_does_not_count_for_a_request_that_the_server_may_not_have_read() {
        let (mut valve, now) = holding();
        report(&mut valve, Doing::Unknown, now);
        let outdated = valve.mark(now);
        assert_eq!(valve.admit(now), Some(true), "without a report, holding gains nothing");
        valve.observe(outdated, Doing::Nothing, now);
        assert_eq!(valve.idle_since, None);
        for after in [Duration::ZERO, CONFIRMATION, SILENCE] {
            report(&mut valve, Doing::Nothing, now + after);
            assert_eq!(valve.is_parked, after == SILENCE);
        }
    }
}
