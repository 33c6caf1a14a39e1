//! The kernel's reports of writes.

use super::*;
use crate::watch::tests::{Reports, run_in};

#[test]
fn a_services_write_is_reported_at_any_depth_and_in_a_split_log_but_not_a_snapshots_own() {
    const OTHER: VolumeId = VolumeId::from_bytes([8; 16]);
    let disk = Disk::new(256);
    let logs = tempfile::tempdir().expect("a directory");
    let backend = BtrfsBackend::open_with_logs(disk.path().join("a"), logs.path()).expect("opens");
    let [live, other] = [V, OTHER].map(|volume| {
        backend.create(volume).expect("creates");
        backend.promote(volume).expect("promotes")
    });
    run_in(&live, "mkdir -p a/b wal; echo x > wal/log");
    assert!(backend.split_log(V, Path::new("wal")).expect("splits"));
    assert!(backend.watcher.covers_pool(&backend.folder));
    let reports = Reports::new();
    let writes = ["echo x >> wal/log", "echo x > a/b/f", "chmod 600 a/b/f", "mv a/b c", "rm -r c"];
    for (number, write) in (1..).zip(writes) {
        backend.watch(V, reports.waker("written")).expect("watches");
        backend.watch(OTHER, reports.waker("other")).expect("watches");
        let now = WallTime::default();
        backend.snapshot(V, Epoch::new(0, 1), now, [number; 16], &Still).expect("takes it");
        run_in(&other, "echo x > file");
        assert_eq!(reports.next(), "other");
        run_in(&live, write);
        assert_eq!(reports.next(), "written", "{write}");
        // Its further events are read before the next watch begins.
        backend.watch(OTHER, reports.waker("other")).expect("watches");
        run_in(&other, "mkdir new; rmdir new");
        assert_eq!(reports.next(), "other");
    }
    backend.join_log(V).expect("joins");
}
