//! Follows a PostgreSQL session for the state that the server cannot be asked for: the text of the
//! unnamed statement, and the names of custom settings.

use super::sequences::SequenceReaders;
use super::settings::{CustomSettings, Search};
use super::stale::{self, StaleStatements};
use super::wire;
use crate::protocol::session::follow_ups::{FollowUps, MAX_FOLLOW_UP_BYTES};
use crate::protocol::session::relay::{Follower, Phase, Step};
use crate::tunnel::drain::tracker::{self, Tracker};
use crate::tunnel::drain::{Speaker, Turn};

/// A longer statement is searched as it passes, and is not kept if it is the unnamed one.
const MAX_WHOLE_BYTES: usize = 64 * 1024;
/// So much of any other message is looked at.
const HEAD_BYTES: usize = 2048;

/// Whether the session has a cursor `WITH HOLD`, according to its server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Cursor {
    #[default]
    None,
    Open,
    /// It had one, and the server has to be asked again.
    Uncertain,
}

/// The value of `standard_conforming_strings`, if this message reports it.
pub(super) fn conforming_strings(message: &[u8]) -> Option<bool> {
    let body = message.strip_prefix(b"S")?.get(4..)?;
    Some(body.strip_prefix(b"standard_conforming_strings\0")? == b"on\0")
}

#[derive(Debug)]
pub(super) struct PostgresFollower {
    tracker: Box<dyn Tracker>,
    /// What is still to come of the current message of each side.
    client_left: usize,
    server_left: usize,
    /// Unanswered `Parse`, `Describe` and `Close` messages since the last `Sync`. Some drivers rest behind these.
    unsynced: usize,
    /// The last `Parse` of the unnamed statement; empty if there is none.
    pub(super) unnamed: Vec<u8>,
    pub(super) is_unnamed_too_long: bool,
    pub(super) settings: CustomSettings,
    /// Reads the client's current message, if that is a long statement.
    search: Option<Box<Search>>,
    pub(super) has_conforming_strings: bool,
    pub(super) stale: StaleStatements,
    pub(super) cursor: Cursor,
    pub(super) is_resumed: bool,
    pub(super) follow_ups: FollowUps,
    sequence_readers: SequenceReaders,
}

impl Default for PostgresFollower {
    fn default() -> Self {
        Self {
            tracker: tracker::postgres(),
            client_left: 0,
            server_left: 0,
            unsynced: 0,
            unnamed: Vec::new(),
            is_unnamed_too_long: false,
            settings: CustomSettings::default(),
            search: None,
            has_conforming_strings: true,
            stale: StaleStatements::new(),
            cursor: Cursor::None,
            is_resumed: false,
            follow_ups: FollowUps::default(),
            sequence_readers: SequenceReaders::default(),
        }
    }
}

impl PostgresFollower {
    /// Notes a `Query` or `Parse`, or the start of a long one.
    fn statement(&mut self, message: &[u8], is_whole: bool) {
        let mut fields = message[5..].split(|byte| *byte == 0);
        let name = if message[0] == b'P' { fields.next() } else { None };
        let text = fields.next().filter(|_| is_whole).unwrap_or_default();
        self.settings.scan(text, !self.has_conforming_strings);
        self.follow_ups.are_used |= self.sequence_readers.note(name, text);
        if name.is_none_or(<[u8]>::is_empty) {
            self.unnamed.clear();
            self.is_unnamed_too_long = name.is_some() && !is_whole;
            if name.is_some() && is_whole {
                self.unnamed.extend_from_slice(message);
            }
        }
    }

