//! Sets the order in which the kernel's OOM killer takes processes (`oom_score_adj`): applications,
//! then the agent, then the shims, and never the guard. Lowering a score needs `CAP_SYS_RESOURCE`.

use std::fs::{self, File};
use std::io::{self, Write as _};

/// Services outlive the agent, but not their shims.
const AGENT: i16 = -900;
/// As for containerd's shims. The engine sets it, so that it covers adopted shims of earlier releases.
pub(crate) const SHIM: i16 = -998;
pub(crate) const GUARD: i16 = -1000;

/// Protects this process as the node's agent. The services that it starts do not inherit that.
///
/// # Errors
/// If the process may not lower its score.
pub fn protect_agent() -> io::Result<()> {
    protect(std::process::id(), AGENT)
}

/// Lowers a process's score, unless it is lower already.
pub(crate) fn protect(pid: u32, score: i16) -> io::Result<()> {
    update(pid, |current| current.min(score))
}

/// Drops the protection that this process has inherited.
pub(crate) fn unprotect() -> io::Result<()> {
    update(std::process::id(), |current| current.max(0))
}

fn update(pid: u32, change: impl FnOnce(i16) -> i16) -> io::Result<()> {
    let path = format!("/proc/{pid}/oom_score_adj");
    let current = fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
    File::options().write(true).open(path)?.write_all(change(current).to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Positive scores need no privilege.
    #[test]
    fn protection_only_lowers_a_score() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        update(child.id(), |_| 1000).unwrap();
        protect(child.id(), 998).unwrap();
        protect(child.id(), 999).unwrap();
        let score = fs::read_to_string(format!("/proc/{}/oom_score_adj", child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(score.unwrap(), "998\n");
    }
}
