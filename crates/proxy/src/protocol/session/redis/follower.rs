//! Follows a Redis session: which commands await replies, whether a transaction is open, and which
//! commands have set its state.
//!
//! A blocking command is sent behind a `PING` of the node's own, whose reply proves that the server has read it. The
//! commands behind it wait here instead of in the server, so that it can be withdrawn alone.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use tokio::time::Instant;

use super::PING;
use super::commands::{Blocking, Effect, Setup, effect_of, timeout_reply};
use super::resp::{self, Values};
use super::scans::{self, Scans};
use super::scripts::ScriptUse;
use super::subscriptions::{Incoming, Subscriptions};
use crate::protocol::session::relay::{Follower, Phase, Step};
use crate::service::sessions::Sessions;
use crate::tunnel::drain::UNANSWERED;

/// The most commands that make up a session's state.
const MAX_SETUP: usize = 32;
/// The most unanswered commands that have an effect on it.
const MAX_PENDING: usize = 8192;
/// The most bytes that those may hold.
const MAX_PENDING_BYTES: usize = 512 * 1024;

/// An unanswered command whose reply matters.
#[derive(Debug)]
struct Pending {
    number: u64,
    effect: Effect,
    /// The node has sent it, and the client does not see its reply.
    is_own: bool,
}

/// What the value is that the server is sending.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Value {
    #[default]
    Reply,
    Error,
    Message,
}

#[derive(Debug, Default)]
pub(super) struct RedisFollower {
    pub(super) sessions: Arc<Sessions>,
    commands: Values,
    replies: Values,
    value: Value,
    sent: u64,
    answered: u64,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    own_pending: usize,
    /// `MULTI` has been sent, and whether the server has accepted it.
    is_queuing: bool,
    in_multi: bool,
    is_watching: bool,
    /// When the unanswered blocking command was sent. It is the last of `pending`.
    blocked_since: Option<Instant>,
    /// The server has been told to drop it.
    is_withdrawn: bool,
    scans: Scans,
    pub(super) scripts: ScriptUse,
    pub(super) subscriptions: Subscriptions,
    pub(super) is_server_checked: bool,
    pub(super) is_authenticated: bool,
    pub(super) setup: Vec<Setup>,
    obstacle: Option<&'static str>,
}

fn size(effect: &Effect) -> usize {
    match effect {
        Effect::Setup(setup) => setup.command.len() + setup.key.as_ref().map_or(0, Vec::len),
        _ => 0,
    }
}

fn step(advanced: &io::Result<usize>) -> Step {
    match advanced {
        Ok(0) => Step::Incomplete,
        Ok(length) => Step::Pass(*length),
        Err(_) => Step::Unfollow,
    }
}

impl RedisFollower {
    pub(super) fn new(sessions: Arc<Sessions>) -> Self {
        Self { sessions, ..Self::default() }
    }

