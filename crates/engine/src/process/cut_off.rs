//! Closes the ways by which a fenced container talks to anyone, so that it may run until it has exited.

use std::collections::BTreeSet;
use std::fs;
use std::io;

use rustix::process::Signal;

use crate::cgroup::Cgroup;
use crate::group::Stat;
use crate::process_tree;

/// Disconnects the container in this control group, and kills the commands that run beside it. Blocks.
pub(super) fn cut_off(cgroup: &Cgroup, shim: u32) -> io::Result<()> {
    let all = process_tree::enclosed(cgroup)?;
    // A container may have process namespaces of its own, whose first processes are younger.
    let inside = cgroup.container_box().pids()?;
    let init = all.iter().find(|process| inside.contains(&process.pid) && is_init(process.pid));
    let init = init.ok_or_else(|| io::Error::other("its container is not running"))?;
    flocker_network::kernel::disconnect(init.pid)?;
    // The output of `exec` and `cp` reaches their clients without the container's network.
    let own = descendants(&all, init.pid);
    for process in all.iter().filter(|process| process.pid != shim && !own.contains(&process.pid)) {
        process.signal(Signal::KILL)?;
    }
    Ok(())
}

/// Whether it is the first process of its namespace.
fn is_init(pid: u32) -> bool {
    let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
}

/// A process and all that descend from it.
fn descendants(all: &[Stat], root: u32) -> BTreeSet<u32> {
    let mut found = BTreeSet::from([root]);
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        let children = all.iter().filter(|process| process.parent == parent);
        parents.extend(children.map(|child| child.pid).filter(|pid| found.insert(*pid)));
    }
    found
}
