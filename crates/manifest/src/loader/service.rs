//! One service. The keys that only Compose has are taken out or rewritten; the strict reader gets the rest.

use flocker_base::Name;
use flocker_model::{ContainerOptions, EngineKind, PullPolicy};

use super::build::{self, Build};
use super::diagnostics::Log;
use super::files::Files;
use super::lifecycle::{self, Lifecycle};
use super::networks::{self, Membership};
use super::section::{self, Section};
use super::translate::{Context, Definitions};
use super::{configs, environment, hardware, mounts, placement, settings};
use crate::error::Problem;
use crate::keys::{DEPLOY, HEALTHCHECK, SECRET_USE, SERVICE};
use crate::yaml::{Entry, Node, Value};
use crate::{compose, read};

/// The keys that cannot be honoured, with what to do.
const REFUSED: &[(&[&str], &str)] = &[
    (&["cgroup_parent"], "Flocker chooses the control group: remove it"),
    (&["mac_address"], "static addresses are not supported: remove it"),
    (&["post_start", "pre_start", "pre_stop"], "run the command from the image's entrypoint"),
    (&["use_api_socket"], "mount /var/run/docker.sock in 'volumes'"),
    (&["credential_spec"], "it applies to Windows: remove it"),
    (&["models", "provider"], "run it as a service with an 'image'"),
];

/// A service as translated.
pub(super) struct Translated {
    /// `None` if an error left too little of it.
    pub(super) service: Option<compose::Service>,
    pub(super) mounts: mounts::Mounts,
    pub(super) lifecycle: Lifecycle,
    /// `None` for a process.
    pub(super) membership: Option<Membership>,
    pub(super) build: Option<Build>,
}

pub(super) fn read(
    name: &Name,
    entry: &Entry,
    (context, defined): (&Context, &Definitions),
    files: &mut Files<'_>,
) -> Translated {
    let path = format!("services.{}", read::shown(&entry.key));
    let errors = files.log.errors();
    let mut fields = Section::open(entry.value.clone(), &path, files.log);
    fields.line = entry.line;
    fields.take("profiles");
    let (build, platform, pull_policy) = image(&mut fields, &entry.key, context, files.log);
    let is_container = fields.peek("image").is_some();
    let variables = environment::read(&mut fields, is_container, &context.variables, files);
    environment::label_files(&mut fields, &context.variables, files);
    let log = &mut *files.log;
    for (keys, hint) in REFUSED {
        fields.refuse(keys, hint, log);
    }
    fields.ignore(&["attach", "develop"], "'flocker deploy' does not stay attached", log);
    fields.ignore(&["cpu_count", "cpu_percent", "isolation"], "it applies to Windows", log);
    let (mut membership, mut clears_entrypoint) = (None, false);
    let (lifecycle, devices) = deploy(&mut fields, defined, log);
    if is_container {
        let names = (context.written_name(), entry.key.as_str());
        membership = Some(networks::read(&mut fields, names, &defined.networks, log));
        clears_entrypoint = container_forms(&mut fields, log);
    } else {
        fields.refuse(
            &["networks", "network_mode", "container_name", "external_links"],
            "add 'image', or remove the key",
            log,
        );
    }
    let mut options = settings::read(&mut fields, log);
    options.host_config.extend(hardware::read(&mut fields, devices, log));
    options.network_of = membership.as_ref().and_then(|it| it.network_of.clone());
    options.network_mode = membership.as_ref().and_then(|it| it.mode);
    (options.global, options.platform, options.pull_policy) =
        (lifecycle.global, platform, pull_policy);
    let configs = configs::read(&mut fields, &defined.configs, &context.variables, log);
    let mounts = mounts::read(&mut fields, configs, &mut options, log);
    secrets(&mut fields, &defined.secrets, log);
    let rest = fields.rest(&SERVICE, log);
    // A missing image or command usually follows from an earlier error, such as a misspelt key.
    let is_readable = is_container || rest.get("command").is_some() || log.errors() == errors;
    let mut service = is_readable.then(|| strict(name, entry.line, rest, &path, log)).flatten();
    if let Some(service) = &mut service {
        service.draft.environment = variables;
        match &mut service.draft.engine {
            EngineKind::Container(container) => {
                options.drain = std::mem::take(&mut container.options.drain);
                container.options = options;
                if clears_entrypoint {
                    container.entrypoint = Some(Vec::new());
                }
            }
            _ if options == ContainerOptions::default() => {}
            _ => {
                let what = "the service has container settings or mounts, but no 'image'";
                log.refuse(entry.line, &path, what, "add 'image', or remove them");
            }
        }
    }
    Translated { service, mounts, lifecycle, membership, build }
}

