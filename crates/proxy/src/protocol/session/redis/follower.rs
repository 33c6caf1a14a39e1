//! Follows a Redis session: which commands await replies, whether a transaction is open, and which
//! commands have set its state.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::io;
use std::sync::Arc;

use flocker_base::sync::locked;
use zeroize::Zeroizing;

use super::resp::{self, Values};
use crate::protocol::session::relay::{Follower, Phase, Step};
use crate::service::sessions::Sessions;
use crate::tunnel::drain::UNANSWERED;

/// The most commands that make up a session's state.
const MAX_SETUP: usize = 32;
/// The most unanswered commands that have an effect on it.
const MAX_PENDING: usize = 8192;
/// The most bytes that those may hold.
const MAX_PENDING_BYTES: usize = 512 * 1024;
/// The most scans that are remembered to have begun on the current server.
const MAX_SCANS: usize = 64;
/// The most cursors that are remembered for all sessions of a service.
const MAX_CURSORS: usize = 1024;
/// No command that matters here has a longer name.
const MAX_NAME: usize = 16;

/// A command that sets state. It may hold a password.
pub(super) struct Setup {
    /// A later command with the same key replaces it.
    key: Option<Vec<u8>>,
    pub(super) command: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for Setup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Setup").finish_non_exhaustive()
    }
}

/// What a command does to the session.
#[derive(Debug)]
enum Effect {
    None,
    Setup(Setup),
    Multi,
    /// `EXEC` or `DISCARD`.
    Finish,
    Watch(bool),
    Reset,
    /// Its reply may take any time.
    Block,
    /// One of the `SCAN` family.
    Scan {
        /// A hash of the command and its key.
        iteration: u64,
        /// A hash of that and the cursor, unless the scan begins here.
        cursor: Option<u64>,
    },
    /// Replies no longer match commands, or the session has state that cannot be restored.
    Unfollow,
}

