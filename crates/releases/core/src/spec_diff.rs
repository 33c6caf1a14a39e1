//! Lists the settings of a service or volume by their deployment file keys, and compares two
//! versions. Pure. The results have the true values, which [`flocker_documents::private`] hides from readers.

use std::time::Duration;

use flocker_base::{Private, ServiceId};
use flocker_documents::isolation::Mark;
use flocker_documents::{FieldChange, Setting};
use flocker_manifest::log_directory::LogDirectory;
use flocker_manifest::naming::Naming;
use flocker_manifest::route::rules::Rules;
use flocker_model::{
    ContainerSpec, Failover, ImagePin, InitialContent, PullPolicy, RestartPolicy, RouteSpec,
    SecretUse, ServiceSpec, UpdatePolicy, VolumePolicy,
};
use flocker_plan::model::{self, Decode as _, Policy, Setup};
use flocker_protocol::control::DEPLOYED_FILES;

/// One setting with its true value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    name: String,
    value: Private<String>,
}

impl Line {
    /// The setting for a document, with its true value.
    pub fn exposed(self) -> Setting {
        Setting { name: self.name, value: self.value.expose().clone() }
    }
}

/// A service. `volume` is the name of its volume.
pub fn of_service(service: &ServiceSpec, volume: &str) -> Vec<Line> {
    let mut lines = Lines::default();
    let container = service.engine.container();
    lines.add("engine", if container.is_some() { "container" } else { "process" });
    if let Some(container) = container {
        lines.add("image", &container.image);
        lines.add_some("image_id", container.pin.as_ref().map(ImagePin::short_id));
        lines.add_some("entrypoint", container.entrypoint.as_deref().map(line));
        lines.add_some("user", container.user.clone());
        lines.add_some("working_dir", container.working_dir.clone());
        let ports = match &container.ports[..] {
            [] => container.port.as_slice(),
            ports => ports,
        };
        let port = |port: &u16| if *port == 0 { "none".to_owned() } else { port.to_string() };
        let ports: Vec<_> = ports.iter().map(port).collect();
        lines.add_some("expose", Some(ports.join(", ")).filter(|ports| !ports.is_empty()));
        lines.add_some("mem_limit", container.memory.map(|bytes| format!("{bytes} bytes")));
        let cpus = container.cpus.map(|it| format!("{}.{:03}", it / 1000, it % 1000));
        lines.add_some("cpus", cpus);
        add_network(&mut lines, container);
        add_shared(&mut lines, container);
        let name = Naming::of(&container.options).and_then(|naming| naming.container);
        lines.add_some("container_name", name.map(str::to_owned));
        add_docker_options(&mut lines, container);
        if let Some(check) = &container.check {
            lines.add("healthcheck.test", &line(&check.test));
            lines.add("healthcheck.interval", &span(check.interval));
            lines.add("healthcheck.timeout", &span(check.timeout));
            lines.add("healthcheck.retries", &check.retries.to_string());
            lines.add("healthcheck.start_period", &span(check.start_period));
        }
    }
    if !service.command.is_empty() {
        lines.add("command", &line(&service.command));
    }
    for (name, value) in &service.environment {
        lines.add(&format!("environment.{name}"), value);
    }
    let read = |it: &SecretUse| match (it.uid, it.gid) {
        (None, None) => format!("{} at {} ({:04o})", it.secret, it.target, it.mode),
        (uid, gid) => {
            let whose = [uid, gid].map(|id| id.map_or_else(|| "-".to_owned(), |id| id.to_string()));
            format!("{} at {} ({:04o} {})", it.secret, it.target, it.mode, whose.join(":"))
        }
    };
    let secrets: Vec<String> = service.secrets.iter().map(read).collect();
    lines.add_some("secrets", Some(secrets.join(", ")).filter(|all| !all.is_empty()));
    match &service.volume {
        Some(mount) if mount.path.is_empty() => lines.add("group", volume),
        Some(mount) => lines.add("volumes", &format!("{volume}:{}", mount.path)),
        None if service.options().global => lines.add("instances", "one on each node"),
        None => lines.add("instances", &service.instances.to_string()),
    }
    add_options(&mut lines, service, volume);
    add_policy(&mut lines, service.options().policy());
    lines.add_some("fixed-primary", service.options().fixed_primary().map(word));
    let restarts = service.options().restarts_on_data_loss();
    lines.add_some("restart-on-data-loss", (!restarts).then(|| word(false)));
    add_route_rules(&mut lines, service);
    lines.add_some("health", service.health_path.clone());
    lines.add("stop_grace_period", &span(service.stop_grace));
    lines.0
}

