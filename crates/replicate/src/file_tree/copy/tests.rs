//! Files that come back out of snapshots, and what must not happen to those that are there.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};

use rustix::fs::{FileType, Mode, mknodat};

use super::*;
use crate::dir::tests::kinds::{attributes, list_for_a_user, set};
use crate::file_tree::FolderTree;

/// A snapshot in a folder, and a live folder.
struct Bench {
    folder: tempfile::TempDir,
}

impl Bench {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("folder");
        for name in ["snapshot/etc/deep", "live"] {
            fs::create_dir_all(folder.path().join(name)).expect("folders");
        }
        let bench = Self { folder };
        fs::write(bench.snapshot().join("etc/deep/conf"), "old").expect("write");
        bench
    }

    fn snapshot(&self) -> std::path::PathBuf {
        self.folder.path().join("snapshot")
    }

    fn live(&self) -> std::path::PathBuf {
        self.folder.path().join("live")
    }

    fn restore(&self, path: &str) -> Result<Restored> {
        let tree = FolderTree::new(&self.snapshot()).expect("opens");
        restore(&tree, path.as_bytes(), &self.live(), "before", &|| Ok(()))
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.live().join(path)).expect("read")
    }

    /// Everything that the live folder holds at its top.
    fn top(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.live())
            .expect("list")
            .map(|entry| entry.expect("entry").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        names
    }
}

#[test]
fn a_file_comes_back_with_its_folders_and_what_is_there_is_kept() {
    let bench = Bench::new();
    let mode = fs::Permissions::from_mode(0o640);
    fs::set_permissions(bench.snapshot().join("etc/deep/conf"), mode).expect("mode");
    let first = bench.restore("etc/deep/conf").expect("restores");
    assert_eq!((first.copied.files, first.copied.bytes, first.kept), (1, 3, None));
    assert_eq!(bench.read("etc/deep/conf"), "old");
    let (was, is) = (bench.snapshot().join("etc/deep/conf"), bench.live().join("etc/deep/conf"));
    let (was, is) = (fs::metadata(was).expect("there"), fs::metadata(is).expect("there"));
    assert_eq!((was.mode(), was.mtime_nsec()), (is.mode(), is.mtime_nsec()));

    fs::write(bench.live().join("etc/deep/conf"), "mine").expect("write");
    let second = bench.restore("etc/deep/conf").expect("restores");
    assert_eq!(second.kept.as_deref(), Some(&b"etc/deep/conf.before"[..]));
    fs::write(bench.live().join("etc/deep/conf"), "again").expect("write");
    let third = bench.restore("etc/deep/conf").expect("restores");
    assert_eq!(third.kept.as_deref(), Some(&b"etc/deep/conf.before-2"[..]));
    assert_eq!(bench.read("etc/deep/conf"), "old");
    assert_eq!(bench.read("etc/deep/conf.before"), "mine");
    assert_eq!(bench.read("etc/deep/conf.before-2"), "again");
}

#[test]
fn a_folder_comes_back_whole_with_links_holes_and_fifos() {
    let bench = Bench::new();
    let etc = bench.snapshot().join("etc");
    symlink("/etc/passwd", etc.join("link")).expect("link");
    let sparse = File::create(etc.join("sparse")).expect("create");
    sparse.write_all_at(b"end", 5_000_000).expect("write");
    mknodat(rustix::fs::CWD, etc.join("pipe"), FileType::Fifo, Mode::RWXU, 0).expect("fifo");
    fs::create_dir_all(bench.live().join("etc")).expect("folder");
    fs::write(bench.live().join("etc/newer"), "x").expect("write");
    let restored = bench.restore("etc").expect("restores");
    assert_eq!((restored.copied.files, restored.copied.left_out), (6, 0));
    assert_eq!(bench.read("etc.before/newer"), "x");
    assert!(!bench.live().join("etc/newer").exists());
    assert_eq!(
        fs::read_link(bench.live().join("etc/link")).expect("link"),
        Path::new("/etc/passwd")
    );
    let sparse = fs::metadata(bench.live().join("etc/sparse")).expect("there");
    assert_eq!(sparse.len(), 5_000_003);
    assert!(sparse.blocks() * 512 < 100_000, "the hole stays one");
    assert_eq!(bench.top(), ["etc", "etc.before"], "nothing else is left");
}

#[test]
fn files_and_folders_come_back_with_their_attributes_and_no_others() {
    // Leave to bind to low ports, as the kernel stores it.
    let capability = [&[1, 0, 0, 2, 0, 4, 0, 0][..], &[0; 12]].concat();
    let bench = Bench::new();
    let etc = bench.snapshot().join("etc");
    fs::write(etc.join("plain"), "x").expect("write");
    set(&etc, "user.of-a-folder", b"1");
    set(&etc, "system.posix_acl_default", &list_for_a_user());
    set(&etc.join("deep"), "system.posix_acl_access", &list_for_a_user());
    set(&etc.join("deep/conf"), "user.of-a-file", b"2");
    set(&etc.join("deep/conf"), "security.capability", &capability);
    let same = |paths: &[&str]| {
        for path in paths {
            let [was, is] = [bench.snapshot(), bench.live()].map(|root| root.join(path));
            assert_eq!(attributes(&was), attributes(&is), "{path}");
            let mode = |path: &Path| fs::metadata(path).expect("there").mode();
            assert_eq!(mode(&was), mode(&is), "{path}");
        }
    };
    // What is made in the live folder would inherit this.
    set(&bench.live(), "system.posix_acl_default", &list_for_a_user());
    bench.restore("etc/deep/conf").expect("restores, with the folders on the way");
    same(&["etc", "etc/deep", "etc/deep/conf"]);
    bench.restore("etc").expect("restores");
    same(&["etc", "etc/deep", "etc/deep/conf", "etc/plain"]);
    assert_eq!(attributes(&bench.live().join("etc/deep/conf")).len(), 2);
}

