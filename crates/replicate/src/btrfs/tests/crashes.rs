//! Every step on the disk fails once, as in a crash of the process; then it starts again. And the
//! power is cut at each of these steps: the file system goes on with what had reached the disk.

use std::io;

use super::*;
use crate::error::Result;
use crate::fs::failpoint;

/// What happens after a step failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Then {
    /// The process starts again.
    Restart,
    /// The machine does, with what its disk had been given.
    PowerCut,
}

/// Runs the work with its first, second, third ... step on the disk failing, until none fails. After
/// each failure `check` looks at a backend opened afresh. Answers how many steps there were.
fn with_each_step_failing(
    then: Then,
    prepare: impl Fn(&Disk) -> Node,
    work: impl Fn(&Node) -> Result<()>,
    check: impl Fn(&Node, u32),
) -> u32 {
    for after in 0..10_000 {
        let mut disk = Disk::new(256);
        let mut node = prepare(&disk);
        failpoint::arm(after, io::ErrorKind::Other);
        let result = work(&node);
        if !failpoint::disarm() {
            result.expect("nothing failed");
            return after;
        }
        assert!(result.is_err(), "a failed step {after} is not passed over");
        if then == Then::PowerCut {
            let path = node.path.strip_prefix(disk.path()).expect("on the disk").to_owned();
            let image = disk.image();
            drop(node);
            disk = disk.replaced_by(&image);
            let path = disk.path().join(path);
            node = Node { backend: BtrfsBackend::open(&path).expect("after a power cut"), path };
        } else {
            node = node.reopen();
        }
        check(&node, after);
        work(&node).expect("the second attempt succeeds");
    }
    panic!("too many steps");
}

impl Disk {
    /// What the disk has been given up to now.
    pub(super) fn image(&self) -> PathBuf {
        let image = self.folder.path().join("image");
        let copied = std::process::Command::new("cp")
            .arg("--sparse=always")
            .args([self.folder.path().join("pool"), image.clone()])
            .status();
        assert!(copied.expect("cp").success());
        image
    }

    pub(super) fn replaced_by(self, image: &Path) -> Self {
        let folder = self.remount();
        fs::rename(image, folder.path().join("pool")).expect("rename");
        Self::mount(folder, 256)
    }
}

fn changed_master(disk: &Disk) -> Node {
    let (master, live) = Node::master(disk, "master");
    fs::write(live.join("a"), noise(1, 100_000)).expect("write");
    fs::create_dir(live.join("folder")).expect("folder");
    master.take(1).expect("first");
    fs::write(live.join("a"), noise(2, 120_000)).expect("write");
    fs::write(live.join("folder/b"), noise(3, 10)).expect("write");
    master
}

#[test]
fn a_snapshot_that_fails_anywhere_leaves_the_last_one_intact() {
    for then in [Then::Restart, Then::PowerCut] {
        let steps = with_each_step_failing(
            then,
            changed_master,
            |master| {
                if master.newest() == Some([2; 16]) {
                    return Ok(());
                }
                let live = master.backend.promote(V)?;
                // A power cut takes what no snapshot has.
                fs::write(live.join("a"), noise(2, 120_000)).expect("write");
                let now = WallTime::default();
                let epoch = Epoch::new(0, 1);
                master.backend.snapshot(V, epoch, now, [2; 16], &Still).map(|_taken| ())
            },
            |master, _| {
                assert_eq!(master.backend.list(V).expect("list")[0].guid, [1; 16]);
                assert_eq!(read(&snapshot(master, 1), "a"), noise(1, 100_000));
            },
        );
        assert!(steps >= 2, "{steps} steps were tried");
    }
}