impl Effect {
    fn size(&self) -> usize {
        match self {
            Self::Setup(setup) => setup.command.len() + setup.key.as_ref().map_or(0, Vec::len),
            _ => 0,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct RedisFollower {
    sessions: Arc<Sessions>,
    commands: Values,
    replies: Values,
    sent: u64,
    answered: u64,
    /// The effects of unanswered commands, with the commands' numbers.
    pending: VecDeque<(u64, Effect)>,
    pending_bytes: usize,
    is_reply_error: bool,
    in_multi: bool,
    is_watching: bool,
    /// A cursor means nothing to another server process. After a move, these are the scans that have begun since,
    /// the most recently used last.
    fresh_scans: Option<VecDeque<u64>>,
    pub(super) is_server_checked: bool,
    pub(super) setup: Vec<Setup>,
    pub(super) obstacle: Option<&'static str>,
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The effect of the command that these bytes begin with, once enough of it is there.
fn effect_of(bytes: &[u8]) -> io::Result<Option<Effect>> {
    let Some((words, _)) = resp::arguments(bytes, 1)? else { return Ok(None) };
    let mut name = [0; MAX_NAME];
    let Some(name) = name.get_mut(..words[0].len()) else { return Ok(Some(Effect::None)) };
    name.copy_from_slice(words[0]);
    name.make_ascii_uppercase();
    Ok(Some(match &*name {
        b"MULTI" => Effect::Multi,
        b"EXEC" | b"DISCARD" => Effect::Finish,
        b"WATCH" => Effect::Watch(true),
        b"UNWATCH" => Effect::Watch(false),
        b"RESET" => Effect::Reset,
        b"BLPOP" | b"BRPOP" | b"BRPOPLPUSH" | b"BLMOVE" | b"BLMPOP" | b"BZPOPMIN" | b"BZPOPMAX"
        | b"BZMPOP" | b"XREAD" | b"XREADGROUP" | b"WAIT" | b"WAITAOF" => Effect::Block,
        b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" | b"UNSUBSCRIBE" | b"PUNSUBSCRIBE"
        | b"SUNSUBSCRIBE" | b"MONITOR" | b"SYNC" | b"PSYNC" | b"REPLCONF" | b"ASKING" | b"QUIT" => {
            Effect::Unfollow
        }
        b"SCAN" | b"HSCAN" | b"SSCAN" | b"ZSCAN" => {
            let count = if name == b"SCAN" { 2 } else { 3 };
            let Some((words, _)) = resp::arguments(bytes, count)? else { return Ok(None) };
            let key = words.get(1).filter(|_| count == 3);
            let iteration = hash((&*name, key));
            let cursor = words.last().filter(|it| **it != b"0").map(|it| hash((iteration, it)));
            Effect::Scan { iteration, cursor }
        }
        b"AUTH" | b"HELLO" | b"SELECT" | b"CLIENT" | b"READONLY" | b"READWRITE" => {
            let Some((words, length)) = resp::arguments(bytes, usize::MAX)? else {
                return Ok(None);
            };
            setup_of(name, &words, &bytes[..length])
        }
        _ => Effect::None,
    }))
}

fn setup_of(name: &[u8], words: &[&[u8]], command: &[u8]) -> Effect {
    let word = |at: usize| words.get(at).map(|word| word.to_ascii_uppercase()).unwrap_or_default();
    let key = match (name, &word(1)[..]) {
        (b"CLIENT", b"REPLY" | b"TRACKING" | b"CACHING") => return Effect::Unfollow,
        (
            b"CLIENT",
            b"ID" | b"INFO" | b"LIST" | b"GETNAME" | b"GETREDIR" | b"TRACKINGINFO" | b"KILL"
            | b"PAUSE" | b"UNPAUSE" | b"UNBLOCK" | b"HELP",
        ) => return Effect::None,
        (b"CLIENT", b"SETINFO") => Some([word(1), word(2)].concat()),
        (b"CLIENT", b"SETNAME" | b"NO-EVICT" | b"NO-TOUCH" | b"CAPA") => Some(word(1)),
        // An unknown subcommand must not be sent twice, and may have set something.
        (b"CLIENT", _) => Some(Vec::new()),
        // Later commands may depend on each of these.
        (b"AUTH" | b"HELLO", _) => None,
        _ => Some(name.to_vec()),
    };
    Effect::Setup(Setup { key, command: command.to_vec().into() })
}

impl RedisFollower {
    pub(super) fn new(sessions: Arc<Sessions>) -> Self {
        Self { sessions, ..Self::default() }
    }

    /// The server is about to stop.
    pub(super) fn suspended(&self) {
        locked(&self.sessions.scan_cursors)
            .iter_mut()
            .for_each(|(_, is_current)| *is_current = false);
    }

    /// Notes the cursor that the next reply begins with, if it answers a scan. `None` if more bytes are needed.
    fn note_cursor(&self, reply: &[u8]) -> Option<()> {
        if let Some((number, Effect::Scan { iteration, .. })) = self.pending.front()
            && *number == self.answered
            && reply.starts_with(b"*")
            && let Ok(start) = resp::arguments(reply, 1)
            && let [cursor] = start?.0[..]
            && cursor != b"0"
        {
            let mut cursors = locked(&self.sessions.scan_cursors);
            cursors.truncate(MAX_CURSORS - 1);
            cursors.push_front((hash((iteration, cursor)), true));
        }
        Some(())
    }

    /// The session goes on with another server process.
    pub(super) fn resumed(&mut self) {
        (self.is_server_checked, self.fresh_scans) = (false, Some(VecDeque::new()));
    }

    /// Uses up a cursor. Returns whether only the current server has returned it: two servers can return the same.
    fn take_cursor(&self, cursor: u64) -> bool {
        let mut cursors = locked(&self.sessions.scan_cursors);
        let at = cursors.iter().position(|it| *it == (cursor, true));
        at.and_then(|at| cursors.remove(at)).is_some() && !cursors.contains(&(cursor, false))
    }

    /// Notes a step of a scan. Returns whether its cursor is the current server's.
    fn scan(&mut self, iteration: u64, cursor: Option<u64>) -> bool {
        let is_current = cursor.is_some_and(|it| self.take_cursor(it));
        let Some(fresh) = &mut self.fresh_scans else { return true };
        let known = fresh.iter().position(|it| *it == iteration).and_then(|at| fresh.remove(at));
        if cursor.is_some() && known.is_none() {
            return is_current;
        }
        if fresh.len() == MAX_SCANS {
            fresh.pop_front();
        }
        fresh.push_back(iteration);
        true
    }

    fn apply(&mut self, effect: Effect) {
        match effect {
            // It ends the transaction even if that is aborted.
            Effect::Finish if self.in_multi => (self.in_multi, self.is_watching) = (false, false),
            _ if self.is_reply_error => {}
            Effect::Multi => self.in_multi = true,
            Effect::Watch(is_watching) if !self.in_multi => self.is_watching = is_watching,
            Effect::Reset => {
                (self.in_multi, self.is_watching, self.obstacle) = (false, false, None);
                self.setup.clear();
            }
            Effect::Setup(setup) if self.in_multi || setup.key == Some(Vec::new()) => {
                self.obstacle = Some("it has state that cannot be restored");
            }
            Effect::Setup(setup) => {
                self.setup.retain(|earlier| earlier.key.is_none() || earlier.key != setup.key);
                if self.setup.len() < MAX_SETUP {
                    self.setup.push(setup);
                } else {
                    self.obstacle = Some("its state is too large");
                }
            }
            _ => {}
        }
    }

    /// Notes the command that these bytes begin with, or says why it does not go on.
    fn begin_command(&mut self, bytes: &[u8], pause: bool) -> Result<(), Step> {
        let effect = match effect_of(bytes) {
            Ok(Some(Effect::Unfollow)) | Err(_) => return Err(Step::Unfollow),
            Ok(None) => return Err(Step::Incomplete),
            Ok(Some(effect)) => effect,
        };
        if pause && !self.in_multi && !self.is_watching {
            return Err(Step::Hold);
        }
        if !self.is_server_checked && !matches!(effect, Effect::Setup(_)) {
            return Err(Step::AwaitServer);
        }
        match effect {
            Effect::None => {}
            Effect::Scan { iteration, cursor } if !self.scan(iteration, cursor) => {
                return Err(Step::End("it is continuing a SCAN from the old server"));
            }
            _ if self.pending.len() >= MAX_PENDING => return Err(Step::Unfollow),
            _ if self.pending_bytes + effect.size() > MAX_PENDING_BYTES => {
                return Err(Step::Unfollow);
            }
            effect => {
                self.pending_bytes += effect.size();
                self.pending.push_back((self.sent, effect));
            }
        }
        self.sent += 1;
        Ok(())
    }
}

fn step(advanced: &io::Result<usize>) -> Step {
    match advanced {
        Ok(0) => Step::Incomplete,
        Ok(length) => Step::Pass(*length),
        Err(_) => Step::Unfollow,
    }
}

impl Follower for RedisFollower {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        if self.commands.is_between()
            && let Err(step) = self.begin_command(bytes, pause)
        {
            return step;
        }
        step(&self.commands.advance(bytes))
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        if self.replies.is_between() {
            if self.answered == self.sent {
                return Step::Unfollow;
            }
            if self.note_cursor(bytes).is_none() {
                return Step::Incomplete;
            }
            self.is_reply_error = resp::is_error(bytes);
        }
        let step = step(&self.replies.advance(bytes));
        if matches!(step, Step::Pass(_)) && self.replies.is_between() {
            if self.pending.front().is_some_and(|(number, _)| *number == self.answered)
                && let Some((_, effect)) = self.pending.pop_front()
            {
                self.pending_bytes -= effect.size();
                self.apply(effect);
            }
            self.answered += 1;
        }
        step
    }

    fn phase(&self) -> Phase {
        let is_answered = self.answered == self.sent && self.commands.is_between();
        match self.pending.front() {
            Some((number, Effect::Block)) if *number == self.answered => {
                Phase::Unless(UNANSWERED, "it is waiting in a blocking command")
            }
            _ if !is_answered || self.in_multi => Phase::Busy,
            _ if self.is_watching => Phase::Unless(UNANSWERED, "it is watching keys"),
            _ => Phase::Idle,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_sent(follower: &mut RedisFollower, command: &str) -> bool {
        let words: Vec<_> =
            command.split(' ').map(|it| format!("${}\r\n{it}\r\n", it.len())).collect();
        let bytes = format!("*{}\r\n{}", words.len(), words.concat());
        follower.begin_command(bytes.as_bytes(), false).is_ok()
    }

    #[test]
    fn unanswered_commands_that_set_state_are_kept_up_to_a_limit() {
        let (mut follower, login) =
            (RedisFollower::default(), format!("AUTH {}", "x".repeat(16_000)));
        assert_eq!((0..100).take_while(|_| is_sent(&mut follower, &login)).count(), 32);
        assert_eq!(follower.server(b"-ERR\r\n"), Step::Pass(6));
        assert!(is_sent(&mut follower, &login), "a reply makes room");
    }

    #[test]
    fn flags_are_kept_and_a_monitor_is_not_followed() {
        let mut follower = RedisFollower::default();
        for command in ["CLIENT NO-EVICT on", "CLIENT NO-TOUCH on", "CLIENT NO-EVICT off"] {
            assert!(is_sent(&mut follower, command));
            follower.server(b"+OK\r\n");
        }
        let is_on: Vec<_> =
            follower.setup.iter().map(|it| it.command.ends_with(b"on\r\n")).collect();
        assert_eq!(is_on, [true, false]);
        assert_eq!(follower.client(b"*1\r\n$7\r\nMONITOR\r\n", false), Step::Unfollow);
    }

    #[test]
    fn after_a_move_each_scan_must_begin_again() {
        let mut follower = RedisFollower::default();
        follower.resumed();
        follower.is_server_checked = true;
        for (command, expected) in [
            ("HSCAN a 0", true),
            ("hscan a 5", true),
            ("HSCAN b 5", false),
            ("SCAN 17", false),
            ("SCAN 0", true),
        ] {
            assert_eq!(is_sent(&mut follower, command), expected, "{command}");
        }
        for key in 0..2 * MAX_SCANS {
            assert!(is_sent(&mut follower, &format!("HSCAN {key} 0")));
            assert!(is_sent(&mut follower, "SCAN 17"), "the outer loop goes on");
        }
    }

    #[test]
    fn a_pool_continues_a_scan_on_any_connection_until_the_next_move() {
        let sessions = Arc::<Sessions>::default();
        let [mut first, mut second] = [(); 2].map(|()| {
            let mut follower = RedisFollower::new(Arc::clone(&sessions));
            follower.resumed();
            follower.is_server_checked = true;
            follower
        });
        let begin_scan = |follower: &mut RedisFollower| {
            assert!(is_sent(follower, "SCAN 0"));
            let reply = b"*2\r\n$2\r\n17\r\n*1\r\n$1\r\na\r\n";
            let stop = crate::protocol::session::relay::feed(reply, 3, |it| follower.server(it));
            assert_eq!((stop, follower.phase()), (None, Phase::Idle));
        };
        begin_scan(&mut first);
        assert!(!is_sent(&mut second, "SCAN 5"), "this server did not return that cursor");
        assert!(is_sent(&mut second, "SCAN 17"));
        begin_scan(&mut first);
        first.suspended();
        assert!(!is_sent(&mut second, "SCAN 17"));
        begin_scan(&mut first);
        assert!(!is_sent(&mut second, "SCAN 17"), "it may be the old server's");
    }
}
