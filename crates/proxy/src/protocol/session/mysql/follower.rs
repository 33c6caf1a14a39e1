//! Follows a MySQL session for the state that the server cannot be asked for: prepared statements,
//! and what one statement leaves for the next.

use std::sync::Arc;

use super::COM_QUIT;
use crate::protocol::session::relay::{Follower, Phase, QUIET, Step};
use crate::service::sessions::Sessions;
use crate::tunnel::drain::tracker::{self, Tracker};
use crate::tunnel::drain::{Speaker, Turn};

/// So much of the start of a statement is inspected.
const MAX_INSPECTED: usize = 16 * 1024;
/// So many commands may pass during a drain to close a prepared statement, as some drivers do after each use.
const MAX_PASSED_IN_PAUSE: u8 = 8;

const COM_QUERY: u8 = 0x03;
const COM_PROCESS_KILL: u8 = 0x0c;
const COM_CHANGE_USER: u8 = 0x11;
const COM_STMT_PREPARE: u8 = 0x16;
const COM_STMT_CLOSE: u8 = 0x19;
const COM_SET_OPTION: u8 = 0x1b;
const COM_RESET_CONNECTION: u8 = 0x1f;

#[derive(Debug)]
pub(super) struct MysqlFollower {
    tracker: Box<dyn Tracker>,
    sessions: Arc<Sessions>,
    /// What is still to come of the client's current packet.
    left: usize,
    /// At least as many as the server has.
    statements: usize,
    passed_in_pause: u8,
    /// `SET TRANSACTION` has set up a transaction that has not begun.
    is_transaction_set_up: bool,
    is_resumed: bool,
    /// The last statement, and the last `SELECT`, ran on another server.
    is_statement_lost: bool,
    is_select_lost: bool,
    pub(super) obstacle: Option<&'static str>,
}

impl MysqlFollower {
    pub(super) fn new(sessions: Arc<Sessions>) -> Self {
        Self {
            tracker: tracker::mysql(),
            sessions,
            left: 0,
            statements: 0,
            passed_in_pause: 0,
            is_transaction_set_up: false,
            is_statement_lost: false,
            is_select_lost: false,
            is_resumed: false,
            obstacle: None,
        }
    }

    /// The session goes on with another server process.
    pub(super) const fn resumed(&mut self) {
        (self.is_statement_lost, self.is_select_lost, self.is_resumed) = (true, true, true);
        self.passed_in_pause = 0;
    }

    fn check_kill(&self, id: Option<u32>) -> Result<(), &'static str> {
        match id.and_then(|id| self.sessions.resolve(&id.to_le_bytes())) {
            Some(_) => Err("its KILL names a connection of the old server"),
            None => Ok(()),
        }
    }

    /// An error if the statement would silently get a wrong answer after a move.
    fn statement(&mut self, text: &[u8]) -> Result<(), &'static str> {
        let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        let mut words = words.filter(|word| !word.is_empty());
        let (first, second) = (words.clone().next(), words.clone().nth(1));
        let is = |word: Option<&[u8]>, name: &str| {
            word.is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        let is_set = is(first, "set");
        self.is_transaction_set_up =
            is_set && (self.is_transaction_set_up || is(second, "transaction"));
        if is(first, "kill") {
            let id = words.next_back().and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
            return self.check_kill(id);
        }
        let mut previous = None;
        for word in words.map(Some).take_while(|_| self.is_resumed) {
            let reads_statement =
                ["row_count", "warning_count", "error_count"].iter().any(|it| is(word, it))
                    || is(previous, "show") && (is(word, "warnings") || is(word, "errors"))
                    || is(previous, "get") && is(word, "diagnostics");
            let reads_sequence = is(word, "lastval")
                || is(word, "currval")
                || is(previous, "previous") && is(word, "value");
            if reads_statement && self.is_statement_lost
                || reads_sequence
                || is(word, "found_rows") && self.is_select_lost
            {
                return Err("it asks for a result of the old server");
            }
            previous = word;
        }
        self.is_statement_lost = false;
        self.is_select_lost &= !is(first, "select");
        Ok(())
    }

    fn command(&mut self, payload: &[u8]) -> Result<(), &'static str> {
        match payload {
            [COM_QUERY, text @ ..] => self.statement(text)?,
            [COM_STMT_PREPARE, text @ ..] => {
                self.statement(text)?;
                self.statements += 1;
            }
            [COM_STMT_CLOSE, ..] => self.statements = self.statements.saturating_sub(1),
            [COM_RESET_CONNECTION] => self.statements = 0,
            [COM_PROCESS_KILL, id @ ..] => {
                self.check_kill(id.try_into().ok().map(u32::from_le_bytes))?;
            }
            [COM_CHANGE_USER | COM_SET_OPTION, ..] => {
                self.obstacle = Some("it changed its user or its options");
            }
            _ => {}
        }
        Ok(())
    }
}

impl Follower for MysqlFollower {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        if self.left == 0 {
            let Some((&[low, middle, high, number], rest)) = bytes.split_first_chunk() else {
                return Step::Incomplete;
            };
            let length = u32::from_le_bytes([low, middle, high, 0]) as usize;
            if number == 0 {
                let Some(payload) = rest.get(..length.min(MAX_INSPECTED)) else {
                    return Step::Incomplete;
                };
                if payload == [COM_QUIT] {
                    return Step::Unfollow;
                }
                if pause && self.tracker.ends_by_itself() {
                    let is_pinned = self.statements > 0 || self.is_transaction_set_up;
                    if !is_pinned || self.passed_in_pause >= MAX_PASSED_IN_PAUSE {
                        return Step::Hold;
                    }
                    self.passed_in_pause += 1;
                }
                if let Err(reason) = self.command(payload) {
                    return Step::End(reason);
                }
            }
            self.left = 4 + length;
        }
        let length = bytes.len().min(self.left);
        self.left -= length;
        let heard = self.tracker.hear(Speaker::Client, &bytes[..length]);
        heard.map_or(Step::Unfollow, |()| Step::Pass(length))
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        let heard = self.tracker.hear(Speaker::Service, bytes);
        heard.map_or(Step::Unfollow, |()| Step::Pass(bytes.len()))
    }

    fn phase(&self) -> Phase {
        if self.tracker.turn() != Turn::Between {
            Phase::Busy
        } else if self.statements > 0 {
            Phase::Unless(QUIET, "it has prepared statements")
        } else if self.is_transaction_set_up {
            Phase::Unless(QUIET, "it has set up its next transaction")
        } else {
            Phase::Idle
        }
    }
}
