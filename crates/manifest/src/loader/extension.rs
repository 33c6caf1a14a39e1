//! A service's `x-flocker`.

use flocker_model::{DrainOptions, SecretUse};

use super::diagnostics::Log;
use super::routes;
use super::section::{self, Section};
use super::service::{self, Service};
use crate::error::Problem;
use crate::keys::SERVICE_FLOCKER;
use crate::read;
use crate::yaml::{Node, Value};

/// The most database users that a service may name.
const MAX_PASSWORD_FILES: usize = 64;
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
    match draft.engine.options_mut() {
        Some(options) => options.drain = drain(&mut fields, &draft.secrets, log),
        None => {
            for key in ["carry-sessions", "drain-timeout", "password-files"] {
                service::refuse_for_process(&mut fields, key, "", log);
            }
        }
    }
    service.routes = routes::read(&mut fields, &draft.name, log);
    fields.finish_own(&SERVICE_FLOCKER, log);
}

fn health_path(node: &Node, path: &str) -> Result<String, Problem> {
    let text = read::text(node, path)?;
    let is_valid = text.starts_with('/')
        && text.len() <= MAX_HEALTH_PATH
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    let invalid = || section::invalid(node, path, "a URL path", "/healthz");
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