fn add_docker_options(lines: &mut Lines, container: &ContainerSpec) {
    let mut options = container.options.clone();
    Mark::set(&mut options, None);
    for label in model::LABELS {
        options.set_label(label, None);
    }
    for (field, value) in options.config.iter().chain(&options.host_config) {
        lines.add(&format!("docker.{field}"), &value.to_string());
    }
}

fn add_route_rules(lines: &mut Lines, service: &ServiceSpec) {
    for (url, rule) in Rules::of(service.options()).0 {
        let text = rule.to_string();
        lines.add(&format!("route {url}"), if text.is_empty() { "open" } else { &text });
    }
}

fn add_shared(lines: &mut Lines, container: &ContainerSpec) {
    let shared = container.options.shared();
    let paths = shared.paths.into_keys().reduce(|all, next| format!("{all}, {next}"));
    lines.add_some("shared-paths", paths);
    for (target, volume) in shared.volumes {
        let share = format!("{} {}", volume.device, volume.options);
        lines.add(&format!("share at {target}"), share.trim_end());
    }
}

fn add_network(lines: &mut Lines, container: &ContainerSpec) {
    let options = &container.options;
    let main = container.port.filter(|_| !container.ports.is_empty());
    lines.add_some("main port", main.map(|port| port.to_string()));
    let links: Vec<&str> = container.links.keys().map(String::as_str).collect();
    lines.add_some("links", Some(links.join(", ")).filter(|links| !links.is_empty()));
    lines.add_some("network_mode", options.network_mode.map(word));
    lines.add_some("network of", options.network_of.as_ref().map(ToString::to_string));
    let Setup { addresses, cluster_socket, .. } = options.setup();
    for (network, address) in addresses {
        lines.add(&format!("ipv4_address.{network}"), &address.to_string());
    }
    let socket = cluster_socket.map(|is_cluster| if is_cluster { "cluster" } else { "node" });
    lines.add_some("docker-socket", socket.map(str::to_owned));
}

fn add_policy(lines: &mut Lines, policy: Policy) {
    let drain = policy.drain;
    lines.add_some("carry-sessions", drain.ends_sessions.then(|| "false".to_owned()));
    lines.add_some("drain-timeout", drain.timeout_ms.map(|millis| format!("{millis}ms")));
    let files = drain.password_files.iter().map(|(user, path)| format!("{user}: {path}"));
    lines.add_some("password-files", files.reduce(|all, next| format!("{all}, {next}")));
    let member_of = policy.member_of.map(|name| if name.is_empty() { word(false) } else { name });
    lines.add_some("member-of", member_of);
    if let Some(primary) = policy.primary {
        lines.add("primary.name", &primary.name);
        lines.add("primary.test", &line(&primary.test));
        lines.add("primary.follow", &word(primary.follow));
    }
    let delay = Duration::from_millis(policy.update_delay_ms);
    lines.add_some("update_config.delay", (!delay.is_zero()).then(|| span(delay)));
    lines.add_some("update_config.parallelism", policy.update_parallelism.map(word));
    lines.add_some("direct", policy.direct.map(word));
    let pull = policy.pull_policy;
    lines.add_some("pull_policy", (pull != PullPolicy::Missing).then(|| word(pull)));
    lines.add_some("runs snapshot hooks", policy.runs_hooks.then(|| word(true)));
}

