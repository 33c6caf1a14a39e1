//! A container's `healthcheck`.

use std::time::Duration;

use flocker_model::HealthCheck;

use super::diagnostics::Log;
use super::section::{self, Section};
use crate::error::Problem;
use crate::read::{self, DAY_MS};
use crate::yaml::Node;

/// Docker's defaults for `interval` and `timeout`, and for `retries`.
const DEFAULT_MS: u64 = 30_000;
const DEFAULT_RETRIES: u32 = 3;
/// Each test starts a process in the container, so shorter times are raised to this.
const MIN_MS: u64 = 100;
const MAX_MS: u64 = 365 * DAY_MS;

/// `None` leaves the image's check in force.
pub(super) fn read(mut fields: Section, log: &mut Log) -> Option<HealthCheck> {
    fields.ignore(&["start_interval"], "the test is repeated quickly until it first passes", log);
    let errors = log.errors();
    let test = if fields.flag("disable", log) == Some(true) {
        fields.take("test");
        Some(vec!["NONE".to_owned()])
    } else {
        fields.value("test", log, test).filter(|words| !words.is_empty())
    };
    if test.is_none() && log.errors() == errors {
        let why = "without 'test', the image's check runs as the image defines it";
        fields.ignore(&["interval", "timeout", "retries", "start_period"], why, log);
    }
    // As in Docker, zero stands for the default.
    let mut millis = |key| {
        let millis = fields.value(key, log, |node, path| read::span(node, path, 0, MAX_MS));
        millis.filter(|millis| *millis > 0)
    };
    let [interval, timeout] = ["interval", "timeout"]
        .map(|key| Duration::from_millis(millis(key).unwrap_or(DEFAULT_MS).max(MIN_MS)));
    let start_period = Duration::from_millis(millis("start_period").unwrap_or(0));
    let retries = fields.value("retries", log, |node, path| read::count(node, path, 0..=u32::MAX));
    let retries = retries.unwrap_or(DEFAULT_RETRIES);
    fields.finish(log);
    Some(HealthCheck { test: test?, interval, timeout, retries, start_period })
}

/// The test in Docker's form. It is empty if the file gives an empty list.
fn test(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let mut words = section::texts(node, path)?;
    match words.first().map(String::as_str) {
        _ if node.as_str().is_some() => words.insert(0, "CMD-SHELL".to_owned()),
        None | Some("NONE") => words.truncate(1),
        Some("CMD" | "CMD-SHELL") if words.len() > 1 => {}
        Some(_) => {
            return Err(Problem::new(node.line, path, "the list is not a test type and a command")
                .hint("begin it with CMD or CMD-SHELL, such as: [CMD, pg_isready]"));
        }
    }
    Ok(words)
}