    /// Notes the message that these bytes begin with, or says what else becomes of it.
    fn begin_request(&mut self, bytes: &[u8], pause: bool) -> Result<(), Step> {
        let (kind, length) = match wire::header(bytes) {
            Ok(Some((b'X', _))) | Err(_) => return Err(Step::Unfollow),
            Ok(header) => header.ok_or(Step::Incomplete)?,
        };
        let is_statement = matches!(kind, b'Q' | b'P');
        let seen = match is_statement {
            true if length <= MAX_WHOLE_BYTES => length,
            false if self.stale.is_empty() => 5,
            _ => length.min(HEAD_BYTES),
        };
        let head = bytes.get(..seen).ok_or(Step::Incomplete)?;
        if pause
            && self.unsynced == 0
            && self.cursor != Cursor::Open
            && self.tracker.ends_by_itself()
        {
            if !self.follow_ups.are_expected() || length > MAX_FOLLOW_UP_BYTES {
                return Err(Step::Hold);
            }
            let body = bytes.get(5..length + usize::from(kind == b'C')).ok_or(Step::Incomplete)?;
            if !self.follow_ups.passes(|| self.sequence_readers.is_follow_up(kind, body)) {
                return Err(Step::Hold);
            }
        }
        let mut guard = Vec::new();
        if !self.stale.is_empty() {
            guard = stale::guard(&mut self.stale, kind, &head[5..]).map_err(Step::End)?;
        }
        if is_statement {
            self.statement(head, seen == length);
        }
        match kind {
            b'P' | b'D' | b'C' => self.unsynced += 1,
            b'S' | b'Q' | b'F' => self.unsynced = 0,
            _ => {}
        }
        self.client_left = length;
        if is_statement && seen < length {
            self.search = Some(Box::new(Search::new(!self.has_conforming_strings)));
        } else if guard.is_empty() {
            return Ok(());
        }
        Err(match self.pass(Speaker::Client, &head[..5]) {
            Step::Pass(5) if !guard.is_empty() => Step::Replace(5, [&guard, &head[..5]].concat()),
            step => step,
        })
    }

    /// The same for the server.
    fn begin_reply(&mut self, bytes: &[u8]) -> Result<(), Step> {
        let (kind, length) =
            wire::header(bytes).or(Err(Step::Unfollow))?.ok_or(Step::Incomplete)?;
        let matters = kind == b'S'
            || kind == b'E' && self.is_resumed
            || kind == b'C' && self.cursor == Cursor::Open;
        if matters && length <= HEAD_BYTES {
            let message = bytes.get(..length).ok_or(Step::Incomplete)?;
            match kind {
                // The tracker needs no errors.
                b'E' => stale::translate(message).map_or(Ok(()), Err)?,
                b'C' if message[5..].starts_with(b"CLOSE")
                    || message[5..].starts_with(b"DISCARD") =>
                {
                    self.cursor = Cursor::Uncertain;
                }
                _ => {
                    self.has_conforming_strings =
                        conforming_strings(message).unwrap_or(self.has_conforming_strings);
                }
            }
        }
        // Once every `Sync` has its answer, these answer what came behind the last one.
        if self.unsynced > 0
            && matches!(kind, b'1' | b'3' | b'T' | b'n')
            && self.tracker.turn() != Turn::Running
        {
            self.unsynced -= 1;
        }
        self.server_left = length;
        Ok(())
    }

    fn pass(&mut self, speaker: Speaker, bytes: &[u8]) -> Step {
        let left = match speaker {
            Speaker::Client => &mut self.client_left,
            Speaker::Service => &mut self.server_left,
        };
        let length = bytes.len().min(*left);
        *left -= length;
        self.tracker.hear(speaker, &bytes[..length]).map_or(Step::Unfollow, |()| Step::Pass(length))
    }
}

