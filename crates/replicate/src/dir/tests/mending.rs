//! What a disk spoils: found by reading, mended from another copy, and never from a wrong one.

use super::*;

fn check(of: &Fresh) -> Result<Sound> {
    of.backend.check(V, of.newest().expect("a snapshot"), &mut |_| Ok(()))
}

/// Mends from another backend, and answers how many pieces came.
fn mend(bad: &Fresh, good: &Fresh) -> Result<Option<u64>> {
    let snapshot = bad.newest().expect("a snapshot");
    bad.backend.mend(V, snapshot, &|| good.backend.open(V, snapshot), &mut |_| Ok(()))
}

/// Flips a byte of each of these files, as a disk would: no time tells of it.
fn flip(files: impl IntoIterator<Item = PathBuf>, at: u64) {
    for path in files {
        let file = File::options().read(true).write(true).open(&path).expect("opens");
        let time = file.metadata().and_then(|found| found.modified()).expect("a time");
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("reads");
        file.write_all_at(&[byte[0] ^ 1], at).expect("writes");
        file.set_modified(time).expect("its time is put back");
    }
}

fn packs(of: &Fresh) -> Vec<PathBuf> {
    let folder = of.backend.path(V).join("packs");
    fs::read_dir(folder).expect("list").map(|entry| entry.expect("entry").path()).collect()
}

/// Two backends with the same snapshot.
fn pair() -> (Fresh, Fresh) {
    let (master, live) = Fresh::master();
    fs::create_dir(live.join("data")).expect("folder");
    fs::write(live.join("data/large"), noise(1, 3 << 20)).expect("write");
    fs::write(live.join("data/small"), "small").expect("write");
    fs::hard_link(live.join("data/large"), live.join("data/linked")).expect("link");
    master.take(1).expect("first");
    let replica = fresh();
    master.replicate(&replica);
    (master, replica)
}

#[test]
fn sound_copies_have_one_print_and_others_another() {
    let (master, replica) = pair();
    let print = check(&master).expect("sound");
    assert_eq!(check(&replica).expect("sound"), print);
    let live = master.backend.live(V).expect("live").expect("writable");
    fs::write(live.join("data/small"), "SMALL").expect("write");
    master.take(2).expect("second");
    assert_ne!(check(&master).expect("sound").print, print.print);
    let stopped = master.backend.check(V, [2; 16], &mut |_| Err(io::ErrorKind::Other.into()));
    assert!(stopped.is_err_and(|error| !error.is_damage()), "the pace ends it");
}

#[test]
fn a_spoilt_chunk_is_found_and_comes_from_the_other_copy_for_good() {
    let (master, replica) = pair();
    flip(packs(&replica), 1_500_000);
    let damage = check(&replica).expect_err("damaged");
    assert!(damage.is_damage(), "{damage}");
    assert_eq!(mend(&replica, &master).expect("mends"), Some(1));
    assert_eq!(check(&replica).expect("sound"), check(&master).expect("sound"));
    let replica = replica.reopen();
    assert_eq!(check(&replica).expect("after a restart too"), check(&master).expect("sound"));
    replica.backend.promote(V).expect("it can be led");
}

#[test]
fn what_another_copy_has_instead_is_not_taken() {
    let (_master, replica) = pair();
    flip(packs(&replica), 1_500_000);
    let (other, live) = Fresh::master();
    fs::create_dir(live.join("data")).expect("folder");
    fs::write(live.join("data/large"), noise(2, 3 << 20)).expect("write");
    other.take(1).expect("first");
    let refused = mend(&replica, &other).expect_err("its content is another");
    assert!(refused.to_string().contains("another node does not match"), "{refused}");
    assert!(check(&replica).is_err());
}

#[test]
fn an_index_that_only_a_restart_would_miss_is_written_anew() {
    let (master, replica) = pair();
    for path in packs(&replica) {
        let len = fs::metadata(&path).expect("there").len();
        flip([path], len - 60);
    }
    assert!(check(&replica).expect_err("damaged").is_damage());
    assert_eq!(mend(&replica, &master).expect("mends"), Some(0));
    check(&replica.reopen()).expect("it opens again, and is sound");
}

