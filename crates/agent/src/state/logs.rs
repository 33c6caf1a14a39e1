//! What this node remembers for the placement of databases' logs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};

/// What was special about a service's last start here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// It may be creating a database, and restart when its port opens.
    First,
    /// It exited before it was ready.
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// Why the last attempt to split or join a volume's log changed nothing.
    pub(crate) obstacles: Mutex<BTreeMap<VolumeId, String>>,
    starts: Mutex<BTreeMap<ServiceId, Start>>,
}

impl Logs {
    pub(crate) fn note(&self, service: ServiceId, start: Start) {
        locked(&self.starts).insert(service, start);
    }

    pub(crate) fn take(&self, service: ServiceId) -> Option<Start> {
        locked(&self.starts).remove(&service)
    }

    pub(crate) fn is_first_start(&self, service: ServiceId) -> bool {
        locked(&self.starts).get(&service) == Some(&Start::First)
    }
}
