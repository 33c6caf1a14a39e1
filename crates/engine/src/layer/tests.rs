//! Tests of surveys, merges and replays, on plain directories.

#![expect(clippy::disallowed_methods, reason = "tests write a container's files")]

use std::os::unix::fs::{PermissionsExt as _, symlink};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use tempfile::TempDir;

use super::replay::replay;
use super::*;

const NO_LIMIT: Size = Size { bytes: u64::MAX, entries: u64::MAX };

fn tree(files: &[(&str, &str)]) -> (TempDir, Layer) {
    let root = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let layer = Layer::open(root.path(), None).unwrap();
    (root, layer)
}

fn whiteout(path: &Path) {
    mknodat(CWD, path, FileType::CharacterDevice, Mode::empty(), 0).unwrap();
}

fn files(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut note = |path: &Path, metadata: &Metadata| {
        if metadata.is_file() {
            found.push(format!("{}={}", path.display(), fs::read_to_string(root.join(path))?));
        }
        Ok(true)
    };
    walk(root, &mut note).unwrap();
    found.sort();
    found
}

#[test]
fn run_time_files_and_mount_points_are_no_data_but_empty_files_and_deletions_are() {
    let (root, mut layer) =
        tree(&[("run/app.pid", "1"), ("app/__pycache__/a.pyc", "1"), ("etc/mounted", "")]);
    assert!(layer.survey(NO_LIMIT).unwrap().has_data);
    layer.mount_points.insert("/etc/mounted".into());
    let size = Size { bytes: 2, entries: 7 };
    assert_eq!(layer.survey(NO_LIMIT).unwrap(), Survey { size, has_data: false });
    let cut = layer.survey(Size { entries: 2, ..NO_LIMIT }).unwrap();
    assert_eq!((cut.size.entries, cut.has_data), (3, true));
    whiteout(&root.path().join("etc/motd"));
    assert!(layer.survey(NO_LIMIT).unwrap().has_data);
}

#[test]
fn a_layer_absorbs_only_what_it_lacks_and_follows_no_link() {
    let (outside, _) = tree(&[]);
    let (root, layer) = tree(&[("up/a", "old"), ("db/app", "old")]);
    symlink(outside.path(), root.path().join("link")).unwrap();
    let (_other, other) =
        tree(&[("up/b", "new"), ("db/app", "new"), ("db/app-wal", "new"), ("link/c", "new")]);
    assert_eq!(layer.absorb(&other).unwrap(), ["/".into(), "/db".into()].into());
    assert_eq!(files(root.path()), ["db/app=old", "up/a=old", "up/b=new"]);
    assert!(files(outside.path()).is_empty());
}

#[test]
fn run_time_files_are_removed_only_inside_the_layer() {
    let (outside, _) = tree(&[("run/pid", "1")]);
    let (root, layer) = tree(&[("run/pid", "1"), ("app/run/a", "1")]);
    symlink(outside.path(), root.path().join("var")).unwrap();
    layer.remove_runtime_files().unwrap();
    assert_eq!(files(root.path()), ["app/run/a=1"]);
    assert_eq!(files(outside.path()), ["run/pid=1"]);
}

#[test]
fn a_replay_creates_changes_and_deletes_but_leaves_mounts_and_link_targets_alone() {
    let (outside, _) = tree(&[]);
    let (root, _) = tree(&[("etc/a", "1"), ("etc/b", "1"), ("doc/c", "1"), ("mnt/d", "1")]);
    symlink(outside.path(), root.path().join("link")).unwrap();
    let (upper, layer) = tree(&[("etc/a", "2"), ("link/e", "2"), ("mnt/d", "2")]);
    whiteout(&upper.path().join("doc"));
    fs::set_permissions(upper.path().join("etc/a"), fs::Permissions::from_mode(0o4711)).unwrap();

    replay(&layer, root.path(), &["/".into(), "/mnt".into()].into()).unwrap();

    assert_eq!(files(root.path()), ["etc/a=2", "etc/b=1", "link/e=2", "mnt/d=1"]);
    assert!(files(outside.path()).is_empty());
    let [wanted, found] = [&upper, &root].map(|it| it.path().join("etc/a").metadata().unwrap());
    assert_eq!(found.mode(), wanted.mode());
    assert_eq!(found.modified().unwrap(), wanted.modified().unwrap());
}

#[test]
fn a_replay_refuses_what_it_cannot_repeat_exactly() {
    let (root, _) = tree(&[("srv/mounted/file", "1")]);
    let (upper, layer) = tree(&[]);
    whiteout(&upper.path().join("srv"));
    assert!(replay(&layer, root.path(), &["/srv/mounted".into()].into()).is_err());
    assert_eq!(files(root.path()), ["srv/mounted/file=1"]);

    let (upper, layer) = tree(&[("a", "1")]);
    fs::hard_link(upper.path().join("a"), upper.path().join("b")).unwrap();
    assert!(replay(&layer, root.path(), &BTreeSet::new()).is_err());
}

#[test]
fn only_attributes_about_one_machines_inodes_stay_behind() {
    assert!(is_portable(b"trusted.overlay.opaque") && is_portable(b"user.origin"));
    assert!(!is_portable(b"trusted.overlay.origin") && !is_portable(b"user.overlay.impure"));
}
