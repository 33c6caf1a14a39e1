//! The merged tree as a [`Project`]: profiles, names, and what concerns more than one service.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use flocker_base::Name;

use super::diagnostics::Log;
use super::files::Files;
use super::networks::{self, Membership};
use super::section::{self, Section};
use super::{Loaded, Variables, mounts, name_of, service};
use crate::compose::{self, MAX_RECORDS, Service};
use crate::error::Problem;
use crate::keys::{SECRET, VOLUME};
use crate::project::Project;
use crate::yaml::{Entry, Node, Value};
use crate::{ManifestError, SecretDraft, VolumeDraft, read, secrets};

/// What is known of a project apart from its tree.
pub(super) struct Context {
    pub(super) name: Name,
    pub(super) explicit_name: bool,
    pub(super) variables: Variables,
    pub(super) profiles: Vec<String>,
    pub(super) directory: PathBuf,
}

impl Context {
    /// The project's name as Compose writes it, underscores included.
    pub(super) fn written_name(&self) -> &str {
        self.variables.get("COMPOSE_PROJECT_NAME").map_or(self.name.as_str(), String::as_str)
    }
}

/// The top-level sections, which services refer to.
pub(super) struct Definitions {
    pub(super) services: Node,
    volumes: Node,
    pub(super) networks: Node,
    pub(super) secrets: Node,
    /// The services of inactive profiles, as written.
    pub(super) disabled: BTreeSet<String>,
}

impl Definitions {
    fn read(tree: Node, profiles: &[String], log: &mut Log) -> Self {
        let mut top = Section::open(tree, "", log);
        let _ = (top.take("name"), top.take("version"), top.take("include"));
        top.ignore(&["configs", "models"], "no service can use them", log);
        let mut section = |key, limit: usize| {
            let line = top.peek(key).map_or(0, |node| node.line);
            let mut entries = top.named(key, log);
            if entries.len() > limit {
                log.refuse(line, key, format!("a project has at most {limit} {key}"), "split it");
                entries.truncate(limit);
            }
            Node { line, value: Value::Map(entries) }
        };
        let (services, volumes) =
            (section("services", MAX_RECORDS), section("volumes", MAX_RECORDS));
        let (networks, secrets) =
            (section("networks", MAX_RECORDS), section("secrets", secrets::MAX_SECRETS));
        top.finish(log);
        let mut disabled = BTreeSet::new();
        for entry in services.entries() {
            let path = format!("services.{}.profiles", read::shown(&entry.key));
            let own = entry.value.get("profiles").filter(|node| !section::is_empty(node));
            let own = own.and_then(|node| log.check(section::texts(node, &path)));
            if own.is_some_and(|own| !profiles.iter().any(|it| it == "*" || own.contains(it))) {
                disabled.insert(entry.key.clone());
            }
        }
        if services.entries().len() == disabled.len() && log.errors() == 0 {
            let hint = if disabled.is_empty() {
                "add one under 'services'"
            } else {
                "activate a profile with --profile"
            };
            log.refuse(services.line, "services", "there is no service to deploy", hint);
        }
        Self { services, volumes, networks, secrets, disabled }
    }

    /// The volumes or secrets that only services of inactive profiles use.
    fn inactive(&self, key: &str) -> BTreeSet<&str> {
        let (mut active, mut inactive) = (BTreeSet::new(), BTreeSet::new());
        for service in self.services.entries() {
            let Some(Value::List(items)) = service.value.get(key).map(|it| &it.value) else {
                continue;
            };
            let sources = items
                .iter()
                .filter_map(|it| it.get("source").unwrap_or(it).as_str()?.split(':').next());
            if self.disabled.contains(&service.key) { &mut inactive } else { &mut active }
                .extend(sources);
        }
        &inactive - &active
    }
}

