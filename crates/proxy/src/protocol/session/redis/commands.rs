//! What each Redis command does to its session. Pure.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::io;
use std::ops::Range;
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use zeroize::Zeroizing;

use super::resp;
use super::subscriptions::Change;
use crate::service::blocking_commands::{BlockingCommands, TimeoutAt};
use crate::service::scripts::Digest;

/// No command that matters here has a longer name.
const MAX_NAME: usize = 16;
/// A longer script is not kept.
const MAX_SCRIPT_BYTES: usize = 1024 * 1024;

/// A command that sets state. It may hold a password.
pub(super) struct Setup {
    /// A later command with the same key replaces it. A login has none, because later commands may depend on it.
    pub(super) key: Option<Vec<u8>>,
    pub(super) command: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for Setup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Setup").finish_non_exhaustive()
    }
}

/// A command that waits for data.
#[derive(Debug)]
pub(super) struct Blocking {
    pub(super) command: Vec<u8>,
    /// Which of its words is the timeout, and whether that is in milliseconds.
    timeout: (usize, bool),
}

/// What a command does to the session.
#[derive(Debug)]
pub(super) enum Effect {
    None,
    Setup(Setup),
    /// It sets something that a restart loses.
    Pin,
    Multi,
    /// `EXEC` or `DISCARD`.
    Finish,
    Watch(bool),
    Reset,
    Block(Blocking),
    Subscription(Change),
    /// It has a script at this place, unless that is too long.
    SendScript(Option<Range<usize>>),
    UseScripts(Vec<Digest>),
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

pub(super) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

impl Blocking {
    /// The command with what is left of its timeout, or `None` if that has expired. Whole seconds stay
    /// whole, as old servers need them.
    pub(super) fn after(&self, waited: Duration) -> Option<Vec<u8>> {
        let (at, is_millis) = self.timeout;
        let parsed = resp::arguments(&self.command, usize::MAX).ok().flatten();
        let mut words = parsed.map(|(words, _)| words).unwrap_or_default();
        let text =
            words.get(at).and_then(|word| std::str::from_utf8(word).ok()).unwrap_or_default();
        let Some(timeout) = text.parse::<f64>().ok().filter(|timeout| *timeout > 0.0) else {
            return Some(self.command.clone());
        };
        let left = match timeout - waited.as_secs_f64() * if is_millis { 1000.0 } else { 1.0 } {
            ..=0.0 => return None,
            left if text.contains('.') => format!("{:.3}", left.max(0.01)),
            left => format!("{:.0}", left.ceil()),
        };
        words[at] = left.as_bytes();
        Some(resp::command(&words))
    }
}

/// A server's reply to a blocking command that times out, in the protocol version that `setup` has chosen.
pub(super) fn timeout_reply(setup: &[Setup]) -> &'static [u8] {
    let is_resp3 = setup.iter().rev().find_map(|setup| {
        let (words, _) = resp::arguments(&setup.command, 2).ok()??;
        let [name, version] = words[..] else { return None };
        name.eq_ignore_ascii_case(b"HELLO").then_some(version == b"3")
    });
    if is_resp3 == Some(true) { b"_\r\n" } else { b"*-1\r\n" }
}

/// The effect of the command that these bytes begin with, once enough of it is there.
pub(super) fn effect_of(bytes: &[u8], blocking: &BlockingCommands) -> io::Result<Option<Effect>> {
    let Some((words, _)) = resp::arguments(bytes, 1)? else { return Ok(None) };
    let mut name = [0; MAX_NAME];
    let Some(name) = name.get_mut(..words[0].len()) else { return Ok(Some(Effect::None)) };
    name.copy_from_slice(words[0]);
    name.make_ascii_uppercase();
    let first = |count| Ok::<_, io::Error>(resp::arguments(bytes, count)?.map(|(words, _)| words));
    Ok(match &*name {
        b"MULTI" => Some(Effect::Multi),
        b"EXEC" | b"DISCARD" => Some(Effect::Finish),
        b"WATCH" => Some(Effect::Watch(true)),
        b"UNWATCH" => Some(Effect::Watch(false)),
        b"RESET" => Some(Effect::Reset),
        b"XREAD" | b"XREADGROUP" => block(bytes, block_option),
        b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" | b"UNSUBSCRIBE" | b"PUNSUBSCRIBE"
        | b"SUNSUBSCRIBE" => {
            let change = Change::of(name, resp::word_count(bytes)? - 1);
            Some(change.map_or(Effect::Unfollow, Effect::Subscription))
        }
        b"MONITOR" | b"SYNC" | b"PSYNC" | b"REPLCONF" | b"ASKING" | b"QUIT" => {
            Some(Effect::Unfollow)
        }
        b"EVAL" | b"EVAL_RO" => script(bytes, 2),
        b"EVALSHA" | b"EVALSHA_RO" => first(2)?.map(|words| uses(&words[1..])),
        b"SCRIPT" | b"CONFIG" | b"ACL" | b"MODULE" | b"HIMPORT" => {
            let Some(words) = first(2)? else { return Ok(None) };
            match (&*name, &words[words.len() - 1].to_ascii_uppercase()[..]) {
                (b"SCRIPT", b"LOAD") => script(bytes, 3),
                (b"SCRIPT", b"EXISTS") => first(usize::MAX)?.map(|words| uses(&words[2..])),
                (b"HIMPORT", b"PREPARE") => Some(Effect::Pin),
                (_, b"SET" | b"SETUSER" | b"DELUSER" | b"LOAD" | b"LOADEX") => Some(Effect::Pin),
                _ => Some(Effect::None),
            }
        }
        b"SCAN" | b"HSCAN" | b"SSCAN" | b"ZSCAN" => {
            let count = if name == b"SCAN" { 2 } else { 3 };
            first(count)?.map(|words| {
                let iteration = hash((&*name, words.get(1).filter(|_| count == 3)));
                let cursor = words.last().filter(|cursor| **cursor != b"0");
                Effect::Scan { iteration, cursor: cursor.map(|cursor| hash((iteration, cursor))) }
            })
        }
        b"AUTH" | b"HELLO" | b"SELECT" | b"CLIENT" | b"READONLY" | b"READWRITE" => {
            let whole = resp::arguments(bytes, usize::MAX)?;
            whole.map(|(words, length)| setup_of(name, &words, &bytes[..length]))
        }
        _ => match blocking.timeout_at(name) {
            Some(TimeoutAt::Index(at)) => block(bytes, |_| Some((at, false))),
            Some(TimeoutAt::End) => block(bytes, |words| Some((words.len() - 1, false))),
            None => Some(Effect::None),
        },
    })
}

