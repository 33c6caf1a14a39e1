//! A container's `healthcheck`.

use std::time::Duration;

use flocker_model::{CheckField, ContainerSpec, HealthCheck};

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

/// Sets the container's check. As in Docker, each field that is absent or zero is left to the image.
pub(super) fn read(mut fields: Section, spec: &mut ContainerSpec, log: &mut Log) {
    fields.ignore(&["start_interval"], "the test is repeated quickly until it first passes", log);
    let test = if fields.flag("disable", log) == Some(true) {
        fields.take("test");
        Some(vec!["NONE".to_owned()])
    } else {
        fields.value("test", log, test).filter(|words| !words.is_empty())
    };
    let [interval, timeout, start_period] = ["interval", "timeout", "start_period"].map(|key| {
        let millis = fields.value(key, log, |node, path| read::span(node, path, 0, MAX_MS));
        millis.filter(|millis| *millis > 0)
    });
    let retries = fields.value("retries", log, |node, path| read::count(node, path, 0..=u32::MAX));
    fields.finish(log);
    let given = [
        (CheckField::Interval, interval.is_some()),
        (CheckField::Timeout, timeout.is_some()),
        (CheckField::StartPeriod, start_period.is_some()),
        (CheckField::Retries, retries.is_some_and(|retries| retries > 0)),
    ];
    if test.is_none() && given.iter().all(|(_, is_given)| !is_given) {
        return;
    }
    let inherited = given.iter().filter(|(_, is_given)| !is_given).map(|(field, _)| *field);
    spec.options.change_behaviour(|behaviour| behaviour.inherited = inherited.collect());
    let span =
        |millis: Option<u64>| Duration::from_millis(millis.unwrap_or(DEFAULT_MS).max(MIN_MS));
    spec.check = Some(HealthCheck {
        test: test.unwrap_or_default(),
        interval: span(interval),
        timeout: span(timeout),
        retries: retries.unwrap_or(DEFAULT_RETRIES),
        start_period: Duration::from_millis(start_period.unwrap_or(0)),
    });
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
