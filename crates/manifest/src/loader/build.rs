//! `build`: the `docker build` command that makes a service's image. Nothing is run here.

use std::collections::BTreeMap;
use std::path::Path;

use flocker_model::PullPolicy;
use serde::{Deserialize, Serialize};

use super::diagnostics::Log;
use super::normalize::{self, DEFAULT_CONTEXT};
use super::section::{self, Section};
use super::translate::Definitions;
use super::{container, settings};
use crate::read;
use crate::yaml::{Node, Value};

/// An image to build before the project is deployed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// The image's name.
    pub tag: String,
    /// The arguments of `docker`, beginning with `build`.
    pub arguments: Vec<String>,
    /// The Dockerfile to write to its standard input, if the Compose file holds it.
    pub dockerfile: Option<String>,
}

impl Build {
    /// Whether its context and its Dockerfile are on this machine.
    fn has_local_sources(&self) -> bool {
        let context = Path::new(self.arguments.last().map_or("", String::as_str));
        let file = self.arguments.iter().find_map(|argument| argument.strip_prefix("--file="));
        let has = |name: &str| context.join(name).exists();
        context.is_dir()
            && (self.dockerfile.is_some()
                || file.map_or_else(|| has("Dockerfile") || has("dockerfile"), has))
    }
}

/// The images of services with both `image` and `build` that are pulled in preference to a build.
/// Local sources are built unless `pull_policy` asks for a pull, so that an edit to them is deployed.
pub(super) fn prebuilt(
    defined: &Definitions,
    builds: &[Build],
    log: &mut Log,
) -> BTreeMap<String, PullPolicy> {
    let mut policies = BTreeMap::new();
    for service in
        defined.services.entries().iter().filter(|service| !defined.disabled.contains(&service.key))
    {
        let image = service.value.get("image").and_then(Node::as_str);
        let build = builds.iter().find(|build| Some(build.tag.as_str()) == image);
        let Some((build, key)) = build.zip(service.value.get("build")) else { continue };
        let written = service.value.get("pull_policy");
        let policy = match written.and_then(|node| container::pull_policy(node, "").ok()) {
            _ if written.and_then(Node::as_str) == Some("build") => continue,
            None | Some(PullPolicy::Never) if build.has_local_sources() => continue,
            policy => policy.unwrap_or(PullPolicy::Missing),
        };
        let path = format!("services.{}.build", read::shown(&service.key));
        log.note(
            key.line,
            &path,
            "is used only with --build, or if the image is absent and cannot be pulled",
        );
        policies.insert(build.tag.clone(), policy);
    }
    policies
}

pub(super) fn read(
    mut fields: Section,
    tag: String,
    platform: Option<String>,
    directory: &Path,
    log: &mut Log,
) -> Build {
    let mut arguments = vec!["build".to_owned(), format!("--tag={tag}")];
    let mut add = |flag: &str, values: Vec<String>| {
        arguments.extend(values.iter().map(|value| format!("--{flag}={value}")));
    };
    let default =
        fields.text(DEFAULT_CONTEXT, log).unwrap_or_else(|| directory.display().to_string());
    let mut context = fields.text("context", log).unwrap_or(default);
    let is_local = context.starts_with('/');
    if is_local {
        context = normalize::clean(Path::new(&context)).display().to_string();
    }
    let dockerfile = fields.text("dockerfile_inline", log);
    let file = match (fields.text("dockerfile", log), &dockerfile) {
        (Some(_), Some(_)) => {
            let what = "both 'dockerfile' and 'dockerfile_inline' are set";
            log.refuse(fields.line, &fields.path, what, "remove one of them");
            None
        }
        (None, Some(_)) => Some("-".to_owned()),
        (Some(file), None) if is_local => {
            Some(Path::new(&context).join(file).display().to_string())
        }
        (file, None) => file,
    };
    add("file", Vec::from_iter(file));
    flags(&mut fields, platform, &mut add, log);
    let refused = [
        "additional_contexts",
        "entitlements",
        "isolation",
        "privileged",
        "provenance",
        "sbom",
        "secrets",
        "ssh",
        "ulimits",
    ];
    fields.refuse(
        &refused,
        "build the image with Docker, and specify it in 'image' without 'build'",
        log,
    );
    fields.finish(log);
    arguments.extend(["--".to_owned(), context]);
    Build { tag, arguments, dockerfile }
}

/// Passes each flag of `docker build` to `add`, with its values.
fn flags(
    fields: &mut Section,
    platform: Option<String>,
    add: &mut impl FnMut(&str, Vec<String>),
    log: &mut Log,
) {
    for (key, flag) in [("args", "build-arg"), ("labels", "label")] {
        let path = fields.at(key);
        for entry in fields.named(key, log) {
            if key == "labels" || entry.value.value != Value::Null {
                let value = log.check(read::text_or_empty(&entry.value, &path));
                add(flag, Vec::from_iter(value.map(|value| format!("{}={value}", entry.key))));
            }
        }
    }
    let lists = [
        ("target", "target"),
        ("network", "network"),
        ("tags", "tag"),
        ("cache_from", "cache-from"),
        ("cache_to", "cache-to"),
    ];
    for (key, flag) in lists {
        add(flag, fields.texts(key, log).into_iter().filter(|it| !it.is_empty()).collect());
    }
    for (key, flag) in [("no_cache", "no-cache"), ("pull", "pull")] {
        add(flag, Vec::from_iter(fields.flag(key, log).map(|value| value.to_string())));
    }
    // As with `docker compose up`, several platforms leave the choice to the daemon, which builds its own.
    let only = <[String; 1]>::try_from(fields.texts("platforms", log)).ok().map(|[only]| only);
    add("platform", Vec::from_iter(platform.or(only).filter(|name| !name.is_empty())));
    if let Some(entry) = fields.take("extra_hosts").filter(|it| !section::is_empty(&it.value)) {
        add(
            "add-host",
            log.check(settings::hosts(&entry.value, &fields.at("extra_hosts"))).unwrap_or_default(),
        );
    }
    let size = fields.value("shm_size", log, settings::bytes);
    add("shm-size", Vec::from_iter(size.map(|size| size.to_string())));
}