/// Runs the strict reader, and again without each key that it refuses, to find all errors.
fn strict(
    name: &Name,
    line: usize,
    mut rest: Node,
    path: &str,
    log: &mut Log,
) -> Option<compose::Service> {
    loop {
        let problem =
            match compose::service(name.clone(), Entry::new("", line, rest.value.clone()), path) {
                Ok(service) => return Some(service),
                Err(problem) => problem,
            };
        let below = problem.path.strip_prefix(path).unwrap_or_default();
        let key = below.split(['.', '[']).nth(1).unwrap_or_default().to_owned();
        log.error(problem);
        rest.remove(&key)?;
        if key == "image" || (rest.get("image").is_none() && rest.get("command").is_none()) {
            return None;
        }
    }
}

/// Reads `build` and the keys that say where the image comes from, and names a built image in `image`.
fn image(
    service: &mut Section,
    written: &str,
    context: &Context,
    log: &mut Log,
) -> (Option<Build>, Option<String>, PullPolicy) {
    let is_built = service.peek("build").is_some_and(|build| build.value != Value::Null);
    let pull_policy = match service.located("pull_policy", log) {
        None => PullPolicy::Missing,
        Some((policy, line)) => match policy.as_str() {
            "missing" | "if_not_present" | "build" => PullPolicy::Missing,
            "never" => PullPolicy::Never,
            _ if matches!(policy.as_str(), "always" | "refresh" | "daily" | "weekly")
                || policy.starts_with("every_") =>
            {
                PullPolicy::Always
            }
            _ => {
                let path = service.at("pull_policy");
                log.error(section::invalid(
                    &Node::scalar(line, policy),
                    &path,
                    "a pull policy",
                    "always",
                ));
                PullPolicy::Missing
            }
        },
    };
    service.ignore(&["pull_refresh_after"], "the image is pulled at every deployment", log);
    let platform = service.located("platform", log).filter(|(it, _)| !it.is_empty()).map(
        |(platform, line)| {
            if !platform.bytes().all(|it| it.is_ascii_alphanumeric() || b"/_.-".contains(&it)) {
                log.error(section::invalid(
                    &Node::scalar(line, platform.clone()),
                    &service.at("platform"),
                    "a platform",
                    "linux/amd64",
                ));
            }
            platform
        },
    );
    let fields = service.section("build", log);
    if !is_built {
        return (None, platform, pull_policy);
    }
    let (tag, line) =
        service.located("image", log).filter(|(tag, _)| !tag.is_empty()).unwrap_or_else(|| {
            (format!("{}-{}", context.written_name(), written.to_ascii_lowercase()), fields.line)
        });
    service.put(Entry::new("image", line, Value::Scalar(tag.clone())));
    (
        Some(build::read(fields, tag, platform.clone(), &context.directory, log)),
        platform,
        PullPolicy::Missing,
    )
}

/// The error for a reference to a service of an inactive profile.
pub(super) fn disabled(name: &str, line: usize, path: &str) -> Problem {
    Problem::new(
        line,
        path,
        format!("the service '{}' is in no active profile, or has no instances", read::shown(name)),
    )
    .hint("activate one of its profiles with --profile, or give it an instance")
}

