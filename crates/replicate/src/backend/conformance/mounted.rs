//! A snapshot that is mounted: a folder like any other, but that nothing in it can be changed. It needs
//! root or `fusermount3`, and `/dev/fuse`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::sync::Mutex;

use super::{Backend, BackendError, V, get, guid, keep, put, take};
use crate::file_tree::{Mounted, sweep};
use crate::model::Guid;

/// More than are listed at a time, by the system or by us.
const MANY: usize = 1200;

fn mount(backend: &dyn Backend, snapshot: Guid, at: &Path, owner: &str) -> Mounted {
    let tree = Mutex::new(Some(backend.open(V, snapshot).expect("open")));
    let open = move || tree.lock().expect("lock").take().ok_or(BackendError::NoVolume(V));
    Mounted::new(Box::new(open), at, owner, "data@a branch").expect("this needs root and FUSE")
}

pub(super) fn is_a_folder(master: &dyn Backend, _: &dyn Backend) {
    master.create(V).expect("create");
    let live = master.promote(V).expect("promote");
    put(&live, "a", "1");
    take(master, 1, 1).expect("snapshot");
    put(&live, "a", "written and never replicated");
    put(&live, "large", &"0123456789".repeat(100_000));
    fs::hard_link(live.join("a"), live.join("again")).expect("link");
    symlink("a", live.join("link")).expect("link");
    fs::create_dir_all(live.join("deep/er")).expect("folders");
    for number in 0..MANY {
        put(&live.join("deep/er"), &format!("{number:04}"), &number.to_string());
    }
    let tail = master.demote(V, &keep(2, 1)).expect("demote").expect("a branch");
    let tail = tail.snapshots[0].guid;

    let folder = tempfile::tempdir().expect("folder");
    let (at, owner) = (folder.path().join("a view"), folder.path().display().to_string());
    fs::create_dir(&at).expect("folder");
    let mounted = mount(master, tail, &at, &owner);
    assert_eq!(get(&at, "a").as_deref(), Some("written and never replicated"));
    assert_eq!(get(&at, "link"), get(&at, "a"));
    let number = |name| at.join(name).metadata().expect("a file").ino();
    // Where the storage knows that several names lead to it.
    let linked = master.open(V, tail).and_then(|tree| tree.look(b"a")).expect("look");
    let is_one = linked.is_some_and(|info| info.id.is_some());
    assert_eq!(number("a") == number("again"), is_one, "two names of one file");
    let mut names: Vec<String> = fs::read_dir(at.join("deep/er"))
        .expect("list")
        .map(|entry| entry.expect("entry").file_name().into_string().expect("text"))
        .collect();
    names.sort();
    assert_eq!(names, (0..MANY).map(|n| format!("{n:04}")).collect::<Vec<_>>());
    assert_eq!(get(&at, "deep/er/0777").as_deref(), Some("777"));
    let mut large = File::open(at.join("large")).expect("open");
    assert_eq!(large.metadata().expect("look").len(), 1_000_000);
    large.seek(SeekFrom::Start(999_995)).expect("seek");
    let mut rest = String::new();
    large.read_to_string(&mut rest).expect("read");
    assert_eq!(rest, "56789");
    assert_eq!(fs::read(at.join("large")).expect("read"), "0123456789".repeat(100_000).as_bytes());
    assert_eq!(get(&at, "none"), None);
    let written = OpenOptions::new().create(true).append(true).open(at.join("a"));
    assert_eq!(written.expect_err("refused").kind(), io::ErrorKind::ReadOnlyFilesystem);
    drop(large);
    mounted.unmount().expect("unmount");
    assert_eq!(fs::read_dir(&at).expect("list").count(), 0, "nothing is left");

    // What a process that was killed leaves is taken away by the next one, and nobody else's is.
    let (mounted, other) = (mount(master, guid(1), &at, &owner), folder.path().join("other"));
    fs::create_dir(&other).expect("folder");
    let others = mount(master, guid(1), &other, "another");
    assert_eq!(sweep(&owner).expect("sweep"), [at.canonicalize().expect("a path")]);
    assert_eq!((get(&at, "a"), get(&other, "a").as_deref()), (None, Some("1")));
    assert!(!others.is_over());
    others.unmount().expect("unmount");
    drop(mounted);
}
