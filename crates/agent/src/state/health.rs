//! What this node's health checks found: about its disk and its clock, its services and its peers.

use std::sync::Mutex;

use flocker_api::Severity;
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_documents::finding::{Finding, Kind};

use tokio::sync::Notify;

use super::abstentions::Abstentions;
use super::crashes::CrashHistory;
use super::logs::Logs;
use super::oom::OomKills;
use super::peers::PeerHealth;
use super::space::Measurements;
use crate::node::disk_activity::BlockDevices;

/// The latest results of the health checks.
#[derive(Debug, Default)]
pub struct NodeHealth {
    pub devices: BlockDevices,
    disk: Mutex<Option<String>>,
    /// What has become of its pool, if that is missing or has lost its file.
    pool: Mutex<Option<String>>,
    /// Wakes the task that moves the volumes away.
    pub pool_lost: Notify,
    clock: Mutex<Option<String>>,
    /// What was last found wrong with the disks below the volumes, for a person to mend. It keeps the node
    /// from nothing.
    pub trouble: Mutex<Option<String>>,
    /// How its time of day differs from that of its peers. That keeps it from nothing either.
    pub clock_offset: Mutex<Option<String>>,
    /// Why the pool does not own the space that it offers.
    pub unreserved: Mutex<Option<String>>,
    /// Why its watchdog does not fence it in time.
    pub watchdog: Mutex<Option<String>>,
    pub abstentions: Abstentions,
    pub peers: PeerHealth,
    pub space: Measurements,
    pub oom_kills: OomKills,
    pub crashes: CrashHistory,
    /// The projects that Docker Compose runs here although they were taken over.
    pub compose_returns: Mutex<Vec<Finding>>,
    /// Docker's own volumes that containers have mounted in place of a project's.
    pub shadowed_volumes: Mutex<Vec<Finding>>,
    pub(crate) logs: Logs,
}

impl NodeHealth {
    pub fn new(devices: BlockDevices) -> Self {
        Self { devices, ..Self::default() }
    }

    /// Whether the disk below the volumes takes no writes.
    pub fn is_disk_dead(&self) -> bool {
        locked(&self.disk).is_some()
    }

    /// Why this node must not take volumes over.
    pub fn fault(&self) -> Option<String> {
        [&self.pool, &self.disk, &self.clock].into_iter().find_map(|fault| locked(fault).clone())
    }

    /// What the checks have found, the worst first.
    fn faults(&self) -> impl Iterator<Item = (Kind, String)> {
        let disk = if self.pool_loss().is_some() { &self.pool } else { &self.disk };
        let all = [
            (Kind::DiskFailed, disk),
            (Kind::ClockDrift, &self.clock),
            (Kind::PoolUnreserved, &self.unreserved),
            (Kind::PoolDegraded, &self.trouble),
            (Kind::ClockOffset, &self.clock_offset),
            (Kind::WatchdogSlow, &self.watchdog),
        ];
        all.into_iter().filter_map(|(kind, fault)| Some((kind, locked(fault).clone()?)))
    }

    pub fn findings(&self, node: &Name) -> Vec<Finding> {
        let mut returns = locked(&self.compose_returns).clone();
        returns.extend_from_slice(&locked(&self.shadowed_volumes));
        self.faults().map(|(kind, why)| finding(kind, node, &why)).chain(returns).collect()
    }

    /// All faults in one text, for peers of older releases.
    pub(crate) fn complaint(&self) -> Option<String> {
        let said: Vec<String> = self.faults().map(|(_, why)| why).collect();
        (!said.is_empty()).then(|| said.join("; "))
    }

    pub fn pool_loss(&self) -> Option<String> {
        locked(&self.pool).clone()
    }

    /// Returns whether that is news.
    pub fn set_pool_loss(&self, loss: Option<&str>) -> bool {
        let before = std::mem::replace(&mut *locked(&self.pool), loss.map(str::to_owned));
        if before.is_none() && loss.is_some() {
            self.pool_lost.notify_one();
        }
        before.as_deref() != loss
    }

    pub fn set_clock(&self, wrong: Option<String>) {
        *locked(&self.clock) = wrong;
    }

    /// Whether that is news.
    pub fn set_disk(&self, dead: Option<String>) -> bool {
        let before = std::mem::replace(&mut *locked(&self.disk), dead);
        before.is_some() != self.is_disk_dead()
    }
}

/// A fault of a node's disk or clock. Only a disk that takes no writes is critical.
pub(crate) fn finding(kind: Kind, node: &Name, why: &str) -> Finding {
    let severity = if kind == Kind::DiskFailed { Severity::Critical } else { Severity::Warning };
    Finding::new(kind.of_node(node), severity, format!("node {node}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_keeps_a_node_from_leading_is_told_before_what_does_not() {
        let health = NodeHealth::default();
        assert!(health.fault().is_none() && health.complaint().is_none());
        *locked(&health.trouble) = Some("the pool is degraded".to_owned());
        assert_eq!(health.fault(), None);
        health.set_clock(Some("its clock is slow".to_owned()));
        assert!(health.fault().is_some() && !health.is_disk_dead());
        assert!(health.set_disk(Some("no writes".to_owned())));
        assert!(!health.set_disk(Some("still none".to_owned())), "no news");
        let said = health.complaint().expect("much");
        assert_eq!(said, "still none; its clock is slow; the pool is degraded");
        assert!(health.set_disk(None));
    }
}