/// The effect of a command that blocks if `timeout` finds one among its words.
fn block(bytes: &[u8], timeout: impl Fn(&[&[u8]]) -> Option<(usize, bool)>) -> Option<Effect> {
    // One that is too long to keep is waited for as any other command.
    let Ok(whole) = resp::arguments(bytes, usize::MAX) else { return Some(Effect::None) };
    let (words, length) = whole?;
    let blocks = |timeout| Effect::Block(Blocking { command: bytes[..length].to_vec(), timeout });
    Some(timeout(&words).map_or(Effect::None, blocks))
}

/// The timeout of a command that reads streams.
fn block_option(words: &[&[u8]]) -> Option<(usize, bool)> {
    let mut at = 1;
    loop {
        at += match &words.get(at)?.to_ascii_uppercase()[..] {
            b"BLOCK" => return Some((at + 1, true)),
            b"STREAMS" => return None,
            b"GROUP" => 3,
            _ => 1,
        };
    }
}

/// The effect of a command whose word with this number, from 1, is a script.
fn script(bytes: &[u8], number: usize) -> Option<Effect> {
    let Ok(start) = resp::strings(bytes, b'*', number, MAX_SCRIPT_BYTES) else {
        return Some(Effect::SendScript(None));
    };
    let (words, end) = start?;
    let place = |text: &&[u8]| Effect::SendScript(Some(end - 2 - text.len()..end - 2));
    Some(words.get(number - 1).map_or(Effect::None, place))
}

fn uses(digests: &[&[u8]]) -> Effect {
    let decode = |text: &&[u8]| HEXLOWER_PERMISSIVE.decode(text).ok()?.try_into().ok();
    Effect::UseScripts(digests.iter().filter_map(decode).collect())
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
        (b"CLIENT", _) => return Effect::Pin,
        (b"AUTH" | b"HELLO", _) => None,
        _ => Some(name.to_vec()),
    };
    Effect::Setup(Setup { key, command: command.to_vec().into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_command_waits_only_for_the_rest_of_its_time() {
        let encode = |text: &str| resp::command(&text.split(' ').collect::<Vec<_>>());
        let known = BlockingCommands::default();
        let described = vec![(b"BLMOVEM".to_vec(), TimeoutAt::Index(5))];
        known.update(Some(described), tokio::time::Instant::now());
        for (command, expected) in [
            ("blmovem a b LEFT LEFT 4 COUNT 9 BULK", Some("blmovem a b LEFT LEFT 2 COUNT 9 BULK")),
            ("BLMOVEM a", Some("BLMOVEM a")),
            ("BLPOP a b 0", Some("BLPOP a b 0")),
            ("brpop a 10", Some("brpop a 8")),
            ("BLMOVE a b LEFT LEFT 3", Some("BLMOVE a b LEFT LEFT 1")),
            ("BRPOP a 2", None),
            ("BZPOPMIN a 5.25", Some("BZPOPMIN a 2.750")),
            ("BLMPOP 2.501 1 a LEFT", Some("BLMPOP 0.010 1 a LEFT")),
            (
                "XREADGROUP GROUP block streams COUNT 1 BLOCK 3000 STREAMS s >",
                Some("XREADGROUP GROUP block streams COUNT 1 BLOCK 500 STREAMS s >"),
            ),
            ("XREAD STREAMS block 0", None),
        ] {
            let repeated = match effect_of(&encode(command), &known) {
                Ok(Some(Effect::Block(blocking))) => blocking.after(Duration::from_millis(2500)),
                _ => None,
            };
            assert_eq!(repeated, expected.map(encode), "{command}");
        }
    }
}
