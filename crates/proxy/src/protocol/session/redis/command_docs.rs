//! Finds the blocking commands and their timeouts in a server's replies to `COMMAND LIST` and `COMMAND DOCS`. Pure.
//!
//! A move repeats such a command on the next server, or answers it with a null if its time is over. That is right only
//! for one that waits for data in a key: `WAIT` concerns its connection's earlier writes, and a module's command may
//! have any reply.

use super::resp;
use crate::service::blocking_commands::{Described, TimeoutAt};

/// Asks for the names of the blocking commands.
pub(super) const LIST: [&str; 5] = ["COMMAND", "LIST", "FILTERBY", "ACLCAT", "blocking"];
/// The most commands that are asked about. A description has about 1 KiB, and a reply may have 64.
const MAX_COMMANDS: usize = 32;

/// Asks about the commands in this reply to [`LIST`]. `None` if it names none.
pub(super) fn request(list: &[u8]) -> Option<Vec<u8>> {
    let mut words = vec![&b"COMMAND"[..], b"DOCS"];
    // The names of modules' commands have a dot, and those of subcommands a bar.
    let names = resp::items(list).filter_map(resp::text);
    words
        .extend(names.filter(|name| name.iter().all(u8::is_ascii_alphanumeric)).take(MAX_COMMANDS));
    (words.len() > 2).then(|| resp::command(&words))
}

/// The commands in the reply to [`request`] that can be repeated. `None` if it is a refusal.
pub(super) fn parse(reply: &[u8]) -> Option<Described> {
    let described = pairs(reply)
        .take(MAX_COMMANDS)
        .filter_map(|(name, docs)| Some((name.to_ascii_uppercase(), timeout_at(docs)?)));
    (!resp::is_error(reply)).then(|| described.collect())
}

/// The entries of a map, which RESP2 sends as an array.
fn pairs(map: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut items = resp::items(map);
    std::iter::from_fn(move || Some((resp::text(items.next()?)?, items.next()?)))
}

fn field<'a>(map: &'a [u8], name: &str) -> Option<&'a [u8]> {
    pairs(map).find(|(key, _)| *key == name.as_bytes()).map(|(_, value)| value)
}

fn has(map: &[u8], name: &str, text: &str) -> bool {
    field(map, name).and_then(resp::text) == Some(text.as_bytes())
}

fn arguments(map: &[u8]) -> impl Iterator<Item = &[u8]> {
    resp::items(field(map, "arguments").unwrap_or_default())
}

/// Whether an argument is always exactly one word. Its flags would make it optional or repeatable.
fn is_one_word(argument: &[u8]) -> bool {
    let is_keyword = |argument: &[u8]| has(argument, "type", "pure-token");
    field(argument, "flags").is_none()
        && (is_keyword(argument)
            || field(argument, "token").is_none()
                && !has(argument, "type", "block")
                && arguments(argument).all(is_keyword))
}

fn timeout_at(docs: &[u8]) -> Option<TimeoutAt> {
    let arguments: Vec<_> = arguments(docs).collect();
    if has(docs, "group", "module") || !arguments.iter().any(|it| has(it, "type", "key")) {
        return None;
    }
    // A timeout in milliseconds is an integer.
    let index = arguments.iter().position(|it| {
        has(it, "name", "timeout") && has(it, "type", "double") && is_one_word(it)
    })?;
    if arguments[..index].iter().all(|it| is_one_word(it)) {
        Some(TimeoutAt::Index(index + 1))
    } else {
        (index + 1 == arguments.len()).then_some(TimeoutAt::End)
    }
}

#[cfg(test)]
mod tests;
