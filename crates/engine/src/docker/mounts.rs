//! Finds what a container mounts from its volume and from bundles, and prepares new parts of the volume.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bollard::Docker as Client;
use flocker_base::durable;
use flocker_model::{InitialContent, Mount, MountSource, VolumePart};

use super::shim::Order;
use super::{nested, populate};
use crate::{Container, bundle, layout};

/// A path of the node, and where the container sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Bind {
    pub(super) source: PathBuf,
    pub(super) target: String,
    pub(super) read_only: bool,
}

/// The mounts of a container's volume, parents before what is mounted below them.
pub(super) fn of_volume(container: &Container) -> Vec<(VolumePart, &str, bool)> {
    let path = container.volume_path.as_str();
    let whole = (!path.is_empty()).then(|| (VolumePart::default(), path, false));
    let parts = container.spec.options.mounts.iter();
    let parts = parts.filter_map(|it| Some((it.part()?.clone(), it.target.as_str(), it.read_only)));
    let mut all: Vec<_> = whole.into_iter().chain(parts).collect();
    all.sort_by_key(|(_, target, _)| Path::new(target).components().count());
    all
}

/// The mounts of deployed files.
pub(super) fn of_bundles(order: &Order) -> impl Iterator<Item = Bind> {
    order.container.spec.options.mounts.iter().filter_map(|Mount { source, target, .. }| {
        let MountSource::Files(id) = source else { return None };
        let source = bundle::content(&order.bundles.join(id.to_string()));
        Some(Bind { source, target: target.clone(), read_only: true })
    })
}

/// Creates and populates what is new, and returns the binds of the volume. `of_image` are the image's own
/// volumes.
pub(super) async fn prepare(
    client: &Client,
    order: &Order,
    of_image: &[String],
    user: &str,
) -> Result<Vec<Bind>, String> {
    let (root, mut binds) = (&order.launch.folder, Vec::new());
    for (part, target, read_only) in of_volume(&order.container) {
        let failed = |error| format!("cannot prepare the mount at {target}: {error}");
        let source = source(root, &part).map_err(failed)?;
        if !is_populated(order, root, &part, &source).map_err(failed)? {
            let copy = (part.initial == InitialContent::Image).then_some(target);
            populate::populate(client, order, &source, copy, user).await?;
            if let Some(marker) = marker(order, root, &part) {
                durable::write_plain(&marker, b"", 0o600).map_err(|error| error.to_string())?;
            }
        }
        if part.initial == InitialContent::Image {
            let mut below = of_image.to_vec();
            below.retain(|path| innermost(&order.container, path) == Some(target));
            let nested = nested::binds(&source, target, &below)?.into_iter();
            binds.extend(nested.map(|(source, target)| Bind { source, target, read_only }));
        }
        binds.push(Bind { source, target: target.to_owned(), read_only });
    }
    Ok(binds)
}

/// The binds of a volume that needs no preparation, for a container that stands by.
pub(super) fn prepared(order: &Order, root: &Path) -> io::Result<Vec<Bind>> {
    let bind = |(part, target, read_only): (VolumePart, &str, bool)| {
        let source = source(root, &part)?;
        if !is_populated(order, root, &part, &source)? {
            return Err(io::Error::other(format!("{target} has not been populated yet")));
        }
        Ok(Bind { source, target: target.to_owned(), read_only })
    };
    of_volume(&order.container).into_iter().map(bind).collect()
}

/// Whether the container is about to start on a part of the volume that has nothing in it yet.
#[must_use]
pub fn has_empty_part(container: &Container, root: &Path) -> bool {
    of_volume(container).iter().any(|(part, ..)| {
        let path = top(root, part);
        !path.is_file() && !populate::is_used(&path).unwrap_or(false)
    })
}

/// Whether what the container writes in this directory is in its volume.
pub(crate) fn is_writable_volume(container: &Container, directory: &Path) -> bool {
    let mount = directory.to_str().and_then(|path| innermost(container, path));
    of_volume(container).iter().any(|(_, target, read_only)| Some(*target) == mount && !read_only)
}

/// The target of the mount that this path of the container lies in.
fn innermost<'a>(container: &'a Container, path: &str) -> Option<&'a str> {
    let targets = container.spec.options.mounts.iter().map(|it| it.target.as_str());
    let targets = targets.chain([container.volume_path.as_str()]).filter(|it| !it.is_empty());
    let all = targets.chain(super::standby::docker_targets(container));
    all.filter(|target| Path::new(path).starts_with(target)).max_by_key(|target| target.len())
}

fn top(root: &Path, part: &VolumePart) -> PathBuf {
    part.member.as_ref().map_or_else(|| root.to_owned(), |member| root.join(member.as_str()))
}

/// The path of a part. Missing directories are created. No link is followed: it could lead out of the volume.
fn source(root: &Path, part: &VolumePart) -> io::Result<PathBuf> {
    let top = top(root, part);
    let found = match fs::symlink_metadata(&top) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && part.member.is_some() => {
            fs::create_dir(&top)?;
            fs::set_permissions(&top, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            fs::symlink_metadata(&top)?
        }
        found => found?,
    };
    if found.is_symlink() && part.member.is_some() {
        return Err(io::Error::other(format!("{} is a symbolic link", top.display())));
    }
    if part.subpath.is_empty() {
        Ok(top)
    } else {
        nested::within(&top, Path::new(&part.subpath), true)
    }
}

fn marker(order: &Order, root: &Path, part: &VolumePart) -> Option<PathBuf> {
    let member = part.member.as_ref().filter(|_| part.subpath.is_empty())?;
    Some(layout::populated_marker(root, member, &order.launch.name))
}

/// A member that stays empty is populated once for each service, not at every start.
fn is_populated(order: &Order, root: &Path, part: &VolumePart, source: &Path) -> io::Result<bool> {
    Ok(source.is_file()
        || !part.subpath.is_empty()
        || matches!(part.initial, InitialContent::Bundle(_))
        || marker(order, root, part).is_some_and(|marker| marker.exists())
        || populate::is_used(source)?)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a service's files")]
mod tests {
    use flocker_base::Name;

    use super::*;

    #[test]
    fn a_part_is_created_and_never_leads_out_of_the_volume() {
        let root = tempfile::tempdir().expect("a directory");
        let (root, member) = (root.path(), Name::new("data").ok());
        let find = |subpath: &str| {
            let part = VolumePart {
                member: member.clone(),
                subpath: subpath.into(),
                ..Default::default()
            };
            source(root, &part)
        };
        assert!(find("a/b").expect("creates").is_dir());
        fs::write(root.join("data/a/file"), "").expect("writes");
        assert_eq!(find("a/file").expect("finds"), root.join("data/a/file"));
        std::os::unix::fs::symlink("/", root.join("data/out")).expect("links");
        for subpath in ["out", "out/etc", "../other", "/etc", "a/file/below"] {
            assert!(find(subpath).is_err(), "{subpath}");
        }
    }
}
