//! Snapshots whose pause is shared with other volumes.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use flocker_base::WallTime;

use super::{Backend, Quiesce, V, epoch, guid, put, take};

/// Writes at the last moment before a pause, and at the first after it.
#[derive(Debug)]
struct Writer {
    live: PathBuf,
    pauses: AtomicU32,
}

impl Quiesce for Writer {
    fn freeze(&self) -> bool {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        put(&self.live, "file", "before");
        true
    }

    fn thaw(&self) {
        put(&self.live, "file", "after");
    }

    fn is_coordinated(&self) -> bool {
        true
    }
}

pub(super) fn shows_its_pause(master: &dyn Backend, _: &dyn Backend) {
    master.create(V).expect("create");
    let writer = Writer { live: master.promote(V).expect("promote"), pauses: AtomicU32::new(0) };
    take(master, 1, 1);
    master.snapshot(V, epoch(1), WallTime::from_millis(2), guid(2), &writer).expect("snapshot");
    assert_eq!(writer.pauses.into_inner(), 1);
    let tree = master.open(V, guid(2)).expect("open");
    assert_eq!(tree.piece(b"file", 0, 16).expect("read"), b"before");
}