pub(super) fn project(
    tree: Node,
    context: &Context,
    files: &mut Files<'_>,
) -> Result<Option<Loaded>, ManifestError> {
    let defined = Definitions::read(tree, &context.profiles, files.log);
    let mut volumes = Volumes::read(&defined, context, files.log);
    let secrets = read_secrets(&defined, files.log);
    let (mut services, mut memberships) = (BTreeMap::new(), BTreeMap::new());
    let (mut builds, mut disabled_services) = (Vec::new(), Vec::new());
    for (name, entry) in names(&defined.services, "services", files.log) {
        if defined.disabled.contains(&entry.key) {
            disabled_services.push(name);
            continue;
        }
        let mut read = service::read(&name, entry, (context, &defined), files);
        if let Some(mount) = read.volume
            && let Some(volume) = volumes.claim(&name, &mount, &defined.volumes, files.log)
            && let Some(Service { draft, .. }) = &mut read.service
        {
            if draft.instances > Some(1) {
                files.log.note(mount.line, &mount.path, "each instance gets a volume of its own");
            }
            (draft.volume, draft.volume_path) = (Some(volume), mount.target);
        }
        builds.extend(read.build);
        memberships.extend(read.membership.map(|membership| (name.clone(), membership)));
        services.extend(read.service.map(|service| (name, service)));
    }
    let log = &mut *files.log;
    for network in defined.networks.entries() {
        if memberships.values().any(|it| it.networks.contains(&network.key)) {
            networks::check(network, log);
        }
    }
    link(&mut services, &memberships, &defined, log);
    let endpoints = networks::endpoints(memberships, log);
    // A secret whose definition has an error is not reported again where it is used.
    for Service { draft, .. } in services.values_mut() {
        draft.secrets.retain(|used| secrets.iter().any(|secret| secret.name == used.secret));
    }
    let deployment = log.check(compose::combine(volumes.drafts, services, secrets));
    let Some(mut deployment) = deployment else { return Ok(None) };
    let lookup = |name: &str| context.variables.get(name).cloned();
    for secret in deployment.secrets.chunks_mut(1) {
        let line = secret
            .first()
            .and_then(|it| defined.secrets.get(it.name.as_str()))
            .map_or(0, |it| it.line);
        match secrets::resolve(secret, "", &context.directory, &lookup) {
            Ok(()) => {}
            Err(ManifestError::Wrong(fault)) => {
                log.refuse(line, &fault.path, fault.what, &fault.hint);
            }
            Err(error) if log.errors() == 0 => return Err(error),
            Err(error) => log.refuse(line, "secrets", error.to_string(), "check the path"),
        }
    }
    let (name, explicit_name) = (context.name.clone(), context.explicit_name);
    Ok(Some(Loaded::Project(
        Project { name, explicit_name, deployment, endpoints, disabled_services },
        builds,
    )))
}

/// The entries of a section with their normalized names, which must differ.
fn names<'a>(section: &'a Node, path: &str, log: &mut Log) -> Vec<(Name, &'a Entry)> {
    let mut found: Vec<(Name, &Entry)> = Vec::new();
    for entry in section.entries() {
        let path = read::below(path, &read::shown(&entry.key));
        let Some(name) = name_of(&entry.key) else {
            let hint =
                "use 1 to 63 letters, digits, '-', '_' and '.', beginning with a letter or digit";
            log.refuse(entry.line, &path, "this is not a valid name", hint);
            continue;
        };
        if let Some((_, other)) = found.iter().find(|(known, _)| *known == name) {
            let what =
                format!("'{}' and '{}' are both named '{name}' in the mesh", other.key, entry.key);
            log.refuse(entry.line, &path, what, "rename one of them");
        } else {
            found.push((name, entry));
        }
    }
    found
}

/// The project's volumes, and which service mounts each.
#[derive(Default)]
struct Volumes {
    drafts: BTreeMap<Name, VolumeDraft>,
    users: BTreeMap<Name, Name>,
}

impl Volumes {
    fn read(defined: &Definitions, context: &Context, log: &mut Log) -> Self {
        let (mut volumes, inactive) = (Self::default(), defined.inactive("volumes"));
        for (name, entry) in names(&defined.volumes, "volumes", log) {
            if inactive.contains(entry.key.as_str()) {
                continue;
            }
            let path = format!("volumes.{}", entry.key);
            let mut fields = Section::open(entry.value.clone(), &path, log);
            let hint =
                "a volume belongs to one project: remove 'external' to start with an empty one";
            fields.refuse(&["external"], hint, log);
            fields.refuse(
                &["driver_opts"],
                "Flocker stores and replicates the volume: leave it out",
                log,
            );
            fields.ignore(&["labels"], "volumes have no labels", log);
            if let Some((driver, line)) =
                fields.located("driver", log).filter(|(it, _)| it != "local")
            {
                let what = format!("the volume driver '{}' is not supported", read::shown(&driver));
                log.refuse(
                    line,
                    &fields.at("driver"),
                    what,
                    "Flocker stores and replicates the volume: leave it out",
                );
            }
            let default = format!("{}_{}", context.written_name(), entry.key);
            if let Some((given, line)) = fields.located("name", log)
                && given != entry.key
                && given != default
            {
                let what = "a name outside the project is not supported";
                log.refuse(
                    line,
                    &fields.at("name"),
                    what,
                    "remove 'name': the volume is named after its key",
                );
            }
            let rest = Entry::new(name.as_str(), entry.line, fields.rest(&VOLUME, log).value);
            let draft = log.check(compose::volume(name.clone(), rest, &path));
            volumes
                .drafts
                .insert(name.clone(), draft.unwrap_or_else(|| VolumeDraft::with_defaults(name)));
        }
        volumes
    }

