//! MySQL sessions whose queries can be killed through this node. A client names a session, on a
//! second connection, by the id in its greeting. That id is the proxy's and is translated to the
//! server's.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use flocker_base::sync::locked;

use crate::protocol::session::mysql::Ids;
use crate::service::Service;

const QUERY: u8 = 3;
const END_PROCESS: u8 = 12;
/// The longest command that is read for it.
const MAX_KILL: usize = 64;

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

    /// The service that this user of this client is with, if it is one alone: who ends a query names no database.
    pub(super) fn with(&self, user: &[u8], from: &str) -> Option<Arc<Service>> {
        let all = self.all();
        let mut own = all.values().filter(|one| one.user == user && one.from == from);
        let first = &own.next()?.service;
        own.all(|one| Arc::ptr_eq(&one.service, first)).then(|| Arc::clone(first))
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

impl Ids for Known<'_> {
    fn renumber(&self, id: u32) {
        if let Some(session) = self.0.all().get_mut(&self.1) {
            session.thread = id;
        }
    }

    fn translate(&self, shown: u32) -> Option<u32> {
        let all = self.0.all();
        let (own, other) = (all.get(&self.1)?, all.get(&shown)?);
        Arc::ptr_eq(&own.service, &other.service).then_some(other.thread)
    }
}

/// If this payload is a command to kill a query or a session: the same with the server's own id, if `thread` knows it.
pub(in crate::protocol) fn translate_kill(
    payload: &[u8],
    thread: impl Fn(u32) -> Option<u32>,
) -> Option<Vec<u8>> {
    let (command, rest) = payload.split_first().filter(|_| payload.len() <= MAX_KILL)?;
    if *command == END_PROCESS {
        let thread = thread(u32::from_le_bytes(rest.try_into().ok()?))?;
        return Some([&[END_PROCESS], &thread.to_le_bytes()[..]].concat());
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
    Some([before, text.as_bytes()].concat())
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
        for (said, expected) in cases {
            assert_eq!(
                translate_kill(said, thread).as_deref(),
                expected,
                "{}",
                said.escape_ascii()
            );
        }
    }
}