#[test]
fn a_receipt_that_fails_anywhere_shows_nothing_and_goes_on() {
    let source = Disk::new(256);
    let (master, live) = Node::master(&source, "master");
    fs::write(live.join("a"), noise(1, 300_000)).expect("write");
    fs::create_dir(live.join("folder")).expect("folder");
    fs::write(live.join("folder/b"), "b").expect("write");
    master.take(1).expect("first");
    let first = master.stream(None);
    fs::write(live.join("a"), noise(2, 320_000)).expect("write");
    fs::remove_dir_all(live.join("folder")).expect("remove");
    fs::write(live.join("folder"), "now a file").expect("write");
    master.take(2).expect("second");
    let (header, bytes) = master.stream(Some([1; 16]));
    let prepare = |disk: &Disk| {
        let replica = Node::new(disk, "replica");
        replica.backend.receive(&first.0, 0, &mut first.1.as_slice()).expect("receive");
        replica.backend.settle(V).expect("settle");
        replica
    };
    let work = |replica: &Node| {
        if replica.newest() != Some([2; 16]) {
            let offset = replica.backend.received(&header)?;
            let rest = usize::try_from(offset).expect("small");
            replica.backend.receive(&header, offset, &mut &bytes[rest..])?;
        }
        replica.backend.settle(V)
    };
    for then in [Then::Restart, Then::PowerCut] {
        let steps = with_each_step_failing(then, prepare, work, |replica, step| {
            for info in replica.backend.list(V).expect("list") {
                let len = if info.guid == [1; 16] { 300_000 } else { 320_000 };
                let seen = read(&snapshot(replica, info.guid[0]), "a");
                assert!(seen == noise(info.guid[0].into(), len), "step {step}: {info:?}");
            }
        });
        assert!(steps > 10, "{steps} steps were tried");
    }
    let disk = Disk::new(256);
    let replica = prepare(&disk);
    work(&replica).expect("received");
    assert_same(&live, &replica.backend.promote(V).expect("promote"));
}

#[test]
fn pruning_that_fails_anywhere_loses_nothing() {
    let prepare = |disk: &Disk| {
        let (master, live) = Node::master(disk, "master");
        for number in 1..=4 {
            fs::write(live.join("a"), noise(number.into(), 6000)).expect("write");
            master.take(number).expect("snapshot");
        }
        master
    };
    for then in [Then::Restart, Then::PowerCut] {
        with_each_step_failing(
            then,
            prepare,
            |master| master.backend.prune(V, &crate::Retention::newest(2)).map(|_gone| ()),
            |master, _| {
                let line = master.backend.list(V).expect("list");
                assert_eq!(line.last().map(|info| info.guid), Some([4; 16]));
                for info in line {
                    let number = info.guid[0];
                    assert_eq!(read(&snapshot(master, number), "a"), noise(number.into(), 6000));
                }
            },
        );
    }
}

#[test]
fn a_roll_back_or_a_demotion_that_is_interrupted_keeps_the_tail() {
    let prepare = |disk: &Disk| {
        let master = changed_master(disk);
        master.take(2).expect("second");
        let live = master.backend.promote(V).expect("promote");
        fs::write(live.join("tail"), "never snapshotted").expect("write");
        master
    };
    let has_tail = |master: &Node| {
        let branches = master.backend.branches(V).expect("branches");
        let kept = branches.iter().flat_map(|branch| &branch.snapshots);
        master.volume().join("live/tail").exists()
            || kept.into_iter().any(|info| snapshot(master, info.guid[0]).join("tail").exists())
    };
    let rolled = |master: &Node| -> Result<()> {
        if master.newest() == Some([2; 16]) {
            master.backend.rollback(V, [1; 16], [8; 16], &keep(9))?;
        }
        master.backend.promote(V).map(|_live| ())
    };
    with_each_step_failing(Then::Restart, prepare, rolled, |master, step| {
        assert!(has_tail(master), "step {step}");
    });
    let demoted = |master: &Node| master.backend.demote(V, &keep(9)).map(|_branch| ());
    with_each_step_failing(Then::Restart, prepare, demoted, |master, step| {
        assert!(has_tail(master), "step {step}");
    });
}

#[test]
fn a_roll_back_that_failed_is_ended_before_a_service_gets_the_folder() {
    for after in 0..10_000 {
        let disk = Disk::new(256);
        let master = changed_master(&disk);
        master.take(2).expect("second");
        failpoint::arm(after, io::ErrorKind::Other);
        let rolled = master.backend.rollback(V, [1; 16], [8; 16], &keep(9));
        // The disk has not recovered: it is not passed over that the folder is the wrong one.
        let refused = master.backend.live(V);
        if !failpoint::disarm() {
            rolled.expect("nothing failed");
            assert!(after > 5, "{after} steps were tried");
            return;
        }
        assert!(rolled.is_err(), "step {after}");
        let is_back = master.newest() == Some([8; 16]);
        assert_eq!(refused.is_err(), is_back, "step {after}: {refused:?}");
        let live = master.backend.live(V).expect("the disk has recovered").expect("writable");
        assert_same(&live, &snapshot(&master, if is_back { 1 } else { 2 }));
        fs::write(live.join("new"), "by the service").expect("write");
        master.take(3).expect("snapshots go on");
        fs::write(live.join("new"), "by the service again").expect("write");
        let master = master.reopen();
        let live = master.backend.live(V).expect("live").expect("writable");
        assert_eq!(read(&live, "new"), b"by the service again", "step {after}");
    }
    panic!("too many steps");
}

