//! A service's `x-flocker`.

use flocker_model::{ContainerSpec, DrainOptions, EngineKind, Primary, SecretUse};

use super::diagnostics::Log;
use super::routes;
use super::section::{self, Section};
use super::service::{self, Service};
use crate::error::Problem;
use crate::keys::{PRIMARY, SERVICE_FLOCKER};
use crate::policy::{FIXED_PRIMARY, RESTART_ON_DATA_LOSS};
use crate::read;
use crate::schedule::ZonedSchedule;
use crate::yaml::{Node, Value};

/// The most database users that a service may name.
const MAX_PASSWORD_FILES: usize = 64;
const NEUTRAL_KEYS: [&str; 7] = [
    "direct",
    "docker-socket",
    "fixed-primary",
    "member-of",
    "primary",
    "restart-on-data-loss",
    "schedule",
];
const MAX_HEALTH_PATH: usize = 1024;

/// Adds the extension's settings to a service whose other keys have been read.
pub(super) fn read(mut fields: Section, service: &mut Service, log: &mut Log) {
    let draft = &mut service.draft;
    let has_image = draft.engine.container().is_some_and(|spec| !spec.image.is_empty());
    fields.value("engine", log, |node, path| {
        read::choice(node, path, &[("process", ())])?;
        let problem = Problem::new(node.line, path, "a service with an 'image' is a container");
        if has_image { Err(problem.hint("remove one of the two")) } else { Ok(()) }
    });
    draft.health_path = fields.value("health", log, health_path);
    let instances = fields.value("instances", log, |node, path| {
        let instances = service::instances(node, path)?;
        if draft.instances.is_some_and(|replicas| replicas != instances) {
            let what = "'deploy.replicas' specifies a different number";
            return Err(Problem::new(node.line, path, what).hint("remove one of the two"));
        }
        Ok(instances)
    });
    draft.instances = draft.instances.or(instances);
    match &mut draft.engine {
        EngineKind::Container(spec) => {
            spec.options.drain = drain(&mut fields, &draft.secrets, log);
            network(&mut fields, spec, log);
            membership(&mut fields, spec, log);
            let restarts = fields.flag("restart-on-data-loss", log).filter(|restarts| !restarts);
            spec.options.set_label(RESTART_ON_DATA_LOSS, restarts.map(|it| it.to_string()));
            let schedule = fields.value("schedule", log, schedule);
            if let Some((schedule, zone)) = schedule.as_ref().zip(draft.environment.get("TZ")) {
                note_unused_zone(&fields, schedule, zone, log);
            }
            spec.options.change_behaviour(|behaviour| behaviour.schedule = schedule);
        }
        _ => {
            for key in ["carry-sessions", "drain-timeout", "password-files"]
                .into_iter()
                .chain(NEUTRAL_KEYS)
            {
                service::refuse_for_process(&mut fields, key, "", log);
            }
        }
    }
    service.routes = routes::read(&mut fields, draft, log);
    fields.finish_own(&SERVICE_FLOCKER, log);
}

/// Whether a service opts into the conventions of `x-flocker`, such as `PORT`. [`NEUTRAL_KEYS`] alone do not.
pub(super) fn has_conventions(service: &Section) -> bool {
    service.peek("x-flocker").is_some_and(|node| match &node.value {
        Value::Map(keys) if !keys.is_empty() => {
            keys.iter().any(|it| !NEUTRAL_KEYS.contains(&it.key.as_str()))
        }
        _ => true,
    })
}

fn network(fields: &mut Section, spec: &mut ContainerSpec, log: &mut Log) {
    let direct = fields.flag("direct", log);
    let cluster_socket = fields.value("docker-socket", log, |node, path| {
        let is_cluster = read::choice(node, path, &[("cluster", true), ("node", false)])?;
        if is_cluster && !spec.has_cluster_address() {
            let what = "the service cannot reach the containers of other nodes";
            return Err(
                Problem::new(node.line, path, what).hint("remove its 'network_mode' or 'runtime'")
            );
        }
        Ok(is_cluster)
    });
    spec.options.change_behaviour(|it| (it.direct, it.cluster_socket) = (direct, cluster_socket));
}