#[test]
fn what_is_there_stays_if_no_other_name_is_left_for_it() {
    let bench = Bench::new();
    for name in ["etc", "etc.before"] {
        fs::create_dir(bench.live().join(name)).expect("folder");
    }
    fs::write(bench.live().join("etc/mine"), "precious").expect("write");
    for number in 2..1000 {
        fs::create_dir(bench.live().join(format!("etc.before-{number}"))).expect("folder");
    }
    let names = bench.top();
    assert!(bench.restore("etc").is_err());
    assert_eq!(bench.read("etc/mine"), "precious");
    assert_eq!(bench.top(), names, "nothing that was begun is left");
}

#[test]
fn what_a_crash_left_of_a_restore_goes_with_the_next_and_nothing_else_does() {
    let bench = Bench::new();
    let live = bench.live();
    fs::create_dir_all(live.join(".flocker-partial-then-1/deep")).expect("folders");
    fs::write(live.join(".flocker-partial-then-2"), "half").expect("write");
    // It may be what a user had there.
    fs::write(live.join(".flocker-restore-then"), "mine").expect("write");
    fs::write(bench.snapshot().join("other"), "old").expect("write");
    let tree = FolderTree::new(&bench.snapshot()).expect("opens");
    let meanwhile = || bench.restore("other").map(drop);
    restore(&tree, b"etc", &live, "before", &meanwhile).expect("two at once come back");
    assert_eq!((bench.read("etc/deep/conf"), bench.read("other")), ("old".into(), "old".into()));
    assert_eq!(bench.top(), [".flocker-restore-then", "etc", "other"]);
}

#[test]
fn a_link_on_the_way_leads_nowhere_else() {
    let bench = Bench::new();
    let outside = bench.folder.path().join("outside");
    fs::create_dir_all(outside.join("deep")).expect("folders");
    symlink(&outside, bench.live().join("etc")).expect("link");
    assert!(bench.restore("etc/deep/conf").is_err());
    assert_eq!(fs::read_dir(outside.join("deep")).expect("list").count(), 0);
    // In the place of what is restored it is kept, and not followed.
    let restored = bench.restore("etc").expect("restores");
    assert_eq!(restored.kept.as_deref(), Some(&b"etc.before"[..]));
    assert!(bench.live().join("etc.before").is_symlink());
    assert_eq!(fs::read_dir(outside.join("deep")).expect("list").count(), 0);
}

#[test]
fn what_is_refused_changes_nothing() {
    let bench = Bench::new();
    for bad in ["", "none", "../snapshot/etc", "/etc", "etc/../etc", "etc//deep"] {
        assert!(matches!(bench.restore(bad), Err(BackendError::NotThere { .. })), "{bad}");
    }
    assert!(bench.top().is_empty());
    let tree = FolderTree::new(&bench.snapshot()).expect("opens");
    fs::write(bench.live().join("there"), "mine").expect("write");
    let refused = write_out(&tree, b"etc", &bench.live().join("there"));
    assert!(matches!(refused, Err(BackendError::Io { .. })), "{refused:?}");
    assert_eq!(bench.read("there"), "mine");
    let all = write_out(&tree, b"", &bench.live().join("all")).expect("writes");
    assert_eq!((all.files, bench.read("all/etc/deep/conf").as_str()), (4, "old"));
}

#[test]
fn the_longest_name_still_has_one_for_what_was_there() {
    let bench = Bench::new();
    let name = "x".repeat(255);
    fs::write(bench.snapshot().join(&name), "old").expect("write");
    fs::write(bench.live().join(&name), "new").expect("write");
    let kept = bench.restore(&name).expect("restores").kept.expect("kept");
    assert_eq!(kept.len(), 255);
    assert_eq!(bench.read(&String::from_utf8(kept).expect("text")), "new");
}

#[test]
fn names_of_one_file_stay_names_of_one_file() {
    let bench = Bench::new();
    let etc = bench.snapshot().join("etc");
    fs::hard_link(etc.join("deep/conf"), etc.join("same")).expect("link");
    fs::hard_link(etc.join("deep/conf"), bench.snapshot().join("outside")).expect("link");
    let copied = bench.restore("etc").expect("restores").copied;
    assert_eq!((copied.files, copied.bytes), (4, 3), "its bytes are there once");
    let found = |path: &str| fs::metadata(bench.live().join(path)).expect("there");
    assert_eq!(found("etc/same").ino(), found("etc/deep/conf").ino());
    assert_eq!(found("etc/same").nlink(), 2, "what was not asked for is not there");
}