#[test]
fn a_journal_that_cannot_be_cleared_fails_no_roll_back() {
    let disk = Disk::new(256);
    let master = changed_master(&disk);
    master.take(2).expect("second");
    let entry = master.volume().join("journal/0");
    fs::remove_file(&entry).expect("an entry");
    fs::create_dir(&entry).expect("what no file's removal removes");
    master.backend.rollback(V, [1; 16], [8; 16], &keep(9)).expect("the record is replaced");
    let live = master.backend.live(V).expect("live").expect("writable");
    fs::write(live.join("new"), "by the service").expect("write");
    let master = master.reopen();
    assert_eq!(master.newest(), Some([8; 16]));
    assert_eq!(read(&master.volume().join("live"), "new"), b"by the service");
}

#[test]
fn a_volume_whose_roll_back_failed_can_become_a_replica() {
    let disk = Disk::new(256);
    let master = changed_master(&disk);
    master.take(2).expect("second");
    let steps = (0..).find(|after| {
        failpoint::arm(*after, io::ErrorKind::Other);
        let _failed = master.backend.rollback(V, [1; 16], [8; 16], &keep(9));
        failpoint::disarm();
        master.newest() == Some([8; 16])
    });
    assert!(steps.is_some() && !master.volume().join("receiving").exists());
    assert_eq!(
        master.backend.demote(V, &keep(10)).expect("demote"),
        None,
        "it is a branch already"
    );
    assert_eq!(master.backend.live(V).expect("live"), None);
    assert_same(&master.backend.promote(V).expect("promote"), &snapshot(&master, 1));
}

#[test]
fn what_a_snapshot_that_failed_should_have_held_is_in_the_next() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    master.take(1).expect("the first is always taken");
    for after in 0..100 {
        fs::write(live.join("a"), noise(after.into(), 10_000)).expect("write");
        let number = 2 + 2 * u8::try_from(after).expect("few");
        let (epoch, now) = (Epoch::new(0, 1), WallTime::default());
        failpoint::arm(after, io::ErrorKind::Other);
        let taken = master.backend.snapshot(V, epoch, now, [number; 16], &Still);
        if !failpoint::disarm() {
            taken.expect("nothing failed").expect("it changed");
            assert!(after > 2, "{after} steps were tried");
            return;
        }
        assert!(taken.is_err(), "step {after}");
        assert!(master.backend.changed(&[V]).expect("changed").contains(&V), "step {after}");
        master.take(number + 1).unwrap_or_else(|| panic!("step {after}: nothing is new"));
    }
    panic!("too many steps");
}

#[test]
fn a_snapshot_that_cannot_be_looked_at_for_a_moment_is_not_lost() {
    let disk = Disk::new(256);
    let mut master = changed_master(&disk);
    master.take(2).expect("second");
    fs::write(master.volume().join("live/tail"), "never snapshotted").expect("write");
    master.backend.demote(V, &keep(3)).expect("demote").expect("a branch");
    let held = |node: &Node| (node.backend.list(V), node.backend.branches(V));
    let all = format!("{:?}", held(&master));
    for after in 0..100 {
        master = master.reopen();
        failpoint::arm(after, io::ErrorKind::Other);
        let opened = master.backend.list(V);
        if !failpoint::disarm() {
            opened.expect("nothing failed");
            assert!(after > 12, "{after} steps were tried: each snapshot is looked at");
            return;
        }
        assert!(opened.is_err(), "step {after}");
        assert_eq!(format!("{:?}", held(&master)), all, "step {after}");
        assert!((1..=3).all(|number| snapshot(&master, number).exists()), "step {after}");
    }
    panic!("too many steps");
}
