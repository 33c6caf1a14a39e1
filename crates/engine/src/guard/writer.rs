//! The guard's second thread: it writes the table and the log, so that the first never waits for
//! a disk. It decides nothing. The newest table wins; lines beyond a bound are dropped.

use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use flocker_base::BootTime;

use super::store;
use crate::foreign_containers;

const MAX_LINES: usize = 256;
/// An unchanged table is written again after this, in case the last write failed.
const REWRITE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Pending {
    table: Option<Vec<u8>>,
    lines: Vec<String>,
    /// No agent is there that could let go on what it held.
    orphaned: bool,
    ending: bool,
}

/// Hands things to write to the thread.
#[derive(Debug)]
pub(super) struct Notes {
    shared: Arc<(Mutex<Pending>, Condvar)>,
    thread: JoinHandle<()>,
    /// The last table that the thread was given, and when.
    last_table: Vec<u8>,
    last_table_at: BootTime,
}

impl Notes {
    pub(super) fn start(folder: PathBuf) -> std::io::Result<Self> {
        let shared = Arc::<(Mutex<Pending>, Condvar)>::default();
        let theirs = Arc::clone(&shared);
        let builder = std::thread::Builder::new().name("notes".to_owned()).stack_size(128 << 10);
        let thread = builder.spawn(move || write(&folder, &theirs))?;
        Ok(Self { shared, thread, last_table: Vec::new(), last_table_at: BootTime::ZERO })
    }

    pub(super) fn table(&mut self, now: BootTime, encoded: Vec<u8>) {
        if encoded == self.last_table && now < self.last_table_at + REWRITE_AFTER {
            return;
        }
        self.last_table.clone_from(&encoded);
        self.last_table_at = now;
        self.change(|pending| pending.table = Some(encoded));
    }

    pub(super) fn say(&self, line: String) {
        self.change(|pending| {
            if pending.lines.len() < MAX_LINES {
                pending.lines.push(line);
            }
        });
    }

    /// Lets go on what an agent held that is no more.
    pub(super) fn orphaned(&self) {
        self.change(|pending| pending.orphaned = true);
    }

    /// Waits for what is pending: the guard has nothing else to do any more.
    pub(super) fn end(self) {
        self.change(|pending| pending.ending = true);
        self.thread.join().ok();
    }

    fn change(&self, with: impl FnOnce(&mut Pending)) {
        with(&mut self.shared.0.lock().unwrap_or_else(PoisonError::into_inner));
        self.shared.1.notify_one();
    }
}

fn write(folder: &std::path::Path, shared: &(Mutex<Pending>, Condvar)) {
    let mut failing = false;
    loop {
        let pending = {
            let idle = |p: &mut Pending| {
                p.table.is_none() && p.lines.is_empty() && !p.orphaned && !p.ending
            };
            let guard = shared.0.lock().unwrap_or_else(PoisonError::into_inner);
            let waited = shared.1.wait_while(guard, idle);
            let mut guard = waited.unwrap_or_else(PoisonError::into_inner);
            let ending = guard.ending;
            std::mem::replace(&mut *guard, Pending { ending, ..Pending::default() })
        };
        for line in &pending.lines {
            writeln!(std::io::stderr(), "flocker guard: {line}").ok();
        }
        if pending.orphaned {
            foreign_containers::let_go(folder);
        }
        if let Some(encoded) = pending.table {
            let saved = store::save(folder, &encoded);
            if let (Err(e), false) = (&saved, failing) {
                writeln!(std::io::stderr(), "flocker guard: cannot save the table: {e}").ok();
            }
            failing = saved.is_err();
        }
        if pending.ending {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_table_is_written_at_once_and_an_unchanged_one_every_second() {
        let mut notes = Notes {
            shared: Arc::default(),
            thread: std::thread::spawn(|| {}),
            last_table: Vec::new(),
            last_table_at: BootTime::ZERO,
        };
        for (millis, table, is_written) in [
            (0, 1, true),
            (1, 1, false),
            (2, 2, true),
            (3, 1, true),
            (900, 1, false),
            (1003, 1, true),
        ] {
            notes.table(BootTime::ZERO + Duration::from_millis(millis), vec![table]);
            let pending = notes.shared.0.lock().unwrap().table.take();
            assert_eq!(pending.is_some(), is_written, "at {millis} ms");
        }
    }
}
