//! The top-level `volumes`.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_model::Failover;

use super::diagnostics::Log;
use super::mirrors::Writer;
use super::name_of;
use super::section::{self, Section};
use super::shared::{FILE_SYSTEMS, Remote};
use crate::keys::VOLUME_FLOCKER;
use crate::log_directory::{self, LogDirectory, MAX_PATH};
use crate::policy::{self, HOOK_TIMES, MAX_REPLICAS};
use crate::project::VolumeSource;
use crate::read::{self, DAY_MS};
use crate::yaml::{Entry, Value};
use crate::{PolicyDraft, VolumeDraft};

const FAILOVER: [(&str, Failover); 3] =
    [("auto", Failover::Auto), ("in-region", Failover::InRegion), ("manual", Failover::Manual)];
const REPLICATED: &str = "Flocker stores and replicates the volume: remove the key";

/// The volumes that the files define.
#[derive(Default)]
pub(super) struct Volumes {
    pub(super) drafts: BTreeMap<Name, VolumeDraft>,
    pub(super) sources: BTreeMap<Name, VolumeSource>,
    /// Those that the `local` driver binds to a path of the node.
    pub(super) binds: BTreeMap<Name, String>,
    /// Those on an NFS or CIFS server.
    pub(super) remotes: BTreeMap<Name, Remote>,
    /// Those that choose a storage, and whether that is a plain directory.
    pub(super) plain: BTreeMap<Name, bool>,
    /// The `log-directory` of those that have one: a path, or [`LogDirectory::OFF`].
    pub(super) log_directories: BTreeMap<Name, String>,
    /// Those that only one service writes.
    pub(super) writers: BTreeMap<Name, Writer>,
    /// Those whose `name` is their key. That counts as no name, unless another key has it too.
    self_named: BTreeSet<Name>,
}

impl Volumes {
    /// Reads one definition. `project` is the project's name as Compose writes it.
    pub(super) fn define(&mut self, key: Name, entry: &Entry, project: &str, log: &mut Log) {
        let path = format!("volumes.{}", entry.key);
        let mut fields = Section::open(entry.value.clone(), &path, log);
        fields.ignore(&["labels"], "volumes have no labels", log);
        if let Some((driver, line)) = fields.located("driver", log).filter(|(it, _)| it != "local")
        {
            let what = format!("the volume driver '{}' is not supported", read::shown(&driver));
            log.refuse(line, &fields.at("driver"), what, REPLICATED);
        }
        let (device, remote) = driver_options(fields.section("driver_opts", log), log);
        let given = fields.located("name", log);
        let is_self_named = given.as_ref().is_some_and(|(name, _)| *name == entry.key);
        let source = source(&mut fields, given, entry, project, log);
        if let Some(remote) = remote {
            let hint = "Flocker neither replicates nor backs up a share: remove the key";
            fields.refuse(&["x-flocker"], hint, log);
            fields.finish(log);
            self.remotes.insert(key, remote);
            return;
        }
        let mut draft = VolumeDraft::with_defaults(key.clone());
        let mut own = fields.section("x-flocker", log);
        let (line, path, errors) = (own.line, own.path.clone(), log.errors());
        let is_plain = own.choice("storage", &[("pool", false), ("dir", true)], log);
        self.plain.extend(is_plain.map(|it| (key.clone(), it)));
        if let Some((service, line)) = own.located("writer", log) {
            let path = own.at("writer");
            if device.is_some() {
                log.refuse(line, &path, "a path of the node is not copied", "remove 'driver_opts'");
            }
            self.writers.insert(key.clone(), Writer { service, line, path });
        }
        let is_in_pool = device.is_none() && is_plain != Some(true);
        if let Some(directory) = read_log_directory(&mut own, is_in_pool, log) {
            self.log_directories.insert(key.clone(), directory);
        }
        draft.policy = policy(own, log);
        if is_plain == Some(true) && draft.policy.size > Some(0) {
            log.note(line, &path, "'size' is reported, but not enforced, with 'storage: dir'");
        }
        if let Err((what, hint)) = policy::check(&draft.policy())
            && log.errors() == errors
        {
            log.refuse(line, &path, what, hint);
        }
        fields.finish(log);
        if let Some(device) = device {
            self.binds.insert(key, device);
            return;
        }
        if is_self_named && source.is_none() {
            self.self_named.insert(key.clone());
        }
        self.sources.extend(source.map(|source| (key.clone(), source)));
        self.drafts.insert(key, draft);
        self.keep_shared_names();
    }

    fn keep_shared_names(&mut self) {
        for key in &self.self_named {
            let own = [VolumeSource::Named(key.clone()), VolumeSource::External(key.clone())];
            if self.sources.values().any(|source| own.contains(source)) {
                self.sources.insert(key.clone(), VolumeSource::Named(key.clone()));
            }
        }
    }
}

