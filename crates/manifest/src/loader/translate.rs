//! The merged tree as a [`Project`]: profiles, names, and what concerns more than one service.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use flocker_base::Name;

use super::diagnostics::Log;
use super::files::Files;
use super::networks::{self, Membership};
use super::section::{self, Section};
use super::service::{self, Service};
use super::volumes::Volumes;
use super::{Build, Variables, lifecycle, members, mirrors, name_of, routes, secrets, storage};
use crate::error::Problem;
use crate::project::Project;
use crate::yaml::{Entry, Node, Value};
use crate::{Deployment, SecretDraft, read};

/// The most services of one project; likewise volumes, networks and configs.
pub(super) const MAX_RECORDS: usize = 1_000;

/// What is known of a project apart from its tree.
pub(super) struct Context {
    pub(super) name: Name,
    pub(super) explicit_name: bool,
    pub(super) variables: Variables,
    pub(super) directory: PathBuf,
}

impl Context {
    /// The project's name as Compose writes it, underscores included.
    pub(super) fn written_name(&self) -> &str {
        self.variables.get("COMPOSE_PROJECT_NAME").map_or(self.name.as_str(), String::as_str)
    }

    /// The name that Compose gives the image of a service that has only `build`.
    pub(super) fn built_image(&self, service: &str) -> String {
        let is_on = |value: &String| matches!(&*value.to_lowercase(), "1" | "t" | "true" | "y");
        let is_compatible = self.variables.get("COMPOSE_COMPATIBILITY").is_some_and(is_on);
        let separator = if is_compatible { '_' } else { '-' };
        format!("{}{separator}{}", self.written_name(), service.to_ascii_lowercase())
    }
}

/// The top-level sections, which services refer to.
pub(super) struct Definitions {
    pub(super) services: Node,
    pub(super) volumes: Node,
    pub(super) configs: Node,
    pub(super) networks: Node,
    pub(super) secrets: Node,
    /// The services of inactive profiles and those without instances, as written.
    pub(super) disabled: BTreeSet<String>,
    /// Those of them that are in an active profile, but have no instances.
    pub(super) scaled_to_zero: BTreeSet<String>,
    pub(super) is_spread: bool,
    pub(super) shared_paths: Vec<PathBuf>,
}

