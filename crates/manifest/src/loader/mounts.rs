//! A service's `volumes`, `volumes_from` and `tmpfs`, as written. [`super::storage`] decides what they become.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use flocker_model::ContainerOptions;
use serde_json::json;

use super::diagnostics::Log;
use super::normalize::{self, BIND_OPTIONS, BIND_PATH};
use super::section::{self, Section};
use super::settings;
use crate::project::LocalFiles;
use crate::read;
use crate::yaml::Node;

pub(super) mod spelling;

/// The options of the short form that are passed to Docker with a path of the node.
const BIND_FLAGS: [&str; 8] =
    ["z", "Z", "shared", "rshared", "slave", "rslave", "private", "rprivate"];
/// Those that change nothing on Linux.
const IDLE_FLAGS: [&str; 4] = ["rw", "cached", "delegated", "consistent"];

/// One mount of a service.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) source: Source,
    pub(super) target: String,
    pub(super) read_only: bool,
    pub(super) line: usize,
    pub(super) path: String,
}

/// What is mounted.
#[derive(Clone)]
pub(super) enum Source {
    /// A volume by its name as written; `None` if it is anonymous.
    Volume { name: Option<String>, subpath: String, nocopy: bool },
    /// A path that the file gives relative to itself, or that is in the project's directory.
    Local(PathBuf),
    /// A path of the node, with Docker's options for it.
    Host(String, Vec<String>),
    /// A config.
    Config(LocalFiles),
}

/// One item of `volumes_from`.
pub(super) struct Borrowed {
    pub(super) service: String,
    pub(super) read_only: bool,
    pub(super) line: usize,
    pub(super) path: String,
}

/// What a service mounts.
#[derive(Default)]
pub(super) struct Mounts {
    pub(super) own: Vec<Wanted>,
    pub(super) from: Vec<Borrowed>,
}

/// One item of `volumes`, in either form.
#[derive(Default)]
struct Item {
    kind: String,
    source: String,
    /// The absolute path of a source that is not written so.
    anchored: Option<String>,
    target: String,
    subpath: String,
    /// As in the short form: `ro`, `z`.
    options: Vec<String>,
    must_exist: bool,
}

/// Returns the service's mounts with its `configs`, and adds those in memory to `options`.
pub(super) fn read(
    service: &mut Section,
    configs: Vec<Wanted>,
    options: &mut ContainerOptions,
    log: &mut Log,
) -> Mounts {
    let (mut own, mut tmpfs) = (Vec::new(), serde_json::Map::new());
    for (item, path) in service.items("tmpfs", log) {
        let Some(text) = log.check(read::text(&item, &path)) else { continue };
        let (target, flags) = text.split_once(':').unwrap_or((text, ""));
        tmpfs
            .extend(log.check(read::target(target, item.line, &path)).map(|it| (it, json!(flags))));
    }
    for (item, path) in service.items("volumes", log) {
        let line = item.line;
        let Some(item) = parse(item, &path, log) else { continue };
        let Some(target) = log.check(read::target(&item.target, line, &path)) else { continue };
        if item.kind == "tmpfs" {
            tmpfs.insert(target, json!(item.options.join(",")));
            continue;
        }
        match source(&item) {
            Ok(source) => {
                let read_only = item.options.iter().any(|option| option == "ro");
                own.push(Wanted { source, target, read_only, line, path });
            }
            Err((what, hint)) => log.refuse(line, &path, what, hint),
        }
    }
    own.extend(configs);
    let mut targets: BTreeSet<PathBuf> = tmpfs.keys().map(PathBuf::from).collect();
    own.retain(|Wanted { target, line, path, .. }| {
        let is_new = targets.insert(target.into());
        if !is_new {
            let what = format!("'{}' is mounted twice", read::shown(target));
            log.refuse(*line, path, what, "remove one of the mounts");
        }
        is_new
    });
    if !tmpfs.is_empty() {
        options.host_config.insert("Tmpfs".to_owned(), tmpfs.into());
    }
    let from = service.items("volumes_from", log).into_iter();
    Mounts { own, from: from.filter_map(|(item, path)| borrowed(&item, path, log)).collect() }
}

fn borrowed(item: &Node, path: String, log: &mut Log) -> Option<Borrowed> {
    let (line, text) = (item.line, log.check(read::text(item, &path))?);
    let parts: Vec<&str> = text.strip_prefix("service:").unwrap_or(text).split(':').collect();
    match parts[..] {
        [service] | [service, "rw"] => {
            Some(Borrowed { service: service.to_owned(), read_only: false, line, path })
        }
        [service, "ro"] => {
            Some(Borrowed { service: service.to_owned(), read_only: true, line, path })
        }
        _ => {
            let what = format!("'{}' is not a service of this project", read::shown(text));
            log.refuse(line, &path, what, "specify a service, optionally followed by ':ro'");
            None
        }
    }
}

/// Ends the names that a takeover gives to Docker Compose's containers and to their data.
pub const RETIRED_SUFFIX: &str = "-before-flocker";

