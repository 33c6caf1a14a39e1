//! Gives all bind mounts of one directory of the project the same source, however they spell it: absolute, with `~`
//! or `..`, or through a symbolic link.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use flocker_base::Name;

use super::{Mounts, Source, Wanted};
use crate::loader::normalize::clean;
use crate::loader::storage::{is_system_path, relative};

/// The limits of `flocker_engine::bundle`.
const MAX_BUNDLE_BYTES: u64 = 1 << 30;
const MAX_BUNDLE_ENTRIES: u64 = 200_000;

/// Rewrites the sources, and returns how those that have changed were written, by service and target.
pub(in crate::loader) fn unify(
    mounts: &mut BTreeMap<Name, Mounts>,
    directory: &Path,
    shared_paths: &[PathBuf],
    is_global: impl Fn(&Name) -> bool,
) -> BTreeMap<Name, BTreeMap<String, String>> {
    let project = Project { directory, real: resolve(directory), shared_paths };
    // A global service cannot have a volume, and writes to each node's own path.
    let is_per_node = |service: &Name, wanted: &Wanted| is_global(service) && !wanted.read_only;
    let all = mounts.iter().flat_map(|(service, mounts)| {
        mounts.own.iter().filter(move |wanted| !is_per_node(service, wanted))
    });
    let writable =
        all.filter(|wanted| !wanted.read_only).filter_map(|wanted| project.local(wanted));
    let mut writable: Vec<_> = writable.map(|path| (resolve(&path), path)).collect();
    // The outermost directory names those in it, and a real name goes before a link.
    writable.sort_by_cached_key(|(real, path)| {
        let is_link = real.strip_prefix(&project.real).ok() != path.strip_prefix(directory).ok();
        (real.clone(), is_link, path.clone())
    });
    let in_writable = |path: &Path| {
        let real = resolve(path);
        writable.iter().find_map(|(top, name)| Some(join(name, real.strip_prefix(top).ok()?)))
    };

    let mut respelt = BTreeMap::<Name, BTreeMap<_, _>>::new();
    for (service, mounts) in mounts {
        for wanted in mounts.own.iter_mut().filter(|wanted| !is_per_node(service, wanted)) {
            let Some(local) = project.local(wanted) else { continue };
            let stored = in_writable(&local);
            let written = match &wanted.source {
                // The service then runs on a node that has the files.
                Source::Host(..) if stored.is_none() && !can_deploy(&local) => continue,
                Source::Host(path, _) => path.clone(),
                Source::Local(path) if stored.as_ref().unwrap_or(&local) != path => {
                    relative(path, directory)
                }
                _ => continue,
            };
            wanted.source = Source::Local(stored.unwrap_or(local));
            let target = wanted.target.trim_end_matches('/').to_owned();
            respelt.entry(service.clone()).or_default().insert(target, written);
        }
    }
    respelt
}

struct Project<'a> {
    directory: &'a Path,
    /// The directory without symbolic links.
    real: PathBuf,
    shared_paths: &'a [PathBuf],
}

impl Project<'_> {
    /// The path on this machine whose files a mount deploys, if it is one that does.
    fn local(&self, wanted: &Wanted) -> Option<PathBuf> {
        match &wanted.source {
            Source::Local(path) => Some(self.inside(path).unwrap_or_else(|| path.clone())),
            Source::Host(written, flags) if !self.needs_node(written, flags) => {
                self.inside(&clean(Path::new(written)))
            }
            _ => None,
        }
    }

    /// The path as one below the project's directory, if it leads there. Links beyond that point are not followed,
    /// just as in a relative path.
    fn inside(&self, path: &Path) -> Option<PathBuf> {
        if let Ok(rest) = path.strip_prefix(self.directory) {
            return Some(join(self.directory, rest));
        }
        let ancestors: Vec<_> = path.ancestors().collect();
        ancestors.into_iter().rev().find_map(|ancestor| {
            let real = ancestor.canonicalize().ok()?;
            let entered = join(self.directory, real.strip_prefix(&self.real).ok()?);
            Some(join(&entered, path.strip_prefix(ancestor).ok()?))
        })
    }

    /// Whether a copy cannot stand for this absolute path, or the file says that the nodes have it.
    fn needs_node(&self, written: &str, flags: &[String]) -> bool {
        let path = clean(Path::new(written));
        let is_socket =
            path.extension().is_some_and(|ending| ending == "sock" || ending == "socket");
        let is_special = fs::metadata(&path).is_ok_and(|file| !file.is_dir() && !file.is_file());
        let is_system =
            is_system_path(written) && !is_system_path(&self.directory.to_string_lossy());
        let propagates =
            flags.iter().any(|flag| flag.ends_with("shared") || flag.ends_with("slave"));
        let is_shared =
            self.shared_paths.iter().any(|top| path.starts_with(top) || top.starts_with(&path));
        // Every path is in a project at the root.
        let is_root = self.real.parent().is_none();
        is_socket || is_special || is_system || propagates || is_shared || is_root
    }
}

/// A path without symbolic links, as far as it exists.
fn resolve(path: &Path) -> PathBuf {
    let found = path.ancestors().find_map(|ancestor| {
        Some(join(&ancestor.canonicalize().ok()?, path.strip_prefix(ancestor).ok()?))
    });
    found.unwrap_or_else(|| path.to_owned())
}

/// Unlike [`Path::join`], this adds no slash for an empty rest, which a file's path must not end in.
fn join(path: &Path, rest: &Path) -> PathBuf {
    path.components().chain(rest.components()).collect()
}

/// Whether there is something at the path, and a bundle has room for it.
fn can_deploy(path: &Path) -> bool {
    let Ok(top) = fs::metadata(path) else { return false };
    if !top.is_dir() {
        return top.len() <= MAX_BUNDLE_BYTES;
    }
    let mut bytes = 0_u64;
    let mut entries = 0;
    let mut unread = vec![path.to_owned()];
    while let Some(directory) = unread.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => unread.push(entry.path()),
                found => bytes = bytes.saturating_add(found.map_or(0, |file| file.len())),
            }
            entries += 1;
            if bytes > MAX_BUNDLE_BYTES || entries >= MAX_BUNDLE_ENTRIES {
                return false;
            }
        }
    }
    entries > 0
}
