//! What the id in a `KILL` means after a move. A driver names a session by the id that its first server gave it, and
//! the new server may have given that id to another.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use flocker_base::sync::locked;

use crate::service::sessions::{Alias, Sessions};

/// The most clients that are remembered to have read a server's process list.
const MAX_READERS: usize = 64;

/// The connection ids that clients know.
pub(in crate::protocol) trait Ids: Sync {
    /// Notes the id that a new server has given this session.
    fn renumber(&self, id: u32);

    /// The server's id for the session whose client knows this one, if it is to be translated.
    fn translate(&self, _shown: u32) -> Option<u32> {
        None
    }

    /// Whether no id has to be translated or refused.
    fn are_plain(&self) -> bool {
        false
    }

    /// The session leaves its server.
    fn suspend(&self) {}

    /// Notes whether the session's client waits for a statement.
    fn set_running(&self, _is_running: bool) {}

    /// The client asks the server for its ids.
    fn note_listing(&self) {}

    /// Whether this id may be meant for the statement of a session that has another by now.
    fn is_ambiguous(&self, _id: u32) -> bool {
        false
    }
}

/// The ids of a session whose client has seen its first server's own greeting.
#[derive(Default)]
pub(super) struct ServerIds {
    sessions: Arc<Sessions>,
    shown: u32,
    client: Option<IpAddr>,
    current: AtomicU32,
    alias: OnceLock<Alias>,
}

impl ServerIds {
    pub(super) const fn new(sessions: Arc<Sessions>, shown: u32, client: Option<IpAddr>) -> Self {
        Self { sessions, shown, client, current: AtomicU32::new(shown), alias: OnceLock::new() }
    }
}

impl Ids for ServerIds {
    fn renumber(&self, id: u32) {
        self.current.store(id, Relaxed);
        self.set_running(false);
    }

    fn are_plain(&self) -> bool {
        !self.sessions.has_aliases()
    }

    fn suspend(&self) {
        self.alias
            .get_or_init(|| self.sessions.alias(self.shown.to_le_bytes().to_vec(), Vec::new()));
        // Its next statement may be held, and be cancelled before it runs.
        self.current.store(0, Relaxed);
        self.set_running(true);
        locked(&self.sessions.process_list_readers).clear();
    }

    fn set_running(&self, is_running: bool) {
        if let Some(alias) = self.alias.get() {
            alias
                .entry
                .is_running
                .store(is_running && self.current.load(Relaxed) != self.shown, Relaxed);
        }
    }

    fn note_listing(&self) {
        let mut readers = locked(&self.sessions.process_list_readers);
        readers.retain(|reader| *reader != self.client);
        readers.truncate(MAX_READERS - 1);
        readers.push_front(self.client);
    }

    fn is_ambiguous(&self, id: u32) -> bool {
        let former = self.sessions.resolve(&id.to_le_bytes());
        former.is_some_and(|session| session.is_running.load(Relaxed))
            && !locked(&self.sessions.process_list_readers).contains(&self.client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_the_new_servers_unless_it_may_cancel_a_carried_statement() {
        let sessions = Arc::<Sessions>::default();
        let [carried, killer] =
            [7, 9].map(|shown| ServerIds::new(Arc::clone(&sessions), shown, None));
        killer.note_listing();
        carried.suspend();
        carried.renumber(3);
        assert!(!killer.is_ambiguous(7), "there is nothing to cancel");
        carried.set_running(true);
        assert!(killer.is_ambiguous(7) && !killer.is_ambiguous(3));
        killer.note_listing();
        assert!(!killer.is_ambiguous(7), "it has the id from this server");
    }
}
