//! Tells a new node from one whose state is missing, such as on a disk that is mounted late. The
//! latter must not create a cluster: its start fails, and the service manager tries again.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use flocker_api::ApiError;
use flocker_base::durable;

/// The most that is read of a table of mounts, or of a marker.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A file beside the agent's configuration that names the state directory in which a node has run.
/// Its second line is a hash of the join string that the node was last started with.
pub(crate) struct Marker(pub(crate) PathBuf);

impl Marker {
    pub(crate) fn beside(config: &Path) -> Self {
        let mut path = config.as_os_str().to_owned();
        path.push(".node");
        Self(path.into())
    }

    /// A failure is only logged: the configuration may be on a read-only file system.
    pub(crate) fn record(&self, state_dir: &Path, join: Option<&str>) {
        let text = format!("{}\n{}\n", state_dir.display(), join.map(hash).unwrap_or_default());
        if read(&self.0).is_ok_and(|recorded| recorded == text) {
            return;
        }
        drop(self.0.parent().map(fs::create_dir_all));
        if let Err(error) = durable::write_plain(&self.0, text.as_bytes(), 0o600) {
            tracing::warn!(%error, "cannot record that this machine has a node");
        }
    }

    /// Fails if a node has run in this state directory, which has no identity now. Only a new join
    /// string shows that the operator has reset the node.
    pub(super) fn require_first_start(
        &self,
        state_dir: &Path,
        join: Option<&str>,
    ) -> Result<(), ApiError> {
        let recorded = read(&self.0).unwrap_or_default();
        let (directory, last_join) = recorded.split_once('\n').unwrap_or_default();
        if Path::new(directory) != state_dir
            || join.is_some_and(|join| hash(join) != last_join.trim())
        {
            return Ok(());
        }
        let text = format!(
            "this node's state is missing from {}: mount its disk, or delete {} to start as a new node",
            state_dir.display(),
            self.0.display()
        );
        Err(ApiError::internal(text)
            .hint("with a new token, the machine joins a cluster as a new node"))
    }
}

fn hash(join: &str) -> String {
    data_encoding::HEXLOWER
        .encode(ring::digest::digest(&ring::digest::SHA256, join.as_bytes()).as_ref())
}

/// Fails if `/etc/fstab` puts the state directory on a file system that is not mounted.
pub(super) fn require_mounted(state_dir: &Path) -> Result<(), ApiError> {
    let [Ok(fstab), Ok(mounts)] = ["/etc/fstab", "/proc/self/mounts"].map(read) else {
        return Ok(());
    };
    let Some(point) = missing_mount(state_dir, &fstab, &mounts) else { return Ok(()) };
    let text = format!(
        "the state directory {} is on {}, which is not mounted",
        state_dir.display(),
        point.display()
    );
    Err(ApiError::internal(text).hint("mount it, or remove it from /etc/fstab"))
}

fn missing_mount(state_dir: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    let target = resolved(state_dir);
    mount_points(fstab)
        .filter(|point| point.parent().is_some())
        .filter(|point| state_dir.starts_with(point) || target.starts_with(point))
        .map(|point| resolved(&point))
        .find(|point| mount_points(mounts).all(|mounted| mounted != *point))
}

/// The second column of a table in the format of `fstab(5)`.
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    entries.filter_map(|line| Some(line.split_whitespace().nth(1)?.replace(r"\040", " ").into()))
}

/// Follows the symbolic links in the part of a path that exists.
fn resolved(path: &Path) -> PathBuf {
    let below = |base: &Path| Some(base.canonicalize().ok()?.join(path.strip_prefix(base).ok()?));
    path.ancestors().find_map(below).as_deref().unwrap_or(path).components().collect()
}

fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmounted_file_system_above_the_state_is_missed() {
        let fstab = "a / ext4\n #b /old ext4\nc\t/my\\040disk/ xfs nofail\nd none swap\nbroken\n";
        for (state_dir, mounts, expected) in [
            ("/my disk/flocker", "a / ext4", Some("/my disk")),
            ("/my disk", "", Some("/my disk")),
            ("/my disk/flocker", r"c /my\040disk xfs", None),
            ("/my disk2", "", None),
            ("/old/flocker", "", None),
        ] {
            let missing = missing_mount(state_dir.as_ref(), fstab, mounts);
            assert_eq!(missing, expected.map(PathBuf::from), "{state_dir}");
        }
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("/usr", &link).unwrap();
        assert_eq!(missing_mount(&link.join("state"), "a /usr", ""), Some("/usr".into()));
    }

    #[test]
    fn a_directory_that_had_a_node_creates_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let marker = Marker::beside(&directory.path().join("etc/flocker.conf"));
        marker.require_first_start("/state".as_ref(), None).unwrap();
        marker.record("/state/".as_ref(), Some("old"));
        marker.require_first_start("/state".as_ref(), Some("old")).unwrap_err();
        marker.require_first_start("/state".as_ref(), Some("new")).unwrap();
        marker.require_first_start("/other".as_ref(), None).unwrap();
        let error = marker.require_first_start("/state".as_ref(), None).unwrap_err();
        assert_eq!(error.code.exit_code(), 1, "systemd must try again");
    }
}