/// A container's mounts and lifecycle.
fn add_options(lines: &mut Lines, service: &ServiceSpec, volume: &str) {
    let options = service.options();
    let mirrors = options.mirrors();
    for (target, key) in &mirrors.reads {
        lines.add(&format!("mount {target}"), &format!("copy of {key} (read-only)"));
    }
    for (key, target) in &mirrors.writes {
        lines.add(&format!("writer of {key}"), target);
    }
    for mount in &options.mounts {
        let files = mount.bundle().map(|id| format!("{DEPLOYED_FILES} {id:.12}"));
        let part = mount.part().map(|part| {
            let path = format!(
                "{}/{}",
                part.member.as_ref().map_or(volume, |it| it.as_str()),
                part.subpath
            );
            path.trim_end_matches('/').to_owned()
        });
        let source = part.into_iter().chain(files).collect::<Vec<_>>().join(", from ");
        lines.add(
            &format!("mount {}", mount.target),
            &(source + if mount.read_only { " (read-only)" } else { "" }),
        );
        let is_empty = mount.part().is_some_and(|part| part.initial == InitialContent::Empty);
        lines.add_some(&format!("nocopy {}", mount.target), is_empty.then(|| word(true)));
    }
    let restart = match options.restart {
        RestartPolicy::Unset => None,
        RestartPolicy::Always => service.engine.container().map(|_| "always".to_owned()),
        RestartPolicy::OnFailure(None) => Some("on-failure".to_owned()),
        RestartPolicy::OnFailure(Some(limit)) => Some(format!("on-failure:{limit}")),
        RestartPolicy::Never => Some("no".to_owned()),
    };
    lines.add_some("restart", restart);
    lines.add_some("platform", options.platform.clone());
    lines.add_some("first volume", options.root_member.as_ref().map(ToString::to_string));
    lines.add_some("pinned", options.pinned.then(|| word(true)));
    let setup = options.setup();
    let inherited = (!setup.inherited.is_empty()).then(|| serde_json::json!(setup.inherited));
    lines.add_some("healthcheck from image", inherited.map(|fields| fields.to_string()));
    let run = format!("run {}", u64::from(service.restarts) + 1);
    let job = if options.is_one_off_only() { "one-off".to_owned() } else { run };
    lines.add_some("job", options.job.then_some(job));
    let on_demand = setup.on_demand.then(|| "on demand".to_owned());
    let times = options.policy().schedule.into_iter().chain(on_demand);
    lines.add_some("schedule", times.reduce(|all, next| format!("{all}, {next}")));
    let has_variables = service.engine.container().is_some() && !setup.plain;
    lines.add_some(
        "storage",
        setup.plain_directory.map(|it| if it { "dir" } else { "pool" }.to_owned()),
    );
    let off = LogDirectory::is_off(options).then(|| LogDirectory::OFF.to_owned());
    lines.add_some("log-directory", options.log_directory().map(|log| log.path).or(off));
    lines.add_some("default variables", has_variables.then(|| "HOST, PORT, links".to_owned()));
    for dependency in &options.depends_on {
        let optional = if setup.optional.contains(&dependency.service) { ", optional" } else { "" };
        lines.add(
            &format!("depends_on.{}", dependency.service),
            &format!("{:?}{optional}", dependency.condition).to_lowercase(),
        );
    }
}

/// Where a service's links lead.
pub fn of_links(service: &ServiceSpec, name_of: impl Fn(ServiceId) -> Option<String>) -> Vec<Line> {
    let name = |id| name_of(id).unwrap_or_else(|| id.to_string());
    let mut lines = Lines::default();
    for (alias, link) in service.engine.container().iter().flat_map(|own| &own.links) {
        lines.add(&format!("links.{alias}"), &format!("{}:{}", name(link.service), link.port));
    }
    for (alias, peer) in &service.options().peers {
        lines.add(&format!("peers.{alias}"), &name(*peer));
    }
    lines.0
}

