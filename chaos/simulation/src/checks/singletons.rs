//! The shop's scheduler never runs twice: no container of it works after a later one has.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_simulator::now;

use super::Check;
use crate::history::history;
use crate::machine::containers::Container;

/// The latest container of each singleton that has worked.
static LATEST: Mutex<BTreeMap<ServiceId, Worker>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
struct Worker {
    node: usize,
    started: Duration,
    /// Whether an earlier one has been found working beside it.
    is_doubled: bool,
}

/// A container that is not frozen has had some time.
pub(crate) fn on_work(container: &Container) {
    if !container.service.is_singleton() || container.is_docker_stopped {
        return;
    }
    let own = Worker { node: container.node, started: container.started, is_doubled: false };
    let mut all = locked(&LATEST);
    let latest = all.entry(container.service_id()).or_insert(own);
    if own.started > latest.started {
        if std::mem::replace(latest, own).node != own.node {
            history().hold(Check::SingletonRunsOnce);
        }
    } else if (own.node, own.started) != (latest.node, latest.started)
        && !std::mem::replace(&mut latest.is_doubled, true)
    {
        let mut history = history();
        // Nodes that were declared gone may live on as a cluster of their own.
        if [own.node, latest.node].iter().any(|node| history.is_gone(*node, now())) {
            return history.excuse(Check::SingletonRunsOnce);
        }
        let service = container.service;
        let old = own.node + 1;
        let new = latest.node + 1;
        let text = format!("{service} works on n{old} after its successor has started on n{new}");
        history.violate(Check::SingletonRunsOnce, service.project, text);
    }
}
