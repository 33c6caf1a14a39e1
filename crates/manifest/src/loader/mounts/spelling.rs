//! Gives all bind mounts of one directory of the project the same source, however they spell it: absolute, with `~`
//! or `..`, or through a symbolic link.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use flocker_base::Name;

use super::{Mounts, Source, Wanted};
use crate::loader::normalize::clean;
use crate::loader::storage::{is_system_path, relative};

/// Rewrites the sources, and returns how those that have changed were written, by service and target.
pub(in crate::loader) fn unify(
    mounts: &mut BTreeMap<Name, Mounts>,
    directory: &Path,
    shared_paths: &[PathBuf],
) -> BTreeMap<Name, BTreeMap<String, String>> {
    let project = Project { directory, real: resolve(directory), shared_paths };
    let all = mounts.values().flat_map(|mounts| &mounts.own);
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
        for wanted in &mut mounts.own {
            let Some(local) = project.local(wanted) else { continue };
            let stored = in_writable(&local);
            let written = match &wanted.source {
                // There is nothing here to deploy, but a node may have files there.
                Source::Host(..) if stored.is_none() && is_empty(&local) => continue,
                Source::Host(path, _) => path.clone(),
                Source::Local(path) if stored.as_ref().is_some_and(|stored| stored != path) => {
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

fn is_empty(path: &Path) -> bool {
    !path.exists() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}
