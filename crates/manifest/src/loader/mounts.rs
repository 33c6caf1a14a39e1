//! A service's `volumes` and `tmpfs`: one replicated volume, and any number of the node's own mounts.

use flocker_model::ContainerOptions;
use serde_json::json;

use super::diagnostics::Log;
use super::section::Section;
use super::settings;
use crate::yaml::Node;
use crate::{mount, read};

/// The volume that a service mounts.
pub(super) struct Volume {
    /// Its name as written; `None` if it is anonymous.
    pub(super) source: Option<String>,
    pub(super) target: String,
    pub(super) line: usize,
    pub(super) path: String,
}

/// One item of `volumes`, in either form.
struct Mount {
    kind: String,
    source: String,
    target: String,
    /// As in the short form: `ro`, `z`.
    options: Vec<String>,
}

/// Returns the service's volume, and adds its other mounts to `options`.
pub(super) fn read(
    service: &mut Section,
    options: &mut ContainerOptions,
    log: &mut Log,
) -> Option<Volume> {
    let (mut volume, mut binds, mut tmpfs) = (None, Vec::new(), serde_json::Map::new());
    let mut targets = std::collections::BTreeSet::new();
    for (item, path) in service.items("tmpfs", log) {
        let Some(text) = log.check(read::text(&item, &path)) else { continue };
        let (target, flags) = text.split_once(':').unwrap_or((text, ""));
        tmpfs.extend(
            log.check(mount::target(target, item.line, &path)).map(|it| (it, json!(flags))),
        );
    }
    for (item, path) in service.items("volumes", log) {
        let line = item.line;
        let Some(mount) = parse(item, &path, log) else { continue };
        let Some(target) = log.check(mount::target(&mount.target, line, &path)) else { continue };
        if tmpfs.contains_key(&target) || !targets.insert(target.trim_end_matches('/').to_owned()) {
            let what = format!("'{}' is mounted twice", read::shown(&target));
            log.refuse(line, &path, what, "remove one of the mounts");
        } else if let Some((what, hint)) = objection(&mount, volume.is_some()) {
            log.refuse(line, &path, what, hint);
        } else if mount.kind == "tmpfs" {
            tmpfs.insert(target, json!(mount.options.join(",")));
        } else if mount.kind == "bind" {
            let source = read::shown(&mount.source);
            log.note(
                line,
                &path,
                format!("'{source}' is taken from the node that runs the service"),
            );
            let flags =
                if mount.options.is_empty() { "rw".to_owned() } else { mount.options.join(",") };
            binds.push(format!("{}:{target}:{flags}", mount.source));
        } else {
            if mount.options.iter().any(|option| option != "rw") {
                log.note(line, &path, "the mount options have no effect on a replicated volume");
            }
            let source = Some(mount.source).filter(|source| !source.is_empty());
            volume = Some(Volume { source, target, line, path });
        }
    }
    if !binds.is_empty() {
        options.host_config.insert("Binds".to_owned(), json!(binds));
    }
    if !tmpfs.is_empty() {
        options.host_config.insert("Tmpfs".to_owned(), tmpfs.into());
    }
    volume
}

/// Why a mount cannot be honoured, and what to do.
fn objection(mount: &Mount, has_volume: bool) -> Option<(String, &'static str)> {
    const OPTIONS: [&str; 13] = [
        "rw",
        "ro",
        "z",
        "Z",
        "cached",
        "delegated",
        "consistent",
        "shared",
        "rshared",
        "slave",
        "rslave",
        "private",
        "rprivate",
    ];
    let source = read::shown(&mount.source);
    let is_read_only = mount.options.iter().any(|option| option == "ro");
    let is_socket = mount.source.ends_with(".sock") || mount.source.ends_with(".socket");
    let unknown = mount.options.iter().find(|option| !OPTIONS.contains(&option.as_str()));
    Some(match (mount.kind.as_str(), unknown) {
        ("tmpfs", _) => return None,
        (_, Some(option)) => {
            (format!("the mount option '{}' is not supported", read::shown(option)), "leave it out")
        }
        ("bind", _) if !mount.source.starts_with('/') => (
            format!("'{source}' is a relative bind mount, which is not supported"),
            "use a named volume for data; put files into the image with 'build', or into 'secrets'",
        ),
        ("bind", _) if mount.source.contains(':') || mount.target.contains(':') => {
            ("a path of the bind mount contains ':'".to_owned(), "use a path without one")
        }
        ("bind", _) if !is_read_only && !is_socket => (
            format!(
                "'{source}' is a writable path of one node, so its data would not follow the service"
            ),
            "use a named volume, or add ':ro' if the service only reads it",
        ),
        ("bind", _) => return None,
        ("volume", _) if is_read_only => (
            "a read-only volume is not supported".to_owned(),
            "mount it without ':ro' or 'read_only'",
        ),
        ("volume", _) if has_volume => (
            "a second volume for one service is not supported".to_owned(),
            "keep the service's data in one volume, or use 'tmpfs' for what need not be kept",
        ),
        ("volume", _) => return None,
        (kind, _) => (
            format!("the mount type '{}' is not supported", read::shown(kind)),
            "use 'volume', 'bind' or 'tmpfs'",
        ),
    })
}

fn parse(item: Node, path: &str, log: &mut Log) -> Option<Mount> {
    let Some(text) = item.as_str() else { return long_form(Section::open(item, path, log), log) };
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => {
            log.error(super::section::invalid(&item, path, "a mount", "data:/var/lib/data"));
            return None;
        }
    };
    let kind = if source.starts_with(['/', '.', '~']) { "bind" } else { "volume" };
    let options = options.split(',').filter(|it| !it.is_empty()).map(str::to_owned).collect();
    Some(Mount {
        kind: kind.to_owned(),
        source: source.to_owned(),
        target: target.to_owned(),
        options,
    })
}

fn long_form(mut fields: Section, log: &mut Log) -> Option<Mount> {
    let kind = fields.text("type", log).unwrap_or_else(|| "volume".to_owned());
    let source = fields.text("source", log).unwrap_or_default();
    let target = fields.required("target", log);
    let mut options = Vec::new();
    if fields.flag("read_only", log) == Some(true) {
        options.push("ro".to_owned());
    }
    fields.ignore(&["consistency"], "it applies to Docker Desktop", log);
    let mut volume = fields.section("volume", log);
    volume.refuse(&["nocopy", "subpath"], "leave it out", log);
    volume.ignore(&["labels"], "volumes have no labels", log);
    volume.finish(log);
    let mut bind = fields.section("bind", log);
    options.extend(bind.text("propagation", log).into_iter().chain(bind.text("selinux", log)));
    bind.ignore(&["create_host_path"], "Docker creates a path that the node lacks", log);
    bind.refuse(&["recursive"], "leave it out", log);
    bind.finish(log);
    let mut tmpfs = fields.section("tmpfs", log);
    let size =
        tmpfs.take("size").and_then(|it| log.check(settings::bytes(&it.value, &tmpfs.at("size"))));
    options.extend(size.map(|size| format!("size={size}")));
    let mode = tmpfs
        .take("mode")
        .and_then(|it| log.check(settings::integer(&it.value, &tmpfs.at("mode"))));
    options.extend(mode.map(|mode| format!("mode={mode:o}")));
    tmpfs.finish(log);
    fields.finish(log);
    Some(Mount { kind, source, target: target?, options })
}
