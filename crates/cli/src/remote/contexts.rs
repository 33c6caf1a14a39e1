//! The user's contexts: named lists of nodes, one for each cluster. The file holds no secret. A
//! damaged file is an error and is never overwritten.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode, Schema};
use flocker_base::{ClusterId, durable};
use serde::{Deserialize, Serialize};

use super::{Host, Nodes};
use crate::{defaults, error};

/// The context that stands for the agent on this machine.
pub(crate) const LOCAL: &str = "local";
/// The most nodes in one context.
pub(crate) const MAX_HOSTS: usize = 16;
/// The largest file, in bytes.
const MAX_FILE: u64 = 1024 * 1024;

/// All contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contexts {
    /// The one that commands use; `None` is the agent on this machine.
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Entry>,
}

impl Schema for Contexts {
    const SCHEMA: &'static str = "flocker.contexts/1";
}

/// One context.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) cluster: ClusterId,
    pub(crate) hosts: Vec<Host>,
}

fn path() -> Option<PathBuf> {
    defaults::config_dir().map(|directory| directory.join("contexts.json"))
}

impl Contexts {
    pub(crate) fn load() -> Result<Self, ApiError> {
        path().map_or_else(|| Ok(Self::default()), |path| Self::read(&path))
    }

    fn read(path: &Path) -> Result<Self, ApiError> {
        use io::ErrorKind::{NotADirectory, NotFound};
        let mut text = String::new();
        match File::open(path).and_then(|file| file.take(MAX_FILE).read_to_string(&mut text)) {
            Err(it) if matches!(it.kind(), NotFound | NotADirectory) => Ok(Self::default()),
            // Another user's home, as after `su`: it holds no contexts of this one.
            Err(_) if path.try_exists().is_err() => Ok(Self::default()),
            Err(it) => Err(error::of_io(format!("cannot read {}: {it}", path.display()), &it)),
            Ok(_) => serde_json::from_str(&text).map_err(|it| {
                ApiError::new(ErrorCode::Usage, format!("{} is damaged: {it}", path.display()))
                    .hint("correct or delete it")
            }),
        }
    }

    /// Changes the file under a lock, so that concurrent commands lose no change.
    pub(crate) fn update<T>(
        change: impl FnOnce(&mut Self) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let path = path().ok_or_else(|| {
            ApiError::new(ErrorCode::Usage, "cannot determine the directory for contexts")
                .hint("set HOME or XDG_CONFIG_HOME")
        })?;
        let failed = |it: &dyn std::fmt::Display| {
            ApiError::internal(format!("cannot write {}: {it}", path.display()))
        };
        let lock = || {
            let directory = path.parent().unwrap_or(&path);
            std::fs::create_dir_all(directory)?;
            let directory = File::open(directory)?;
            directory.lock().map(|()| directory)
        };
        let _lock = lock().map_err(|it| failed(&it))?;
        let mut all = Self::read(&path)?;
        let outcome = change(&mut all)?;
        let text = serde_json::to_string_pretty(&all).map_err(|it| failed(&it))? + "\n";
        durable::write_plain(&path, text.as_bytes(), 0o600).map_err(|it| failed(&it))?;
        Ok(outcome)
    }

    /// The nodes of a context.
    pub(crate) fn nodes(&self, name: &str) -> Result<Nodes, ApiError> {
        let Entry { cluster, hosts } = self.contexts.get(name).cloned().ok_or_else(|| {
            ApiError::not_found(format!("context {name} not found"))
                .hint("'flocker context ls' lists them")
        })?;
        Ok(Nodes { context: Some(name.to_owned()), hosts, cluster: Some(cluster) })
    }

    /// Adds a node to a context, which is created if necessary. Returns `false` if it is full.
    pub(crate) fn add(
        &mut self,
        name: &str,
        cluster: ClusterId,
        host: &Host,
    ) -> Result<bool, ApiError> {
        let entry = self.contexts.entry(name.to_owned());
        let entry = entry.or_insert_with(|| Entry { cluster, hosts: Vec::new() });
        if entry.cluster != cluster {
            return Err(super::other_cluster(host, cluster, entry.cluster)
                .hint(format!("all nodes of context {name} must be in the same cluster")));
        }
        if !entry.hosts.contains(host) && entry.hosts.len() < MAX_HOSTS {
            entry.hosts.push(host.clone());
        }
        Ok(entry.hosts.contains(host))
    }
}

/// Parses the name of a context that is to be created.
pub(crate) fn new_name(text: &str) -> Result<String, String> {
    if text == LOCAL {
        return Err(format!("'{LOCAL}' is reserved for the agent on this machine"));
    }
    flocker_base::Name::new(text).map(|it| it.to_string()).map_err(|error| error.to_string())
}
