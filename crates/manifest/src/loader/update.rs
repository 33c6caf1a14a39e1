//! `deploy.update_config`.

use std::time::Duration;

use flocker_model::{FailureAction, UpdatePolicy};

use super::diagnostics::Log;
use super::section::Section;
use crate::read;

const MAX_MONITOR_MS: u64 = 3_600_000;
const ACTIONS: [(&str, FailureAction); 3] = [
    ("rollback", FailureAction::Rollback),
    ("pause", FailureAction::Pause),
    ("continue", FailureAction::Continue),
];
const ORDERS: [(&str, bool); 2] = [("start-first", false), ("stop-first", true)];

pub(super) fn read(deploy: &mut Section, log: &mut Log) -> UpdatePolicy {
    let (mut fields, mut policy) = (deploy.section("update_config", log), UpdatePolicy::default());
    let monitor =
        fields.value("monitor", log, |node, path| read::span(node, path, 0, MAX_MONITOR_MS));
    policy.monitor = monitor.map_or(policy.monitor, Duration::from_millis);
    let action = fields.choice("failure_action", &ACTIONS, log);
    policy.failure_action = action.unwrap_or(policy.failure_action);
    policy.stop_first = fields.choice("order", &ORDERS, log).unwrap_or(policy.stop_first);
    let why = "instances are replaced one at a time, each as soon as the previous one is ready";
    fields.ignore(&["parallelism", "delay"], why, log);
    fields.ignore(
        &["max_failure_ratio"],
        "the first new instance determines whether the update continues",
        log,
    );
    fields.finish(log);
    deploy.ignore(&["rollback_config"], "a rollback follows 'update_config'", log);
    policy
}
