//! The audit log in memory and on disk, and its exchange with one peer. A file that cannot be read or written never
//! stops the agent.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use flocker_access::audit::{Cursor, Log, MAX_ACCEPTED, Stored};
use flocker_agent::context::Context;
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::rpc::AddedRequest;
use flocker_api::access::AuditResult;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{StoreId, WallTime, durable};
use tokio::sync::watch;

const PAGE_ENTRIES: usize = 200;
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The file is rewritten when it has so many lines.
const MAX_LINES: usize = 3 * MAX_ACCEPTED;
const MAX_FILE_BYTES: u64 = 128 << 20;

pub(crate) struct Audit {
    pub(crate) log: watch::Sender<Log>,
    path: PathBuf,
    opened: WallTime,
    pub(crate) next_number: AtomicU64,
    file: Mutex<Saved>,
    pulled: Mutex<HashMap<StoreId, Cursor>>,
}

/// What the file has.
struct Saved {
    version: u64,
    /// `None` if it must be rewritten, because its last line may be incomplete.
    lines: Option<usize>,
}

pub(crate) fn interrupted() -> ApiError {
    ApiError::new(ErrorCode::Interrupted, "interrupted")
}

impl Audit {
    pub(crate) fn open(path: PathBuf, me: StoreId, now: WallTime) -> Self {
        let mut bytes = Vec::new();
        drop(File::open(&path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)));
        let lines = || bytes.split(|byte| *byte == b'\n');
        let mut log = Log::default();
        log.merge(lines().filter_map(|line| serde_json::from_slice(line).ok()), now);
        let is_whole = bytes.last().is_none_or(|byte| *byte == b'\n');
        let saved = Saved { version: log.version(), lines: is_whole.then(|| lines().count()) };
        let unfinished =
            log.entries().filter(|own| own.store == me && own.entry.result == AuditResult::Started);
        let ended: Vec<_> = unfinished.map(|own| own.clone().ended(Some(&interrupted()))).collect();
        log.merge(ended, now);
        Self {
            log: watch::Sender::new(log),
            path,
            opened: now,
            next_number: AtomicU64::new(0),
            file: Mutex::new(saved),
            pulled: Mutex::default(),
        }
    }

    pub(crate) fn merge(&self, entries: Vec<Stored>, now: WallTime) {
        self.log.send_if_modified(|log| {
            let before = log.version();
            log.merge(entries, now);
            log.version() != before
        });
    }

    /// Answers a peer's pull.
    pub(crate) fn page(&self, cursor: Option<Cursor>) -> (Vec<Stored>, Cursor) {
        let version =
            cursor.filter(|(opened, _)| *opened == self.opened).map_or(0, |(_, version)| version);
        let (entries, reached) = self.log.borrow().after(version, PAGE_ENTRIES, |_| true);
        (entries, (self.opened, reached))
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        let saved = locked(&self.file).version;
        self.log.borrow().version() != saved
    }

    /// It blocks.
    pub(crate) fn save(&self) -> io::Result<()> {
        let (version, lines) = {
            let mut saved = locked(&self.file);
            (saved.version, saved.lines.take().filter(|lines| *lines < MAX_LINES))
        };
        let (entries, reached) =
            self.log.borrow().after(lines.map_or(0, |_| version), usize::MAX, |_| true);
        let mut text = Vec::new();
        for entry in &entries {
            serde_json::to_writer(&mut text, entry)?;
            text.push(b'\n');
        }
        if lines.is_some() {
            let mut file =
                OpenOptions::new().create(true).append(true).mode(0o600).open(&self.path)?;
            file.write_all(&text)?;
            file.sync_data()?;
        } else {
            durable::write_plain(&self.path, &text, 0o600).map_err(io::Error::other)?;
        }
        *locked(&self.file) =
            Saved { version: reached, lines: Some(lines.unwrap_or(0) + entries.len()) };
        Ok(())
    }

    /// Returns `None` if the peer has not sent all that it has.
    pub(crate) async fn pull(&self, cx: &Context, peer: StoreId) -> Option<()> {
        loop {
            let request = AddedRequest::AuditPull(locked(&self.pulled).get(&peer).copied());
            let (entries, cursor): (Vec<Stored>, Cursor) =
                query_peer(cx, peer, &request, PEER_TIMEOUT).await?;
            let is_last = entries.len() < PAGE_ENTRIES;
            self.merge(entries, cx.clock.wall());
            locked(&self.pulled).insert(peer, cursor);
            if is_last {
                return Some(());
            }
        }
    }

    /// Returns the version up to which the peer has this node's entries.
    pub(crate) async fn push(&self, cx: &Context, peer: StoreId, mut version: u64) -> u64 {
        loop {
            let (entries, reached) =
                self.log.borrow().after(version, PAGE_ENTRIES, |own| own.store == cx.me);
            if entries.is_empty() {
                return reached;
            }
            match query_peer(cx, peer, &AddedRequest::AuditPush(entries), PEER_TIMEOUT).await {
                Some(()) => version = reached,
                None => return version,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flocker_api::access::AuditEntry;

    use super::*;

    #[test]
    fn the_log_survives_a_crash_in_the_middle_of_a_line_and_of_a_call() {
        let directory = tempfile::tempdir().expect("a directory");
        let (me, now) = (StoreId::from_bytes([1; 16]), WallTime::from_millis(1_800_000_000_000));
        let open = || Audit::open(directory.path().join("audit.jsonl"), me, now);
        let started = |number| {
            let entry = AuditEntry::new(now, "eu-1".parse().expect("a name"), "deploy".to_owned());
            Stored { store: me, number, entry }
        };
        let first = open();
        first.merge(vec![started(0).ended(None), started(1)], now);
        first.save().expect("saves");
        let mut file = OpenOptions::new().append(true).open(&first.path).expect("opens");
        file.write_all(b"{\"store\":").expect("writes");

        let second = open();
        second.merge(vec![started(2).ended(None)], now);
        second.save().expect("saves");
        let results = Vec::from_iter(open().page(None).0.iter().map(|own| own.entry.result));
        assert_eq!(results, [AuditResult::Succeeded, AuditResult::Failed, AuditResult::Succeeded]);
    }
}
