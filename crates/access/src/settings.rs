//! Which settings of a container stay inside it. The list follows Kubernetes' baseline Pod Security Standard.
//!
//! Structs are taken apart without `..`, so a new field does not compile until it has a decision here.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use flocker_base::Name;
use flocker_documents::directives;
use flocker_documents::isolation::Mark;
use flocker_manifest::mirror::Mirrors;
use flocker_manifest::naming::Naming;
use flocker_manifest::route::rules::Rules;
use flocker_manifest::{PolicyDraft, ServiceDraft, log_directory, policy};
use flocker_model::shared::Shared;
use flocker_model::{
    ContainerOptions, ContainerSpec, EngineKind, InitialContent, MountSource, NetworkMode,
    SecretUse, ServiceSpec,
};
use serde_json::Value;

use crate::grants::Kind;
use crate::rights::Need;

enum Decision {
    Allow,
    /// A value that fails the test needs a grant of this Compose key.
    AllowIf(&'static str, fn(&Value) -> bool),
    /// Each item of the list is judged by itself.
    Items(&'static str, fn(&Value) -> Option<Need>),
}

use Decision::{Allow, AllowIf, Items};

/// The fields of Docker's `ContainerConfig` and `HostConfig`. Labels are checked by [`internal`].
const FIELDS: &[(&str, Decision)] = &[
    ("Domainname", Allow),
    ("Hostname", Allow),
    ("Labels", Allow),
    ("OpenStdin", Allow),
    ("StopSignal", Allow),
    ("Tty", Allow),
    // Runtimes read devices and systemd properties from them.
    ("Annotations", AllowIf("annotations", is_unset)),
    ("Binds", Items("volumes", bind)),
    ("BlkioDeviceReadBps", Allow),
    ("BlkioDeviceReadIOps", Allow),
    ("BlkioDeviceWriteBps", Allow),
    ("BlkioDeviceWriteIOps", Allow),
    ("BlkioWeight", Allow),
    ("BlkioWeightDevice", Allow),
    ("CapAdd", Items("cap_add", capability)),
    ("CapDrop", Allow),
    ("CgroupnsMode", AllowIf("cgroup", |value| is_one_of(value, &["private"]))),
    ("CpuCount", Allow),
    ("CpuPercent", Allow),
    ("CpuPeriod", Allow),
    ("CpuQuota", Allow),
    ("CpuRealtimePeriod", AllowIf("cpu_rt_period", is_unset)),
    ("CpuRealtimeRuntime", AllowIf("cpu_rt_runtime", is_unset)),
    ("CpuShares", Allow),
    ("CpusetCpus", Allow),
    ("CpusetMems", Allow),
    ("DeviceCgroupRules", AllowIf("device_cgroup_rules", is_unset)),
    ("DeviceRequests", AllowIf("gpus", is_unset)),
    ("Devices", Items("devices", device)),
    ("Dns", Allow),
    ("DnsOptions", Allow),
    ("DnsSearch", Allow),
    ("ExtraHosts", Allow),
    ("GroupAdd", Allow),
    ("Init", Allow),
    ("IpcMode", AllowIf("ipc", |value| is_one_of(value, &["private", "shareable", "none"]))),
    // It holds the mark of an isolated copy, and otherwise applies to Windows.
    ("Isolation", Allow),
    // Other drivers make Docker open files and sockets of the node.
    ("LogConfig", AllowIf("logging", is_local_log)),
    ("Memory", Allow),
    ("MemoryReservation", Allow),
    ("MemorySwap", Allow),
    ("MemorySwappiness", Allow),
    ("NanoCpus", Allow),
    ("OomKillDisable", AllowIf("oom_kill_disable", is_unset)),
    ("OomScoreAdj", AllowIf("oom_score_adj", Value::is_u64)),
    ("PidMode", AllowIf("pid", is_unset)),
    ("PidsLimit", Allow),
    ("Privileged", AllowIf("privileged", is_unset)),
    ("ReadonlyRootfs", Allow),
    ("Runtime", AllowIf("runtime", |value| is_one_of(value, &["runc", "runsc"]))),
    ("SecurityOpt", AllowIf("security_opt", |value| all_items(value, only_restricts))),
    ("ShmSize", Allow),
    ("StorageOpt", AllowIf("storage_opt", |value| all_keys(value, &["size"]))),
    ("Sysctls", AllowIf("sysctls", |value| all_keys(value, SAFE_SYSCTLS))),
    ("Tmpfs", AllowIf("tmpfs", is_plain_tmpfs)),
    ("UTSMode", AllowIf("uts", is_unset)),
    ("Ulimits", AllowIf("ulimits", |value| all_items(value, |it| is_one_of(&it["Name"], ULIMITS)))),
    ("UsernsMode", AllowIf("userns_mode", is_unset)),
];

/// The keys that are granted besides those of [`FIELDS`].
const PROCESS: &str = "process";
const HOST_NETWORK: &str = "network_mode";
const SHARES: &str = "driver_opts";
const HOOKS: &str = "snapshot-hooks";
/// Docker mounts a directory inside a volume by its path. Another container of that volume could turn the path into a
/// link after the engine has checked it, and Docker would then mount a directory of the node.
pub(crate) const SUBPATH: &str = "subpath";

/// Docker's default set. Adding one only undoes `cap_drop`.
const DEFAULT_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
const SAFE_SYSCTLS: &[&str] = &[
    "kernel.shm_rmid_forced",
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_syncookies",
    "net.ipv6.conf.all.disable_ipv6",
];
/// Not `nice` and `rtprio`, which would let it take the CPU from the agent.
const ULIMITS: &[&str] = &[
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nofile",
    "nproc",
    "rss",
    "sigpending",
    "stack",
];
/// Docker also takes `bind` and the modes of propagation.
const TMPFS_OPTIONS: &[&str] = &[
    "",
    "defaults",
    "ro",
    "rw",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "nodev",
    "noatime",
    "relatime",
    "size",
    "mode",
    "uid",
    "gid",
    "nr_inodes",
    "nr_blocks",
];

const BEHAVIOUR: &str = "org.flocker.behaviour";
/// The labels that the command line writes. [`Shared::LABEL`] and the claims in these are checked elsewhere.
const OWN_LABELS: &[&str] = &[
    BEHAVIOUR,
    Mirrors::LABEL,
    Naming::LABEL,
    Rules::LABEL,
    Shared::LABEL,
    directives::NO_START,
    directives::RECREATED,
    log_directory::LogDirectory::LABEL,
    policy::FIXED_PRIMARY,
    policy::PULL_PERIOD,
    policy::RESTART_ON_DATA_LOSS,
];
/// The fields of `flocker_model::Behaviour`. The test of `primary` runs in the container, like a health check.
const BEHAVIOURS: &[&str] = &[
    "addresses",
    "cluster_socket",
    "direct",
    "inherited",
    "member_of",
    "on_demand",
    "optional",
    "plain",
    "plain_directory",
    "primary",
    "recognized",
    "schedule",
    "update_delay_ms",
    "update_parallelism",
];

pub(crate) fn grantable_keys() -> BTreeSet<&'static str> {
    let of_fields = FIELDS.iter().filter_map(|(_, decision)| match decision {
        AllowIf(key, _) => Some(*key),
        Allow | Items(..) => None,
    });
    of_fields.chain([PROCESS, HOST_NETWORK, SHARES, HOOKS, SUBPATH]).collect()
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

fn is_one_of(value: &Value, allowed: &[&str]) -> bool {
    is_unset(value) || value.as_str().is_some_and(|text| allowed.contains(&text))
}

fn all_items(value: &Value, is_allowed: impl Fn(&Value) -> bool) -> bool {
    value.as_array().is_some_and(|items| items.iter().all(is_allowed))
}

fn all_keys(value: &Value, allowed: &[&str]) -> bool {
    value.as_object().is_some_and(|fields| fields.keys().all(|key| allowed.contains(&key.as_str())))
}

/// Without a driver, the options go to the node's default one, which could be any.
fn is_local_log(config: &Value) -> bool {
    const OPTIONS: &[&str] =
        &["compress", "max-buffer-size", "max-file", "max-size", "mode", "tag"];
    let (driver, options) = (&config["Type"], &config["Config"]);
    is_one_of(driver, &["json-file", "local", "none"])
        && (!is_unset(driver) || is_unset(options) || all_keys(options, OPTIONS))
}

fn only_restricts(option: &Value) -> bool {
    let name = option.as_str().and_then(|text| text.split([':', '=']).next());
    name == Some("no-new-privileges") && !option.to_string().contains("false")
}

fn is_plain_tmpfs(mounts: &Value) -> bool {
    let is_known =
        |option: &str| option.split('=').next().is_some_and(|name| TMPFS_OPTIONS.contains(&name));
    let is_plain =
        |options: &Value| options.as_str().is_some_and(|text| text.split(',').all(is_known));
    mounts.as_object().is_some_and(|mounts| mounts.values().all(is_plain))
}

fn malformed(key: &str) -> Need {
    Need::new(key, "its value is not one that the command line sends", None)
}

fn bind(item: &Value) -> Option<Need> {
    let parts: Vec<&str> = item.as_str().unwrap_or_default().split(':').collect();
    let (source, options) = match parts[..] {
        // An anonymous volume.
        [target] if target.starts_with('/') => return None,
        [source, _] => (source, ""),
        [source, _, options] => (source, options),
        _ => return Some(malformed("volumes")),
    };
    // The loader's placeholder for an NFS or CIFS volume.
    if !source.starts_with('/') {
        let what = "the node would mount a volume that Flocker does not manage";
        return Some(Need::new("volumes", what, Kind::Key.of(SHARES)));
    }
    // Relabelling and propagation change the node's files and mounts too.
    let mode = if options == "ro" { ":ro" } else { "" };
    let what = format!("{source} is a path of the node");
    Some(Need::new("volumes", what, Kind::Path.of(format!("{source}{mode}"))))
}

fn capability(item: &Value) -> Option<Need> {
    let Some(name) = item.as_str() else { return Some(malformed("cap_add")) };
    let grant = Kind::Capability.of(name);
    let is_default = DEFAULT_CAPABILITIES.iter().any(|own| Kind::Capability.of(own) == grant);
    (!is_default)
        .then(|| Need::new("cap_add", format!("the capability {name} reaches the node"), grant))
}

fn device(item: &Value) -> Option<Need> {
    let path = item["PathOnHost"].as_str().unwrap_or_default();
    Some(Need::new("devices", format!("{path} is a device of the node"), Kind::Device.of(path)))
}

/// What a service's definition reaches of its node. The keys are relative to the service.
pub(crate) fn of_engine(engine: &EngineKind) -> Vec<Need> {
    let options = match engine {
        EngineKind::Container(container) => &container.options,
        EngineKind::Process => {
            let what = "without an image, the agent runs the command on the node";
            return vec![Need::new("command", what, Kind::Key.of(PROCESS))];
        }
    };
    let mut needs = Vec::new();
    for (field, value) in options.config.iter().chain(&options.host_config) {
        match FIELDS.iter().find(|(name, _)| name == field).map(|(_, decision)| decision) {
            Some(Allow) => {}
            Some(AllowIf(_, is_allowed)) if is_allowed(value) => {}
            Some(AllowIf(key, _)) => {
                needs.push(Need::new(*key, "this value reaches the node", Kind::Key.of(key)));
            }
            Some(Items(key, judge)) => match value.as_array() {
                Some(items) => needs.extend(items.iter().filter_map(judge)),
                None => needs.push(malformed(key)),
            },
            None => {
                needs.push(Need::new(field, "this Docker setting is not known to be safe", None));
            }
        }
    }
    match options.network_mode {
        None | Some(NetworkMode::Internal | NetworkMode::None | NetworkMode::Service) => {}
        Some(NetworkMode::Host) => {
            needs.push(Need::new(
                HOST_NETWORK,
                "it would use the node's network",
                Kind::Key.of(HOST_NETWORK),
            ));
        }
    }
    for mount in options
        .mounts
        .iter()
        .filter(|mount| mount.part().is_some_and(|part| !part.subpath.is_empty()))
    {
        needs.push(inside_volume(&mount.target));
    }
    let Some(shared) = Shared::of(options) else { return vec![malformed("labels")] };
    if !shared.volumes.is_empty() {
        let what = "the node would mount a volume that Flocker does not manage";
        needs.push(Need::new("volumes", what, Kind::Key.of(SHARES)));
    }
    for path in shared.paths.keys() {
        let what = format!("the nodes would check their path {path}");
        needs.push(Need::new("volumes", what, Kind::Path.of(format!("{path}:ro"))));
    }
    needs
}

fn inside_volume(target: &str) -> Need {
    let what = format!(
        "{target} is a directory inside a volume, which a container could replace with a link to the node"
    );
    Need::new("volumes", what, Kind::Key.of(SUBPATH))
}

/// The engine mounts a `VOLUME` of the image that lies below a mount like a subpath.
pub(crate) fn image_volumes(draft: &ServiceDraft, of_image: &[String]) -> Vec<Need> {
    let parts = draft.engine.options().mounts.iter().filter(|mount| mount.part().is_some());
    let targets = parts
        .map(|mount| &mount.target)
        .chain([&draft.volume_path])
        .filter(|path| !path.is_empty());
    let targets: Vec<&Path> = targets.map(Path::new).collect();
    let is_nested = |path: &&String| {
        let path = Path::new(path);
        !targets.contains(&path) && targets.iter().any(|target| path.starts_with(target))
    };
    of_image.iter().filter(is_nested).map(|path| inside_volume(path)).collect()
}

/// The fields of a request that only the agent may fill. They hold ids, which could be another project's.
pub(crate) fn internal(engine: &EngineKind) -> Vec<Need> {
    let Some(container) = engine.container() else { return Vec::new() };
    let ContainerSpec {
        links,
        options,
        // See `crate::images`. A pin only chooses among the images of that name.
        image: _,
        pin: _,
        entrypoint: _,
        user: _,
        working_dir: _,
        port: _,
        ports: _,
        memory: _,
        cpus: _,
        check: _,
    } = container;
    let ContainerOptions {
        mounts,
        peers,
        network_of_id,
        config,
        // See `of_engine`.
        host_config: _,
        network_mode: _,
        // See `crate::references`.
        depends_on: _,
        network_of: _,
        root_member: _,
        runs_hooks: _,
        pinned: _,
        restart: _,
        job: _,
        global: _,
        platform: _,
        pull_policy: _,
        listen_within: _,
        drain: _,
    } = options;
    let mut needs = Vec::new();
    if !links.is_empty() || !peers.is_empty() || network_of_id.is_some() {
        needs.push(malformed("links"));
    }
    let is_plain = |source: &MountSource| match source {
        MountSource::Volume(part) => {
            stays_inside(&part.subpath) && !matches!(part.initial, InitialContent::Bundle(_))
        }
        MountSource::Files(_) => false,
    };
    if !mounts.iter().all(|mount| is_plain(&mount.source)) {
        needs.push(malformed("volumes"));
    }
    if Mark::of(options).is_some_and(|mark| mark != Mark::REQUEST) {
        needs.push(malformed("isolation"));
    }
    let behaviour = options.label(BEHAVIOUR).map(serde_json::from_str::<Value>);
    if behaviour.is_some_and(|parsed| !parsed.is_ok_and(|fields| all_keys(&fields, BEHAVIOURS))) {
        needs.push(malformed("x-flocker"));
    }
    let labels = config.get("Labels").and_then(Value::as_object).into_iter().flatten();
    for (name, _) in
        labels.filter(|(name, _)| is_reserved(name) && !OWN_LABELS.contains(&name.as_str()))
    {
        needs.push(Need::new("labels", format!("the label {name} is reserved"), None));
    }
    needs
}

fn is_reserved(label: &str) -> bool {
    label.starts_with("org.flocker.") || label.starts_with("com.docker.compose.")
}

fn stays_inside(path: &str) -> bool {
    Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

pub(crate) fn secret_targets(secrets: &[SecretUse]) -> Vec<Need> {
    let escapes = secrets.iter().any(|used| !stays_inside(used.target.trim_start_matches('/')));
    Vec::from_iter(escapes.then(|| malformed("secrets")))
}

pub(crate) fn hooks(volume: &Name, policy: &PolicyDraft) -> Vec<Need> {
    let PolicyDraft {
        before_snapshot,
        after_snapshot,
        replicas: _,
        remote_replicas: _,
        snapshot_every_ms: _,
        lag_limit_ms: _,
        failover: _,
        keep_all_ms: _,
        keep_hourly_ms: _,
        keep_daily_ms: _,
        size: _,
        hook_timeout_ms: _,
        snapshot_anyway: _,
    } = policy;
    let need = |(key, command): (&str, &Option<Vec<String>>)| {
        command.as_ref().filter(|words| !words.is_empty())?;
        let key = format!("volumes.{volume}.x-flocker.{key}");
        Some(Need::new(key, "the agent would run this command", Kind::Key.of(HOOKS)))
    };
    [("before-snapshot", before_snapshot), ("after-snapshot", after_snapshot)]
        .into_iter()
        .filter_map(need)
        .collect()
}

/// Refuses all differences but those that the options of `compose run` make. [`of_engine`] judges these.
pub(crate) fn run_changes(defined: &ServiceSpec, spec: &ServiceSpec) -> Option<Need> {
    let mut expected = defined.clone();
    if let Some((own, given)) = expected.volume.as_mut().zip(spec.volume.as_ref())
        && given.path.is_empty()
    {
        own.path.clear();
    }
    let given = spec.engine.options();
    if let Some(own) = expected.engine.options_mut() {
        let binds = given.host_config.get("Binds").and_then(Value::as_array);
        let is_replaced = |target: &str| {
            let mut targets = binds.into_iter().flatten().filter_map(|bind| bind.as_str());
            targets
                .any(|bind| Path::new(bind.split(':').nth(1).unwrap_or(bind)) == Path::new(target))
        };
        own.mounts.retain(|mount| given.mounts.contains(mount) || !is_replaced(&mount.target));
        for field in ["Binds", "CapAdd", "CapDrop", "Tmpfs"] {
            own.host_config.remove(field);
            own.host_config.extend(
                given.host_config.get(field).map(|value| (field.to_owned(), value.clone())),
            );
        }
        let labels = given.config.get("Labels").and_then(Value::as_object).into_iter().flatten();
        for (name, value) in labels.filter(|(name, _)| !is_reserved(name)) {
            own.set_label(name, value.as_str().map(str::to_owned));
        }
    }
    (expected != *spec)
        .then(|| Need::new("run", "the container is not the one that the agent has defined", None))
}

#[cfg(test)]
mod tests;