    /// The volume of a service's mount, which no other service may use.
    fn claim(
        &mut self,
        service: &Name,
        mount: &mounts::Volume,
        defined: &Node,
        log: &mut Log,
    ) -> Option<Name> {
        let (line, path) = (mount.line, mount.path.as_str());
        let name = match &mount.source {
            Some(source) if defined.get(source).is_none() => {
                log.error(section::undefined("volume", source, defined, (line, path)));
                return None;
            }
            Some(source) => name_of(source).filter(|name| self.drafts.contains_key(name))?,
            None => {
                let is_free = |name: &Name| {
                    defined.entries().iter().all(|it| name_of(&it.key).as_ref() != Some(name))
                };
                let Some(name) = name_of(&format!("{service}-data")).filter(is_free) else {
                    let what = format!("the anonymous volume cannot be named '{service}-data'");
                    log.refuse(line, path, what, "use a named volume");
                    return None;
                };
                log.note(line, path, format!("the anonymous volume is kept as '{name}'"));
                self.drafts.insert(name.clone(), VolumeDraft::with_defaults(name.clone()));
                name
            }
        };
        if let Some(other) = self.users.get(&name) {
            let what = format!(
                "'{other}' mounts the volume '{name}' too, and sharing a volume is not supported"
            );
            log.refuse(line, path, what, "give each service a volume of its own");
            return None;
        }
        self.users.insert(name.clone(), service.clone());
        Some(name)
    }
}

fn read_secrets(defined: &Definitions, log: &mut Log) -> Vec<SecretDraft> {
    let (mut drafts, inactive) = (Vec::new(), defined.inactive("secrets"));
    for entry in defined.secrets.entries().iter().filter(|it| !inactive.contains(it.key.as_str())) {
        let path = format!("secrets.{}", read::shown(&entry.key));
        let mut fields = Section::open(entry.value.clone(), &path, log);
        fields.ignore(&["labels"], "secrets have no labels", log);
        fields.refuse(
            &["driver", "driver_opts", "template_driver"],
            "Flocker stores the secret: leave it out",
            log,
        );
        if fields.flag("external", log) == Some(true) {
            fields.put(Entry::new("external", entry.line, Value::Scalar("true".to_owned())));
        } else if fields.peek("name").and_then(Node::as_str) != Some(&entry.key) {
            fields.ignore(&["name"], "the secret is named after its key", log);
        }
        let one = Entry::new(entry.key.as_str(), entry.line, fields.rest(&SECRET, log).value);
        let section = Entry::new("secrets", entry.line, Value::Map(vec![one]));
        drafts.extend(log.check(secrets::section(section)).unwrap_or_default());
    }
    drafts.sort_by(|a, b| a.name.cmp(&b.name));
    drafts
}

/// Records the links that lead to a known port or out of the project. The others are only peers.
fn link(
    services: &mut BTreeMap<Name, Service>,
    memberships: &BTreeMap<Name, Membership>,
    defined: &Definitions,
    log: &mut Log,
) {
    for (name, link) in
        memberships.iter().flat_map(|(name, it)| it.links.iter().map(move |link| (name, link)))
    {
        let (line, path) = (link.line, link.path.as_str());
        let target = Name::new(link.service.as_str());
        let target = if defined.disabled.contains(&link.service) {
            Err(service::disabled(&link.service, line, path))
        } else if defined.services.get(&link.service).is_none() {
            let undefined =
                || section::undefined("service", &link.service, &defined.services, (line, path));
            target.ok().map(Some).ok_or_else(undefined)
        } else {
            let lacks_port = |target: &Name| {
                let container = services.get(target).and_then(|it| it.draft.engine.container());
                container.is_some_and(|container| container.port.unwrap_or(0) == 0)
            };
            Ok::<_, Problem>(target.ok().filter(|target| !lacks_port(target)))
        };
        if let Some((target, service)) = log.check(target).flatten().zip(services.get_mut(name)) {
            service.draft.links.insert(link.alias.clone(), target);
        }
    }
}