fn membership(fields: &mut Section, spec: &mut ContainerSpec, log: &mut Log) {
    let host_name = |node: &Node, path: &str| read::alias(read::text(node, path)?, node.line, path);
    let member_of = fields.value("member-of", log, |node, path| match section::flag(node, path) {
        Ok(false) => Ok(String::new()),
        Ok(true) => Err(section::invalid(node, path, "a name, or false", "db")),
        Err(_) => host_name(node, path),
    });
    let is_fixed = fields.flag("fixed-primary", log);
    spec.options.set_label(FIXED_PRIMARY, is_fixed.map(|is_fixed| is_fixed.to_string()));
    let primary = fields.take("primary").map(|entry| {
        let (mut keys, mut primary) =
            (Section::open(entry.value, &fields.at("primary"), log), Primary::default());
        primary.name = keys.value("name", log, host_name).unwrap_or_default();
        let command = |node: &Node, path: &str| match node.as_str() {
            Some(script) => Ok(["/bin/sh", "-c", script].map(str::to_owned).into()),
            None => section::texts(node, path),
        };
        primary.test = keys.value("test", log, command).unwrap_or_default();
        primary.follow = keys.flag("follow", log).unwrap_or(true);
        if primary.name.is_empty() || primary.test.first().is_none_or(|it| it.starts_with("CMD")) {
            log.refuse(
                keys.line,
                &keys.path,
                "it needs a host name and a command, without CMD",
                "write {name: db, test: COMMAND}",
            );
        }
        keys.assert_described(&PRIMARY);
        keys.finish(log);
        primary
    });
    spec.options.change_behaviour(|it| (it.member_of, it.primary) = (member_of, primary));
}

fn schedule(node: &Node, path: &str) -> Result<String, Problem> {
    let text = read::text(node, path)?;
    text.parse::<ZonedSchedule>().map(|_| text.trim().to_owned()).map_err(|error| {
        Problem::new(node.line, path, error.to_string())
            .hint("write minute, hour, day, month and weekday, such as '30 2 * * *', or @daily")
    })
}

fn note_unused_zone(fields: &Section, schedule: &str, zone: &str, log: &mut Log) {
    if !ZonedSchedule::has_zone(schedule) && !["", "UTC", "Etc/UTC"].contains(&zone) {
        let what = "is in UTC, not in the service's TZ; for that, begin it with CRON_TZ=ZONE";
        log.note(fields.line, &fields.at("schedule"), what);
    }
}

fn health_path(node: &Node, path: &str) -> Result<String, Problem> {
    let text = read::text(node, path)?;
    let is_valid = text.starts_with('/')
        && text.len() <= MAX_HEALTH_PATH
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let invalid = || section::invalid_private(node, path, "a URL path", "/healthz");
    is_valid.then(|| text.to_owned()).ok_or_else(invalid)
}

/// What a move does with the service's connections.
fn drain(fields: &mut Section, secrets: &[SecretUse], log: &mut Log) -> DrainOptions {
    let timeout = |node: &Node, path: &str| read::span(node, path, 0, DrainOptions::MAX_TIMEOUT_MS);
    let password_files = fields.value("password-files", log, |node, path| {
        if !matches!(&node.value, Value::Map(users) if users.len() <= MAX_PASSWORD_FILES) {
            let kind = format!("a mapping of at most {MAX_PASSWORD_FILES} users");
            return Err(section::invalid(node, path, &kind, "{app: /run/secrets/app_password}"));
        }
        let files = section::pairs(node, path)?;
        match files.iter().find(|(_, file)| secrets.iter().all(|secret| secret.target != *file)) {
            Some((_, file)) => {
                let what = format!("the service has no secret at '{}'", read::shown(file));
                Err(Problem::new(node.line, path, what)
                    .hint("list the secret in 'secrets', and write /run/secrets/NAME"))
            }
            None => Ok(files.into_iter().collect()),
        }
    });
    DrainOptions {
        ends_sessions: fields.flag("carry-sessions", log) == Some(false),
        password_files: password_files.unwrap_or_default(),
        timeout_ms: fields.value("drain-timeout", log, timeout),
    }
}
