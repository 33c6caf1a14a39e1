//! What the database sessions of one service share on this node.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;

/// The shared state.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    carried: AtomicUsize,
    /// For each resumed session, from the key that its client knows to the key that its server knows.
    aliases: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
    /// The last salted SCRAM password, and the digest of what it was derived from. A pool derives it once.
    pub(crate) salted_password: Mutex<Option<([u8; 32], zeroize::Zeroizing<[u8; 32]>)>>,
    /// Hashes of the cursors of unfinished Redis scans, and whether the current server returned each. A pool may use
    /// one on any of its connections.
    pub(crate) scan_cursors: Mutex<VecDeque<(u64, bool)>>,
}

/// A session's entry among the aliases, removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Alias {
    sessions: Arc<Sessions>,
    shown: Vec<u8>,
}

impl Sessions {
    /// How many sessions this node's drains have suspended, whichever node has their clients.
    pub(crate) fn carried(&self) -> usize {
        self.carried.load(Relaxed)
    }

    pub(crate) fn count_carried(&self) {
        self.carried.fetch_add(1, Relaxed);
    }

    /// The current key of the resumed session whose client knows this one.
    pub(crate) fn resolve(&self, shown: &[u8]) -> Option<Vec<u8>> {
        locked(&self.aliases).get(shown).cloned()
    }

    /// Drop the session's previous alias first.
    pub(crate) fn alias(self: &Arc<Self>, shown: Vec<u8>, current: Vec<u8>) -> Alias {
        locked(&self.aliases).insert(shown.clone(), current);
        Alias { sessions: Arc::clone(self), shown }
    }
}

impl Drop for Alias {
    fn drop(&mut self) {
        locked(&self.sessions.aliases).remove(&self.shown);
    }
}
