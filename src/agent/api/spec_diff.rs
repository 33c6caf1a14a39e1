//! Lists the settings of a service or volume by their deployment file keys, and compares two
//! versions. Pure. Values that look like secrets are always hidden.

use std::time::Duration;

use flocker_gossip::map::redact::{HIDDEN, is_secret_option, is_secret_variable};
use flocker_gossip::model::{
    Failover, ImagePin, RestartPolicy, SecretUse, ServiceSpec, VolumePolicy,
};

use crate::api::{FieldChange, Setting};

/// What is shown for a secret that has changed.
const ANOTHER: &str = "(changed, hidden)";

/// One setting with its true value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Line {
    name: String,
    value: String,
    is_secret: bool,
}

impl Line {
    /// As people may see it.
    pub(super) fn shown(self) -> Setting {
        let value = if self.is_secret { HIDDEN.to_owned() } else { self.value };
        Setting { name: self.name, value }
    }
}

/// A service. `volume` is the name of its volume.
pub(super) fn of_service(service: &ServiceSpec, volume: &str) -> Vec<Line> {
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
        let links: Vec<&str> = container.links.keys().map(String::as_str).collect();
        lines.add_some("links", Some(links.join(", ")).filter(|links| !links.is_empty()));
        let mode = container.options.network_mode.map(|it| format!("{it:?}").to_lowercase());
        lines.add_some("network_mode", mode);
        let mut options = container.options.clone();
        options
            .change_behaviour(|behaviour| *behaviour = flocker_gossip::model::Behaviour::default());
        for (field, value) in options.config.iter().chain(&options.host_config) {
            let is_secret = is_secret_option(field);
            lines.0.push(Line {
                name: format!("docker.{field}"),
                value: value.to_string(),
                is_secret,
            });
        }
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
        let is_secret = is_secret_variable(name, value);
        let name = format!("environment.{name}");
        lines.0.push(Line { name, value: value.clone(), is_secret });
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
    lines.add_some("health", service.health_path.clone());
    lines.add("stop_grace_period", &span(service.stop_grace));
    lines.0
}

/// A container's mounts and lifecycle.
fn add_options(lines: &mut Lines, service: &ServiceSpec, volume: &str) {
    let options = service.options();
    for mount in &options.mounts {
        let files = mount.bundle().map(|id| format!("deployed files {id:.12}"));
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
    }
    let restart = match options.restart {
        RestartPolicy::Always | RestartPolicy::Unset => None,
        RestartPolicy::OnFailure(None) => Some("on-failure".to_owned()),
        RestartPolicy::OnFailure(Some(limit)) => Some(format!("on-failure:{limit}")),
        RestartPolicy::Never => Some("no".to_owned()),
    };
    lines.add_some("restart", restart);
    lines.add_some("platform", options.platform.clone());
    let drain = &options.drain;
    lines.add_some("carry-sessions", drain.ends_sessions.then(|| "false".to_owned()));
    lines.add_some("drain-timeout", drain.timeout_ms.map(|millis| format!("{millis}ms")));
    let files = drain.password_files.iter().map(|(user, path)| format!("{user}: {path}"));
    lines.add_some("password-files", files.reduce(|all, next| format!("{all}, {next}")));
    let (behaviour, runs_once) = (options.behaviour(), options.job && !options.is_dormant());
    lines.add_some("job", runs_once.then(|| format!("run {}", u64::from(service.restarts) + 1)));
    let on_demand = behaviour.on_demand.then(|| "on demand".to_owned());
    lines.add_some("schedule", behaviour.schedule.clone().or(on_demand));
    let has_variables = service.engine.container().is_some() && !behaviour.plain;
    lines.add_some(
        "storage",
        behaviour.plain_directory.map(|it| if it { "dir" } else { "pool" }.to_owned()),
    );
    lines.add_some("default variables", has_variables.then(|| "HOST, PORT, links".to_owned()));
    for dependency in &options.depends_on {
        let optional =
            if behaviour.optional.contains(&dependency.service) { ", optional" } else { "" };
        lines.add(
            &format!("depends_on.{}", dependency.service),
            &format!("{:?}{optional}", dependency.condition).to_lowercase(),
        );
    }
}

/// How a volume is kept.
pub(super) fn of_volume(policy: &VolumePolicy) -> Vec<Line> {
    let mut lines = Lines::default();
    lines.add("replicas", &policy.local_replicas.to_string());
    lines.add("remote-replicas", &policy.remote_replicas.to_string());
    if policy.snapshot_interval.as_millis() == u128::from(crate::manifest::policy::NEVER_MS) {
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
        lines.add("before-snapshot", &line(&hooks.before));
        lines.add("after-snapshot", &line(&hooks.after));
        lines.add("hook-timeout", &span(hooks.timeout));
        lines.add("hook-failure", if hooks.snapshot_anyway { "snapshot" } else { "skip" });
    }
    lines.0
}

