//! Follows a MySQL session for the state that the server cannot be asked for: prepared statements,
//! and what one statement leaves for the next. It translates the ids of statements and connections.

use bytes::Bytes;

use super::keywords::{self, EarlierResult, is, words};
use super::lexer::Lexer;
use super::statements::{
    COM_STMT_BULK_EXECUTE, COM_STMT_CLOSE, COM_STMT_EXECUTE, COM_STMT_FETCH, COM_STMT_PREPARE,
    COM_STMT_RESET, COM_STMT_SEND_LONG_DATA, LAST, Response, Statements,
};
use super::{COM_QUIT, Ids};
use crate::codec::mysql::framed;
use crate::protocol::mysql::sessions::translate_kill;
use crate::protocol::session::follow_ups::{FollowUps, MAX_FOLLOW_UP_BYTES};
use crate::protocol::session::relay::{Follower, Phase, QUIET, Step};
use crate::tunnel::drain::mysql::Mysql;
use crate::tunnel::drain::tracker::{Lost, Tracker as _};
use crate::tunnel::drain::{Speaker, Turn};

/// So much of the start of a statement is inspected. A longer prepared statement is not carried.
const MAX_INSPECTED: usize = 64 * 1024;
/// A packet of this length goes on in the next.
const FULL: usize = 0xff_ffff;
/// So many commands may pass during a drain to release what pins the session, such as a cursor.
const MAX_PASSED_IN_PAUSE: u8 = 8;

const COM_INIT_DB: u8 = 0x02;
const COM_QUERY: u8 = 0x03;
const COM_PROCESS_INFO: u8 = 0x0a;
const COM_PROCESS_KILL: u8 = 0x0c;
const COM_CHANGE_USER: u8 = 0x11;
const COM_SET_OPTION: u8 = 0x1b;
const COM_RESET_CONNECTION: u8 = 0x1f;

/// A `COM_STMT_PREPARE` whose response has not passed completely.
struct Preparing {
    text: Option<Bytes>,
    response: Option<Response>,
}

/// How many bytes at the start of a payload are replaced, and by what.
type Replacement = Option<(usize, Vec<u8>)>;

pub(super) struct MysqlFollower<'a> {
    tracker: Mysql,
    ids: &'a dyn Ids,
    /// What is still to come of the client's current packet.
    left: usize,
    /// How much of that is its header.
    header_left: usize,
    /// Reads the current command if it is the text of a statement, and user variables are looked for.
    lexer: Option<Lexer>,
    pub(super) statements: Statements,
    preparing: Option<Preparing>,
    /// Only for a server that cannot be asked for them.
    pub(super) finds_variables: bool,
    /// A dump holds table locks outside transactions, so all of its session is work in progress.
    pub(super) is_dump: bool,
    /// The last `COM_SET_OPTION`, which allows or forbids several statements in one text.
    pub(super) set_option: Option<[u8; 3]>,
    passed_in_pause: u8,
    pub(super) follow_ups: FollowUps,
    /// `SET TRANSACTION` has set up a transaction that has not begun.
    is_transaction_set_up: bool,
    is_resumed: bool,
    /// The last statement, and the last `SELECT`, were followed by a move or by the node's own queries.
    is_statement_lost: bool,
    is_select_lost: bool,
    obstacle: Option<&'static str>,
}

/// Whether a command reads an earlier result, or is housekeeping that may come before one that does.
fn is_follow_up(statements: &Statements, mut lexer: Lexer, payload: &[u8]) -> bool {
    let mut reads = |text: &[u8]| {
        text.len() <= MAX_FOLLOW_UP_BYTES && {
            let code: Vec<u8> = text.iter().map(|byte| lexer.mask(*byte)).collect();
            keywords::earlier_results(&code).next().is_some()
        }
    };
    match payload {
        [COM_QUERY | COM_STMT_PREPARE, text @ ..] => reads(text),
        [COM_STMT_EXECUTE, ..] => statements.text(payload).is_some_and(|text| reads(&text)),
        _ => matches!(payload, [COM_STMT_CLOSE | COM_STMT_RESET, ..]),
    }
}

