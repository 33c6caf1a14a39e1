//! MySQL sessions whose queries can be killed through this node. A client names a session, on a
//! second connection, by the id in its greeting. That id is the proxy's and is translated to the
//! server's.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use flocker_base::sync::locked;

use crate::codec::mysql::packet;
use crate::service::Service;

const QUERY: u8 = 3;
const END_PROCESS: u8 = 12;
/// The longest command that is read for it.
const MAX_ENDING: usize = 64;

/// Those that last, by the number that their client was greeted with.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<HashMap<u32, Session>>);

#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) service: Arc<Service>,
    pub(super) user: Vec<u8>,
    /// The client's address.
    pub(super) from: String,
    /// The server's own number.
    pub(super) thread: u32,
}

/// Forgets a session with its end.
pub(super) struct Known<'a>(&'a Sessions, u32);

impl Sessions {
    pub(super) fn note(&self, shown: u32, session: Session) -> Known<'_> {
        self.all().insert(shown, session);
        Known(self, shown)
    }

    /// Notes the server's number for a session that was resumed.
    pub(super) fn renumber(&self, shown: u32, thread: u32) {
        if let Some(session) = self.all().get_mut(&shown) {
            session.thread = thread;
        }
    }

    /// The service that this user of this client is with, if it is one alone: who ends a query names no database.
    pub(super) fn with(&self, user: &[u8], from: &str) -> Option<Arc<Service>> {
        let all = self.all();
        let mut own = all.values().filter(|one| one.user == user && one.from == from);
        let first = &own.next()?.service;
        own.all(|one| Arc::ptr_eq(&one.service, first)).then(|| Arc::clone(first))
    }

    /// The server's number for the session that was shown this one.
    pub(super) fn thread(&self, shown: u32, service: &Arc<Service>) -> Option<u32> {
        let all = self.all();
        all.get(&shown).filter(|one| Arc::ptr_eq(&one.service, service)).map(|one| one.thread)
    }

    fn all(&self) -> MutexGuard<'_, HashMap<u32, Session>> {
        locked(&self.0)
    }
}

impl Drop for Known<'_> {
    fn drop(&mut self) {
        self.0.all().remove(&self.1);
    }
}

/// Whether these bytes are the beginning of a command that [`ending`] might read.
pub(super) fn may_become_an_ending(said: &[u8]) -> bool {
    let Some((head, payload)) = said.split_first_chunk::<4>() else { return true };
    let length = u32::from_le_bytes([head[0], head[1], head[2], 0]) as usize;
    let fits = payload.first().is_none_or(|command| [QUERY, END_PROCESS].contains(command));
    length <= MAX_ENDING && payload.len() < length && fits
}

/// If these bytes are a command to end a session's query, or the session, and nothing else: the same by the server's
/// own number, where `thread` knows it.
pub(super) fn ending(said: &[u8], thread: impl Fn(u32) -> Option<u32>) -> Option<Vec<u8>> {
    let (head, payload) = said.split_first_chunk::<4>()?;
    let [low, middle, high, number] = *head;
    if u32::from_le_bytes([low, middle, high, 0]) as usize != payload.len() {
        return None;
    }
    let (command, rest) = payload.split_first()?;
    if *command == END_PROCESS {
        let thread = thread(u32::from_le_bytes(rest.try_into().ok()?))?;
        return Some(packet(number, &[&[END_PROCESS], &thread.to_le_bytes()[..]].concat()));
    }
    // Newer clients say first that the query has no attributes.
    let text = rest.strip_prefix(&[0, 1]).unwrap_or(rest);
    let before = &payload[..payload.len() - text.len()];
    let text = std::str::from_utf8(text).ok().filter(|_| *command == QUERY)?;
    let text = text.trim_end_matches(|end: char| end == ';' || end.is_ascii_whitespace());
    let (what, shown) = text.rsplit_once(|gap: char| gap.is_ascii_whitespace())?;
    if !what.split_ascii_whitespace().next()?.eq_ignore_ascii_case("kill") {
        return None;
    }
    let text = format!("{what} {}", thread(shown.parse().ok()?)?);
    Some(packet(number, &[before, text.as_bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_ends_a_query_means_the_number_that_was_shown() {
        let thread = |shown| (shown == 1_574_163_635).then_some(58);
        let cases: [(&[u8], Option<&[u8]>); 9] = [
            (b"\x03KILL QUERY 1574163635", Some(b"\x03KILL QUERY 58")),
            (b"\x03\0\x01KILL QUERY 1574163635", Some(b"\x03\0\x01KILL QUERY 58")),
            (b"\x03kill hard  connection\n1574163635 ; ", Some(b"\x03kill hard  connection 58")),
            (b"\x0c\xb3\xd4\xd3\x5d", Some(b"\x0c\x3a\0\0\0")),
            // The server's own number, another command, and what only looks like it.
            (b"\x03KILL QUERY 58", None),
            (b"\x0c\x3a\0\0\0", None),
            (b"\x02KILL QUERY 1574163635", None),
            (b"\x03SELECT 1574163635", None),
            (b"\x03KILL QUERY 1574163635 OR 1", None),
        ];
        for (said, ending) in cases {
            let said = packet(0, said);
            let shown = said.escape_ascii();
            assert_eq!(super::ending(&said, thread), ending.map(|it| packet(0, it)), "{shown}");
            for length in 0..said.len() {
                let is_one = said[4] != 2 || length < 5;
                assert_eq!(may_become_an_ending(&said[..length]), is_one, "{length} of {shown}");
            }
            assert!(!may_become_an_ending(&said));
        }
        let long = packet(0, &[QUERY; 65]);
        assert!(!may_become_an_ending(&long[..10]), "nobody waits for all of it");
    }
}
