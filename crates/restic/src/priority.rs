//! Makes a restic process give way to the services, as far as this user may.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, setpriority_pgrp};
use tokio::process::Command;

/// A nice value counts only within a cgroup, and containers are in others. So restic gets a cgroup
/// with a tenth of the default weight: the root, the file and the value for versions 1 and 2.
const WEIGHTS: [(&str, &str, &str); 2] =
    [("/sys/fs/cgroup/cpu", "cpu.shares", "102"), ("/sys/fs/cgroup", "cpu.weight", "10")];
const CGROUP: &str = "flocker-backup";

/// When a background call gets its low priority.
///
/// restic derives its key and loads its index in silence. At low priority on a busy server, that
/// takes minutes and looks like a hung repository. So only the bulk of the work gives way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lowering {
    /// The command reports no progress, and has a day to finish.
    AtStart,
    AtFirstProgress,
}

impl Lowering {
    /// `None` for a command that does little more than open the repository.
    pub(super) fn of(command: &str) -> Option<Self> {
        match command {
            "check" | "prune" => Some(Self::AtStart),
            "backup" | "restore" => Some(Self::AtFirstProgress),
            _ => None,
        }
    }
}

fn set(path: impl AsRef<Path>, value: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(value.as_bytes())
}

/// Makes the command the first to be killed when memory runs out. The score is set before it runs,
/// so that none of its children inherits the agent's.
#[expect(unsafe_code, reason = "std has no safe hook between fork and exec")]
pub(crate) fn prefer_as_oom_victim(command: &mut Command) {
    let raise_score = || {
        if let Ok(file) = open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty()) {
            rustix::io::write(file, b"1000").ok();
        }
        Ok(())
    };
    // SAFETY: the hook allocates nothing, and open, write and close are async-signal-safe.
    unsafe { command.pre_exec(raise_score) };
}

/// Lowers the CPU and I/O priority of a process that leads its own group.
pub(crate) fn lower(pid: u32) {
    if let Err(error) = lower_share(pid) {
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
    let members = cgroup.join("cgroup.procs");
    set(&members, &pid.to_string())?;
    children(pid).split_whitespace().try_for_each(|child| set(&members, child))
}

/// The ids of a process's children, such as ssh, each followed by a space.
fn children(pid: u32) -> String {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn even_the_first_child_of_restic_is_a_preferred_victim() {
        let mut command = Command::new("sh");
        prefer_as_oom_victim(command.args(["-c", "cat /proc/self/oom_score_adj & wait"]));
        assert_eq!(command.output().await.unwrap().stdout, b"1000\n");
    }
}