impl<'a> MysqlFollower<'a> {
    pub(super) fn new(ids: &'a dyn Ids, capabilities: u32) -> Self {
        Self {
            tracker: Mysql::default(),
            ids,
            left: 0,
            header_left: 0,
            lexer: None,
            statements: Statements::new(capabilities),
            preparing: None,
            finds_variables: false,
            is_dump: false,
            set_option: None,
            passed_in_pause: 0,
            follow_ups: FollowUps::default(),
            is_transaction_set_up: false,
            is_statement_lost: false,
            is_select_lost: false,
            is_resumed: false,
            obstacle: None,
        }
    }

    /// The session goes on with another server process.
    pub(super) fn resumed(&mut self) {
        self.is_resumed = true;
        self.statements.are_renumbered |= !self.statements.open.is_empty();
        self.lose_results();
    }

    /// The server no longer has what the client's last statement left behind.
    pub(super) const fn lose_results(&mut self) {
        (self.is_statement_lost, self.is_select_lost) = (true, true);
    }

    /// What the session has done that keeps it from ever being carried.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        let has_variables = self.left == 0 && self.lexer.is_some_and(Lexer::may_have_variable);
        self.obstacle.or(has_variables.then_some("it may have user variables"))
    }

    /// What keeps it from being carried now.
    fn pin(&self) -> Option<&'static str> {
        let transaction =
            self.is_transaction_set_up.then_some("it has set options for its next transaction");
        transaction.or_else(|| self.statements.obstacle())
    }

    /// A session that cannot be followed must end if its statements' ids have to be translated.
    const fn lost(&self) -> Step {
        if self.statements.are_renumbered {
            Step::End("its prepared statements cannot be tracked")
        } else {
            Step::Unfollow
        }
    }

    fn check_kill(&self, id: Option<u32>) -> Result<(), &'static str> {
        match id.filter(|id| self.ids.is_ambiguous(*id)) {
            Some(_) => Err("its KILL may refer to a connection on the old server"),
            None => Ok(()),
        }
    }

    /// An error if the statement would silently get a wrong answer after a move.
    fn statement(&mut self, text: &[u8]) -> Result<(), &'static str> {
        let mut lexer = Lexer::new(self.tracker.is_backslash_plain);
        let code: Vec<u8> = text.iter().map(|byte| lexer.mask(*byte)).collect();
        let is_misread = lexer.is_in_quotes() && text.len() < MAX_INSPECTED - 1;
        // `EXECUTE IMMEDIATE` runs a literal.
        let runs_text = code.windows(9).any(|word| word.eq_ignore_ascii_case(b"immediate"));
        let text = if is_misread || runs_text { text } else { &code };
        let (first, second) = (words(text).next(), words(text).nth(1));
        let is_set = is(first, "set");
        self.is_transaction_set_up = is_set && is(second, "transaction")
            || self.is_transaction_set_up && keywords::begins_no_transaction(text);
        // There may be several statements in the text.
        if is_set || is(first, "use") || is(first, "flush") || text.contains(&b';') {
            for word in keywords::outside_queries(text) {
                if keywords::changes_parser(word) && !self.statements.open.is_empty() {
                    self.statements.outdate();
                }
                // `FLUSH STATUS` resets the counters that reveal temporary tables, and its own.
                if is(Some(word), "flush") {
                    self.obstacle = Some("it has used FLUSH");
                }
            }
        }
        if is(first, "kill") {
            let id = words(text).last().and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
            return self.check_kill(id);
        }
        for word in words(text).map(Some) {
            if is(word, "processlist") {
                self.ids.note_listing();
            } else if is(word, "get_lock")
                || is(word, "release_lock")
                || is(word, "release_all_locks")
            {
                self.follow_ups.holds_lock = is(word, "get_lock");
            }
        }
        let is_lost = |result| match result {
            EarlierResult::Statement => self.is_statement_lost,
            EarlierResult::Select => self.is_select_lost,
            EarlierResult::Sequence => self.is_resumed,
        };
        if (self.is_resumed || self.is_select_lost || self.is_statement_lost)
            && keywords::earlier_results(text).any(is_lost)
        {
            return Err("it requested a result from the old server");
        }
        self.follow_ups.are_used = self.follow_ups.are_used
            || words(text).take(4).any(|word| is(Some(word), "sql_calc_found_rows"))
            || text.len() <= MAX_FOLLOW_UP_BYTES
                && keywords::earlier_results(text).next().is_some();
        self.is_statement_lost = false;
        self.is_select_lost &= !is(first, "select");
        Ok(())
    }

    /// Follows a command by its start. `length` is that of its whole payload.
    fn command(&mut self, payload: &[u8], length: usize) -> Result<Replacement, &'static str> {
        if let Some(command) = translate_kill(payload, |shown| self.ids.translate(shown)) {
            return Ok(Some((payload.len(), command)));
        }
        match payload {
            [COM_QUERY, text @ ..] => self.statement(text)?,
            [COM_STMT_PREPARE, text @ ..] => {
                let text = (payload.len() == length).then(|| Bytes::copy_from_slice(text));
                if text.is_none() {
                    self.statement(payload)?;
                }
                self.preparing = Some(Preparing { text, response: None });
            }
            [COM_STMT_EXECUTE | COM_STMT_BULK_EXECUTE, ..] => {
                if let Some(text) = self.statements.text(payload) {
                    self.statement(&text)?;
                }
                return self.statements.command(payload);
            }
            [COM_STMT_SEND_LONG_DATA | COM_STMT_CLOSE | COM_STMT_RESET | COM_STMT_FETCH, ..] => {
                return self.statements.command(payload);
            }
            [COM_INIT_DB, ..] => self.statements.outdate(),
            [COM_PROCESS_INFO] => self.ids.note_listing(),
            [COM_RESET_CONNECTION] => {
                self.follow_ups.holds_lock = false;
                self.statements.close_all();
            }
            [COM_PROCESS_KILL, id @ ..] => {
                self.check_kill(id.try_into().ok().map(u32::from_le_bytes))?;
            }
            [COM_SET_OPTION, 0 | 1, 0] => self.set_option = payload.try_into().ok(),
            [COM_CHANGE_USER | COM_SET_OPTION, ..] => {
                self.obstacle = Some("it changed its user or its options");
            }
            _ => {}
        }
        Ok(None)
    }

    /// Whether a command has to wait.
    fn holds(&mut self, payload: &[u8], pause: bool) -> bool {
        // The response to a `COM_STMT_PREPARE` is the next thing that the server sends, and its id is known before use.
        let needs_id =
            payload.get(1..5) == Some(&LAST.to_le_bytes()) || payload == [COM_RESET_CONNECTION];
        if self.preparing.is_some() && needs_id
            || payload.first() == Some(&COM_STMT_PREPARE)
                && (self.preparing.is_some() || self.tracker.turn() == Turn::Running)
        {
            return true;
        }
        if pause && !self.is_dump && self.tracker.ends_by_itself() {
            let lexer = Lexer::new(self.tracker.is_backslash_plain);
            if self.follow_ups.passes(|| is_follow_up(&self.statements, lexer, payload)) {
                return false;
            }
            if self.pin().is_none() || self.passed_in_pause >= MAX_PASSED_IN_PAUSE {
                return true;
            }
            self.passed_in_pause += 1;
        }
        false
    }

    /// Passes the start of a client's packet with a part replaced.
    fn replace(&mut self, length: usize, replaced: usize, start: &[u8]) -> Step {
        let new_length = length - replaced + start.len();
        if new_length != length && new_length.max(length) >= FULL {
            return Step::End("a command is too long to be rewritten");
        }
        let [low, middle, high, ..] = new_length.to_le_bytes();
        let bytes = [&[low, middle, high, 0], start].concat();
        self.left = length - replaced;
        match self.tracker.hear(Speaker::Client, &bytes) {
            Ok(()) => Step::Replace(4 + replaced, bytes),
            Err(Lost) => self.lost(),
        }
    }

    /// Follows one packet of the response to a `COM_STMT_PREPARE`.
    fn prepared(&mut self, mut preparing: Preparing, packet: &[u8]) -> Step {
        let (payload, mut step) = (&packet[4..], Step::Pass(packet.len()));
        if let Some(response) = &mut preparing.response {
            response.describe(payload);
        } else if let Some(response) = Response::begin(payload, self.statements.capabilities()) {
            let Ok(id) = self.statements.id_for(&response) else { return self.lost() };
            step = Step::Replace(
                packet.len(),
                [&packet[..5], &id.to_le_bytes(), &packet[9..]].concat(),
            );
            preparing.response = Some(response);
        } else if !payload.starts_with(&[0xff; 3]) {
            self.statements.refused();
            return step;
        }
        match preparing {
            Preparing { text, response: Some(response) } if response.is_complete() => {
                self.statements.add(text, &response);
            }
            preparing => self.preparing = Some(preparing),
        }
        step
    }
}

