//! What the servers hold in memory: their last write, which reaches a second file only when they save.
//!
//! All save when they exit on request. The shop's `db` is also a Redis, which saves when it is asked to.

use std::fs;
use std::sync::Arc;

use flocker::engine::ProcessGroup;
use flocker::engine::server::Server;
use flocker_engine::fake::redis::{self, FakeRedis, Settings};

use super::containers::Container;
use crate::cluster;
use crate::projects::Service;

pub(crate) fn is_redis(service: Service) -> bool {
    service.name == "db"
}

/// The name of the file that a service saves to.
pub(crate) fn dump_of(service: Service) -> String {
    format!("{}.dump", service.name)
}

#[derive(Clone, Default)]
pub(crate) struct Memory {
    held: Option<usize>,
    saved: Option<usize>,
    server: Option<Arc<FakeRedis>>,
}

impl Container {
    pub(super) fn remember(&mut self, write: usize) {
        self.memory.held = Some(write);
    }

    /// The write that its file has.
    pub(super) fn load(&self) -> Option<usize> {
        fs::read_to_string(self.data().join(dump_of(self.service))).ok()?.parse().ok()
    }

    pub(super) fn save(&mut self) -> bool {
        let Some(write) = self.memory.held else { return true };
        let is_saved =
            fs::write(self.data().join(dump_of(self.service)), write.to_string()).is_ok();
        if is_saved {
            self.memory.saved = Some(write);
        }
        is_saved
    }

    pub(super) fn server(&mut self) -> Option<Arc<dyn Server>> {
        if !is_redis(self.service) || self.is_docker_stopped {
            return None;
        }
        let data = Data { node: self.node, group: self.group };
        let start = || Arc::new(FakeRedis::new(Settings::default(), data));
        Some(self.memory.server.get_or_insert_with(start).clone())
    }
}

struct Data {
    node: usize,
    group: ProcessGroup,
}

impl Data {
    /// `None` unless its container runs. A pause for a snapshot is too short to count.
    fn with<T>(&self, work: impl FnOnce(&mut Container) -> T) -> Option<T> {
        let mut containers = cluster::machines()[self.node].containers();
        let container = containers.running.get_mut(&self.group.service)?;
        let runs =
            container.group == self.group && !container.is_fenced && !container.is_docker_stopped;
        runs.then(|| work(container))
    }
}

impl redis::Memory for Data {
    fn changes(&self) -> Option<u64> {
        self.with(|container| u64::from(container.memory.held != container.memory.saved))
    }

    fn save(&self) -> bool {
        let has_room = cluster::machines()[self.node].state().shortage.is_none();
        has_room && self.with(Container::save).unwrap_or(false)
    }
}
