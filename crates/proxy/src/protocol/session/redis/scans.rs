//! Tells which server a `SCAN` cursor is from. It means nothing to another server process.

use std::collections::VecDeque;

use flocker_base::sync::locked;

use super::commands::hash;
use super::resp;
use crate::service::sessions::Sessions;

/// The most scans that are remembered to have begun on the current server.
pub(super) const MAX_SCANS: usize = 64;
/// The most cursors that are remembered for all sessions of a service.
const MAX_CURSORS: usize = 1024;

/// After a move, the scans of one session that have begun since, the most recently used last.
#[derive(Debug, Default)]
pub(super) struct Scans(Option<VecDeque<u64>>);

/// The server is about to stop.
pub(super) fn outdate_cursors(sessions: &Sessions) {
    locked(&sessions.scan_cursors).iter_mut().for_each(|(_, is_current)| *is_current = false);
}

/// Notes the cursor that the reply to a scan begins with. `None` if more bytes are needed.
pub(super) fn note_cursor(sessions: &Sessions, iteration: u64, reply: &[u8]) -> Option<()> {
    if reply.starts_with(b"*")
        && let Ok(start) = resp::arguments(reply, 1)
        && let [cursor] = start?.0[..]
        && cursor != b"0"
    {
        let mut cursors = locked(&sessions.scan_cursors);
        cursors.truncate(MAX_CURSORS - 1);
        cursors.push_front((hash((iteration, cursor)), true));
    }
    Some(())
}

/// Uses up a cursor. Returns whether only the current server has returned it: two servers can return the same.
fn take_cursor(sessions: &Sessions, cursor: u64) -> bool {
    let mut cursors = locked(&sessions.scan_cursors);
    let at = cursors.iter().position(|known| *known == (cursor, true));
    at.and_then(|at| cursors.remove(at)).is_some() && !cursors.contains(&(cursor, false))
}

impl Scans {
    pub(super) const fn after_move() -> Self {
        Self(Some(VecDeque::new()))
    }

    /// Notes a step of a scan. Returns whether its cursor is the current server's.
    pub(super) fn step(
        &mut self,
        sessions: &Sessions,
        iteration: u64,
        cursor: Option<u64>,
    ) -> bool {
        let is_current = cursor.is_some_and(|cursor| take_cursor(sessions, cursor));
        let Some(fresh) = &mut self.0 else { return true };
        let known =
            fresh.iter().position(|scan| *scan == iteration).and_then(|at| fresh.remove(at));
        if cursor.is_some() && known.is_none() {
            return is_current;
        }
        if fresh.len() == MAX_SCANS {
            fresh.pop_front();
        }
        fresh.push_back(iteration);
        true
    }
}
