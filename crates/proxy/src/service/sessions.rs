//! What the database sessions of one service share on this node.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use tokio::sync::OnceCell;

use super::activity::Obstacle;
use super::blocking_commands::BlockingCommands;
use super::scripts::Scripts;

/// The most accounts whose probes are remembered.
const MAX_PROBES: usize = 1024;

/// What a trial login has found. The sessions of one account share it.
pub(crate) type Finding = Arc<OnceCell<Option<Obstacle>>>;

/// The shared state.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    carried: AtomicUsize,
    /// How many database sessions this node's last drain suspended.
    pub(crate) last_suspended: AtomicUsize,
    /// How many suspended sessions of this node's clients could not be resumed.
    pub(crate) lost: AtomicUsize,
    /// How often a session was handed to the kernel.
    pub(crate) spliced: AtomicUsize,
    /// For each resumed session, by the key that its client knows.
    aliases: Mutex<HashMap<Vec<u8>, Arc<Aliased>>>,
    /// The round of the last inspection, and its findings by a hash of the account.
    probes: Mutex<(u32, HashMap<u64, Finding>)>,
    /// The last salted SCRAM password, and the digest of what it was derived from. A pool derives it once.
    pub(crate) salted_password: Mutex<Option<([u8; 32], zeroize::Zeroizing<[u8; 32]>)>>,
    /// Hashes of the cursors of unfinished Redis scans, and whether the current server returned each. A pool may use
    /// one on any of its connections.
    pub(crate) scan_cursors: Mutex<VecDeque<(u64, bool)>>,
    pub(crate) scripts: Mutex<Scripts>,
    pub(crate) blocking_commands: BlockingCommands,
    /// The round of the last drain in which a Redis session took charge of the scripts and of checking the data.
    pub(crate) keeper_round: Mutex<u32>,
    /// The client addresses that have read the current MySQL server's process list, the latest first.
    pub(crate) process_list_readers: Mutex<VecDeque<Option<IpAddr>>>,
}

/// A session that has left the server whose key its client knows.
#[derive(Debug)]
pub(crate) struct Aliased {
    /// The key that its current server knows.
    pub(crate) current: Vec<u8>,
    /// Whether its client may be waiting for a statement.
    pub(crate) is_running: AtomicBool,
}

/// A session's entry among the aliases, removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Alias {
    sessions: Arc<Sessions>,
    shown: Vec<u8>,
    pub(crate) entry: Arc<Aliased>,
}

impl Sessions {
    /// How many sessions this node's drains have suspended, whichever node has their clients.
    pub(crate) fn carried(&self) -> usize {
        self.carried.load(Relaxed)
    }

    pub(crate) fn count_carried(&self) {
        self.carried.fetch_add(1, Relaxed);
    }

    /// The resumed session whose client knows this key.
    pub(crate) fn resolve(&self, shown: &[u8]) -> Option<Arc<Aliased>> {
        locked(&self.aliases).get(shown).cloned()
    }

    pub(crate) fn has_aliases(&self) -> bool {
        !locked(&self.aliases).is_empty()
    }

    pub(crate) fn alias(self: &Arc<Self>, shown: Vec<u8>, current: Vec<u8>) -> Alias {
        let entry = Arc::new(Aliased { current, is_running: AtomicBool::new(true) });
        locked(&self.aliases).insert(shown.clone(), Arc::clone(&entry));
        Alias { sessions: Arc::clone(self), shown, entry }
    }

    /// Where this round's finding for an account goes.
    pub(crate) fn probe(&self, round: u32, account: u64) -> Finding {
        let (known_round, findings) = &mut *locked(&self.probes);
        if std::mem::replace(known_round, round) != round || findings.len() >= MAX_PROBES {
            findings.clear();
        }
        Arc::clone(findings.entry(account).or_default())
    }

    /// What the last inspection of the current server found for an account.
    pub(crate) fn finding(&self, account: u64) -> Option<Obstacle> {
        *locked(&self.probes).1.get(&account)?.get()?
    }

    /// The service has another server process.
    pub(crate) fn forget_findings(&self) {
        locked(&self.probes).1.clear();
    }
}

impl Drop for Alias {
    fn drop(&mut self) {
        let mut aliases = locked(&self.sessions.aliases);
        if aliases.get(&self.shown).is_some_and(|entry| Arc::ptr_eq(entry, &self.entry)) {
            aliases.remove(&self.shown);
        }
    }
}
