//! Finds the directory that holds a container's writable layer, with either of Docker's image stores.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::query_parameters::InspectContainerOptions;
use futures_util::StreamExt as _;

const UNMOUNT_POLL: Duration = Duration::from_millis(10);
const UNMOUNT_POLLS: u32 = 1000;

/// The upper directory of a container that does not run. `None` if its storage driver has none.
pub(super) async fn upper_of_container(
    client: &Client,
    id: &str,
) -> Result<Option<PathBuf>, Error> {
    let found = client.inspect_container(id, None::<InspectContainerOptions>).await?;
    if let Some(upper) = found.graph_driver.and_then(|mut driver| driver.data.remove("UpperDir")) {
        return Ok(Some(upper.into()));
    }
    if found.driver.as_deref() != Some("overlayfs") {
        return Ok(None);
    }
    // The containerd store does not report the directory, but has it mounted during an export.
    let mounted =
        || upper_in(&fs::read_to_string("/proc/self/mountinfo").ok()?, |at| at.contains(id));
    let mut export = Box::pin(client.export_container(id));
    export.next().await.transpose()?;
    let upper = mounted();
    drop(export);
    for _ in 0..UNMOUNT_POLLS {
        if mounted().is_none() {
            return Ok(upper);
        }
        tokio::time::sleep(UNMOUNT_POLL).await;
    }
    Err(io::Error::other("the container's file system is still mounted").into())
}

/// The upper directory of a process's root.
pub(super) fn upper_of_process(pid: u32) -> Option<PathBuf> {
    of_process(pid).map(|(upper, _)| upper)
}

/// The same with the process's mount points.
pub(super) fn of_process(pid: u32) -> Option<(PathBuf, BTreeSet<PathBuf>)> {
    let mountinfo = fs::read_to_string(format!("/proc/{pid}/mountinfo")).ok()?;
    let mount_points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    Some((upper_in(&mountinfo, |at| at == "/")?, mount_points.collect()))
}

fn unescape(path: &str) -> PathBuf {
    let path = path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n");
    path.replace("\\134", "\\").into()
}

/// See `proc_pid_mountinfo(5)`.
fn upper_in(mountinfo: &str, is_mount_point: impl Fn(&str) -> bool) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (mount, options) = line.split_once(" - overlay ")?;
        mount.split(' ').nth(4).filter(|at| is_mount_point(at))?;
        let upper = options.split(',').find_map(|option| option.strip_prefix("upperdir="))?;
        Some(unescape(upper)).filter(|upper| upper.is_absolute())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlay_at_the_mount_point_counts() {
        let mounts = "7 6 0:1 / /other rw - overlay overlay rw,lowerdir=/l,upperdir=/a,workdir=/w\n\
                      8 6 0:2 / / rw master:1 - overlay overlay rw,lowerdir=/l,upperdir=/b\\040c\n\
                      9 8 8:1 / /data rw - ext4 /dev/sda1 rw";
        assert_eq!(upper_in(mounts, |at| at == "/"), Some("/b c".into()));
        assert_eq!(upper_in(mounts, |at| at == "/data"), None);
    }
}
