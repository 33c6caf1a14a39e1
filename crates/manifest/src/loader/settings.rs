//! The keys of a service that go through to Docker, by their fields in the Docker Engine API.

use flocker_model::ContainerOptions;
use serde_json::{Value as Json, json};

use super::Variables;
use super::diagnostics::Log;
use super::section::{self, Section, invalid};
use crate::error::Problem;
use crate::read;
use crate::yaml::{Node, Value};

type Convert = fn(&Node, &str) -> Result<Json, Problem>;

/// Compose key, field of `ContainerConfig`, conversion.
const CONFIG: &[(&str, &str, Convert)] = &[
    ("domainname", "Domainname", text),
    ("hostname", "Hostname", text),
    ("labels", "Labels", mapping),
    ("stdin_open", "OpenStdin", flag),
    ("stop_signal", "StopSignal", text),
    ("tty", "Tty", flag),
];

/// Compose key, field of `HostConfig`, conversion.
const HOST_CONFIG: &[(&str, &str, Convert)] = &[
    ("annotations", "Annotations", mapping),
    ("cap_add", "CapAdd", list),
    ("cap_drop", "CapDrop", list),
    ("cgroup", "CgroupnsMode", text),
    ("cpu_period", "CpuPeriod", number),
    ("cpu_quota", "CpuQuota", number),
    ("cpu_rt_period", "CpuRealtimePeriod", number),
    ("cpu_rt_runtime", "CpuRealtimeRuntime", number),
    ("cpu_shares", "CpuShares", number),
    ("cpuset", "CpusetCpus", text),
    ("device_cgroup_rules", "DeviceCgroupRules", list),
    ("devices", "Devices", devices),
    ("dns", "Dns", list),
    ("dns_opt", "DnsOptions", list),
    ("dns_search", "DnsSearch", list),
    ("extra_hosts", "ExtraHosts", |node, path| Ok(json!(hosts(node, path)?))),
    ("group_add", "GroupAdd", list),
    ("init", "Init", flag),
    ("ipc", "IpcMode", namespace),
    ("mem_swappiness", "MemorySwappiness", number),
    ("memswap_limit", "MemorySwap", size),
    ("oom_kill_disable", "OomKillDisable", flag),
    ("oom_score_adj", "OomScoreAdj", number),
    ("pid", "PidMode", namespace),
    ("privileged", "Privileged", flag),
    ("read_only", "ReadonlyRootfs", flag),
    ("runtime", "Runtime", text),
    ("security_opt", "SecurityOpt", security),
    ("shm_size", "ShmSize", size),
    ("storage_opt", "StorageOpt", mapping),
    ("sysctls", "Sysctls", mapping),
    ("ulimits", "Ulimits", ulimits),
    ("userns_mode", "UsernsMode", text),
    ("uts", "UTSMode", text),
];

/// Takes these keys out of a service. Its `labels` win over `file_labels`.
pub(super) fn read(
    service: &mut Section,
    file_labels: Variables,
    options: &mut ContainerOptions,
    log: &mut Log,
) {
    for (table, fields) in [(CONFIG, &mut options.config), (HOST_CONFIG, &mut options.host_config)]
    {
        for (key, field, convert) in table {
            let entry = service.take(key).filter(|entry| !section::is_empty(&entry.value));
            let value = entry.and_then(|entry| log.check(convert(&entry.value, &service.at(key))));
            fields.extend(value.map(|value| ((*field).to_owned(), value)));
        }
    }
    for (key, value) in file_labels {
        if let Json::Object(labels) = options.config.entry("Labels".to_owned()).or_insert(json!({}))
        {
            labels.entry(key).or_insert(value.into());
        }
    }
    let mut logging = service.section("logging", log);
    let driver = logging.text("driver", log);
    let config = logging.value("options", log, mapping);
    logging.finish(log);
    if driver.is_some() || config.is_some() {
        let value = json!({"Type": driver.unwrap_or_default(), "Config": config.unwrap_or_else(|| json!({}))});
        options.host_config.insert("LogConfig".to_owned(), value);
    }
}

fn text(node: &Node, path: &str) -> Result<Json, Problem> {
    read::text(node, path).map(Json::from)
}

fn flag(node: &Node, path: &str) -> Result<Json, Problem> {
    section::flag(node, path).map(Json::from)
}

fn list(node: &Node, path: &str) -> Result<Json, Problem> {
    section::texts(node, path).map(Json::from)
}

fn mapping(node: &Node, path: &str) -> Result<Json, Problem> {
    section::pairs(node, path).map(Json::from_iter)
}

fn number(node: &Node, path: &str) -> Result<Json, Problem> {
    integer(node, path).map(Json::from)
}

fn size(node: &Node, path: &str) -> Result<Json, Problem> {
    bytes(node, path).map(Json::from)
}

/// A whole number; octal after `0` or `0o`, as in YAML.
pub(super) fn integer(node: &Node, path: &str) -> Result<i64, Problem> {
    let text = read::text(node, path)?;
    let octal =
        text.strip_prefix("0o").or_else(|| text.strip_prefix('0')).filter(|it| !it.is_empty());
    let number = octal.map_or_else(|| text.parse(), |digits| i64::from_str_radix(digits, 8));
    number.map_err(|_not_a_number| invalid(node, path, "a whole number", "1024"))
}

