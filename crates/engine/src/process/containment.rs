//! Finds the control groups of a start, and kills what is in them or has left them.

use super::Inner;
use crate::cgroup::{self, Cgroup};
use crate::record::Record;
use crate::watch::Running;
use crate::{docker, mark};

impl Inner {
    /// Where Docker and the kernel find the service's container.
    pub(super) fn container_place(&self, running: &Running) -> docker::Place {
        docker::Place {
            guard: cgroup::stem(&self.config.guard_dir),
            start: running.record.group(),
            cgroup: self.container_box(&running.record),
            log: self.config.log(running.record.launch.service),
        }
    }

    /// The control group that this start's container is in, if it is one.
    pub(super) fn container_box(&self, record: &Record) -> Option<Cgroup> {
        let cgroup = self.enclosing(record)?;
        record.launch.container.is_some().then(|| cgroup.container_box())
    }

    /// The control group that this start is in, if it is in one.
    pub(super) fn enclosing(&self, record: &Record) -> Option<Cgroup> {
        self.cgroups.as_ref()?.of(&record.group())
    }

    /// The control group that the service is in, if it is in one.
    pub(crate) fn cgroup(&self, running: &Running) -> Option<Cgroup> {
        self.enclosing(&running.record)
    }

    /// Kills what is in the service's control group. A frozen one hears of no signal before.
    pub(super) fn kill_enclosed(&self, running: &Running) {
        if let Some(cgroup) = self.cgroup(running)
            && let Err(e) = cgroup.kill()
        {
            tracing::warn!(service = %running.record.launch.service, "cannot kill the service's control group: {e}");
        }
    }

    /// Ends children that left the group, too.
    pub(crate) fn kill_strays(&self, running: &Running) {
        self.kill_enclosed(running);
        let launch = &running.record.launch;
        let start = [(launch.service, launch.epoch)];
        // Its next start may be under the same epoch, and stand by already.
        let next = self.standing.attendant(launch.service);
        match mark::kill_strays(&self.config.guard_dir, &start, |pid| Some(pid) == next) {
            Ok(0) => {}
            Ok(count) => {
                tracing::warn!(service = %launch.service, count, "killed processes that had left the service's group");
            }
            Err(e) => {
                tracing::warn!(service = %launch.service, "cannot scan for stray processes: {e}");
            }
        }
    }
}
