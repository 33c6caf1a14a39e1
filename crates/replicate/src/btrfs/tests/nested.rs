//! Subvolumes within a volume: their files are in its snapshots, streams and branches.

use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{IFlags, ioctl_getflags};

use super::*;
use crate::btrfs::{nested, subvolume};
use crate::fs::flags;
use crate::hooks::Quiesce;
use crate::model::Destroy;

/// Sends the newest snapshot, and returns the size of its stream.
fn replicate(master: &Node, replica: &Node) -> usize {
    let (header, bytes) = master.stream(replica.newest());
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).unwrap();
    bytes.len()
}

fn create(live: &Path, path: &str, row: &str) {
    subvolume::create(&live.join(path)).unwrap();
    fs::write(live.join(path).join("row"), row).unwrap();
}

/// A service that runs.
#[derive(Debug)]
struct Running;

impl Quiesce for Running {
    fn freeze(&self) -> bool {
        true
    }

    fn thaw(&self) {}
}

#[test]
fn their_files_reach_a_replica_and_only_changes_are_sent_again() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    let replica = Node::new(&disk, "replica");
    fs::create_dir(live.join("deep")).unwrap();
    create(&live, "deep/own", "paid");
    create(&live, "deep/own/inner", "shipped");
    let own = live.join("deep/own");
    let table = File::create(own.join("table")).unwrap();
    flags::set(&table, IFlags::NOCOW, IFlags::NOCOW).unwrap();
    table.write_all_at(&noise(1, 4 << 20), 0).unwrap();
    fs::hard_link(own.join("row"), own.join("link")).unwrap();
    symlink("/etc", own.join("out")).unwrap();
    flags::set(File::open(live.join("deep")).unwrap(), flags::LOCKS, IFlags::IMMUTABLE).unwrap();
    master.take(1).unwrap();
    replicate(&master, &replica);
    assert_same(&live, &snapshot(&replica, 1));
    let flags_of = |path| ioctl_getflags(File::open(snapshot(&replica, 1).join(path)).unwrap());
    assert!(flags_of("deep/own/table").unwrap().contains(IFlags::NOCOW));
    assert!(flags_of("deep").unwrap().contains(IFlags::IMMUTABLE));
    assert!(!master.backend.may_have_changed(V).unwrap() && master.take(9).is_none());
    assert!(!master.backend.may_have_changed(V).unwrap());

    fs::write(own.join("inner/row"), "returned").unwrap();
    table.write_all_at(b"changed", 1 << 20).unwrap();
    assert!(master.backend.may_have_changed(V).unwrap());
    master.take(2).unwrap();
    assert!(replicate(&master, &replica) < 100_000);
    assert_same(&live, &snapshot(&replica, 2));

    assert_eq!(master.backend.demote(V, &keep(3)).unwrap(), None);
    assert_eq!(master.backend.trouble().unwrap(), None);
    assert_same(&replica.backend.promote(V).unwrap(), &snapshot(&master, 2));
    fs::write(replica.volume().join("live/deep/own/row"), "refunded").unwrap();
    replica.take(4).unwrap();
    replicate(&replica, &master);
    assert_eq!(read(&snapshot(&master, 4), "deep/own/row"), b"refunded");
}

#[test]
fn streams_stay_right_while_the_service_creates_files() {
    let disk = Disk::new(512);
    let (master, live) = Node::master(&disk, "master");
    let replica = Node::new(&disk, "replica");
    create(&live, "own", "paid");
    for number in 0..300 {
        fs::write(live.join(format!("own/{number}")), "row").unwrap();
    }
    for number in 1..5 {
        let is_taken = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // The copies take the same numbers if nothing keeps them apart.
                while !master.volume().join(format!("staged/round-{number}")).exists() {
                    if is_taken.load(Ordering::Relaxed) {
                        return;
                    }
                    std::thread::yield_now();
                }
                for count in 0..600 {
                    fs::create_dir(live.join(format!("{number}-{count}"))).unwrap();
                }
            });
            fs::create_dir(live.join(format!("round-{number}"))).unwrap();
            let taken = master.backend.snapshot(
                V,
                Epoch::new(0, 1),
                WallTime::default(),
                [number; 16],
                &Running,
            );
            is_taken.store(true, Ordering::Relaxed);
            taken.unwrap().unwrap();
        });
        replicate(&master, &replica);
        assert_same(&snapshot(&master, number), &snapshot(&replica, number));
    }
}

#[test]
fn one_that_an_earlier_release_left_out_is_in_the_next_snapshot() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    create(&live, "own", "paid");
    master.take(1).unwrap();
    subvolume::destroy(&snapshot(&master, 1)).unwrap();
    subvolume::snapshot(&live, &snapshot(&master, 1), true).unwrap();
    let master = master.reopen();
    assert!(master.backend.may_have_changed(V).unwrap());
    master.take(2).unwrap();
    assert_eq!(read(&snapshot(&master, 2), "own/row"), b"paid");
}

#[test]
fn unreplicated_writes_to_them_become_a_branch() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    create(&live, "own", "paid");
    master.take(1).unwrap();
    fs::write(live.join("own/row"), "shipped").unwrap();
    let refused = master.backend.destroy(V, &Destroy::OnlyIfHeldElsewhere(vec![[1; 16]]));
    assert!(matches!(refused, Err(BackendError::Unique { .. })), "{refused:?}");
    master.backend.demote(V, &keep(2)).unwrap().unwrap();
    assert_eq!(read(&snapshot(&master, 2), "own/row"), b"shipped");

    master.backend.promote(V).unwrap();
    create(&live, "other", "returned");
    master.backend.rollback(V, [1; 16], [3; 16], &keep(4)).unwrap();
    assert_eq!(read(&snapshot(&master, 4), "other/row"), b"returned");
    assert_same(&live, &snapshot(&master, 1));
}

#[test]
fn too_many_for_a_freeze_are_in_the_snapshot_too() {
    let disk = Disk::new(512);
    let (master, live) = Node::master(&disk, "master");
    (0..65).for_each(|number| create(&live, &number.to_string(), "paid"));
    master.backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [1; 16], &Running).unwrap();
    assert_same(&live, &snapshot(&master, 1));
}

#[test]
fn what_an_earlier_release_kept_apart_is_reported_and_stays() {
    let disk = Disk::new(256);
    let (master, _) = Node::master(&disk, "master");
    master.take(1).unwrap();
    create(&master.volume(), "left-300", "paid");
    master.backend.demote(V, &keep(2)).unwrap();
    assert!(master.backend.trouble().unwrap().unwrap().contains("left-300"));
    let elsewhere = Destroy::OnlyIfHeldElsewhere(vec![[1; 16]]);
    let refused = master.backend.destroy(V, &elsewhere);
    assert!(matches!(refused, Err(BackendError::Unique { .. })), "{refused:?}");
    fs::remove_dir_all(nested::left(&master.volume()).unwrap().remove(0)).unwrap();
    master.backend.destroy(V, &elsewhere).unwrap();
}

#[test]
fn a_plain_directory_on_btrfs_has_them_in_its_snapshots_too() {
    let disk = Disk::new(256);
    let backend = crate::DirBackend::open(disk.path().join("plain")).unwrap();
    backend.create(V).unwrap();
    let live = backend.promote(V).unwrap();
    create(&live, "own", "paid");
    create(&live, "own/inner", "shipped");
    backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [1; 16], &Still).unwrap();
    let exported = disk.path().join("exported");
    backend.export(V, [1; 16], &exported).unwrap();
    assert_same(&live, &exported);
}