impl Follower for MysqlFollower<'_> {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        if self.left == 0 {
            let Some((&[low, middle, high, number], rest)) = bytes.split_first_chunk() else {
                return Step::Incomplete;
            };
            let length = u32::from_le_bytes([low, middle, high, 0]) as usize;
            if number == 0 && !self.tracker.expects_data() {
                let Some(payload) = rest.get(..length.min(MAX_INSPECTED)) else {
                    return Step::Incomplete;
                };
                if payload == [COM_QUIT] {
                    return Step::Unfollow;
                }
                if self.holds(payload, pause) {
                    return Step::Hold;
                }
                self.ids.set_running(true);
                self.obstacle = self.obstacle();
                let is_text = matches!(payload, [COM_QUERY | COM_STMT_PREPARE, ..]);
                self.lexer = (is_text && self.finds_variables)
                    .then(|| Lexer::new(self.tracker.is_backslash_plain));
                match self.command(payload, length) {
                    Ok(None) => {}
                    Ok(Some((replaced, start))) => return self.replace(length, replaced, &start),
                    Err(reason) => return Step::End(reason),
                }
            } else if self.tracker.is_loading {
                // A file is no statement.
                self.obstacle = self.obstacle();
                self.lexer = None;
            }
            (self.left, self.header_left) = (4 + length, 4);
        }
        let passed = &bytes[..bytes.len().min(self.left)];
        self.left -= passed.len();
        let header = self.header_left.min(passed.len());
        self.header_left -= header;
        if let Some(lexer) = &mut self.lexer {
            passed[header..].iter().for_each(|byte| _ = lexer.mask(*byte));
        }
        let heard = self.tracker.hear(Speaker::Client, passed);
        heard.map_or_else(|Lost| self.lost(), |()| Step::Pass(passed.len()))
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        let length = match self.preparing.as_ref().map(|_| framed(bytes)) {
            None => bytes.len(),
            Some(Ok(Some((_, length)))) => length,
            Some(Ok(None)) => return Step::Incomplete,
            Some(Err(_)) => return self.lost(),
        };
        if self.tracker.hear(Speaker::Service, &bytes[..length]).is_err() {
            return self.lost();
        }
        self.ids.set_running(self.tracker.turn() == Turn::Running);
        match self.preparing.take() {
            Some(preparing) => self.prepared(preparing, &bytes[..length]),
            None => Step::Pass(length),
        }
    }

    fn is_transparent(&self) -> bool {
        !(self.is_resumed || self.is_statement_lost || self.is_select_lost) && self.ids.are_plain()
    }

    fn begin_round(&mut self) {
        self.passed_in_pause = 0;
        self.follow_ups.renew();
    }

    fn awaits_reply(&self) -> bool {
        self.left == 0 && self.tracker.turn() == Turn::Running && !self.tracker.expects_data()
    }

    fn is_logout(&self, bytes: &[u8]) -> bool {
        bytes == [1, 0, 0, 0, COM_QUIT]
    }

    fn expects_follow_up(&self) -> bool {
        self.follow_ups.are_expected()
    }

    fn phase(&self) -> Phase {
        if self.is_busy() {
            return Phase::Busy;
        }
        self.pin().map_or(Phase::Idle, |reason| Phase::Unless(QUIET, reason))
    }

    fn is_busy(&self) -> bool {
        self.is_dump || self.tracker.turn() != Turn::Between || self.preparing.is_some()
    }
}

#[cfg(test)]
mod tests;
