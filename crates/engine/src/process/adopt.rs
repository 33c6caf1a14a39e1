//! Adopts the services of an earlier agent, and kills what is left of those that cannot be served.

use std::net::SocketAddr;
use std::sync::Arc;

use rustix::process::Signal;

use super::ProcessEngine;
use crate::group::Sent;
use crate::record::{Marker, Record};
use crate::watch::Running;

impl ProcessEngine {
    pub(super) fn adopt(&self, record: Record) {
        let (service, pid) = (record.launch.service, record.pid);
        let group = record.group();
        // A container cannot be served if nobody wrote down its address, or if it has lost its network.
        let is_whole = record.address != SocketAddr::new(record.launch.host, 0)
            && !record.is_marked(&self.inner.config.records(), Marker::CutOff);
        let same_boot = record.boot == self.inner.boot;
        let cgroup = self.inner.enclosing(&record);
        match Running::adopt(record, cgroup).filter(|_| same_boot && is_whole) {
            Some(mut running) => {
                running.has_been_ready =
                    running.record.is_marked(&self.inner.config.records(), Marker::Ready).into();
                if self.inner.cgroup(&running).is_some_and(|cgroup| cgroup.is_frozen()) {
                    running.hold_for_lease();
                }
                tracing::info!(%service, pid, "adopted a service started by a previous agent");
                self.watch(Arc::new(running));
            }
            None => {
                let killed = same_boot && matches!(group.signal(Signal::KILL), Ok(Sent::Delivered));
                if let Some(cgroup) = self.inner.cgroups.as_ref().and_then(|c| c.of(&group)) {
                    cgroup.kill().ok();
                }
                if killed {
                    tracing::warn!(%service, pid, "killed the remaining processes of a service whose main process had exited");
                } else {
                    tracing::info!(%service, pid, "a recorded service is no longer running; no action taken");
                }
                self.inner.forget(service);
            }
        }
    }
}