#[test]
fn a_replicas_live_folder_is_mended_from_its_chunks_and_a_masters_is_left_alone() {
    let (master, replica) = pair();
    let live = replica.backend.path(V).join("live");
    let time = || fs::metadata(live.join("data")).expect("there").modified().expect("a time");
    let before = time();
    flip([live.join("data/large")], 2_000_000);
    fs::remove_file(live.join("data/small")).expect("removed");
    assert_eq!(check(&replica).expect("its snapshot is sound").mended, 2);
    assert_eq!(check(&replica).expect("sound").mended, 0);
    assert_eq!(time(), before, "the folder has its time back");
    let inode = |name: &str| fs::metadata(live.join(name)).expect("there").ino();
    assert_eq!(inode("data/large"), inode("data/linked"), "its other name leads to it still");

    fs::write(live.join("data/small"), "by hand").expect("write");
    flip([live.join("data/large")], 1_000_000);
    check(&replica).expect("its snapshot is sound");
    assert!(
        fs::read(live.join("data/large")).expect("read") == noise(1, 3 << 20),
        "spoilt by the disk"
    );
    assert_eq!(fs::read(live.join("data/small")).expect("read"), b"small");
    let branch = replica.backend.branches(V).expect("branches").remove(0);
    let kept = replica.backend.open(V, branch.snapshots[0].guid).expect("open");
    let mut bytes = Vec::new();
    kept.read(b"data/small", 0, &mut bytes).expect("read");
    assert_eq!(bytes, b"by hand", "what a person wrote is kept");

    let live = master.backend.live(V).expect("live").expect("writable");
    fs::write(live.join("data/small"), "written by its service").expect("write");
    assert_eq!(check(&master).expect("sound").mended, 0);
    assert_eq!(fs::read(live.join("data/small")).expect("read"), b"written by its service");
}

#[test]
fn what_memory_still_has_does_not_hide_what_the_disk_has_lost() {
    let disk = Disk::new(256);
    let backend = DirBackend::open(disk.path().join("dir")).expect("opens");
    let (master, _) = pair();
    let (header, bytes) = master.stream(None);
    backend.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
    backend.settle(V).expect("settle");
    let check = || backend.check(V, [1; 16], &mut |_| Ok(()));
    assert_eq!(check().expect("sound").mended, 0);
    disk.spoil(&backend.path(V).join("live/data/large"), 1_000_000);
    assert_eq!(check().expect("its snapshot is sound").mended, 1);
    let packs = fs::read_dir(backend.path(V).join("packs")).expect("list");
    for pack in packs {
        disk.spoil(&pack.expect("entry").path(), 1_000_000);
    }
    assert!(check().expect_err("damaged").is_damage());
}

/// Counts what is written while the service stands still.
#[derive(Debug)]
struct Slow(PathBuf);

impl Quiesce for Slow {
    fn freeze(&self) -> bool {
        true
    }

    fn thaw(&self) {
        // Only what was shared before this is in the snapshot.
        fs::write(&self.0, noise(9, 3 << 20)).expect("write");
    }
}

#[test]
fn of_many_large_files_a_few_are_shared_and_all_are_kept() {
    let disk = Disk::new(256);
    let backend = DirBackend::open(disk.path().join("dir")).expect("opens");
    backend.create(V).expect("create");
    let live = backend.promote(V).expect("promote");
    let many = capture::MAX_LEFT + 3;
    for number in 0..many {
        fs::write(live.join(number.to_string()), noise(1, 1 << 20)).expect("write");
    }
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(1));
    let taken = backend.snapshot(V, epoch, now, [1; 16], &Still).expect("taken").expect("changed");
    assert_eq!((taken.files, taken.bytes), (many as u64 + 1, (many as u64) << 20));
    backend.check(V, [1; 16], &mut |_| Ok(())).expect("sound");
}

#[test]
fn large_files_are_shared_while_the_service_stands_still_where_that_can_be_done() {
    let disk = Disk::new(256);
    let backend = DirBackend::open(disk.path().join("dir")).expect("opens");
    backend.create(V).expect("create");
    let live = backend.promote(V).expect("promote");
    let file = live.join("large");
    fs::write(&file, noise(1, 3 << 20)).expect("write");
    fs::hard_link(&file, live.join("linked")).expect("link");
    fs::write(live.join("small"), "small").expect("write");
    let slow = Slow(file);
    let (epoch, now) = (Epoch::new(0, 1), WallTime::from_millis(1));
    let taken = backend.snapshot(V, epoch, now, [1; 16], &slow).expect("taken").expect("changed");
    assert_eq!((taken.files, taken.bytes), (4, (3 << 20) + 5));
    let out = disk.path().join("out");
    backend.export(V, [1; 16], &out).expect("export");
    assert!(fs::read(out.join("linked")).expect("read") == noise(1, 3 << 20), "as it was then");
    let next = backend.snapshot(V, epoch, now, [2; 16], &Still).expect("taken");
    assert!(next.is_some(), "what came after is new");
    backend.export(V, [2; 16], &disk.path().join("next")).expect("export");
    assert!(fs::read(disk.path().join("next/large")).expect("read") == noise(9, 3 << 20));
    let left = fs::read_dir(backend.path(V)).expect("list").count();
    assert_eq!(left, 5, "state, packs, live, incoming and mark: nothing else is left");
}

