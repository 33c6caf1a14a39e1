//! A fake server's log, from its tail through a spool into a copy of a snapshot.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use flocker_base::{Epoch, Head, VolumeId, WallTime};
use proptest::prelude::*;

use super::control::{self, Control};
use super::fake::{FakePostgres, control_file, recovered};
use super::survey::{Role, role};
use super::*;
use crate::error::BackendError;
use crate::file_tree::FolderTree;
use crate::model::Guid;

const V: VolumeId = VolumeId::from_bytes([7; 16]);
const BASE: Guid = [1; 16];
const DATA: &str = "18/docker";

/// A server, a snapshot of it, and the replica's spool.
struct Rig {
    folder: tempfile::TempDir,
    server: FakePostgres,
    tail: Tail,
    base: Base,
    spool: Spool,
}

impl Rig {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let live = folder.path().join("live");
        let mut server = FakePostgres::start(&live.join(DATA)).unwrap();
        fs::write(live.join(".psql_history"), "").unwrap();
        fs::write(live.join(DATA).join("pg_hba.conf"), "").unwrap();
        let mut tail = Tail::open(live.clone()).unwrap();
        let Ok(Reading::NewChain(position)) = tail.read(false) else { panic!("no chain") };
        // The snapshot has more than its position says.
        server.commit(1, 100).unwrap();
        fs::create_dir(folder.path().join("copy")).unwrap();
        crate::fs::copy::archive(&live, &folder.path().join("copy")).unwrap();
        let spool = Spool::new(folder.path().join("spool"));
        Self { folder, server, tail, base: Base { snapshot: BASE, position }, spool }
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("live").join(DATA)
    }

    fn read(&mut self) -> Shipment {
        let reading = self.tail.read(true).unwrap();
        let Reading::Records(Batch { layout, start, end, packed, .. }) = reading else {
            panic!("{reading:?}");
        };
        let label = Label {
            chain: [9; 16],
            layout,
            start,
            end,
            bases: vec![self.base],
            read_at: WallTime::default(),
            contained_in: Head::new(Epoch::new(0, 1), 2),
        };
        Shipment { label, packed }
    }

    fn ship(&mut self) {
        let shipment = self.read();
        self.spool.add(V, &shipment).unwrap();
    }

    /// Uses a new spool, as after a restart.
    fn recover(&self, snapshot: Guid) -> Option<u64> {
        let copy = self.folder.path().join("copy");
        Spool::new(self.folder.path().join("spool")).apply(snapshot, &copy).unwrap();
        recovered(&FolderTree::new(&copy.join(DATA)).unwrap())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_snapshot_and_its_shipments_recover_the_last_commit_across_checkpoints(
        steps in prop::collection::vec((0_usize..30_000, any::<bool>()), 1..12),
    ) {
        let mut rig = Rig::new();
        for (value, (bytes, has_checkpoint)) in (2..).zip(steps) {
            rig.server.commit(value, bytes).unwrap();
            if has_checkpoint {
                // It recycles the segment whose end has not been read yet.
                rig.server.checkpoint().unwrap();
            }
            rig.ship();
        }
        prop_assert_eq!(rig.recover(BASE), Some(rig.server.value()));
    }
}

#[test]
fn a_record_is_shipped_only_once_it_is_whole() {
    let mut rig = Rig::new();
    let start = rig.read().label.end;
    rig.server.commit(2, 20_000).unwrap();
    let segment = rig.data().join("pg_wal/000000010000000000000001");
    let segment = File::options().write(true).open(segment).unwrap();
    segment.write_all_at(&[0], 18_000).unwrap();
    assert!(matches!(rig.tail.read(false), Ok(Reading::Nothing)));
    segment.write_all_at(&[0x55], 18_000).unwrap();
    let label = rig.read().label;
    assert!(label.start == start && label.end > start + 20_000, "{label:?}");
}

#[test]
fn a_replica_recovers_up_to_a_missing_or_damaged_shipment_and_only_on_a_base() {
    for is_damaged in [false, true] {
        let mut rig = Rig::new();
        for value in 2..6 {
            rig.server.commit(value, 9000).unwrap();
            rig.ship();
        }
        let files = fs::read_dir(rig.folder.path().join("spool")).unwrap();
        let mut files = Vec::from_iter(files.map(|entry| entry.unwrap().path()));
        files.sort();
        if is_damaged { fs::write(&files[2], "noise") } else { fs::remove_file(&files[2]) }
            .unwrap();
        assert_eq!(rig.recover([2; 16]), Some(1));
        assert_eq!(rig.recover(BASE), Some(3));
    }
}

#[test]
fn a_shorter_log_takes_nothing_from_its_snapshot() {
    let mut rig = Rig::new();
    rig.ship();
    rig.server.commit(2, 100).unwrap();
    let (live, copy) = (rig.folder.path().join("live"), rig.folder.path().join("copy"));
    crate::fs::copy::archive(&live, &copy).unwrap();
    assert_eq!(rig.recover(BASE), Some(2));
}

