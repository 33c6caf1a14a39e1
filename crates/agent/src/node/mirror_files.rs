//! The files of a mirror: packs them from a snapshot, and updates a node's copy while containers have it mounted.
//! Everything here blocks.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use flocker_engine::bundle::{self, Ownership};
use flocker_gossip::model::BundleId;
use flocker_replicate::tree::{self, Tree};

use super::bundle_store::BundleStore;

/// Every node gets all files after each change, and keeps that bundle for an hour.
const MAX_BYTES: u64 = 2 << 20;
const MAX_ENTRIES: usize = 1000;
/// A link beside the content, to the id of the bundle that the content is complete for.
const SOURCE: &str = "source";
/// New files are unpacked inside the content, where they inherit its SELinux label.
const STAGING: &str = ".flocker-staging";

/// Stores the directory at `path` of a snapshot as a bundle.
pub(crate) fn pack(
    store: &BundleStore,
    mirror: &BundleId,
    snapshot: &dyn Tree,
    path: &[u8],
) -> anyhow::Result<BundleId> {
    check_size(snapshot, path)?;
    let export = store.unpacked(mirror).with_extension("export");
    remove(&export)?;
    tree::write_out(snapshot, path, &export)?;
    let id = store.create(mirror, |to| bundle::pack(&export, Ownership::default(), to))?;
    remove(&export)?;
    Ok(id)
}

/// Also fails unless `path` is a directory, so that packing follows no link.
fn check_size(snapshot: &dyn Tree, path: &[u8]) -> anyhow::Result<()> {
    let mut bytes = 0_u64;
    let mut entries = 0;
    let mut left = vec![(path.to_vec(), None::<Vec<u8>>)];
    while let Some((directory, after)) = left.pop() {
        let page = snapshot.list(&directory, after.as_deref(), MAX_ENTRIES)?;
        entries += page.len();
        for entry in &page {
            if !entry.is_folder() {
                bytes = bytes.saturating_add(entry.bytes);
            } else if directory.is_empty() {
                left.push((entry.name.clone(), None));
            } else {
                left.push(([&directory[..], &entry.name[..]].join(&b'/'), None));
            }
        }
        anyhow::ensure!(
            bytes <= MAX_BYTES && entries <= MAX_ENTRIES,
            "it holds more than {} MiB or {MAX_ENTRIES} files",
            MAX_BYTES >> 20
        );
        left.extend(page.last().map(|last| (directory, Some(last.name.clone()))));
    }
    Ok(())
}

/// The bundle whose files the mirror in this directory has.
pub(crate) fn source(directory: &Path) -> Option<BundleId> {
    fs::read_link(directory.join(SOURCE)).ok()?.to_str()?.parse().ok()
}

/// Gives a mirror the files of a bundle. Each file is replaced atomically. It can be interrupted and repeated.
pub(crate) fn update(directory: &Path, archive: &Path, id: &BundleId) -> io::Result<()> {
    let content = bundle::content(directory);
    let staging = content.join(STAGING);
    fs::create_dir_all(&content)?;
    remove(&staging)?;
    bundle::unpack(archive, &staging)?;
    remove(&directory.join(SOURCE))?;
    File::open(directory)?.sync_all()?;
    merge(bundle::content(&staging), content)?;
    remove(&staging)?;
    rustix::fs::syncfs(File::open(directory)?)?;
    symlink(id.to_string(), directory.join(SOURCE))
}

/// Directories stay, because a reader may have them open or watch them.
fn merge(from: PathBuf, to: PathBuf) -> io::Result<()> {
    let mut left = vec![(from, to)];
    while let Some((from, to)) = left.pop() {
        if is_directory(&from) && is_directory(&to) {
            let wanted = names(&from)?;
            for surplus in names(&to)?.difference(&wanted) {
                remove(&to.join(surplus))?;
            }
            let metadata = fs::metadata(&from)?;
            lchown(&to, Some(metadata.uid()), Some(metadata.gid()))?;
            fs::set_permissions(&to, metadata.permissions())?;
            left.extend(wanted.iter().map(|name| (from.join(name), to.join(name))));
        } else {
            if is_directory(&from) || is_directory(&to) {
                remove(&to)?;
            }
            fs::rename(from, to)?;
        }
    }
    Ok(())
}

fn names(directory: &Path) -> io::Result<BTreeSet<OsString>> {
    let names = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name()));
    names.filter(|name| !name.as_ref().is_ok_and(|name| name == STAGING)).collect()
}

fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if is_directory(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_keeps_directories_removes_what_is_gone_and_follows_no_link() {
        let root = tempfile::tempdir().expect("a directory");
        let at = |path: &str| root.path().join(path);
        for path in ["new/kept/added", "new/link/below", "old/kept/gone", "old/file", "outside"] {
            fs::create_dir_all(at(path)).expect("creates");
        }
        File::create_new(at("new/file")).expect("creates");
        symlink(at("outside"), at("old/link")).expect("links");
        let inode = || fs::metadata(at("old/kept")).expect("exists").ino();
        let before = inode();
        merge(at("new"), at("old")).expect("merges");
        assert_eq!(inode(), before);
        assert_eq!(names(&at("old/kept")).expect("lists"), BTreeSet::from(["added".into()]));
        assert!(at("old/file").is_file() && at("old/link/below").is_dir());
        assert!(!at("outside/below").exists());
    }
}