fn read_log_directory(fields: &mut Section, is_in_pool: bool, log: &mut Log) -> Option<String> {
    let (written, line) = fields.located("log-directory", log)?;
    match written.to_lowercase().as_str() {
        LogDirectory::OFF => return is_in_pool.then(|| LogDirectory::OFF.to_owned()),
        "true" => return None,
        _ => {}
    }
    let path = fields.at("log-directory");
    let directory = written.trim_start_matches("./").trim_end_matches('/');
    if !is_in_pool {
        log.refuse(line, &path, "the volume is not in a pool", "remove 'log-directory'");
        return None;
    }
    if !log_directory::is_valid(directory) {
        let what = format!("'{}' is not a directory within the volume", read::shown(&written));
        let hint = format!(
            "write a path of up to {MAX_PATH} bytes from the volume's root, such as pg_wal"
        );
        log.refuse(line, &path, what, &hint);
        return None;
    }
    Some(directory.to_owned())
}

/// A volume's `x-flocker`.
fn policy(mut fields: Section, log: &mut Log) -> PolicyDraft {
    let [replicas, remote_replicas] = ["replicas", "remote-replicas"]
        .map(|key| fields.value(key, log, |node, path| read::count(node, path, 0..=MAX_REPLICAS)));
    let [before_snapshot, after_snapshot] = ["before-snapshot", "after-snapshot"].map(|key| {
        // No value or an empty list removes the hook.
        if fields.peek(key).is_some_and(|node| read::list(node.clone(), "") == Ok(Vec::new())) {
            fields.take(key);
            return Some(Vec::new());
        }
        fields.value(key, log, read::command)
    });
    let snapshot_every_ms = fields.value("snapshot-every", log, |node, path| match &node.value {
        Value::Scalar(text) if text == "never" => Ok(policy::NEVER_MS),
        _ => read::span(node, path, 100, DAY_MS),
    });
    let mut span =
        |key, least, most| fields.value(key, log, |node, path| read::span(node, path, least, most));
    let policy = PolicyDraft {
        replicas,
        remote_replicas,
        before_snapshot,
        after_snapshot,
        hook_timeout_ms: span("hook-timeout", *HOOK_TIMES.start(), *HOOK_TIMES.end()),
        snapshot_every_ms,
        lag_limit_ms: span("lag-limit", 100, 365 * DAY_MS),
        keep_all_ms: span("keep-all", 0, 365 * DAY_MS),
        keep_hourly_ms: span("keep-hourly", 0, 3650 * DAY_MS),
        keep_daily_ms: span("keep-daily", 0, 3650 * DAY_MS),
        failover: fields.choice("failover", &FAILOVER, log),
        snapshot_anyway: fields.choice("hook-failure", &[("skip", false), ("snapshot", true)], log),
        size: fields.value("size", log, read::volume_size),
    };
    fields.finish_own(&VOLUME_FLOCKER, log);
    policy
}

/// The mesh's volume that `name` or `external` refers to.
fn source(
    fields: &mut Section,
    mut given: Option<(String, usize)>,
    entry: &Entry,
    project: &str,
    log: &mut Log,
) -> Option<VolumeSource> {
    let is_external = if fields.peek("external").is_some_and(|it| matches!(it.value, Value::Map(_)))
    {
        let mut external = fields.section("external", log);
        given = external.located("name", log).or(given);
        external.finish(log);
        true
    } else {
        fields.flag("external", log) == Some(true)
    };
    let is_own = |(name, _): &(String, usize)| {
        *name == entry.key || *name == format!("{project}_{}", entry.key)
    };
    if !is_external && given.as_ref().is_none_or(is_own) {
        return None;
    }
    let (written, line) = given.unwrap_or_else(|| (entry.key.clone(), entry.line));
    let name = name_of(&written);
    if name.is_none() {
        let what = format!("'{}' is not a valid volume name", read::shown(&written));
        log.refuse(line, &fields.at("name"), what, "use 1 to 63 letters, digits, '-', '_' and '.'");
    }
    name.map(if is_external { VolumeSource::External } else { VolumeSource::Named })
}

/// The path of the node that these options bind the volume to, or else the share that they mount.
fn driver_options(mut options: Section, log: &mut Log) -> (Option<String>, Option<Remote>) {
    options.ignore(&["size"], "set a limit with 'size' in 'x-flocker'", log);
    let (kind, flags) = (options.text("type", log), options.text("o", log).unwrap_or_default());
    let (device, line, path) = (options.text("device", log), options.line, options.path.clone());
    let is_bind = flags.split(',').any(|flag| matches!(flag, "bind" | "rbind"));
    let bound = device.clone().filter(|it| is_bind && it.starts_with('/') && !it.contains(':'));
    let has_others = !section::is_empty(&options.unread());
    let is_share = |kind: &String| FILE_SYSTEMS.contains(&kind.as_str()) && !is_bind && !has_others;
    if let Some(kind) = kind.clone().filter(is_share) {
        let remote = Remote::new(kind, device.unwrap_or_default(), flags);
        return (None, remote.map_err(|(what, hint)| log.refuse(line, &path, what, hint)).ok());
    }
    if bound.is_none() && (kind.is_some() || device.is_some() || !flags.is_empty() || has_others) {
        let hint = "remove them to get a replicated volume; use 'tmpfs' for memory; give an NFS \
            or CIFS share only 'type', 'device' and 'o'; or mount the \
            file system on a node and bind its absolute path";
        log.refuse(line, &path, "these driver options are not supported", hint);
    }
    (bound, None)
}
