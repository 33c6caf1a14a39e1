//! `flocker deploy --check`: what the files resolve to. It never prints the value of a secret, and prints
//! other private values only with `--show-values`.

use std::collections::BTreeMap;

use flocker_api::Schema;
use flocker_api::private::{Hide, hide_words};
use flocker_base::Name;
use flocker_base::private::HIDDEN;
use flocker_manifest::loader::Build;
use flocker_manifest::project::Storage;
use flocker_manifest::route::rules::{self, Rules};
use flocker_manifest::{Deployment, ServiceDraft};
use flocker_model::{Endpoints, EngineKind, SecretName};
use flocker_protocol::definition_size::check_draft_size;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::commands::Context;
use crate::output::{self, Ended};
use crate::render::values::clean;

/// The resolved files, for programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Resolved {
    /// `None` for the files of Flocker's first version.
    pub project: Option<Name>,
    /// Without its secrets.
    deployment: Deployment,
    storage: Storage,
    secrets: Vec<SecretName>,
    endpoints: BTreeMap<Name, Endpoints>,
    builds: Vec<Build>,
}

impl Schema for Resolved {
    const SCHEMA: &'static str = "flocker.check/1";
}

impl Hide for Resolved {
    fn hide(&mut self) {
        self.deployment.services.iter_mut().for_each(hide_service);
        for volume in &mut self.deployment.volumes {
            let hooks = [&mut volume.policy.before_snapshot, &mut volume.policy.after_snapshot];
            hooks.into_iter().flatten().for_each(hide_words);
        }
        for build in &mut self.builds {
            hide_words(&mut build.arguments);
            build.dockerfile.iter_mut().for_each(hide_text);
        }
    }
}

fn hide_service(service: &mut ServiceDraft) {
    hide_words(&mut service.command);
    service.environment.values_mut().chain(&mut service.health_path).for_each(hide_text);
    let EngineKind::Container(container) = &mut service.engine else { return };
    container.entrypoint.iter_mut().for_each(hide_words);
    container.user.iter_mut().chain(&mut container.working_dir).for_each(hide_text);
    if let Some(check) = &mut container.check {
        hide_words(&mut check.test);
    }
    let options = &mut container.options;
    options.config.values_mut().chain(options.host_config.values_mut()).for_each(hide_texts);
}

fn hide_text(text: &mut String) {
    HIDDEN.clone_into(text);
}

/// Hides every text in a Docker setting, and keeps its keys.
fn hide_texts(value: &mut Value) {
    match value {
        Value::String(text) => hide_text(text),
        Value::Array(items) => items.iter_mut().for_each(hide_texts),
        Value::Object(fields) => fields.values_mut().for_each(hide_texts),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

pub(super) fn show(
    context: &Context,
    project: Option<Name>,
    (mut deployment, storage): (Deployment, Storage),
    endpoints: BTreeMap<Name, Endpoints>,
    builds: Vec<Build>,
) -> Result<(), Ended> {
    #[cfg(target_os = "linux")]
    check_password_files(&deployment)?;
    if project.is_some() {
        deployment.services.iter().try_for_each(check_draft_size)?;
    }
    let secrets = deployment.secrets.drain(..).map(|secret| secret.name).collect();
    let mut resolved = Resolved { project, deployment, storage, secrets, endpoints, builds };
    if context.json() {
        return output::document(resolved.hidden_unless(context.shows_values));
    }
    if context.quiet() {
        return Ok(());
    }
    // The text has no other private value, and reads the rules of routes from the labels.
    for service in resolved.deployment.services.iter_mut().filter(|_| !context.shows_values) {
        hide_words(&mut service.command);
    }
    let mut lines: Vec<String> =
        resolved.project.iter().map(|it| format!("project {it}")).collect();
    for service in &resolved.deployment.services {
        lines.push(format!("service {}", service.name));
        let shown = details(service, &resolved).into_iter().filter(|(_, value)| !value.is_empty());
        lines.extend(shown.map(|(label, value)| format!("  {label:<12} {}", clean(&value))));
    }
    output::result(&(lines.join("\n") + "\n"))
}

/// Only Linux builds have the proxy's parser. The agent checks the files in any case.
#[cfg(target_os = "linux")]
fn check_password_files(deployment: &Deployment) -> Result<(), Ended> {
    use flocker_api::{ApiError, ErrorCode};

    let services = deployment.services.iter();
    let used = Vec::from_iter(services.flat_map(|own| Rules::secrets(own.engine.options())));
    for secret in deployment.secrets.iter().filter(|secret| used.contains(&secret.name)) {
        if let flocker_manifest::SecretSource::Value(value) = &secret.source
            && let Err(error) = flocker_proxy::Htpasswd::parse(value.bytes())
        {
            let text = format!("secret {}: {error}", secret.name);
            let error = ApiError::new(ErrorCode::BadManifest, text);
            return Err(error.hint(rules::PASSWORD_FILE_HINT).into());
        }
    }
    Ok(())
}

/// What is shown of a service. Variables appear by name only.
fn details(service: &ServiceDraft, resolved: &Resolved) -> [(&'static str, String); 8] {
    fn joined(items: impl Iterator<Item = impl ToString>) -> String {
        items.map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
    }
    let image = service.engine.container().map(|it| it.image.clone()).unwrap_or_default();
    let is_built = resolved.builds.iter().any(|build| build.tag == image);
    let routes = resolved.deployment.routes.iter().filter(|route| route.service == service.name);
    let all = Rules::of(service.engine.options());
    let routes = routes.map(|route| match all.get(&route.key).map(ToString::to_string) {
        Some(rule) if !rule.is_empty() => format!("{} ({rule})", rules::url(&route.key)),
        _ => rules::url(&route.key),
    });
    let endpoints = resolved.endpoints.get(&service.name).into_iter();
    let ports = endpoints.clone().flat_map(|it| &it.ports).map(|port| match port.choose_up_to {
        Some(_) => format!("a free {} port to {}", port.transport, port.target_text()),
        None => format!("{port} to {}", port.target_text()),
    });
    [
        (if is_built { "builds" } else { "image" }, image),
        ("command", service.command.join(" ")),
        ("environment", joined(service.environment.keys())),
        ("mounts", joined(mounts(service, &resolved.storage))),
        ("secrets", joined(service.secrets.iter().map(|it| &it.secret))),
        ("routes", joined(routes)),
        ("ports", joined(ports)),
        ("networks", joined(endpoints.flat_map(|it| it.networks.keys()))),
    ]
}

fn mounts<'a>(
    service: &'a ServiceDraft,
    storage: &'a Storage,
) -> impl Iterator<Item = String> + 'a {
    let whole = service.volume.iter().map(|it| format!("{it}:{}", service.volume_path));
    let parts = service.engine.options().mounts.iter();
    let parts =
        parts.filter_map(|it| Some(format!("{}:{}", it.part()?.member.as_ref()?, it.target)));
    let files = storage.files.iter().filter(|it| it.service == service.name);
    whole.chain(parts).chain(files.map(|it| format!("files:{}", it.target)))
}