impl Definitions {
    pub(super) fn read(tree: Node, profiles: &[String], log: &mut Log) -> Self {
        let mut top = Section::open(tree, "", log);
        let _ = (top.take("name"), top.take("version"), top.take("include"));
        top.ignore(&["models"], "no service can use them", log);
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
        let configs = section("configs", MAX_RECORDS);
        // Taking the key would make an extension such as `x-docker` count as its misspelling.
        let is_spread =
            top.peek("x-flocker").is_some_and(|own| super::placement::is_spread(own, log));
        let shared_paths =
            top.peek("x-flocker").map(|own| super::shared::paths(own, log)).unwrap_or_default();
        top.finish(log);
        let (mut disabled, mut scaled_to_zero) = (BTreeSet::new(), BTreeSet::new());
        for entry in services.entries() {
            let path = format!("services.{}.profiles", read::shown(&entry.key));
            let own = entry.value.get("profiles").filter(|node| !section::is_empty(node));
            let own = own.and_then(|node| log.check(section::texts(node, &path)));
            if own.is_some_and(|own| !profiles.iter().any(|it| it == "*" || own.contains(it))) {
                disabled.insert(entry.key.clone());
            } else if let Some(zero) = zero_instances(&entry.value) {
                let path = format!("services.{}", read::shown(&entry.key));
                let hint = "if it is already deployed, stop it with 'flocker service stop'";
                log.warn(
                    Problem::new(
                        zero.line,
                        &path,
                        "the service has no instances, so it is skipped",
                    )
                    .hint(hint),
                );
                disabled.insert(entry.key.clone());
                scaled_to_zero.insert(entry.key.clone());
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
        Self {
            services,
            volumes,
            configs,
            networks,
            secrets,
            disabled,
            scaled_to_zero,
            is_spread,
            shared_paths,
        }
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

fn zero_instances(service: &Node) -> Option<&Node> {
    let count = service.get("scale").or_else(|| service.get("deploy")?.get("replicas"));
    count.filter(|it| it.as_str() == Some("0"))
}

/// The project, with the values of its secrets still unread, and its builds. After an error they are incomplete.
pub(super) fn project(
    defined: &Definitions,
    context: &Context,
    files: &mut Files<'_>,
) -> (Project, Vec<Build>) {
    let volumes = read_volumes(defined, context, files.log);
    let (mut mounts, mut lifecycles) = (BTreeMap::new(), BTreeMap::new());
    let secrets = read_secrets(defined, &volumes, files.log);
    let mut services = BTreeMap::<Name, Service>::new();
    let mut memberships = BTreeMap::new();
    let (mut builds, mut disabled_services) = (Vec::new(), Vec::new());
    for (name, entry) in names(&defined.services, "services", files.log) {
        if defined.disabled.contains(&entry.key) {
            disabled_services.push(name);
            continue;
        }
        let read = service::read(&name, entry, context, defined, files);
        mounts.insert(name.clone(), read.mounts);
        lifecycles.insert(name.clone(), read.lifecycle);
        builds.extend(read.build);
        memberships.extend(read.membership.map(|membership| (name.clone(), membership)));
        services.insert(name, read.service);
    }
    let is_global = |name: &Name| services[name].draft.engine.options().global;
    let respelt = super::mounts::spelling::unify(
        &mut mounts,
        &context.directory,
        &defined.shared_paths,
        is_global,
    );
    let jobs = lifecycle::jobs(&lifecycles);
    let guesses = members::mark(&mut services, &mounts, &memberships, &jobs);
    let log = &mut *files.log;
    for writer in &volumes.writers {
        mirrors::assign(writer, &mut services, &mut mounts, &mut lifecycles, log);
    }
    let (volumes, mut storage) =
        storage::assign(&mut services, &mounts, volumes, (defined, &context.directory), log);
    storage.respelt = respelt;
    let updates = lifecycles
        .iter()
        .map(|(name, it)| (name.clone(), it.update.policy_of(&services[name])))
        .collect();
    let placed = lifecycles.iter().filter(|(_, it)| !it.placement.is_empty());
    let placement = placed.map(|(name, it)| (name.clone(), it.placement.clone())).collect();
    lifecycle::assign(&mut services, lifecycles, log);
    for network in defined.networks.entries() {
        if memberships.values().any(|it| it.networks.contains(&network.key)) {
            networks::check(network, log);
        }
    }
    link(&mut services, &memberships, defined, log);
    members::attach(&mut services, &guesses);
    let endpoints = networks::endpoints(memberships, log);
    let routes = services.values_mut().flat_map(|service| service.routes.drain(..));
    let routes = routes::combine(routes, &secrets);
    let deployment = Deployment {
        volumes: volumes.into_values().collect(),
        services: services.into_values().map(|service| service.draft).collect(),
        routes: log.check(routes).unwrap_or_default(),
        secrets,
    };
    let (name, explicit_name) = (context.name.clone(), context.explicit_name);
    let project = Project {
        name,
        explicit_name,
        deployment,
        storage,
        endpoints,
        disabled_services,
        updates,
        placement,
    };
    (project, builds)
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
            let what = format!(
                "'{}' and '{}' are both named '{name}' in the cluster",
                other.key, entry.key
            );
            log.refuse(entry.line, &path, what, "rename one of them");
        } else {
            found.push((name, entry));
        }
    }
    found
}

fn read_volumes(defined: &Definitions, context: &Context, log: &mut Log) -> Volumes {
    let (mut volumes, inactive) = (Volumes::default(), defined.inactive("volumes"));
    for (key, entry) in names(&defined.volumes, "volumes", log) {
        if !inactive.contains(entry.key.as_str()) {
            volumes.define(key, entry, context.written_name(), log);
        }
    }
    volumes
}

fn read_secrets(defined: &Definitions, volumes: &Volumes, log: &mut Log) -> Vec<SecretDraft> {
    let inactive = defined.inactive("secrets");
    let active = defined.secrets.entries().iter().filter(|entry| !inactive.contains(&*entry.key));
    let mut drafts: Vec<_> = active.filter_map(|entry| secrets::define(entry, log)).collect();
    for draft in volumes.remotes.iter().filter_map(|(key, remote)| remote.secret(key)) {
        if let Some(other) = defined.secrets.get(draft.name.as_str()) {
            let what = format!("'{}' is needed for the options of a CIFS volume", draft.name);
            log.refuse(other.line, "secrets", what, "rename the secret");
        }
        drafts.push(draft);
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
