//! What the kernel says of mounted control groups, and of the groups that a process is in.

use std::path::{Path, PathBuf};

use super::Version;

/// Where the kernel says what is mounted.
const MOUNTS: &str = "/proc/self/mountinfo";

/// Everything that is mounted.
pub(super) fn read() -> Option<String> {
    std::fs::read_to_string(MOUNTS).ok()
}

/// Reads one line of a process's groups: `0::/a` or `7:freezer:/a`.
pub(super) fn path_in(version: Version, line: &str) -> Option<&str> {
    let mut parts = line.splitn(3, ':');
    let (number, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
    let is_it = match version {
        Version::One => controllers.split(',').any(|controller| controller == "freezer"),
        Version::Two => number == "0" && controllers.is_empty(),
    };
    is_it.then_some(path)
}

/// The hierarchies that can freeze, the better one first: where both are mounted, the first version
/// is the one that every container is put into.
pub(super) fn hierarchies(mountinfo: &str) -> Vec<(Version, PathBuf)> {
    let mut found: Vec<_> = mountinfo
        .lines()
        .filter_map(mounted)
        .filter_map(|(kind, options, mount)| match kind {
            "cgroup2" => Some((Version::Two, mount)),
            _ if options.split(',').any(|option| option == "freezer") => {
                Some((Version::One, mount))
            }
            _ => None,
        })
        .collect();
    found.sort_by_key(|(version, _)| *version == Version::Two);
    found
}

/// The file system that a path is in, as the kernel numbers it, and the path there, whatever it is mounted at.
pub(crate) fn place_of(path: &Path) -> Option<(String, PathBuf)> {
    place_in(&read()?, path)
}

fn place_in(mountinfo: &str, path: &Path) -> Option<(String, PathBuf)> {
    let places = mountinfo.lines().filter_map(place);
    let around = places.filter(|(_, _, mount)| path.starts_with(mount));
    // Of several at one place the last is on top.
    let (device, root, mount) = around.max_by_key(|(_, _, mount)| mount.components().count())?;
    Some((device.to_owned(), root.join(path.strip_prefix(mount).ok()?)))
}

/// Whether this path of a file system, or one below, is mounted anywhere.
pub(crate) fn has(mountinfo: &str, device: &str, path: &Path) -> bool {
    let mut places = mountinfo.lines().filter_map(place);
    places.any(|(on, root, _)| on == device && root.starts_with(path))
}

/// Reads where a line's mount comes from and where it is: `36 35 8:1 /from /to rw,nosuid - ext4 /dev/sda1 rw`.
fn place(line: &str) -> Option<(&str, PathBuf, PathBuf)> {
    let mut parts = line.split(' ').skip(2);
    Some((parts.next()?, unescaped(parts.next()?), unescaped(parts.next()?)))
}

/// Every hierarchy's place, whatever it can do.
pub(super) fn all(mountinfo: &str) -> impl Iterator<Item = PathBuf> {
    mountinfo.lines().filter_map(mounted).map(|(_, _, mount)| mount)
}

/// Reads one line: `36 35 0:31 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw`.
fn mounted(line: &str) -> Option<(&str, &str, PathBuf)> {
    let (before, after) = line.split_once(" - ")?;
    let mount = unescaped(before.split(' ').nth(4)?);
    let mut after = after.split(' ');
    let kind = after.next().filter(|kind| matches!(*kind, "cgroup" | "cgroup2"))?;
    Some((kind, after.nth(1)?, mount))
}

/// The kernel writes a space, a tab, a line's end and a backslash as octal numbers.
fn unescaped(path: &str) -> PathBuf {
    let coded = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    PathBuf::from(
        coded.iter().fold(path.to_owned(), |text, (code, plain)| text.replace(code, plain)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_found_wherever_it_is_mounted() {
        let here = "24 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                    30 24 8:2 /data /var/lib rw shared:9 - ext4 /dev/sdb1 rw\n\
                    31 24 8:3 / /var/library rw - ext4 /dev/sdc1 rw\n";
        let live = Path::new("/var/lib/flocker/a b");
        let (device, path) = place_in(here, live).expect("found");
        assert_eq!((device.as_str(), path.as_path()), ("8:2", Path::new("/data/flocker/a b")));
        let there = |from: &str| format!("50 49 {from} /tmp rw - ext4 /dev/sdb1 rw\n");
        for (from, uses) in [
            ("8:2 /data/flocker/a\\040b", true),
            ("8:2 /data/flocker/a\\040b/inner", true),
            ("8:2 /data/flocker/a\\040bc", false),
            ("8:2 /data", false),
            ("8:1 /data/flocker/a\\040b", false),
        ] {
            assert_eq!(has(&there(from), &device, &path), uses, "{from}");
        }
    }

    #[test]
    fn the_first_version_is_preferred_and_others_are_no_choice() {
        let text = "24 1 0:22 / /proc rw - proc proc rw\n\
                    30 24 0:26 / /sys/fs/cgroup/cpu rw shared:9 - cgroup cgroup rw,cpu\n\
                    31 24 0:27 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                    32 24 0:28 / /sys/fs/cgroup/a\\040b rw - cgroup cgroup rw,freezer\n\
                    nonsense\n - \n";
        let expected = [
            (Version::One, PathBuf::from("/sys/fs/cgroup/a b")),
            (Version::Two, PathBuf::from("/sys/fs/cgroup/unified")),
        ];
        assert_eq!(hierarchies(text), expected);
        assert_eq!(all(text).count(), 3);
        assert!(hierarchies("").is_empty());
        let line = |version| path_in(version, "7:cpu,freezer:/a:b");
        assert_eq!((line(Version::One), line(Version::Two)), (Some("/a:b"), None));
        assert_eq!(path_in(Version::Two, "0::/x"), Some("/x"));
    }
}
