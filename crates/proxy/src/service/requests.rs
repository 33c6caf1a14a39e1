//! The requests in progress on a service's routes. Each worker thread has its own table, so entering a request
//! allocates nothing and does not contend with other threads.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use slab::Slab;
use tokio::time::Instant;

use crate::io::workers;

/// So much of a request line or a user name is kept.
pub(super) const MAX_DETAIL_BYTES: usize = 120;

/// The method and the path, by which a request is listed and a long poll is recognized. A query may hold secrets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLine {
    bytes: [u8; MAX_DETAIL_BYTES],
    length: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) client: Option<IpAddr>,
    pub(super) line: RequestLine,
    pub(super) since: Instant,
}

/// Aligned so that two tables share no cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Table(Mutex<Slab<Entry>>);

#[derive(Debug)]
pub(crate) struct Requests(Box<[Arc<Table>]>);

/// A place in a table. A later request may reuse it.
#[derive(Debug)]
pub(super) struct Slot {
    table: Arc<Table>,
    key: usize,
}

/// A request is in progress until this is dropped.
#[derive(Debug)]
pub(crate) struct RequestGuard(Slot);

impl RequestLine {
    pub(crate) fn new(method: &[u8], target: &[u8]) -> Self {
        let path = target.split(|byte| *byte == b'?').next().unwrap_or_default();
        let mut line = Self::default();
        for part in [method, b" ", path] {
            let length = part.len().min(MAX_DETAIL_BYTES - line.length);
            line.bytes[line.length..][..length].copy_from_slice(&part[..length]);
            line.length += length;
        }
        line
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Default for RequestLine {
    fn default() -> Self {
        Self { bytes: [0; MAX_DETAIL_BYTES], length: 0 }
    }
}

impl Default for Requests {
    fn default() -> Self {
        Self((0..workers::seats()).map(|_| Arc::default()).collect())
    }
}

impl Requests {
    pub(crate) fn enter(&self, client: Option<IpAddr>, line: RequestLine) -> RequestGuard {
        let table = Arc::clone(&self.0[workers::seat()]);
        let key = locked(&table.0).insert(Entry { client, line, since: Instant::now() });
        RequestGuard(Slot { table, key })
    }

    pub(super) fn all(&self) -> Vec<(Slot, Entry)> {
        let mut all = Vec::new();
        for table in &self.0 {
            let slot = |key| Slot { table: Arc::clone(table), key };
            all.extend(locked(&table.0).iter().map(|(key, entry)| (slot(key), *entry)));
        }
        all
    }
}

impl Slot {
    /// When the request that is in this place now began.
    pub(super) fn since(&self) -> Option<Instant> {
        locked(&self.table.0).get(self.key).map(|entry| entry.since)
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        locked(&self.0.table.0).remove(self.0.key);
    }
}