/// Whether a takeover has moved this path away. Its data is then in a volume.
fn is_set_aside(path: &Path) -> bool {
    let real = path.read_link().ok().zip(path.parent()).map(|(link, parent)| parent.join(link));
    let path = real.as_deref().unwrap_or(path);
    path.ancestors().any(|base| {
        let mut name = base.as_os_str().to_owned();
        name.push(RETIRED_SUFFIX);
        let mut moved = PathBuf::from(name);
        moved.extend(path.strip_prefix(base).into_iter().flatten());
        moved.exists()
    })
}

/// What an item mounts, or why it cannot be honoured and what to do.
fn source(item: &Item) -> Result<Source, (String, &'static str)> {
    let is_in = |list: &[&str], option: &String| list.contains(&option.as_str());
    let is_known = |it: &&String| {
        is_in(&BIND_FLAGS, it) || is_in(&IDLE_FLAGS, it) || is_in(&["ro", "nocopy"], it)
    };
    if let Some(option) = item.options.iter().find(|it| !is_known(it)) {
        return Err((
            format!("the mount option '{}' is not supported", read::shown(option)),
            "remove it",
        ));
    }
    let path = item.anchored.as_ref().unwrap_or(&item.source);
    match item.kind.as_str() {
        "volume"
            if item.subpath.starts_with('/') || item.subpath.split('/').any(|it| it == "..") =>
        {
            Err((
                "the subpath points outside the volume".to_owned(),
                "write a relative path without '..'",
            ))
        }
        "volume" => Ok(Source::Volume {
            name: Some(item.source.clone()).filter(|name| !name.is_empty()),
            subpath: normalize::clean(Path::new(item.subpath.trim_start_matches("./")))
                .display()
                .to_string(),
            nocopy: item.options.iter().any(|option| option == "nocopy"),
        }),
        "bind" if item.source.is_empty() => {
            Err(("the bind mount has no source".to_owned(), "add 'source'"))
        }
        "bind" if item.anchored.is_some() && !item.source.starts_with('~') => {
            let path = normalize::clean(Path::new(path));
            if item.must_exist && !path.exists() && !is_set_aside(&path) {
                let what = format!("'{}' does not exist", read::shown(&item.source));
                return Err((what, "create it, or set 'create_host_path: true'"));
            }
            Ok(Source::Local(path))
        }
        "bind" if path.contains(':') || item.target.contains(':') => {
            Err(("a path of the bind mount contains ':'".to_owned(), "use a path without one"))
        }
        "bind" => {
            let flags = item.options.iter().filter(|it| is_in(&BIND_FLAGS, it)).cloned();
            Ok(Source::Host(path.clone(), flags.collect()))
        }
        kind => Err((
            format!("the mount type '{}' is not supported", read::shown(kind)),
            "use 'volume', 'bind' or 'tmpfs'",
        )),
    }
}

fn parse(item: Node, path: &str, log: &mut Log) -> Option<Item> {
    let Some(text) = item.as_str() else { return long_form(Section::open(item, path, log), log) };
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [target, options @ ("ro" | "rw" | "nocopy")] if target.starts_with('/') => {
            ("", target, options)
        }
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => {
            log.error(section::invalid(&item, path, "a mount", "data:/var/lib/data"));
            return None;
        }
    };
    Some(Item {
        kind: if source.starts_with('/') { "bind" } else { "volume" }.to_owned(),
        source: source.to_owned(),
        target: target.to_owned(),
        options: split_options(options),
        ..Item::default()
    })
}

fn split_options(options: &str) -> Vec<String> {
    options.split(',').filter(|it| !it.is_empty()).map(str::to_owned).collect()
}

fn long_form(mut fields: Section, log: &mut Log) -> Option<Item> {
    let kind = fields.text("type", log).unwrap_or_else(|| "volume".to_owned());
    let source = fields.text("source", log).unwrap_or_default();
    let (anchored, target) = (fields.text(BIND_PATH, log), fields.required("target", log));
    let mut options = split_options(&fields.text(BIND_OPTIONS, log).unwrap_or_default());
    if fields.flag("read_only", log) == Some(true) {
        options.push("ro".to_owned());
    }
    fields.ignore(&["consistency"], "it applies to Docker Desktop", log);
    let mut volume = fields.section("volume", log);
    if volume.flag("nocopy", log) == Some(true) {
        options.push("nocopy".to_owned());
    }
    let subpath = volume.text("subpath", log).unwrap_or_default();
    volume.ignore(&["labels"], "volumes have no labels", log);
    volume.finish(log);
    let mut bind = fields.section("bind", log);
    options.extend(bind.text("propagation", log).into_iter().chain(bind.text("selinux", log)));
    let must_exist = bind.flag("create_host_path", log) == Some(false);
    bind.refuse(&["recursive"], "remove it", log);
    bind.finish(log);
    let mut tmpfs = fields.section("tmpfs", log);
    let size = tmpfs.value("size", log, settings::bytes);
    options.extend(size.map(|size| format!("size={size}")));
    let mode = tmpfs.value("mode", log, settings::integer);
    options.extend(mode.map(|mode| format!("mode={mode:o}")));
    tmpfs.finish(log);
    fields.finish(log);
    Some(Item { kind, source, anchored, target: target?, subpath, options, must_exist })
}