/// Spoils the page of a snapshot's tree that its files are in.
fn spoil_tree(of: &Fresh, snapshot: Guid) {
    let volume = of.backend.volume(V).expect("volume");
    let work = volume.work();
    let page = volume.manifest(&mut work.store.reader(), &snapshot).expect("a tree").pages[0];
    let place = work.store.place(&page).expect("it is held");
    flip([work.store.pack_path(place.pack)], place.slot.offset + 5);
}

#[test]
fn room_is_given_back_although_a_part_of_an_old_snapshot_is_damaged() {
    let (master, live) = Fresh::master();
    fs::write(live.join("kept"), noise(0, 50_000)).expect("write");
    for number in 1..=5 {
        fs::write(live.join("file"), noise(number.into(), 500_000)).expect("write");
        master.take(number).expect("taken");
    }
    let prune = |of: &Fresh, newest| of.backend.prune(V, &Retention::newest(newest));
    let stored = |of: &Fresh| of.backend.usage(V).expect("usage").stored_bytes;
    assert_eq!(master.backend.trouble().expect("trouble"), None);
    spoil_tree(&master, [3; 16]);
    assert_eq!(prune(&master, 4).expect("prunes"), 1);
    assert!(stored(&master) < 1_700_000, "the first went, and what only the third had");
    let trouble = master.backend.trouble().expect("trouble").expect("someone has to look");
    assert!(trouble.contains("snapshots 1/3 "), "{trouble}");
    for sound in [2, 4, 5] {
        master.backend.check(V, [sound; 16], &mut |_| Ok(())).expect("sound");
    }
    // Of the newest its master knows all that the next one takes over.
    spoil_tree(&master, [5; 16]);
    assert_eq!(prune(&master, 2).expect("prunes"), 2);
    fs::write(live.join("file"), "x").expect("write");
    master.take(6).expect("taken");
    master.backend.check(V, [6; 16], &mut |_| Ok(())).expect("sound");
    // Whoever does not must not give up what it needs.
    spoil_tree(&master, [6; 16]);
    let master = master.reopen();
    let before = stored(&master);
    assert!(prune(&master, 1).expect_err("damaged").is_damage());
    assert_eq!(stored(&master), before);
}

#[test]
fn a_clone_keeps_no_room_but_that_of_its_snapshot() {
    let (master, live) = Fresh::master();
    fs::write(live.join("file"), noise(1, 1_000_000)).expect("write");
    master.take(1).expect("first");
    fs::write(live.join("file"), noise(2, 100_000)).expect("write");
    master.take(2).expect("second");
    let clone = VolumeId::from_bytes([8; 16]);
    master.backend.clone_volume(V, [2; 16], clone, WallTime::default(), [9; 16]).expect("clone");
    assert!(master.backend.usage(clone).expect("usage").stored_bytes < 200_000);
    master.backend.check(clone, [9; 16], &mut |_| Ok(())).expect("sound");
    master.backend.check(V, [1; 16], &mut |_| Ok(())).expect("its source is as it was");
}

#[test]
fn a_large_file_that_was_changed_on_a_replica_is_kept_where_files_can_be_shared() {
    let (master, live) = Fresh::master();
    fs::write(live.join("large"), noise(1, 2 << 20)).expect("write");
    master.take(1).expect("first");
    let disk = Disk::new(256);
    let replica = DirBackend::open(disk.path().join("dir")).expect("opens");
    replica.create(V).expect("create");
    let (header, bytes) = master.stream(None);
    replica.receive(&header, 0, &mut bytes.as_slice()).expect("received");
    fs::write(replica.path(V).join("live/large"), noise(2, 3 << 20)).expect("by hand");
    let live = replica.promote(V).expect("promote");
    assert!(fs::read(live.join("large")).expect("read") == noise(1, 2 << 20), "the true one");
    let branches = replica.branches(V).expect("branches");
    assert_eq!(branches.len(), 1, "what was written by hand");
}
