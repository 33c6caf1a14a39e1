//! What files have besides their content, and what is no file: kept as far as the agent may.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, makedev, mknodat, setxattr};

use super::*;
use crate::fs::xattr::{self, Attribute};

/// Writes a byte through a shared mapping, as databases of one file do. The mapping stays.
#[expect(unsafe_code, reason = "a mapping is what this is about")]
fn map(file: &File) -> impl FnMut(u8) {
    use rustix::mm::{MapFlags, ProtFlags, mmap};
    let flags = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses the place, and the mapping outlives the test.
    let page = unsafe { mmap(std::ptr::null_mut(), 4096, flags, MapFlags::SHARED, file, 0) };
    let page = page.expect("maps").cast::<u8>();
    // SAFETY: the page is mapped for writing, and the file is as long.
    move |byte| unsafe { page.write_volatile(byte) }
}

#[test]
fn what_is_written_through_a_mapping_is_seen() {
    let disk = Disk::new(256);
    let backend = DirBackend::open(disk.path().join("x")).expect("opens");
    backend.create(V).expect("create");
    let live = backend.promote(V).expect("promote");
    let take = |number: u8| {
        let now = WallTime::from_millis(u64::from(number));
        let taken = backend.snapshot(V, Epoch::new(0, 1), now, [number; 16], &Still);
        let volume = backend.volume(V).expect("volume");
        for cached in volume.work().cache.iter_mut().flatten() {
            cached.settled = true;
        }
        taken.expect("snapshot")
    };
    let file = File::options().read(true).write(true).create_new(true).open(live.join("mapped"));
    let file = file.expect("create");
    file.write_all_at(&[0; 4096], 0).expect("write");
    let mut write = map(&file);
    for number in 1..=5 {
        write(number);
        assert!(take(number).is_some(), "{number}");
    }
    assert!(take(9).is_none(), "nothing was written");
    let out = disk.path().join("out");
    backend.export(V, [5; 16], &out).expect("export");
    assert_eq!(fs::read(out.join("mapped")).expect("read")[0], 5);
}

#[test]
fn a_removed_volume_goes_with_folders_that_nobody_may_write_to() {
    let folder = tempfile::tempdir().expect("folder");
    let locked = folder.path().join("gone/a/b");
    fs::create_dir_all(&locked).expect("folders");
    fs::write(locked.join("file"), "x").expect("write");
    for path in [&locked, locked.parent().expect("a parent")] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o555)).expect("mode");
    }
    open_up(&folder.path().join("gone")).expect("opens up");
    assert_eq!(fs::metadata(&locked).expect("there").permissions().mode() & 0o777, 0o700);
    remove_tree(&folder.path().join("gone")).expect("removes");
    assert!(!folder.path().join("gone").exists());
}

/// An access control list as the kernel stores it: user 1234 may read.
pub(crate) fn list_for_a_user() -> Vec<u8> {
    const NOBODY: u32 = u32::MAX;
    let mut list = 2_u32.to_le_bytes().to_vec();
    for (tag, may, id) in
        [(1_u16, 6_u16, NOBODY), (2, 4, 1234), (4, 0, NOBODY), (16, 4, NOBODY), (32, 0, NOBODY)]
    {
        list.extend(tag.to_le_bytes());
        list.extend(may.to_le_bytes());
        list.extend(id.to_le_bytes());
    }
    list
}

pub(crate) fn attributes(path: &Path) -> Vec<Attribute> {
    xattr::read(File::open(path).expect("open")).expect("read")
}

pub(crate) fn set(path: &Path, name: &str, value: &[u8]) {
    setxattr(path, name, value, XattrFlags::empty())
        .expect("the temporary folder's file system keeps extended attributes and lists");
}

