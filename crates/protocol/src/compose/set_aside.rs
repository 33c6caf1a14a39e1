//! Renames the data that a takeover has copied, so that a script which reads it by its old name fails
//! instead of saving outdated files. It never deletes or copies anything.
//!
//! A Docker volume stays, and only its directory is renamed. Docker then refuses to mount it. If the volume
//! were removed, Docker would create an empty one for a script whenever no agent answers for the name.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use flocker_api::ApiError;

use super::RETIRED_SUFFIX;
use crate::exchange::plan::DATABASE_SUFFIXES;
use crate::messages::Place;

/// The most takeovers whose data is kept beside one path.
const MAX_KEPT: u32 = 100;

/// Whether this is a single file other than a database. Such a file is usually the user's configuration,
/// and mounted as writable only because that is the default.
pub fn is_configuration(path: &Path) -> bool {
    let name = path.to_string_lossy();
    path.is_file() && !DATABASE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

fn with_suffix(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(RETIRED_SUFFIX);
    if number > 1 {
        name.push(format!("-{number}"));
    }
    name.into()
}

/// The project's directory and the path in it, or else the path itself and nothing.
fn split<'a>(path: &'a Path, relative: Option<&'a str>) -> (&'a Path, Option<&'a Path>) {
    let below = relative.map(Path::new).filter(|below| {
        path.ends_with(below) && below.components().all(|part| matches!(part, Component::Normal(_)))
    });
    let project = below.and_then(|below| path.ancestors().nth(below.components().count()));
    match project.filter(|project| *project != path && project.parent().is_some()) {
        Some(project) => (project, below),
        None => (path, None),
    }
}

/// Returns the new path, unless there was nothing to set aside.
///
/// `PROJECT/data` becomes `PROJECT-before-flocker/data`. Within the project's directory, a new name would
/// escape `.gitignore` and `.dockerignore`, and the data would end up in a commit or an image.
pub(crate) fn rename(path: &Path, relative: Option<&str>) -> Result<Option<PathBuf>, ApiError> {
    if is_configuration(path) || matches!(path.try_exists(), Ok(false)) {
        return Ok(None);
    }
    let failed =
        |error: io::Error| ApiError::internal(format!("cannot move {}: {error}", path.display()));
    let relative = relative.filter(|_| !path.is_symlink());
    // Scripts may know a link's target by its own name.
    let path =
        if path.is_symlink() { path.canonicalize().map_err(failed)? } else { path.to_owned() };
    let (base, below) = split(&path, relative);
    let mut moved = rename_below(&path, base, below);
    if moved.is_err() && below.is_some() {
        // The project's directory is a file system of its own, or its parent is not the user's.
        moved = rename_below(&path, &path, None);
    }
    moved.map(Some).map_err(failed)
}

fn rename_below(path: &Path, base: &Path, below: Option<&Path>) -> io::Result<PathBuf> {
    for number in 1..=MAX_KEPT {
        let mut target = with_suffix(base, number);
        target.extend(below.into_iter().flatten());
        if target.symlink_metadata().is_err() {
            create_parents(path, &target)?;
            fs::rename(path, &target)?;
            return Ok(target);
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Creates the missing parents of `target` like those of `path`, so that no more users can read the data.
fn create_parents(path: &Path, target: &Path) -> io::Result<()> {
    let Some((model, parent)) = path.parent().zip(target.parent()) else { return Ok(()) };
    if parent.exists() {
        return Ok(());
    }
    create_parents(model, parent)?;
    let model = model.metadata()?;
    fs::DirBuilder::new().mode(0o700).create(parent)?;
    // Only root can give a directory away. Anybody else's stays private.
    if std::os::unix::fs::chown(parent, Some(model.uid()), Some(model.gid())).is_ok() {
        fs::set_permissions(parent, model.permissions())?;
    }
    Ok(())
}

/// Explains why a place that an earlier takeover has set aside cannot be read.
pub(crate) fn require_in_place(place: &Place, path: &Path) -> Result<(), ApiError> {
    let old = with_suffix(path, 1);
    if path.exists() || !old.exists() {
        return Ok(());
    }
    let text = format!("an earlier takeover has set the files of {place} aside");
    Err(ApiError::not_found(text).hint(format!(
        "to use them as they were then: mv {} {}",
        old.display(),
        path.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_path_in_the_project_leaves_it_and_any_other_gets_a_new_name() {
        let top = tempfile::tempdir().unwrap();
        for (path, relative, expected) in [
            ("shop/data/db", Some("data/db"), "shop-before-flocker/data/db"),
            ("shop/uploads", Some("uploads"), "shop-before-flocker/uploads"),
            ("shop/uploads", Some("uploads"), "shop-before-flocker-2/uploads"),
            ("media", Some("../media"), "media-before-flocker"),
            ("srv/elsewhere", Some("uploads"), "srv/elsewhere-before-flocker"),
            ("volume/_data", None, "volume/_data-before-flocker"),
        ] {
            let path = top.path().join(path);
            fs::DirBuilder::new().recursive(true).mode(0o750).create(path.join("row")).unwrap();
            let moved = rename(&path, relative).unwrap().unwrap();
            assert_eq!(moved, top.path().join(expected));
            assert!(moved.join("row").exists() && !path.exists());
            assert_eq!(
                moved.parent().unwrap().metadata().unwrap().permissions().mode() & 0o007,
                path.parent().unwrap().metadata().unwrap().permissions().mode() & 0o007
            );
        }
    }

    #[test]
    fn a_links_target_is_renamed_and_so_is_a_path_that_cannot_leave_its_project() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        for directory in ["disk/photos", "shop/data"] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        std::os::unix::fs::symlink("../disk/photos", top.join("shop/media")).unwrap();
        fs::File::create_new(top.join("shop-before-flocker")).unwrap();
        for (name, expected) in [("media", "disk/photos"), ("data", "shop/data")] {
            let moved = rename(&top.join("shop").join(name), Some(name)).unwrap();
            assert_eq!(moved, Some(with_suffix(&top.join(expected), 1)));
        }
    }

    #[test]
    fn a_single_file_is_set_aside_only_if_it_is_a_database() {
        let top = tempfile::tempdir().unwrap();
        for (name, is_moved) in [("nginx.conf", false), ("app.sqlite", true)] {
            let path = top.path().join(name);
            fs::File::create_new(&path).unwrap();
            assert_eq!(rename(&path, None).unwrap().is_some(), is_moved);
            assert_eq!(path.exists(), !is_moved);
        }
        assert_eq!(rename(&top.path().join("missing"), None).unwrap(), None);
    }
}