/// A size such as `128mb` or `1.5G`, in powers of 1024; -1 stands for no limit.
pub(super) fn bytes(node: &Node, path: &str) -> Result<i64, Problem> {
    let text = read::text(node, path)?.to_ascii_lowercase();
    let digits = text.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let parse = || {
        let unit = &text[digits.len()..];
        let unit = unit.strip_suffix('b').unwrap_or(unit);
        let power =
            ["", "k", "m", "g", "t"].iter().position(|it| *it == unit.trim_end_matches('i'))?;
        let (whole, fraction) =
            digits.trim_end().split_once('.').unwrap_or((digits.trim_end(), ""));
        let scaled = i128::from(format!("{whole}{fraction}").parse::<u64>().ok()?) << (10 * power);
        i64::try_from(scaled / 10_i128.checked_pow(u32::try_from(fraction.len()).ok()?)?).ok()
    };
    if text == "-1" { Ok(-1) } else { parse().ok_or_else(|| invalid(node, path, "a size", "512m")) }
}

fn namespace(node: &Node, path: &str) -> Result<Json, Problem> {
    if read::text(node, path)?.contains(':') {
        let what = "sharing a namespace with another container is not supported";
        return Err(Problem::new(node.line, path, what).hint("run both programs in one container"));
    }
    text(node, path)
}

fn security(node: &Node, path: &str) -> Result<Json, Problem> {
    let options = section::texts(node, path)?;
    let is_file = |option: &String| {
        let pair = option.split_once(['=', ':']);
        pair.is_some_and(|(key, value)| {
            key == "seccomp" && !matches!(value, "unconfined" | "builtin")
        })
    };
    if options.iter().any(is_file) {
        return Err(Problem::new(node.line, path, "a seccomp profile in a file is not supported")
            .hint("set the profile in the Docker daemon of each node"));
    }
    Ok(options.into())
}

/// `extra_hosts` as `HOST:ADDRESS`.
pub(super) fn hosts(node: &Node, path: &str) -> Result<Vec<String>, Problem> {
    let host = |name: &str, address: &str| format!("{name}:{}", address.trim_matches(['[', ']']));
    let mut found = Vec::new();
    if let Value::Map(entries) = &node.value {
        for entry in entries {
            found.extend(section::texts(&entry.value, path)?.iter().map(|it| host(&entry.key, it)));
        }
        return Ok(found);
    }
    for text in section::texts(node, path)? {
        let pair = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, address) = pair.ok_or_else(|| {
            section::invalid_private(node, path, "a host and address", "db=10.0.0.5")
        })?;
        found.push(host(name, address));
    }
    Ok(found)
}

fn devices(node: &Node, path: &str) -> Result<Json, Problem> {
    let device = |item: &Node| {
        let long = |key| item.get(key).and_then(Node::as_str);
        let short = item.as_str().map(|text| text.split(':').collect::<Vec<_>>());
        let (source, target, permissions) = match short.as_deref() {
            None => (long("source"), long("target"), long("permissions")),
            Some(&[source]) => (Some(source), None, None),
            Some(&[source, last]) if !last.starts_with('/') => (Some(source), None, Some(last)),
            Some(&[source, target]) => (Some(source), Some(target), None),
            Some(&[source, target, permissions]) => (Some(source), Some(target), Some(permissions)),
            Some(_) => (None, None, None),
        };
        let source = source.filter(|source| {
            source.starts_with('/') && has_only(item, &["source", "target", "permissions"])
        });
        let source = source.ok_or_else(|| invalid(item, path, "a device", "/dev/net/tun"))?;
        Ok(json!({
            "PathOnHost": source,
            "PathInContainer": target.unwrap_or(source),
            "CgroupPermissions": permissions.unwrap_or("rwm"),
        }))
    };
    read::list(node.clone(), path)?.iter().map(device).collect()
}

fn ulimits(node: &Node, path: &str) -> Result<Json, Problem> {
    if node.entries().is_empty() {
        return Err(invalid(node, path, "a mapping of limits", "{nofile: 65536}"));
    }
    let mut limits = Vec::new();
    for entry in node.entries() {
        let (limit, path) = (&entry.value, read::below(path, &read::shown(&entry.key)));
        let (soft, hard) = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) if has_only(limit, &["soft", "hard"]) => (soft, hard),
            _ if limit.as_str().is_some() => (limit, limit),
            _ => return Err(invalid(limit, &path, "a limit", "{soft: 1024, hard: 4096}")),
        };
        limits.push(json!({"Name": entry.key, "Soft": integer(soft, &path)?, "Hard": integer(hard, &path)?}));
    }
    Ok(limits.into())
}

fn has_only(node: &Node, keys: &[&str]) -> bool {
    node.entries().iter().all(|it| it.key.starts_with("x-") || keys.contains(&it.key.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_accept_every_field_of_the_tables() {
        let fields = |table: &[(&str, &str, Convert)]| {
            table.iter().map(|(_, field, _)| ((*field).to_owned(), Json::Null)).collect()
        };
        let (config, host_config) = (fields(CONFIG), fields(HOST_CONFIG));
        let options = ContainerOptions { config, host_config, ..ContainerOptions::default() };
        options.check().expect("every field is allowed");
    }
}