/// Reads `scale`, `deploy` and the service's lifecycle. Limits move to the service's own keys for them.
/// Also returns the devices that it reserves.
fn deploy(
    service: &mut Section,
    defined: &Definitions,
    log: &mut Log,
) -> (Lifecycle, Vec<(Node, String)>) {
    let mut deploy = service.section("deploy", log);
    let mut lifecycle = lifecycle::read(service, &mut deploy, defined, log);
    deploy.ignore(&["endpoint_mode", "labels"], "it applies to Docker Swarm", log);
    let mut resources = deploy.section("resources", log);
    let (mut limits, mut reservations) =
        (resources.section("limits", log), resources.section("reservations", log));
    lifecycle.placement = placement::read(&mut deploy, &mut reservations, log);
    for (entry, key) in [
        (limits.take("memory"), "mem_limit"),
        (limits.take("cpus"), "cpus"),
        (limits.take("pids"), "pids_limit"),
        (reservations.take("memory"), "mem_reservation"),
    ] {
        entry.into_iter().for_each(|entry| set_once(service, key, entry, log));
    }
    reservations.ignore(&["generic_resources"], "it applies to Docker Swarm", log);
    let devices = reservations.items("devices", log);
    [limits, reservations, resources].into_iter().for_each(|fields| fields.finish(log));
    if let Some(scale) = service.take("scale") {
        set_once(&mut deploy, "replicas", scale, log);
    }
    let rest = deploy.rest(&DEPLOY, log);
    service.put(Entry::new("deploy", rest.line, rest.value));
    (lifecycle, devices)
}

/// Sets a key from its synonym. If both are there, they must agree.
fn set_once(fields: &mut Section, key: &str, synonym: Entry, log: &mut Log) {
    let amount = |node: &Node| settings::bytes(node, "").ok().filter(|_| key.starts_with("mem_"));
    let number = |node: &Node| node.as_str()?.parse::<f64>().ok();
    if let Some(own) = fields.peek(key)
        && (amount(own), number(own).filter(|_| amount(own).is_none()))
            != (amount(&synonym.value), number(&synonym.value).filter(|_| amount(own).is_none()))
    {
        let what = format!("'{}' sets a different value", synonym.key);
        log.refuse(own.line, &fields.at(key), what, "remove one of the two");
    }
    fields.put(Entry { key: key.to_owned(), ..synonym });
}

/// Rewrites the forms that the strict reader does not take. Tells whether the image's entrypoint is cleared.
fn container_forms(service: &mut Section, log: &mut Log) -> bool {
    let is_blank = |node: &Node| match &node.value {
        Value::List(items) => items.len() <= 1 && items.iter().all(section::is_empty),
        _ => section::is_empty(node),
    };
    let clears_entrypoint =
        service.peek("entrypoint").is_some_and(|it| it.value != Value::Null && is_blank(it));
    for key in ["command", "entrypoint"] {
        if service.peek(key).is_some_and(is_blank) {
            service.take(key);
        }
    }
    if service.peek("cpus").and_then(Node::as_str).is_some_and(|cpus| cpus.parse() == Ok(0.0)) {
        service.take("cpus");
    }
    if let Some(entry) = service.take("mem_limit")
        && let Some(bytes @ 1..) =
            log.check(settings::bytes(&entry.value, &service.at("mem_limit")))
    {
        service.put(Entry::new("mem_limit", entry.line, Value::Scalar(bytes.to_string())));
    }
    let mut check = service.section("healthcheck", log);
    check.ignore(&["start_interval"], "the test is repeated quickly until it first passes", log);
    if check.flag("disable", log) == Some(true) {
        check.put(Entry::new("disable", check.line, Value::Scalar("true".to_owned())));
    } else if check.peek("test").is_none() {
        let timing = ["interval", "timeout", "retries", "start_period"];
        check.ignore(
            &timing,
            "without 'test', the image's check runs as the image defines it",
            log,
        );
    }
    let rest = check.rest(&HEALTHCHECK, log);
    if !section::is_empty(&rest) {
        service.put(Entry::new("healthcheck", rest.line, rest.value));
    }
    clears_entrypoint
}

/// Drops extensions from the service's `secrets`, and reports those that are not defined.
fn secrets(service: &mut Section, defined: &Node, log: &mut Log) {
    let mut kept = Vec::new();
    for (item, path) in service.items("secrets", log) {
        let item =
            Section::open(section::long_form(item, "source"), &path, log).rest(&SECRET_USE, log);
        match item.get("source").and_then(Node::as_str) {
            Some(name) if defined.get(name).is_none() => {
                log.error(section::undefined("secret", name, defined, (item.line, &path)));
            }
            _ => kept.push(item),
        }
    }
    service.put(Entry::new("secrets", service.line, Value::List(kept)));
}
