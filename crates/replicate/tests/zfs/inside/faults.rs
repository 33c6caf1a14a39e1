//! Streams that are cut, pools that are full, and what people do by hand.

use std::fs;
use std::io::{self, Read};

use flocker_replicate::{BackendError, Keep, Retention};

use super::*;

/// Gives so many bytes, and then does something before it goes on or breaks.
struct Midway<'a, F> {
    bytes: &'a [u8],
    until: usize,
    act: Option<F>,
}

impl<F: FnOnce() -> io::Result<()>> Read for Midway<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.until == 0
            && let Some(act) = self.act.take()
        {
            act()?;
            self.until = usize::MAX;
        }
        let len = buffer.len().min(self.until).min(self.bytes.len());
        buffer[..len].copy_from_slice(&self.bytes[..len]);
        (self.bytes, self.until) = (&self.bytes[len..], self.until - len);
        Ok(len)
    }
}

fn cut() -> io::Result<()> {
    Err(io::ErrorKind::ConnectionReset.into())
}

/// Ends the `zfs receive` into this dataset, as the system does when its memory is short.
fn kill_receiver(dataset: &str) {
    let mut ended = 0;
    for process in fs::read_dir("/proc").expect("processes").flatten() {
        let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
        let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
        let into = |word: &&[u8]| word.starts_with(dataset.as_bytes());
        if words.get(1) == Some(&&b"receive"[..]) && words.iter().any(into) {
            run("kill", &["-9", process.file_name().to_str().expect("a number")]);
            ended += 1;
        }
    }
    assert_eq!(ended, 1, "it was at work");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_stream_goes_on_where_it_was_cut() {
    let pool = Pool::new(512);
    let ((master, live), mut replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    for number in 1..=2 {
        fs::write(live.join("b"), noise(number.into(), 24 << 20)).expect("write");
        master.take(number).expect("snapshot");
        // A full copy, and then what changed.
        let (header, bytes) = master.stream(replica.newest());
        let mut broken = Midway { bytes: &bytes, until: 16 << 20, act: Some(cut) };
        let error = replica.backend.receive(&header, 0, &mut broken).expect_err("cut");
        assert!(matches!(error, BackendError::Cut { .. }), "{error}");
        replica = replica.reopen();
        let held = replica.backend.received(&header).expect("received");
        assert_eq!(held > 8 << 20, is_modern(), "{held} bytes are kept");
        assert_eq!(replica.backend.partial(V).expect("partial").is_some(), is_modern());
        let sent = master.send_to(&replica);
        assert_eq!(sent < 20 << 20, is_modern(), "{sent} bytes were sent");
        assert_eq!(replica.newest(), Some([number; 16]));
        assert_eq!(replica.backend.partial(V).expect("partial"), None);
    }
    let copy = replica.backend.promote(V).expect("promote");
    assert!(fs::read(copy.join("b")).expect("read") == noise(2, 24 << 20));
}

#[test]
#[ignore = "run by scripts/openzfs: it needs OpenZFS"]
fn on_openzfs_a_receiver_that_is_killed_shows_nothing_and_goes_on() {
    assert!(is_modern(), "zfs-fuse cannot run this test");
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    for number in 1..=2 {
        fs::write(live.join("a"), noise(number.into(), 24 << 20)).expect("write");
        master.take(number).expect("snapshot");
        let (header, bytes) = master.stream(replica.newest());
        let dataset = format!("{}/r/", pool.name);
        let kill = || {
            kill_receiver(&dataset);
            Ok(())
        };
        let mut killed = Midway { bytes: &bytes, until: 16 << 20, act: Some(kill) };
        let error = replica.backend.receive(&header, 0, &mut killed).expect_err("killed");
        assert!(matches!(error, BackendError::Cut { .. }), "{error}");
        assert_eq!(replica.newest(), (number > 1).then_some([1; 16]), "nothing is shown");
        master.send_to(&replica);
        assert_eq!(replica.newest(), Some([number; 16]));
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_part_that_is_not_wanted_any_more_is_in_nobodys_way() {
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    fs::write(live.join("a"), "first").expect("write");
    master.take(1).expect("snapshot");
    master.send_to(&replica);
    fs::write(live.join("a"), noise(2, 12 << 20)).expect("write");
    master.take(2).expect("snapshot");
    let (header, bytes) = master.stream(Some([1; 16]));
    let broken = || Midway { bytes: &bytes, until: 8 << 20, act: Some(cut) };
    replica.backend.receive(&header, 0, &mut broken()).expect_err("cut");
    // Another stream comes: the master has gone on.
    fs::write(live.join("a"), "third").expect("write");
    master.take(3).expect("snapshot");
    let (newer, all) = master.stream(Some([1; 16]));
    assert_eq!(replica.backend.received(&newer).expect("received"), 0, "it is of another stream");
    replica.backend.receive(&newer, 0, &mut all.as_slice()).expect("the newer one");
    // The replica becomes the master in the middle of a stream.
    fs::write(live.join("a"), noise(4, 12 << 20)).expect("write");
    master.take(4).expect("snapshot");
    let (header, bytes) = master.stream(Some([3; 16]));
    let mut broken = Midway { bytes: &bytes, until: 8 << 20, act: Some(cut) };
    replica.backend.receive(&header, 0, &mut broken).expect_err("cut");
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "third");
    fs::write(copy.join("a"), "fifth").expect("write");
    replica.take(5).expect("snapshot");
}

#[test]
#[ignore = "run by scripts/openzfs: it needs OpenZFS"]
fn on_openzfs_a_note_of_another_stream_gives_nothing_away() {
    assert!(is_modern(), "zfs-fuse cannot run this test");
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    fs::write(live.join("a"), noise(1, 12 << 20)).expect("write");
    master.take(1).expect("snapshot");
    let (secret, bytes) = master.stream(None);
    let mut broken = Midway { bytes: &bytes, until: 8 << 20, act: Some(cut) };
    replica.backend.receive(&secret, 0, &mut broken).expect_err("cut");
    let token = replica.backend.resume_token(&secret).expect("token");
    fs::write(live.join("a"), "public").expect("write");
    master.take(2).expect("snapshot");
    let (public, _) = master.stream(Some([1; 16]));
    for token in [&token[..], b"\x011-0-0-0", b"\x01--help", b"\xff", b""] {
        // The token also says whether blocks stay compressed, so each has its own complete stream.
        let (mut whole, mut sent) = (Vec::new(), Vec::new());
        master.backend.send_rest(&public, 0, token, &mut whole).expect("send");
        master.backend.send_rest(&public, 9, token, &mut sent).expect("it is sent anew");
        assert!(sent == whole, "{} bytes instead of {} for {token:?}", sent.len(), whole.len());
        assert!(sent.len() < 256 << 10, "{} bytes are more than one block", sent.len());
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_full_pool_of_a_receiver_is_told_and_goes_on_with_room() {
    let (large, small) = (Pool::new(512), Pool::new(128));
    let ((master, live), replica) = (Node::master(&large, "m"), Node::new(&small, "r"));
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    master.take(1).expect("first");
    master.send_to(&replica);
    fs::write(live.join("b"), noise(2, 48 << 20)).expect("write");
    master.take(2).expect("second");
    let other = VolumeId::from_bytes([8; 16]);
    replica.backend.create(other).expect("create");
    let filler = replica.backend.promote(other).expect("promote").join("filler");
    fs::write(&filler, noise(3, 40 << 20)).expect("write");
    let (header, bytes) = master.stream(Some([1; 16]));
    let full = replica.backend.receive(&header, 0, &mut bytes.as_slice());
    assert!(matches!(full, Err(BackendError::Full { .. })), "{full:?}");
    assert_eq!(replica.newest(), Some([1; 16]), "what was acknowledged stands");
    fs::remove_file(filler).expect("remove");
    replica.backend.destroy(other, &flocker_replicate::Destroy::Everything).expect("destroy");
    master.send_to(&replica);
    assert_eq!(replica.newest(), Some([2; 16]));
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_full_pool_of_a_sender_keeps_nothing_from_its_replicas_and_goes_on_with_room() {
    let (small, large) = (Pool::new(128), Pool::new(128));
    let ((master, live), replica) = (Node::master(&small, "m"), Node::new(&large, "r"));
    fs::write(live.join("a"), noise(1, 1 << 20)).expect("write");
    master.take(1).expect("first");
    fs::write(live.join("a"), noise(2, 1 << 20)).expect("write");
    let other = VolumeId::from_bytes([8; 16]);
    master.backend.create(other).expect("create");
    let filler = master.backend.promote(other).expect("promote").join("filler");
    fs::write(&filler, noise(3, 200 << 20)).expect_err("there is no room for it");
    // There may be room for a snapshot, which takes next to nothing, and there may be none.
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(2));
    match master.backend.snapshot(V, epoch, now, [2; 16], &Still) {
        Ok(taken) => assert_eq!(taken.expect("it changed").guid, [2; 16]),
        Err(error) => assert!(matches!(error, BackendError::Full { .. }), "{error}"),
    }
    master.send_to(&replica);
    assert_eq!(replica.newest(), master.newest(), "what there is is sent");
    drop(fs::remove_file(filler));
    master.backend.destroy(other, &flocker_replicate::Destroy::Everything).expect("destroy");
    fs::write(live.join("a"), noise(4, 1 << 20)).expect("there is room again");
    master.take(3).expect("and snapshots go on");
    master.send_to(&replica);
    let copy = replica.backend.promote(V).expect("promote");
    assert!(fs::read(copy.join("a")).expect("read") == noise(4, 1 << 20));
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_copy_is_read_only_and_mounted_nowhere_unless_it_is_promoted() {
    const CLOSED: [&str; 2] = ["on", "no"];
    const OPEN: [&str; 2] = ["off", "yes"];
    // Whether the dataset that holds this snapshot is read-only, and whether it is mounted.
    let state = |node: &Node<'_>, number: u8| {
        let snapshot = node.snapshot(number);
        let dataset = snapshot.split_once('@').expect("a snapshot").0;
        ["readonly", "mounted"].map(|property| {
            run("zfs", &["get", "-H", "-o", "value", property, dataset]).trim().to_owned()
        })
    };
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    // A full copy, and then what changed.
    for number in 1..=2 {
        fs::write(live.join("a"), noise(number.into(), 10_000)).expect("write");
        master.take(number).expect("snapshot");
        master.send_to(&replica);
        assert_eq!(state(&replica, number), CLOSED, "after stream {number}");
    }
    assert_eq!(state(&master, 2), OPEN);
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(9));
    let keep = Keep { name: "tail".into(), epoch, now, guid: [9; 16] };
    master.backend.demote(V, &keep).expect("demote");
    assert_eq!(state(&master, 2), CLOSED, "after its demotion");
    assert!(!live.join("a").exists(), "nothing of it is left where services look");
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(state(&replica, 2), OPEN, "after its promotion");
    fs::write(copy.join("a"), "it can be written to").expect("write");
}

/// Makes a replica's dataset writable, mounts it and writes to it, as a person would. Answers where.
fn write_by_hand(replica: &Node<'_>, snapshot: u8, stays: bool) -> PathBuf {
    let dataset = replica.snapshot(snapshot).split_once('@').expect("a snapshot").0.to_owned();
    let at = replica.pool.folder.path().join("by-hand");
    run("zfs", &["set", "readonly=off", &dataset]);
    run("zfs", &["set", &format!("mountpoint={}", at.display()), &dataset]);
    if run("zfs", &["get", "-H", "-o", "value", "mounted", &dataset]).trim() == "no" {
        run("zfs", &["mount", &dataset]);
    }
    assert_eq!(fs::read_to_string(at.join("a")).expect("read"), "the true one");
    fs::write(at.join("a"), "by hand only").expect("write");
    if !stays {
        run("zfs", &["unmount", &dataset]);
    }
    at
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn what_someone_wrote_to_a_replica_is_kept_apart_and_replaced() {
    for (goes_on, stays_mounted) in [(true, false), (false, false), (false, true)] {
        let case = format!("{goes_on} {stays_mounted}");
        let pool = Pool::new(512);
        let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
        fs::write(live.join("a"), "the true one").expect("write");
        master.take(1).expect("snapshot");
        master.send_to(&replica);
        write_by_hand(&replica, 1, stays_mounted);
        if goes_on {
            fs::write(live.join("a"), "the next one").expect("write");
            master.take(2).expect("snapshot");
            let (header, bytes) = master.stream(replica.newest());
            replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect_err("in the way");
            master.send_to(&replica);
        }
        let copy = replica.backend.promote(V).expect("promote");
        let told = |folder: &PathBuf| fs::read_to_string(folder.join("a")).expect("read");
        assert_eq!(told(&copy), told(&live), "{case}");
        let line = |node: &Node<'_>| node.backend.list(V).expect("list");
        assert_eq!(line(&replica), line(&master), "{case}: the main line knows nothing of it");
        let branches = replica.backend.branches(V).expect("branches");
        let [branch] = &branches[..] else { panic!("{case}: {branches:?}") };
        assert!(branch.name.starts_with("by-hand-"), "{}", branch.name);
        let out = pool.folder.path().join("out");
        replica.backend.export(V, branch.snapshots[0].guid, &out).expect("export");
        assert_eq!(told(&out), "by hand only", "{case}");
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn the_common_base_is_not_destroyed_by_hand_and_others_are_done_without() {
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    for number in 1..=4 {
        fs::write(live.join("a"), noise(number.into(), 10_000)).expect("write");
        master.take(number).expect("snapshot");
        master.send_to(&replica);
    }
    let destroy = |name: &str| Command::new("zfs").args(["destroy", name]).output().expect("zfs");
    for node in [&master, &replica] {
        let refused = destroy(&node.snapshot(3));
        assert!(!refused.status.success(), "the base of the last stream is held");
        assert!(destroy(&node.snapshot(4)).status.success(), "the newest is not");
    }
    // Both lost their newest. What the backends knew may be wrong now, and they notice.
    let (master, replica) = (master.reopen(), replica.reopen());
    assert_eq!((master.newest(), replica.newest()), (Some([3; 16]), Some([3; 16])));
    fs::write(live.join("a"), "on").expect("write");
    let next = master.take(5).expect("snapshot");
    assert_eq!(next.parent, Some([3; 16]));
    let sent = master.send_to(&replica);
    assert!(sent < 100_000, "no full copy: {sent} bytes");
    // Holds go with what they lie on.
    let gone = master.backend.prune(V, &Retention::newest(1)).expect("prune");
    assert!(gone >= 2, "{gone}");
    for node in [master, replica] {
        node.backend.destroy(V, &flocker_replicate::Destroy::Everything).expect("destroy");
    }
}

/// A master with three snapshots, and a replica with the first two.
fn one_behind(pool: &Pool) -> (Node<'_>, Node<'_>) {
    let ((master, live), replica) = (Node::master(pool, "m"), Node::new(pool, "r"));
    for number in 1..=3 {
        fs::write(live.join("a"), format!("state {number}")).expect("write");
        master.take(number).expect("snapshot");
        if number < 3 {
            master.send_to(&replica);
        }
    }
    (master, replica)
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_running_replica_goes_on_after_its_base_was_destroyed_by_hand() {
    let pool = Pool::new(512);
    let (master, replica) = one_behind(&pool);
    run("zfs", &["destroy", &replica.snapshot(2)]);
    let (header, bytes) = master.stream(Some([2; 16]));
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect_err("its base is gone");
    assert_eq!(replica.newest(), Some([1; 16]), "it has noticed");
    master.send_to(&replica);
    assert!(replica.backend.branches(V).expect("branches").is_empty());
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "state 3");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_running_master_goes_on_after_its_base_was_destroyed_by_hand() {
    let pool = Pool::new(512);
    let (master, replica) = one_behind(&pool);
    let header = master.backend.plan(V, Some([2; 16]), [3; 16]).expect("plan");
    run("zfs", &["destroy", &master.snapshot(2)]);
    master.backend.send(&header, 0, &mut io::sink()).expect_err("its base is gone");
    let line: Vec<Guid> =
        master.backend.list(V).expect("list").iter().map(|info| info.guid).collect();
    assert_eq!(line, [[1; 16], [3; 16]], "it has noticed");
    // The next session builds on the newest that both still have.
    let (header, bytes) = master.stream(Some([1; 16]));
    assert_eq!(header.base, Some([1; 16]), "no full copy");
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    assert!(replica.backend.branches(V).expect("branches").is_empty(), "it is one line still");
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "state 3");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_running_master_goes_on_after_its_newest_snapshot_was_destroyed_by_hand() {
    let pool = Pool::new(512);
    let (master, replica) = one_behind(&pool);
    run("zfs", &["destroy", &master.snapshot(3)]);
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(4));
    let failed = master.backend.snapshot(V, epoch, now, [4; 16], &Still);
    failed.expect_err("what it would go on from is gone");
    master.take(5).expect("the next one is taken");
    let line = master.backend.list(V).expect("list");
    assert_eq!(line.iter().map(|info| info.guid[0]).collect::<Vec<_>>(), [1, 2, 5]);
    master.send_to(&replica);
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "state 3");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_replica_that_someone_took_away_comes_anew() {
    let pool = Pool::new(512);
    let ((master, live), replica) = (Node::master(&pool, "m"), Node::new(&pool, "r"));
    fs::write(live.join("a"), "first").expect("write");
    master.take(1).expect("snapshot");
    master.send_to(&replica);
    let base = replica.newest();
    run("zfs", &["rename", &format!("{}/r/{V}", pool.name), &format!("{}/away", pool.name)]);
    fs::write(live.join("a"), "second").expect("write");
    master.take(2).expect("snapshot");
    let (header, bytes) = master.stream(base);
    replica.backend.receive(&header, 0, &mut bytes.as_slice()).expect_err("its base is away");
    assert!(matches!(replica.backend.list(V), Err(BackendError::NoVolume(_))));
    master.send_to(&replica);
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "second");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn one_question_tells_which_volumes_may_have_changed() {
    let pool = Pool::new(512);
    let node = Node::new(&pool, "m");
    let ids: Vec<VolumeId> = (1..=4).map(|n| VolumeId::from_bytes([n; 16])).collect();
    let made = |id: &VolumeId| {
        node.backend.create(*id).expect("create");
        node.backend.promote(*id).expect("promote")
    };
    let live: Vec<PathBuf> = ids.iter().map(made).collect();
    let take = |number: u8, id: VolumeId| {
        let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(number.into()));
        node.backend.snapshot(id, epoch, now, [number; 16], &Still).expect("snapshot")
    };
    for id in &ids {
        take(1, *id).expect("the first is always taken");
    }
    let changed = || node.backend.changed(&ids).expect("changed");
    if is_modern() {
        assert!(changed().is_empty(), "{:?}", changed());
    }
    fs::write(live[3].join("a"), "x").expect("write");
    assert!(changed().contains(&ids[3]));
    // ZFS's account begins anew with a snapshot that a person takes, and ours must not.
    let root = format!("{}/m/{}", pool.name, ids[3]);
    run("zfs", &["snapshot", "-r", &format!("{root}@by-hand")]);
    assert!(changed().contains(&ids[3]));
    take(2, ids[3]).expect("it changed");
    if is_modern() {
        assert!(changed().is_empty(), "{:?}", changed());
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_limit_stops_its_volume_and_no_other() {
    let pool = Pool::new(512);
    let (node, live) = Node::master(&pool, "m");
    let other = VolumeId::from_bytes([8; 16]);
    node.backend.create(other).expect("create");
    let free = node.backend.promote(other).expect("promote");
    node.backend.limit(V, Some(20 << 20)).expect("limit");
    fs::write(live.join("a"), noise(1, 10 << 20)).expect("within the limit");
    run("sync", &[]);
    assert!(fs::write(live.join("b"), noise(2, 60 << 20)).is_err(), "beyond the limit");
    fs::write(free.join("b"), noise(2, 60 << 20)).expect("the other has room");
    node.take(1).expect("snapshots go on");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_pool_that_lost_a_disk_says_so() {
    let pool = Pool::on(&["one", "two"], 128);
    let node = Node::new(&pool, "m");
    assert_eq!(node.backend.trouble().expect("trouble"), None);
    let disk = pool.folder.path().join("two");
    run("zpool", &["offline", &pool.name, disk.to_str().expect("text")]);
    let trouble = node.backend.trouble().expect("trouble").expect("it is degraded");
    assert!(trouble.contains(&format!("{} is DEGRADED", pool.name)), "{trouble}");
    if cfg!(feature = "libzfs") && is_modern() {
        let loaded = fs::read_to_string("/proc/self/maps").expect("maps");
        assert!(loaded.contains("libzfs.so"), "the machine's library was asked");
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn a_pool_that_is_away_for_a_while_is_no_empty_node() {
    let pool = Pool::new(512);
    let (node, live) = Node::master(&pool, "m");
    fs::write(live.join("a"), "first").expect("write");
    node.take(1).expect("snapshot");
    node.backend.probe().expect("it is well");
    run("zpool", &["export", &pool.name]);
    let other = VolumeId::from_bytes([8; 16]);
    for said in [
        node.backend.probe(),
        node.backend.exists(V).map(drop),
        node.backend.volumes().map(drop),
        node.backend.create(other),
        node.backend.promote(V).map(drop),
    ] {
        assert!(matches!(said, Err(BackendError::Io { .. })), "{said:?}");
    }
    run("zpool", &["import", "-d", pool.folder.path().to_str().expect("text"), &pool.name]);
    node.backend.probe().expect("it is well again");
    assert!(!node.backend.exists(other).expect("exists"));
    let live = node.backend.promote(V).expect("it is writable still");
    assert_eq!(fs::read_to_string(live.join("a")).expect("read"), "first");
    fs::write(live.join("a"), "second").expect("write");
    assert_eq!(node.take(2).expect("snapshot").parent, Some([1; 16]));
}

/// Has a node's pool away, or read-only, while this is attempted. It has to fail and to say why.
fn is_refused(
    node: &Node<'_>,
    read_only: bool,
    attempt: impl FnOnce() -> Result<(), BackendError>,
) {
    let (name, folder) = (node.pool.name.as_str(), node.pool.folder.path().to_str().expect("text"));
    node.backend.probe().expect("it is well");
    run("zpool", &["export", name]);
    if read_only {
        run("zpool", &["import", "-o", "readonly=on", "-d", folder, name]);
    }
    let why = if read_only { "read-only" } else { name };
    for said in [attempt(), node.backend.probe()] {
        let error = said.expect_err("nothing can be written");
        assert!(matches!(error, BackendError::Io { .. }), "{error}");
        assert!(error.to_string().to_lowercase().contains(why), "{error}");
    }
    if read_only {
        run("zpool", &["export", name]);
    }
    run("zpool", &["import", "-d", folder, name]);
    node.backend.probe().expect("it is well again");
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn both_sides_go_on_after_their_pools_were_away_or_read_only() {
    // The older ZFS imports no pool read-only.
    let causes: &[bool] = if is_modern() { &[false, true] } else { &[false] };
    for &read_only in causes {
        let (one, other) = (Pool::new(128), Pool::new(128));
        let ((master, live), replica) = (Node::master(&one, "m"), Node::new(&other, "r"));
        fs::write(live.join("a"), "first").expect("write");
        master.take(1).expect("snapshot");
        master.send_to(&replica);
        fs::write(live.join("a"), "second").expect("write");

        let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(2));
        let take = || master.backend.snapshot(V, epoch, now, [2; 16], &Still).map(drop);
        is_refused(&master, read_only, take);
        assert!(master.backend.changed(&[V]).expect("changed").contains(&V), "it is still due");
        assert_eq!(master.take(3).expect("snapshots go on").parent, Some([1; 16]));

        let (header, bytes) = master.stream(Some([1; 16]));
        let receive = || replica.backend.receive(&header, 0, &mut bytes.as_slice()).map(drop);
        is_refused(&replica, read_only, receive);
        assert_eq!(replica.newest(), Some([1; 16]), "what was acknowledged stands");
        master.send_to(&replica);

        let line = |node: &Node<'_>| node.backend.list(V).expect("list");
        assert_eq!(line(&replica), line(&master));
        assert!(replica.backend.branches(V).expect("branches").is_empty());
        let copy = replica.backend.promote(V).expect("promote");
        assert_eq!(fs::read_to_string(copy.join("a")).expect("read"), "second");
        let out = other.folder.path().join("out");
        replica.backend.export(V, [1; 16], &out).expect("export");
        assert_eq!(fs::read_to_string(out.join("a")).expect("read"), "first");
    }
}

#[test]
#[ignore = "run by user_space_zfs, as a process"]
fn concurrent_callers_after_a_reboot_mount_the_volume_once() {
    let pool = Pool::new(512);
    let (master, live) = Node::master(&pool, "m");
    fs::write(live.join("a"), "the data").expect("write");
    master.take(1).expect("snapshot");
    let dataset = master.snapshot(1).split_once('@').expect("a snapshot").0.to_owned();
    // Setting the mount point again would unmount the volume under the first caller's service.
    let settings = || run("zpool", &["history", &pool.name]).matches("mountpoint=/").count();
    run("zfs", &["unmount", &dataset]);
    let before = settings();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let path = master.backend.live(V).expect("mounts").expect("is writable");
                assert_eq!(fs::read_to_string(path.join("a")).expect("read"), "the data");
            });
        }
    });
    assert_eq!(settings() - before, 1);
}
