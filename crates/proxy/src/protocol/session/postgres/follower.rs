//! Follows a PostgreSQL session for the state that the server cannot be asked for: the text of the
//! unnamed statement, and the names of custom settings.

use super::sequences::SequenceReaders;
use super::settings::CustomSettings;
use super::wire;
use crate::protocol::session::MAX_STATE_BYTES;
use crate::protocol::session::follow_ups::{FollowUps, MAX_FOLLOW_UP_BYTES};
use crate::protocol::session::relay::{Follower, Phase, Step};
use crate::tunnel::drain::tracker::{self, Tracker};
use crate::tunnel::drain::{Speaker, Turn};

/// The longest `Parse` of the unnamed statement that is kept.
const MAX_UNNAMED_BYTES: usize = 64 * 1024;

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
            follow_ups: FollowUps::default(),
            sequence_readers: SequenceReaders::default(),
        }
    }
}

impl PostgresFollower {
    /// Notes a whole `Query` or `Parse`.
    fn statement(&mut self, message: &[u8]) {
        let mut fields = message[5..].split(|byte| *byte == 0);
        let name = if message[0] == b'P' { fields.next() } else { None };
        let text = fields.next().unwrap_or_default();
        self.settings.scan(text);
        self.follow_ups.are_used |= self.sequence_readers.note(name, text);
        if name.is_none_or(<[u8]>::is_empty) {
            self.unnamed.clear();
            self.is_unnamed_too_long = name.is_some() && message.len() > MAX_UNNAMED_BYTES;
            if name.is_some() && !self.is_unnamed_too_long {
                self.unnamed.extend_from_slice(message);
            }
        }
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
        if self.client_left == 0 {
            let (kind, length) = match wire::header(bytes) {
                Ok(Some((b'X', _))) | Err(_) => return Step::Unfollow,
                Ok(Some(header)) => header,
                Ok(None) => return Step::Incomplete,
            };
            if pause && self.unsynced == 0 && self.tracker.ends_by_itself() {
                if !self.follow_ups.are_expected() || length > MAX_FOLLOW_UP_BYTES {
                    return Step::Hold;
                }
                let end = length + usize::from(kind == b'C');
                let Some(body) = bytes.get(5..end) else { return Step::Incomplete };
                if !self.follow_ups.passes(|| self.sequence_readers.is_follow_up(kind, body)) {
                    return Step::Hold;
                }
            }
            match (kind, bytes.get(..length)) {
                (b'Q' | b'P', _) if length > MAX_STATE_BYTES => {
                    self.settings.obstacle = Some("it sent a statement too long to inspect");
                }
                (b'Q' | b'P', None) => return Step::Incomplete,
                (b'Q' | b'P', Some(message)) => self.statement(message),
                _ => {}
            }
            match kind {
                b'P' | b'D' | b'C' => self.unsynced += 1,
                b'S' | b'Q' | b'F' => self.unsynced = 0,
                _ => {}
            }
            self.client_left = length;
        }
        self.pass(Speaker::Client, bytes)
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        if self.server_left == 0 {
            let (kind, length) = match wire::header(bytes) {
                Ok(Some(header)) => header,
                Ok(None) => return Step::Incomplete,
                Err(_) => return Step::Unfollow,
            };
            // Once every `Sync` has its answer, these answer what came behind the last one.
            if self.unsynced > 0
                && matches!(kind, b'1' | b'3' | b'T' | b'n')
                && self.tracker.turn() != Turn::Running
            {
                self.unsynced -= 1;
            }
            self.server_left = length;
        }
        self.pass(Speaker::Service, bytes)
    }

    fn expects_follow_up(&self) -> bool {
        self.follow_ups.are_expected()
    }

    fn phase(&self) -> Phase {
        let is_idle = self.unsynced == 0 && self.tracker.turn() == Turn::Between;
        if is_idle { Phase::Idle } else { Phase::Busy }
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
        let (begin, commit) = (wire::query("BEGIN"), wire::query("COMMIT"));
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