    pub(super) fn obstacle(&self) -> Option<&'static str> {
        if self.subscriptions.has_keyspace_events() {
            Some("it would miss the events of keys that expire during the move")
        } else if self.blocked_since.is_some() && !self.subscriptions.is_empty() {
            Some("it is both subscribed and blocked")
        } else {
            self.obstacle
        }
    }

    pub(super) const fn listens(&self) -> bool {
        self.blocked_since.is_some() || !self.subscriptions.is_empty()
    }

    /// The connection to the server is being closed, which drops the blocked command unless it is answered first.
    pub(super) const fn withdraw(&mut self) {
        self.is_withdrawn = true;
    }

    /// The session goes on with another server process.
    pub(super) fn resumed(&mut self) {
        (self.is_server_checked, self.is_withdrawn, self.scans) =
            (false, false, Scans::after_move());
    }

    /// A command whose reply follows everything that the server has queued for the client.
    pub(super) fn ping(&mut self) -> &'static [u8] {
        self.push(Effect::None, true);
        PING
    }

    /// What makes a new server wait for this session as the old one did. A command that has timed out
    /// is not repeated, because its client may give up just as it takes a job. A `PING` stands in for it.
    pub(super) fn reissue(&mut self) -> Vec<u8> {
        let (blocked, mut requests) = (self.pending.pop_back(), Vec::new());
        self.sent = self.answered;
        for (command, change) in self.subscriptions.commands() {
            requests.extend(command);
            self.push(Effect::Subscription(change), true);
        }
        if let (Some(Pending { effect: Effect::Block(blocking), .. }), Some(since)) =
            (blocked, self.blocked_since)
        {
            let command = blocking.after(since.elapsed());
            requests.extend([self.ping(), command.as_deref().unwrap_or(PING)].concat());
            self.push(Effect::Block(blocking), command.is_none());
        }
        requests
    }

    fn push(&mut self, effect: Effect, is_own: bool) {
        self.pending_bytes += size(&effect);
        self.own_pending += usize::from(is_own);
        self.pending.push_back(Pending { number: self.sent, effect, is_own });
        self.sent += 1;
    }

    /// The oldest unanswered command, if its reply matters.
    fn oldest(&mut self) -> Option<&mut Pending> {
        self.pending.front_mut().filter(|pending| pending.number == self.answered)
    }

    /// The oldest command has its whole reply.
    fn answer(&mut self) {
        if self.oldest().is_some()
            && let Some(Pending { effect, is_own, .. }) = self.pending.pop_front()
        {
            self.pending_bytes -= size(&effect);
            self.own_pending -= usize::from(is_own);
            self.apply(effect);
        }
        self.answered += 1;
    }

    fn apply(&mut self, effect: Effect) {
        match effect {
            // It ends the transaction even if that is aborted.
            Effect::Finish if self.in_multi => (self.in_multi, self.is_watching) = (false, false),
            Effect::Block(_) => self.blocked_since = None,
            _ if self.value == Value::Error => {}
            Effect::Multi => self.in_multi = true,
            Effect::Watch(is_watching) if !self.in_multi => self.is_watching = is_watching,
            Effect::Reset => {
                (self.in_multi, self.is_watching) = (false, false);
                (self.setup, self.subscriptions) = Default::default();
                (self.is_authenticated, self.is_server_checked) = (false, false);
            }
            Effect::Pin => self.obstacle = Some("it has set something that a restart loses"),
            Effect::Setup(_) if self.in_multi => {
                self.obstacle = Some("it has state that cannot be restored");
            }
            Effect::Setup(setup) => {
                self.is_authenticated = true;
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

    fn may_be_subscribed(&self) -> bool {
        !self.subscriptions.is_empty()
            || self.pending.iter().any(|pending| matches!(pending.effect, Effect::Subscription(_)))
    }

    fn block(&mut self, blocking: Blocking) -> Step {
        let step = Step::Replace(blocking.command.len(), [self.ping(), &blocking.command].concat());
        self.push(Effect::Block(blocking), false);
        self.blocked_since = Some(Instant::now());
        step
    }

    /// Notes the command that these bytes begin with, or says what else becomes of it.
    fn begin_command(&mut self, bytes: &[u8], pause: bool) -> Result<(), Step> {
        if self.blocked_since.is_some() {
            return Err(Step::Hold);
        }
        let effect = match effect_of(bytes, &self.sessions.blocking_commands) {
            Ok(Some(Effect::Unfollow)) | Err(_) => return Err(Step::Unfollow),
            Ok(None) => return Err(Step::Incomplete),
            Ok(Some(effect)) => effect,
        };
        if pause && !self.in_multi && !self.is_watching {
            return Err(Step::Hold);
        }
        // The check cannot be made among messages or queued commands, which may follow a `RESET`.
        if !self.is_server_checked
            && !matches!(effect, Effect::Setup(_))
            && !self.is_queuing
            && !self.may_be_subscribed()
        {
            return Err(Step::AwaitServer);
        }
        match &effect {
            Effect::Multi => self.is_queuing = true,
            Effect::Finish | Effect::Reset => self.is_queuing = false,
            Effect::Subscription(_) if self.is_queuing => return Err(Step::Unfollow),
            // `HELLO` changes what a message looks like.
            Effect::Setup(Setup { key: None, .. }) if self.may_be_subscribed() => {
                return Err(Step::Unfollow);
            }
            Effect::SendScript(place) => {
                let store = self.is_authenticated.then_some(&*self.sessions);
                self.scripts.sent(place.clone().map(|place| &bytes[place]), store);
            }
            // In a transaction, the other commands would run without it.
            Effect::UseScripts(digests)
                if self.is_queuing
                    && digests
                        .iter()
                        .any(|hash| self.scripts.is_in_doubt(hash, &self.sessions)) =>
            {
                return Err(Step::End("it uses a script that only the old server may have had"));
            }
            Effect::UseScripts(digests)
                if !digests.iter().all(|hash| self.scripts.may_use(*hash)) =>
            {
                return Err(Step::End("it uses a script that only the old server had"));
            }
            Effect::Scan { iteration, cursor }
                if !self.scans.step(&self.sessions, *iteration, *cursor) =>
            {
                return Err(Step::End("it is continuing a SCAN from the old server"));
            }
            _ => {}
        }
        match effect {
            Effect::Block(blocking) if !self.is_queuing => return Err(self.block(blocking)),
            Effect::None | Effect::Block(_) | Effect::SendScript(_) | Effect::UseScripts(_) => {
                self.sent += 1;
            }
            _ if self.pending.len() >= MAX_PENDING
                || self.pending_bytes + size(&effect) > MAX_PENDING_BYTES =>
            {
                return Err(Step::Unfollow);
            }
            effect => self.push(effect, false),
        }
        Ok(())
    }

    /// Notes the value that these bytes begin with, or says what else becomes of it.
    fn begin_value(&mut self, bytes: &[u8]) -> Result<(), Step> {
        let oldest = self.pending.front_mut().filter(|pending| pending.number == self.answered);
        let (effect, is_own) = oldest.map_or((None, false), |it| (Some(&mut it.effect), it.is_own));
        let is_changing = matches!(effect, Some(Effect::Subscription(_)));
        self.value = match (self.subscriptions.classify(bytes, is_changing)?, effect) {
            (Incoming::Message, _) => Value::Message,
            (
                Incoming::Confirmation { change, name, length },
                Some(Effect::Subscription(asked)),
            ) => {
                if self.subscriptions.confirm(asked, change, name).ok_or(Step::Unfollow)? {
                    self.answer();
                }
                return Err(if is_own {
                    Step::Replace(length, Vec::new())
                } else {
                    Step::Pass(length)
                });
            }
            (Incoming::Confirmation { .. }, _) => return Err(Step::Unfollow),
            _ if self.answered == self.sent => return Err(Step::Unfollow),
            _ if is_own && is_changing => {
                return Err(Step::End("the new server refused its subscriptions"));
            }
            _ if resp::is_error(bytes) => Value::Error,
            (_, Some(Effect::Scan { iteration, .. })) => {
                scans::note_cursor(&self.sessions, *iteration, bytes).ok_or(Step::Incomplete)?;
                Value::Reply
            }
            _ => Value::Reply,
        };
        Ok(())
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
        if self.replies.is_between()
            && let Err(step) = self.begin_value(bytes)
        {
            return step;
        }
        match step(&self.replies.advance(bytes)) {
            Step::Pass(length) if self.value != Value::Message => {
                let is_own = self.oldest().is_some_and(|pending| pending.is_own);
                let mut substitute = Vec::new();
                if self.replies.is_between() {
                    if let Some(Pending { effect: Effect::Block(_), is_own: true, .. }) =
                        self.oldest()
                    {
                        substitute.extend(timeout_reply(&self.setup));
                    }
                    self.answer();
                }
                if is_own { Step::Replace(length, substitute) } else { Step::Pass(length) }
            }
            step => step,
        }
    }

    fn phase(&self) -> Phase {
        let is_at_rest = !self.awaits_reply() || self.is_blocked() && !self.is_withdrawn;
        if !is_at_rest || self.in_multi || !self.commands.is_between() || !self.replies.is_between()
        {
            Phase::Busy
        } else if self.is_watching {
            Phase::Unless(UNANSWERED, "it is watching keys")
        } else {
            Phase::Idle
        }
    }

    fn is_blocked(&self) -> bool {
        self.blocked_since.is_some() && self.own_pending == 0 && self.replies.is_between()
    }

    fn expects_close(&self) -> bool {
        self.is_blocked() || self.is_withdrawn && !self.awaits_reply() && self.replies.is_between()
    }

    fn awaits_reply(&self) -> bool {
        self.answered != self.sent
    }

    fn expects_own_reply(&self) -> bool {
        self.own_pending > 0
    }

    fn is_logout(&self, bytes: &[u8]) -> bool {
        bytes.eq_ignore_ascii_case(b"*1\r\n$4\r\nQUIT\r\n")
    }
}

#[cfg(test)]
mod tests;