#[test]
fn no_record_is_shipped_after_a_change_that_the_log_does_not_cover() {
    fn write(data: &Path, name: &str) {
        fs::write(data.join(name), "new").unwrap();
    }
    let cases: [(&str, fn(&mut Rig, &Path)); 13] = [
        ("NewChain", |_, data| write(data, "pg_hba.conf")),
        ("NewChain", |_, data| write(data, "postgresql.auto.conf")),
        ("NewChain", |_, data| write(data, "base/1/pgrn.0000100")),
        ("NewChain", |_, data| write(data, "pg_wal/archive_status/1.ready")),
        ("NewChain", |_, data| write(data, "../../.psql_history")),
        ("Skipping", |rig, _| rig.server.append(records::SWITCH, 1, 0).map(drop).unwrap()),
        ("OtherFiles", |_, data| write(data, "../../upload")),
        ("Link", |_, data| symlink("/elsewhere", data.join("pg_tblspc/16385")).unwrap()),
        ("Stopped", |_, data| fs::remove_file(data.join("postmaster.pid")).unwrap()),
        ("Restarted", |rig, data| rig.server = FakePostgres::start(data).unwrap()),
        ("Restarted", |_, data| write(data, "pg_wal/000000020000000000000001")),
        ("Settings", |_, data| {
            let minimal = control_file(0, |bytes| bytes[control::WAL_LEVEL] = 0);
            fs::write(data.join("global/pg_control"), minimal).unwrap();
        }),
        ("Records", |_, data| write(data, "base/1/16390_fsm")),
    ];
    for (number, (expected, change)) in cases.into_iter().enumerate() {
        let mut rig = Rig::new();
        let data = rig.data();
        change(&mut rig, &data);
        rig.server.commit(2, 100).unwrap();
        let found = format!("{:?}", rig.tail.read(false));
        assert!(found.contains(&format!("({expected}")), "case {number}: {found}");
    }
}

#[test]
fn a_stopped_server_is_told_from_other_files() {
    let rig = Rig::new();
    fs::write(rig.data().join("PG_VERSION"), "18").unwrap();
    fs::remove_file(rig.data().join("postmaster.pid")).unwrap();
    assert!(matches!(Tail::open(rig.folder.path().join("live")), Err(Unfit::Stopped)));
}

#[test]
fn segments_that_are_recycled_unread_end_the_chain() {
    let mut rig = Rig::new();
    rig.ship();
    rig.server.commit(2, 200_000).unwrap();
    rig.server.checkpoint().unwrap();
    assert!(matches!(rig.tail.read(false), Ok(Reading::Nothing)));
    assert!(matches!(rig.tail.read(false), Err(Unfit::Gap)));
}

#[test]
fn only_a_sound_control_file_of_a_running_primary_is_accepted() {
    let parse = |at: usize, value: u8| {
        format!("{:?}", Control::parse(&control_file(40, |bytes| bytes[at] = value)))
    };
    assert!(parse(control::WAL_LEVEL, 2).starts_with("Ok(Control { checkpoint: 40"));
    for (at, value, expected) in [
        (control::STATE, 1, "Err(NotPrimary)"),
        (control::STATE, 5, "Err(NotPrimary)"),
        (control::WAL_LEVEL, 0, "Err(Settings)"),
        (control::FULL_PAGE_WRITES, 0, "Err(Settings)"),
        (control::VERSION, 0, "Err(UnknownControl)"),
        (control::PAGE_SIZE, 1, "Err(UnknownControl)"),
        (control::SEGMENT_SIZE, 1, "Err(UnknownControl)"),
    ] {
        assert_eq!(parse(at, value), expected, "byte {at}");
    }
    let mut torn = control_file(40, |_| ());
    torn[control::CHECKPOINT] ^= 8;
    for bytes in [&torn[..], &torn[..290], &[]] {
        assert!(matches!(Control::parse(bytes), Err(Unfit::UnknownControl)));
    }
}

#[test]
fn only_what_recovery_rebuilds_is_covered() {
    for (expected, is_directory, paths) in [
        (Role::Covered, false, "base/5/16384 base/5/16384_vm.2 base/5/t3_16384_fsm global/1262"),
        (Role::Covered, false, "base/5/pg_internal.init.77 global/pg_control pg_wal/xlogtemp.9"),
        (Role::Covered, true, "pg_xact pg_stat_tmp base/pgsql_tmp"),
        (Role::Mixed, true, "base base/5 global pg_wal"),
        (Role::Segment(10), false, "pg_wal/0000000A0000000100000002"),
        (Role::Watched, false, "PG_VERSION base/5/16384_ext base/5/16384.x base/16384 log/16384"),
        (Role::Watched, false, "pg_replslot/a/state pg_wal/00000002.history backup_label"),
        (Role::Watched, true, "pg_tblspc pg_replslot base/5/16384 pg_logical/mappings log"),
    ] {
        for path in paths.split(' ') {
            assert_eq!(role(path.as_bytes(), is_directory), expected, "{path}");
        }
    }
}

#[test]
fn a_shipment_that_its_label_does_not_describe_is_refused() {
    let mut rig = Rig::new();
    let sound = rig.read();
    let changes: [fn(&mut Shipment); 6] = [
        |it| it.label.end += 8,
        |it| it.label.end = 0,
        |it| it.label.end = u64::MAX,
        |it| it.label.layout.directory = b"../other".to_vec(),
        |it| it.label.layout.segment_bytes = 0,
        |it| it.packed.truncate(5),
    ];
    for change in changes {
        let mut shipment = sound.clone();
        change(&mut shipment);
        let refused = rig.spool.add(V, &shipment);
        assert!(matches!(refused, Err(BackendError::BadStream { .. })), "{refused:?}");
    }
    assert!(!rig.spool.is_used());
}
