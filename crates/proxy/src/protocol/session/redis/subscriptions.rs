//! A Redis session's subscriptions, as its server has confirmed them. Pure.

use std::collections::BTreeSet;

use super::resp;
use crate::protocol::session::MAX_STATE_BYTES;
use crate::protocol::session::relay::Step;

const COMMANDS: [&str; 3] = ["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"];
/// What a name costs besides its bytes.
const OVERHEAD: usize = 32;

/// A command that subscribes or unsubscribes, or the confirmation of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// An index of [`COMMANDS`].
    family: usize,
    subscribes: bool,
    /// How many confirmations are to come. 0 stands for as many as it takes to leave none of the family.
    left: usize,
}

/// A value from the server of a session that may be subscribed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Incoming<'a> {
    Reply,
    Message,
    Confirmation { change: Change, name: Option<&'a [u8]>, length: usize },
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    names: [BTreeSet<Vec<u8>>; 3],
    bytes: usize,
    /// The session speaks RESP3, where no reply can be taken for a message.
    uses_pushes: bool,
}

impl Change {
    pub(super) fn of(command: &[u8], names: usize) -> Option<Self> {
        let (family, subscribes) = match &command.to_ascii_uppercase()[..] {
            b"SUBSCRIBE" => (0, true),
            b"PSUBSCRIBE" => (1, true),
            b"SSUBSCRIBE" => (2, true),
            b"UNSUBSCRIBE" => (0, false),
            b"PUNSUBSCRIBE" => (1, false),
            b"SUNSUBSCRIBE" => (2, false),
            _ => return None,
        };
        Some(Self { family, subscribes, left: names })
    }
}

impl Subscriptions {
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Keys expire while no server runs, and nobody is told.
    pub(super) fn has_keyspace_events(&self) -> bool {
        self.names.iter().flatten().any(|name| name.starts_with(b"__key"))
    }

    /// What these bytes begin with. `is_changing` says that the oldest unanswered command is a [`Change`].
    pub(super) fn classify<'a>(
        &mut self,
        bytes: &'a [u8],
        is_changing: bool,
    ) -> Result<Incoming<'a>, Step> {
        let aggregate = bytes[0];
        let is_array_special = is_changing || !self.is_empty() && !self.uses_pushes;
        if aggregate != b'>' && !(aggregate == b'*' && is_array_special) {
            return Ok(Incoming::Reply);
        }
        let first = |count| resp::strings(bytes, aggregate, count, resp::MAX_BYTES);
        let kind = first(1).or(Err(Step::Unfollow))?.ok_or(Step::Incomplete)?.0[0];
        match kind {
            b"message" | b"pmessage" | b"smessage" => return Ok(Incoming::Message),
            b"pong" => return Ok(Incoming::Reply),
            _ => {}
        }
        let change = Change::of(kind, 1).ok_or(Step::Unfollow)?;
        let name = match first(2) {
            Ok(words) => words.ok_or(Step::Incomplete)?.0.get(1).copied(),
            // A null, if there was nothing to leave.
            Err(_) if !change.subscribes => None,
            Err(_) => return Err(Step::Unfollow),
        };
        match resp::whole(&bytes[..bytes.len().min(2 * resp::MAX_BYTES)]) {
            Ok(Some(((), length))) => {
                self.uses_pushes = aggregate == b'>';
                Ok(Incoming::Confirmation { change, name, length })
            }
            Ok(None) if bytes.len() < 2 * resp::MAX_BYTES => Err(Step::Incomplete),
            _ => Err(Step::Unfollow),
        }
    }

    /// Notes a confirmation for `asked`. Returns whether that is answered in full; `None` if it cannot be followed.
    pub(super) fn confirm(
        &mut self,
        asked: &mut Change,
        heard: Change,
        name: Option<&[u8]>,
    ) -> Option<bool> {
        if (asked.family, asked.subscribes) != (heard.family, heard.subscribes) {
            return None;
        }
        let names = &mut self.names[heard.family];
        match name {
            Some(name) if heard.subscribes && names.insert(name.to_vec()) => {
                self.bytes += name.len() + OVERHEAD;
            }
            Some(name) if !heard.subscribes && names.remove(name) => {
                self.bytes -= name.len() + OVERHEAD;
            }
            _ => {}
        }
        let is_last = asked.left == 1 || asked.left == 0 && names.is_empty();
        asked.left = asked.left.saturating_sub(1);
        (self.bytes <= MAX_STATE_BYTES).then_some(is_last)
    }

    /// The commands that subscribe to all of them again.
    pub(super) fn commands(&self) -> Vec<(Vec<u8>, Change)> {
        let families = self.names.iter().enumerate().filter(|(_, names)| !names.is_empty());
        let command = |(family, names): (usize, &BTreeSet<Vec<u8>>)| {
            let mut words = vec![COMMANDS[family].as_bytes()];
            words.extend(names.iter().map(Vec::as_slice));
            (resp::command(&words), Change { family, subscribes: true, left: names.len() })
        };
        families.map(command).collect()
    }
}
