//! Images may say that a folder below the volume's is a volume of its own, as PostgreSQL's does of
//! `/var/lib/postgresql/data`. Docker would then make one of its own there, which is in no snapshot and goes with the
//! container. So the folder of the same name in the volume is mounted at that place too.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use crate::layout::make_like;

/// The folders in the volume's folder that belong at these places below its own, each with its place. Those that are
/// not there are made.
///
/// # Errors
/// A link, which would lead out of the volume, or anything else that is no folder.
pub(super) fn binds(
    folder: &Path,
    volume_path: &str,
    of_image: &[String],
) -> Result<Vec<(PathBuf, String)>, String> {
    let mut found = Vec::new();
    for place in of_image {
        let below = Path::new(place).strip_prefix(volume_path);
        let Some(below) = below.ok().filter(|below| below.components().next().is_some()) else {
            continue;
        };
        let within = within(folder, below, false).map_err(|error| {
            format!(
                "the image declares a volume at {place}, and {} in the service's volume cannot be \
                 mounted there: {error}",
                below.display()
            )
        })?;
        found.push((within, place.clone()));
    }
    Ok(found)
}

/// The directory at this relative path, which is created if need be. With `or_file` it may be a file.
pub(super) fn within(folder: &Path, below: &Path, or_file: bool) -> io::Result<PathBuf> {
    let (mut at, mut is_new) = (folder.to_owned(), false);
    for part in below.components() {
        let Component::Normal(part) = part else {
            return Err(io::Error::other("the path leads outside the volume"));
        };
        at.push(part);
        match fs::symlink_metadata(&at) {
            Ok(found) if found.is_dir() => {}
            Ok(found) if or_file && found.is_file() && at == folder.join(below) => return Ok(at),
            Ok(_) => return Err(io::Error::other(format!("{} is not a directory", at.display()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir(&at)?;
                is_new = true;
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(parent) = at.parent()
        && (is_new || is_mount_point(&at)?)
    {
        // The image says nothing of its owner.
        make_like(&at, parent)?;
    }
    Ok(at)
}

/// Whether it looks like a place that Docker made to mount something at.
fn is_mount_point(folder: &Path) -> io::Result<bool> {
    let found = fs::metadata(folder)?;
    let is_roots = (found.uid(), found.gid(), found.mode() & 0o7777) == (0, 0, 0o755);
    Ok(is_roots && fs::read_dir(folder)?.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_image_keeps_below_the_volume_is_kept_in_it() {
        let volume = tempfile::tempdir().expect("a folder");
        let of_image = ["/var/lib/pg/data", "/var/lib/pg", "/var/lib/pgother", "/tmp"];
        let binds = |at: &str| binds(volume.path(), at, &of_image.map(str::to_owned));
        let data = volume.path().join("data");
        let expected = vec![(data.clone(), "/var/lib/pg/data".to_owned())];
        assert_eq!(binds("/var/lib/pg").expect("found"), expected);
        assert!(data.is_dir());
        assert_eq!(binds("/elsewhere").expect("none"), []);
        let of_the_image = std::os::unix::fs::PermissionsExt::from_mode(0o1770);
        fs::set_permissions(&data, of_the_image).expect("set");
        assert_eq!(binds("/var/lib/pg").expect("found"), expected);
        assert_eq!(fs::metadata(&data).expect("there").mode() & 0o7777, 0o1770, "though empty");
        fs::remove_dir(&data).expect("removed");
        std::os::unix::fs::symlink("/", &data).expect("linked");
        let refused = binds("/var/lib/pg").expect_err("a link leads out");
        assert!(refused.contains("/var/lib/pg/data"), "{refused}");
    }
}