impl Follower for PostgresFollower {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        if self.client_left == 0
            && let Err(step) = self.begin_request(bytes, pause)
        {
            return step;
        }
        if let Some(search) = &mut self.search {
            search.read(&bytes[..bytes.len().min(self.client_left)], &mut self.settings);
            self.search.take_if(|_| bytes.len() >= self.client_left);
        }
        self.pass(Speaker::Client, bytes)
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        if self.server_left == 0
            && let Err(step) = self.begin_reply(bytes)
        {
            return step;
        }
        self.pass(Speaker::Service, bytes)
    }

    /// After a move any request, even through a trigger, may read an old value of a sequence, which ends the session.
    fn is_transparent(&self) -> bool {
        !self.is_resumed
    }

    fn begin_round(&mut self) {
        self.follow_ups.renew();
        // A function may have closed it.
        if self.cursor == Cursor::Open {
            self.cursor = Cursor::Uncertain;
        }
    }

    fn is_logout(&self, bytes: &[u8]) -> bool {
        bytes.starts_with(b"X")
    }

    fn expects_follow_up(&self) -> bool {
        self.follow_ups.are_expected()
    }

    fn phase(&self) -> Phase {
        let is_idle = self.unsynced == 0 && self.tracker.turn() == Turn::Between;
        if is_idle && self.cursor != Cursor::Open { Phase::Idle } else { Phase::Busy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::session::relay::feed;

    #[test]
    fn a_pause_holds_only_what_the_old_server_does_not_need() {
        let mut follower = PostgresFollower::default();
        let replied = |follower: &mut PostgresFollower, replies: &[u8]| {
            assert_eq!(feed(replies, 2, |it| follower.server(it)), None);
            follower.phase()
        };
        let (begin, commit) = (wire::query(b"BEGIN"), wire::query(b"COMMIT"));
        assert_eq!(follower.client(&begin, true), Step::Hold);
        assert_eq!(follower.client(&begin, false), Step::Pass(begin.len()));
        assert_eq!(follower.client(&commit, true), Step::Hold);
        assert_eq!(replied(&mut follower, b"Z\0\0\0\x05T"), Phase::Busy);
        assert_eq!(follower.client(&commit, true), Step::Pass(commit.len()));
        assert_eq!(replied(&mut follower, b"Z\0\0\0\x05I"), Phase::Idle);

        let parse = wire::parse(b"", b"SELECT 1", &[]);
        assert_eq!(follower.client(&parse, false), Step::Pass(parse.len()));
        let rest = [wire::describe(b""), wire::message(b'H', &[])].concat();
        assert_eq!(feed(&rest, 2, |it| follower.client(it, true)), None);
        assert_eq!(replied(&mut follower, b"1\0\0\0\x04t\0\0\0\x06\0\0"), Phase::Busy);
        assert_eq!(replied(&mut follower, b"n\0\0\0\x04"), Phase::Idle);
        assert_eq!(follower.unnamed, parse);
    }

    #[test]
    fn a_follower_that_may_refuse_a_reply_is_not_transparent() {
        let error = wire::message(b'E', &[b"C55000\0Rcurrval_oid\0\0"]);
        for is_resumed in [false, true] {
            let mut follower = PostgresFollower { is_resumed, ..PostgresFollower::default() };
            assert_eq!(follower.is_transparent(), !is_resumed);
            assert_eq!(feed(&wire::query(b"CALL f()"), 9, |it| follower.client(it, false)), None);
            assert_eq!(matches!(follower.server(&error), Step::End(_)), is_resumed);
        }
    }

    #[test]
    fn a_long_statement_is_searched_as_it_passes() {
        let mut follower = PostgresFollower::default();
        let text =
            format!("INSERT INTO t VALUES ('{}'); SET a.b = 1", "; Set seed. ".repeat(100_000));
        assert_eq!(
            feed(&wire::query(text.as_bytes()), 9999, |it| follower.client(it, false)),
            None
        );
        assert_eq!(
            (follower.settings.hindrance(), follower.settings.names()),
            (None, ["a.b"].into())
        );
        assert!(follower.search.is_none());
    }

    #[test]
    fn a_pause_passes_a_prepared_follow_up_in_each_of_its_round_trips() {
        let mut follower = PostgresFollower::default();
        let mut round_trip = |request: &[u8], pause| {
            let request = [request, &wire::message(b'S', &[])].concat();
            feed(&request, 1, |it| follower.client(it, pause))
                .or_else(|| feed(b"Z\0\0\0\x05I", 1, |it| follower.server(it)))
        };
        let parse = wire::parse(b"id", b"SELECT currval($1)", &[]);
        let close = wire::message(b'C', &[b"Sid\0"]);
        let run = [wire::message(b'B', &[b"\0id\0", &[0; 6]]), wire::message(b'E', &[&[0; 5]])];
        assert_eq!(round_trip(&parse, false), None);
        for request in [&close, &parse, &wire::describe(b"id"), &run.concat()] {
            assert_eq!(round_trip(request, true), None, "{request:?}");
        }
        let new_work = [close, wire::parse(b"", b"BEGIN", &[])].concat();
        assert_eq!(round_trip(&new_work, true), Some(Step::Hold));
    }
}