/// What differs, in the order of the later definition; what only the former has comes last.
pub(super) fn changes(before: &[Line], after: &[Line]) -> Vec<FieldChange> {
    let find = |lines: &[Line], name: &str| lines.iter().find(|line| line.name == name).cloned();
    let mut changes = Vec::new();
    for new in after {
        let old = find(before, &new.name);
        if old.as_ref().is_some_and(|old| old.value == new.value) {
            continue;
        }
        let hidden = if old.is_some() { ANOTHER } else { HIDDEN };
        let shown = if new.is_secret { hidden } else { &new.value };
        changes.push(FieldChange {
            field: new.name.clone(),
            before: old.map(|old| old.shown().value),
            after: Some(shown.to_owned()),
        });
    }
    for old in before.iter().filter(|old| find(after, &old.name).is_none()) {
        let (field, before) = (old.name.clone(), Some(old.clone().shown().value));
        changes.push(FieldChange { field, before, after: None });
    }
    changes
}

#[derive(Default)]
struct Lines(Vec<Line>);

impl Lines {
    fn add(&mut self, name: &str, value: &str) {
        self.0.push(Line { name: name.to_owned(), value: value.to_owned(), is_secret: false });
    }

    fn add_some(&mut self, name: &str, value: Option<String>) {
        if let Some(value) = value {
            self.add(name, &value);
        }
    }
}

fn span(span: Duration) -> String {
    humantime::format_duration(span).to_string()
}

/// Words as a shell would read them.
fn line(words: &[String]) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:=@%+,".contains(c);
    let quoted = words.iter().map(|word| {
        if !word.is_empty() && word.chars().all(plain) {
            return word.clone();
        }
        format!("'{}'", word.replace('\'', "'\\''"))
    });
    quoted.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flocker_base::{Name, ServiceId, VolumeId};
    use flocker_gossip::model::{ContainerSpec, EngineKind, VolumeMount};

    use super::*;

    fn service(environment: &[(&str, &str)]) -> ServiceSpec {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        ServiceSpec {
            id: ServiceId::from_bytes([1; 16]),
            name: Name::new("tally").expect("a name"),
            command: ["sh", "-c", "echo it's $HOME"].map(str::to_owned).into(),
            environment: environment.iter().map(pair).collect::<BTreeMap<_, _>>(),
            volume: Some(VolumeMount {
                volume: VolumeId::from_bytes([2; 16]),
                path: "/data".into(),
            }),
            health_path: None,
            stop_grace: Duration::from_secs(90),
            engine: EngineKind::Process,
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        }
    }

    fn texts(changes: &[FieldChange]) -> Vec<String> {
        let or = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
        let text =
            |it: &FieldChange| format!("{}: {} > {}", it.field, or(&it.before), or(&it.after));
        changes.iter().map(text).collect()
    }

    #[test]
    fn a_definition_is_told_in_the_words_of_its_file() {
        let lines: Vec<_> = of_service(&service(&[("A", "b")]), "data").into_iter().collect();
        let shown: Vec<_> = lines
            .into_iter()
            .map(Line::shown)
            .map(|it| format!("{}={}", it.name, it.value))
            .collect();
        let command = r"command=sh -c 'echo it'\''s $HOME'";
        let rest = ["environment.A=b", "volumes=data:/data", "stop_grace_period=1m 30s"];
        assert_eq!(shown, [&["engine=process", command][..], &rest].concat());
    }

    #[test]
    fn only_what_differs_is_told_and_no_secret() {
        let old =
            service(&[("A", "b"), ("DB_PASSWORD", "x"), ("URL", "pg://me:pw@db/x"), ("C", "d")]);
        let mut new = service(&[("A", "c"), ("DB_PASSWORD", "y"), ("URL", "pg://me:pw@db/x")]);
        let image = ContainerSpec { image: "shop:2".to_owned(), ..ContainerSpec::default() };
        new.engine = EngineKind::Container(Box::new(image));
        let (old, new) = (of_service(&old, "data"), of_service(&new, "data"));
        assert_eq!(
            texts(&changes(&old, &new)),
            [
                "engine: process > container",
                "image: - > shop:2",
                "environment.A: b > c",
                "environment.DB_PASSWORD: (hidden) > (changed, hidden)",
                "default variables: - > HOST, PORT, links",
                "environment.C: d > -",
            ]
        );
        assert!(changes(&new, &new).is_empty());
        let made = texts(&changes(&[], &new)).join("\n");
        assert!(made.contains("environment.URL: - > (hidden)") && !made.contains("pw"), "{made}");
    }

    #[test]
    fn a_volumes_policy_is_compared_too() {
        let mut policy = VolumePolicy::default();
        let old = of_volume(&policy);
        (policy.local_replicas, policy.size_limit) = (2, Some(5));
        let changes = texts(&changes(&old, &of_volume(&policy)));
        assert_eq!(changes, ["replicas: 1 > 2", "size: - > 5 bytes"]);
    }
}
