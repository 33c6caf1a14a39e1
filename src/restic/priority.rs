//! Makes a restic process give way to the services, as far as this user may.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use rustix::process::{Pid, setpriority_pgrp};

/// A nice value counts only within a cgroup, and containers are in others. So restic gets a cgroup
/// with a tenth of the default weight: the root, the file and the value for versions 1 and 2.
const WEIGHTS: [(&str, &str, &str); 2] =
    [("/sys/fs/cgroup/cpu", "cpu.shares", "102"), ("/sys/fs/cgroup", "cpu.weight", "10")];
const CGROUP: &str = "flocker-backup";

fn set(path: impl AsRef<Path>, value: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(value.as_bytes())
}

/// The process, which leads its own group, is the first to be killed when memory runs out.
pub(super) fn lower(pid: u32, is_background: bool) {
    drop(set(format!("/proc/{pid}/oom_score_adj"), "1000"));
    if is_background && let Err(error) = lower_share(pid) {
        tracing::debug!(%error, "cannot lower the priority of restic");
    }
}

fn lower_share(pid: u32) -> io::Result<()> {
    let group =
        i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    setpriority_pgrp(Some(group), 19)?;
    let mounted = WEIGHTS.iter().find(|(root, ..)| Path::new(root).join("cgroup.procs").exists());
    let (root, file, weight) = mounted.ok_or(io::ErrorKind::Unsupported)?;
    let cgroup = Path::new(root).join(CGROUP);
    fs::create_dir_all(&cgroup)?;
    set(cgroup.join(file), weight)?;
    drop(set(cgroup.join("io.weight"), "10"));
    set(cgroup.join("cgroup.procs"), &pid.to_string())
}
