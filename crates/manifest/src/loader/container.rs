//! The keys that define a container: where its image comes from, and how the image is run.

use std::time::Duration;

use flocker_model::{ContainerSpec, PullPolicy};

use super::build::{self, Build};
use super::diagnostics::Log;
use super::section::{self, Section};
use super::translate::Context;
use crate::error::Problem;
use crate::policy::PULL_PERIOD;
use crate::read;
use crate::yaml::{Node, Value};

const MAX_IMAGE_NAME: usize = 512;

/// `written` is the service's name in the file. Without `image` and `build`, the result's image is empty.
pub(super) fn read(
    service: &mut Section,
    written: &str,
    context: &Context,
    log: &mut Log,
) -> (ContainerSpec, Option<Build>) {
    let is_built = service.has("build");
    let image = service.value("image", log, |node, path| {
        if is_built && section::is_empty(node) { Ok(None) } else { image(node, path).map(Some) }
    });
    let mut spec = ContainerSpec {
        image: image.flatten().unwrap_or_default(),
        entrypoint: service.value("entrypoint", log, words_or_none),
        user: service.text("user", log),
        working_dir: service.text("working_dir", log),
        ..ContainerSpec::default()
    };
    spec.options.platform = service.value("platform", log, platform).flatten();
    let refresh = service.value("pull_refresh_after", log, |node, path| {
        period(read::text(node, path)?)
            .ok_or_else(|| section::invalid(node, path, "a duration", "24h"))
    });
    let pull = service.value("pull_policy", log, |node, path| periodic_policy(node, path, refresh));
    if let Some((policy, period)) = pull.filter(|_| !is_built) {
        spec.options.pull_policy = policy;
        spec.options.set_label(PULL_PERIOD, period.map(|period| period.as_secs().to_string()));
    }
    let fields = service.section("build", log);
    let build = is_built.then(|| {
        if spec.image.is_empty() {
            spec.image = context.built_image(written);
        }
        let (tag, platform) = (spec.image.clone(), spec.options.platform.clone());
        build::read(fields, tag, platform, &context.directory, log)
    });
    (spec, build)
}

/// A container's command or entrypoint. `''`, `[]` and `['']` have no words.
pub(super) fn words_or_none(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let is_blank = match &node.value {
        Value::List(items) => items.len() <= 1 && items.iter().all(section::is_empty),
        _ => section::is_empty(node),
    };
    if is_blank { Ok(Vec::new()) } else { read::command(node, path) }
}

pub(super) fn image(node: &Node, path: &str) -> Result<String, Problem> {
    let name = read::text(node, path)?;
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= MAX_IMAGE_NAME
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte));
    let invalid = || section::invalid(node, path, "a valid image name", "postgres:17");
    is_valid.then(|| name.to_owned()).ok_or_else(invalid)
}

fn platform(node: &Node, path: &str) -> Result<Option<String>, Problem> {
    let text = read::text(node, path)?;
    if !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/_.-".contains(&byte)) {
        return Err(section::invalid(node, path, "a platform", "linux/amd64"));
    }
    Ok((!text.is_empty()).then(|| text.to_owned()))
}

pub(super) fn pull_policy(node: &Node, path: &str) -> Result<PullPolicy, Problem> {
    periodic_policy(node, path, None).map(|(policy, _)| policy)
}

/// A policy, and for how long a pull satisfies it. `refresh` is the value of `pull_refresh_after`.
fn periodic_policy(
    node: &Node,
    path: &str,
    refresh: Option<Duration>,
) -> Result<(PullPolicy, Option<Duration>), Problem> {
    let period = match read::text(node, path)? {
        "missing" | "if_not_present" | "build" => return Ok((PullPolicy::Missing, None)),
        "never" => return Ok((PullPolicy::Never, None)),
        "always" => return Ok((PullPolicy::Always, None)),
        "refresh" => return Ok((PullPolicy::Always, refresh)),
        "daily" => period("1d"),
        "weekly" => period("1w"),
        other => other.strip_prefix("every_").and_then(period),
    };
    let period = period.ok_or_else(|| section::invalid(node, path, "a pull policy", "always"))?;
    Ok((PullPolicy::Always, Some(period)))
}

fn period(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok()
}