#[test]
fn attributes_and_access_control_lists_follow() {
    let (master, live) = Fresh::master();
    let replica = fresh();
    fs::create_dir(live.join("folder")).expect("folder");
    fs::write(live.join("folder/file"), "x").expect("write");
    set(&live.join("folder/file"), "user.first", b"1");
    set(&live.join("folder/file"), "user.second", &[0, 255]);
    set(&live.join("folder/file"), "system.posix_acl_access", &list_for_a_user());
    set(&live.join("folder"), "system.posix_acl_default", &list_for_a_user());
    set(&live.join("folder"), "user.of-a-folder", b"");
    master.take(1).expect("first");
    master.replicate(&replica);
    let copy = replica.folder.path().join("volumes").join(V.to_string()).join("live");
    let same = || {
        for path in ["", "folder", "folder/file", "folder/plain"] {
            let (ours, theirs) = (live.join(path), copy.join(path));
            if ours.exists() {
                assert_eq!(attributes(&ours), attributes(&theirs), "{path}");
            }
        }
        trees::assert_same(&live, &copy);
    };
    assert_eq!(attributes(&live.join("folder/file")).len(), 3);
    same();
    // Attributes alone change, and a file comes that would inherit the folder's default.
    set(&live.join("folder/file"), "user.first", b"2");
    rustix::fs::removexattr(live.join("folder/file"), "user.second").expect("remove");
    fs::write(live.join("plain"), "y").expect("write");
    fs::rename(live.join("plain"), live.join("folder/plain")).expect("rename");
    master.take(2).expect("second");
    master.replicate(&replica);
    same();
    let tree = replica.backend.open(V, [2; 16]).expect("opens");
    let told = tree.attributes(b"folder/file").expect("attributes");
    assert!(told.contains(&(b"user.first".to_vec(), b"2".to_vec())), "{told:?}");
}

#[test]
fn names_that_are_no_text_fifos_and_devices_follow_and_sockets_do_not() {
    assert!(rustix::process::geteuid().is_root(), "run this test as root: it makes a device");
    let (master, live) = Fresh::master();
    let replica = fresh();
    let odd = std::ffi::OsStr::from_bytes(b"\xff\xfe\n\x01 odd");
    fs::write(live.join(odd), "x").expect("write");
    let read_write = Mode::RUSR | Mode::WUSR;
    mknodat(CWD, live.join("pipe"), FileType::Fifo, read_write, 0).expect("fifo");
    mknodat(CWD, live.join("null"), FileType::CharacterDevice, read_write, makedev(1, 3))
        .expect("a device");
    let _listener = std::os::unix::net::UnixListener::bind(live.join("socket")).expect("socket");
    master.take(1).expect("first");
    master.replicate(&replica);
    let copy = replica.backend.promote(V).expect("promote");
    assert_eq!(fs::read(copy.join(odd)).expect("read"), b"x");
    assert!(fs::symlink_metadata(copy.join("pipe")).expect("stat").file_type().is_fifo());
    let device = fs::symlink_metadata(copy.join("null")).expect("stat");
    assert!(device.file_type().is_char_device());
    assert_eq!((device.rdev(), device.mode() & 0o777), (makedev(1, 3), 0o600));
    assert!(!copy.join("socket").exists());
    assert!(replica.take(2).is_none(), "a promoted copy has nothing new to say");
}

#[test]
fn a_stream_goes_on_from_every_single_byte() {
    struct One<'a>(Option<&'a u8>);
    impl Read for One<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let byte = self.0.take().ok_or(io::ErrorKind::ConnectionReset)?;
            buffer[0] = *byte;
            Ok(1)
        }
    }
    let (master, live) = Fresh::master();
    let replica = fresh();
    fs::write(live.join("a"), "some content").expect("write");
    master.take(1).expect("first");
    let (header, bytes) = master.stream(None);
    for (at, byte) in bytes.iter().enumerate() {
        assert_eq!(replica.backend.received(&header).expect("received"), at as u64);
        let cut = replica.backend.receive(&header, at as u64, &mut One(Some(byte)));
        assert!(matches!(cut, Err(BackendError::Cut { .. })), "byte {at}: {cut:?}");
        assert_eq!(replica.newest(), None, "byte {at} shows nothing");
    }
    let all = bytes.len() as u64;
    replica.backend.receive(&header, all, &mut io::empty()).expect("it is whole");
    let copy = replica.backend.promote(V).expect("promote");
    trees::assert_same(&live, &copy);
}

