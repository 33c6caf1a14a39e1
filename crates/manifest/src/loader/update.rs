//! `deploy.update_config`.

use std::time::Duration;

use flocker_model::{ContainerOptions, FailureAction, UpdatePolicy};

use super::diagnostics::Log;
use super::section::Section;
use super::service::Service;
use crate::read;

const MAX_MONITOR_MS: u64 = 3_600_000;
const ACTIONS: [(&str, FailureAction); 3] = [
    ("rollback", FailureAction::Rollback),
    ("pause", FailureAction::Pause),
    ("continue", FailureAction::Continue),
];
const ORDERS: [(&str, bool); 2] = [("start-first", false), ("stop-first", true)];

/// The policy as the file gives it.
#[derive(Default)]
pub(super) struct Update {
    policy: UpdatePolicy,
    stop_first: Option<bool>,
    delay_ms: u64,
    parallelism: Option<u16>,
}

impl Update {
    /// The agent keeps the pace only for sets and members.
    pub(super) fn set_pace(&self, options: &mut ContainerOptions) {
        options.change_behaviour(|it| {
            (it.update_delay_ms, it.update_parallelism) = (self.delay_ms, self.parallelism);
        });
    }

    /// By default, two instances of a worker never overlap: it may be a scheduler.
    pub(super) fn policy_of(&self, Service { draft, routes }: &Service) -> UpdatePolicy {
        let is_worker = draft
            .engine
            .container()
            .is_some_and(|container| container.port.unwrap_or(0) == 0 && !container.options.global);
        let is_single = draft.instances.unwrap_or(1) == 1 && draft.volume.is_none();
        let default = is_worker && is_single && routes.is_empty() && draft.health_path.is_none();
        UpdatePolicy { stop_first: self.stop_first.unwrap_or(default), ..self.policy }
    }
}

pub(super) fn read(deploy: &mut Section, log: &mut Log) -> Update {
    let (mut fields, mut policy) = (deploy.section("update_config", log), UpdatePolicy::default());
    let monitor =
        fields.value("monitor", log, |node, path| read::span(node, path, 0, MAX_MONITOR_MS));
    policy.monitor = monitor.map_or(policy.monitor, Duration::from_millis);
    let action = fields.choice("failure_action", &ACTIONS, log);
    policy.failure_action = action.unwrap_or(policy.failure_action);
    let stop_first = fields.choice("order", &ORDERS, log);
    // Earlier releases accept any value.
    let delay_ms =
        fields.peek("delay").and_then(|it| read::span(it, "", 0, MAX_MONITOR_MS).ok()).unwrap_or(0);
    let parallelism =
        fields.peek("parallelism").and_then(|it| it.as_str()?.parse().ok()).filter(|it| *it != 1);
    for key in ["parallelism", "delay"] {
        if let Some(node) = fields.peek(key) {
            log.note(node.line, &fields.at(key), "applies only to containers with a volume each; others are replaced one at a time, without delay");
        }
        fields.take(key);
    }
    fields.ignore(
        &["max_failure_ratio"],
        "the first new instance determines whether the update continues",
        log,
    );
    fields.finish(log);
    deploy.ignore(&["rollback_config"], "a rollback follows 'update_config'", log);
    Update { policy, stop_first, delay_ms, parallelism }
}