pub fn of_updates(policy: UpdatePolicy) -> Vec<Line> {
    let UpdatePolicy { monitor, failure_action, stop_first } = policy;
    let mut lines = Lines::default();
    lines.add("update_config.monitor", &span(monitor));
    lines.add("update_config.failure_action", &word(failure_action));
    lines.add("update_config.order", if stop_first { "stop-first" } else { "start-first" });
    lines.0
}

pub fn of_route(route: &RouteSpec, service: Option<String>) -> Vec<Line> {
    let RouteSpec { key: _, service: _, certificate, told } = route;
    let mut lines = Lines::default();
    lines.add_some("leads to", service);
    lines.add_some("certificate", certificate.as_ref().map(ToString::to_string));
    lines.add_some("proxy-protocol", told.map(word));
    lines.0
}

/// How a volume is kept.
pub fn of_volume(policy: &VolumePolicy) -> Vec<Line> {
    let mut lines = Lines::default();
    lines.add("replicas", &policy.local_replicas.to_string());
    lines.add("remote-replicas", &policy.remote_replicas.to_string());
    if policy.snapshot_interval.as_millis() == u128::from(flocker_manifest::policy::NEVER_MS) {
        lines.add("snapshot-every", "never");
    } else {
        lines.add("snapshot-every", &span(policy.snapshot_interval));
        lines.add("lag-limit", &span(policy.lag_limit));
    }
    let failover = match policy.failover {
        Failover::Auto => "auto",
        Failover::InRegion => "in-region",
        Failover::Manual => "manual",
    };
    lines.add("failover", failover);
    lines.add("keep-all", &span(policy.keep.all));
    lines.add("keep-hourly", &span(policy.keep.hourly));
    lines.add("keep-daily", &span(policy.keep.daily));
    lines.add_some("size", policy.size_limit.map(|bytes| format!("{bytes} bytes")));
    let hooks = &policy.hooks;
    if !hooks.is_empty() {
        lines.add("before-snapshot", &line(hooks.before.expose()));
        lines.add("after-snapshot", &line(hooks.after.expose()));
        lines.add("hook-timeout", &span(hooks.timeout));
        lines.add("hook-failure", if hooks.snapshot_anyway { "snapshot" } else { "skip" });
    }
    lines.0
}

/// What differs, in the order of the later definition; what only the former has comes last.
pub fn changes(before: &[Line], after: &[Line]) -> Vec<FieldChange> {
    let find = |lines: &[Line], name: &str| lines.iter().find(|line| line.name == name).cloned();
    let mut changes = Vec::new();
    for new in after {
        let old = find(before, &new.name);
        if old.as_ref().is_some_and(|old| old.value == new.value) {
            continue;
        }
        changes.push(FieldChange {
            field: new.name.clone(),
            before: old.map(|old| old.exposed().value),
            after: Some(new.value.expose().clone()),
        });
    }
    for old in before.iter().filter(|old| find(after, &old.name).is_none()) {
        let (field, before) = (old.name.clone(), Some(old.value.expose().clone()));
        changes.push(FieldChange { field, before, after: None });
    }
    changes
}

#[derive(Default)]
struct Lines(Vec<Line>);

impl Lines {
    fn add(&mut self, name: &str, value: &str) {
        self.0.push(Line { name: name.to_owned(), value: Private::new(value.to_owned()) });
    }

    fn add_some(&mut self, name: &str, value: Option<String>) {
        if let Some(value) = value {
            self.add(name, &value);
        }
    }
}

/// A flag, a number or a variant as a file spells it.
fn word(value: impl std::fmt::Debug) -> String {
    format!("{value:?}").to_lowercase()
}

pub fn span(span: Duration) -> String {
    humantime::format_duration(span).to_string()
}

/// Words as a shell would read them.
pub fn line(words: &[String]) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=@%+,".contains(c);
    let quoted = words.iter().map(|word| {
        if !word.is_empty() && word.chars().all(plain) {
            return word.clone();
        }
        format!("'{}'", word.replace('\'', "'\\''"))
    });
    quoted.collect::<Vec<_>>().join(" ")
}