#[test]
fn special_files_keep_their_links_and_attributes_once_the_format_allows() {
    let (master, live) = Fresh::master();
    let replica = fresh();
    let copy = replica.folder.path().join("volumes").join(V.to_string()).join("live");
    let describe = |top: &Path, name: &str| {
        let folder = File::open(top).expect("open").into();
        let links = fs::symlink_metadata(top.join(name)).expect("stat").nlink();
        (links, xattr::read_at(&folder, name.as_bytes()).expect("attributes"))
    };
    let assert_replicated = |number, names: &[&str]| {
        master.take(number).expect("a change");
        master.replicate(&replica);
        for name in names {
            assert_eq!(describe(&copy, name), describe(&live, name), "{name} in {number}");
        }
    };
    mknodat(CWD, live.join("fifo"), FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("fifo");
    set(&live.join("fifo"), "system.posix_acl_access", &list_for_a_user());
    symlink("nowhere", live.join("link")).expect("symlink");
    for (first, further) in [("fifo", "fifo2"), ("fifo", "fifo3"), ("link", "link2")] {
        fs::hard_link(live.join(first), live.join(further)).expect("link");
    }
    assert_replicated(1, &[]);
    assert_eq!(describe(&copy, "fifo"), (1, Vec::new()), "release 0.1 accepts nothing else");
    master.calm();
    master.backend.enable_current_format();
    assert_replicated(2, &["fifo", "fifo2", "fifo3", "link", "link2"]);
    fs::remove_file(live.join("fifo")).expect("remove");
    fs::hard_link(live.join("link"), live.join("a-link")).expect("link");
    assert_replicated(3, &["fifo2", "fifo3", "a-link", "link", "link2"]);
    replica.backend.enable_current_format();
    replica.backend.promote(V).expect("promote");
    assert!(replica.take(4).is_none(), "a promoted replica has no changes");
}

#[test]
fn locked_files_keep_a_volume_neither_from_coming_back_nor_from_being_destroyed() {
    use rustix::fs::IFlags;
    let disk = Disk::new(256);
    let backend = DirBackend::open(disk.path().join("x")).expect("opens");
    backend.create(V).expect("create");
    let live = backend.promote(V).expect("promote");
    let lock = || {
        for (path, flag) in [("logs/log", IFlags::APPEND), ("logs", IFlags::IMMUTABLE)] {
            let file = File::open(live.join(path)).expect("open");
            crate::fs::flags::set(file, flag, flag).expect("chattr");
        }
    };
    let copy = |from: &dyn Backend, to: &dyn Backend, base, number| {
        let (header, mut bytes) = (from.plan(V, base, [number; 16]).expect("plan"), Vec::new());
        from.send(&header, 0, &mut bytes).expect("send");
        to.receive(&header, 0, &mut bytes.as_slice()).expect("receive");
        to.promote(V).expect("promote")
    };
    fs::create_dir(live.join("logs")).expect("folder");
    fs::write(live.join("logs/log"), "a").expect("write");
    lock();
    backend.snapshot(V, Epoch::new(0, 1), WallTime::default(), [1; 16], &Still).expect("snapshot");
    backend.demote(V, &keep(9)).expect("demote");
    let other = fresh();
    let there = copy(&backend, &other.backend, None, 1);
    fs::write(there.join("logs/log"), "ab").expect("write");
    fs::write(there.join("logs/new"), "c").expect("write");
    other.take(2).expect("a change");
    trees::assert_same(&there, &copy(&other.backend, &backend, Some([1; 16]), 2));
    lock();
    backend.destroy(V, &Destroy::Everything).expect("destroy");
}
