//! File flags follow a volume to its replicas.

use std::io::Write;

use rustix::fs::{IFlags, ioctl_getflags};

use super::*;

#[test]
fn flags_are_set_kept_and_cleared_on_a_replica() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    let replica = Node::new(&disk, "replica");
    let chattr = |path: &str, flags: IFlags| {
        let file = File::open(live.join(path)).expect("open");
        crate::fs::flags::set(file, crate::btrfs::flags::decode(u64::MAX), flags).expect("chattr");
    };
    let lsattr = |top: &Path| {
        ["", "db", "db/table", "logs", "logs/log", "plain"]
            .map(|path| File::open(top.join(path)).ok().map(|it| ioctl_getflags(it).expect("get")))
    };
    let assert_replicated = |number: u8| {
        let guid = master.take(number).expect("a change").guid;
        let (header, bytes) = master.stream(replica.newest());
        replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
        let copy = replica.backend.volume(V).expect("volume").snapshot_path(&guid);
        assert_eq!(lsattr(&copy), lsattr(&live), "snapshot {number}");
        assert_same(&live, &copy);
    };
    fs::create_dir(live.join("db")).expect("folder");
    fs::create_dir(live.join("logs")).expect("folder");
    chattr("db", IFlags::NOCOW);
    fs::write(live.join("db/table"), noise(1, 100_000)).expect("write");
    fs::write(live.join("logs/log"), "a").expect("write");
    chattr("logs/log", IFlags::APPEND);
    chattr("logs", IFlags::IMMUTABLE | IFlags::NODUMP);
    chattr("", IFlags::NOCOW);
    assert_replicated(1);
    let mut log = File::options().append(true).open(live.join("logs/log")).expect("open");
    log.write_all(b"b").expect("append");
    fs::write(live.join("plain"), "").expect("write");
    chattr("plain", IFlags::empty());
    fs::write(live.join("plain"), noise(2, 100_000)).expect("write");
    assert_replicated(2);
    for path in ["db", "logs", "logs/log"] {
        chattr(path, IFlags::empty());
    }
    assert_replicated(3);
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(lsattr(&copy), lsattr(&live));
    assert!(lsattr(&copy)[2].is_some_and(|flags| flags.contains(IFlags::NOCOW)));
}

#[test]
fn a_locked_top_directory_keeps_a_volume_neither_from_its_demotion_nor_from_being_destroyed() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    let lock = || {
        let (top, locks) = (File::open(&live).expect("open"), crate::fs::flags::LOCKS);
        crate::fs::flags::set(top, locks, locks).expect("chattr");
    };
    fs::write(live.join("file"), "a").expect("write");
    lock();
    master.take(1).expect("a change");
    lock();
    master.backend.demote(V, &keep(2)).expect("demote");
    master.backend.promote(V).expect("promote");
    assert_eq!(fs::read(live.join("file")).expect("read"), b"a");
    lock();
    master.backend.destroy(V, &crate::Destroy::Everything).expect("destroy");
}

#[test]
fn an_earlier_snapshot_has_its_own_flags_on_a_later_replica() {
    let disk = Disk::new(256);
    let (master, live) = Node::master(&disk, "master");
    let replica = Node::new(&disk, "replica");
    let chattr = |flags: IFlags| {
        let file = File::open(live.join("log")).expect("open");
        crate::fs::flags::set(file, IFlags::NODUMP, flags).expect("chattr");
    };
    fs::write(live.join("log"), "a").expect("write");
    chattr(IFlags::NODUMP);
    let earlier = master.take(1).expect("a change").guid;
    chattr(IFlags::empty());
    let newest = master.take(2).expect("a change").guid;
    let (header, bytes) = master.stream(None);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");

    let header = master.backend.plan_history(V, &[newest], earlier).expect("plan");
    let mut bytes = Vec::new();
    master.backend.send(&header, 0, &mut bytes).expect("send");
    let to = crate::Destination::Line;
    replica.backend.receive_history(&header, &to, &mut bytes.as_slice()).expect("receive");
    let copy = replica.backend.volume(V).expect("volume").snapshot_path(&earlier);
    let flags = ioctl_getflags(File::open(copy.join("log")).expect("open")).expect("get");
    assert!(flags.contains(IFlags::NODUMP), "{flags:?}");
}
