//! Where a project's volumes and files come from.
//!
//! A service with one plain volume has it in [`crate::ServiceDraft::volume`]. Any other lists its volumes in
//! its container's `options.mounts`, each as the member named by the volume's key. The agent forms the groups.

use std::collections::BTreeMap;
use std::path::PathBuf;

use flocker_base::Name;
use flocker_model::BundleId;
use serde::{Deserialize, Serialize};

/// The longest generated key. It leaves room for a project's name and the number of a set's member.
const MAX_KEY: usize = 48;

/// A project's mounts other than plain named volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Storage {
    /// The volumes other than plain named volumes, by key.
    pub volumes: BTreeMap<Name, VolumeSource>,
    /// The path of each [`VolumeSource::Local`], relative to the project's directory.
    pub local_paths: BTreeMap<Name, String>,
    /// Read-only relative bind mounts, and configs.
    pub files: Vec<FileMount>,
    /// For each service, the services whose image volumes it also mounts, each with a read-only
    /// flag.
    pub volumes_from: BTreeMap<Name, Vec<(Name, bool)>>,
    /// For each service, the mounts whose source is a directory of the project under another name: by target, the
    /// absolute or relative path that the file has.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub respelt: BTreeMap<Name, BTreeMap<String, String>>,
}

impl Storage {
    /// All that has to be packed and sent to the agent.
    pub fn local_files(&mut self) -> impl Iterator<Item = &mut LocalFiles> {
        let seeds = self.volumes.values_mut().filter_map(|source| match source {
            VolumeSource::Local(files) => Some(files),
            _ => None,
        });
        seeds.chain(self.files.iter_mut().map(|mount| &mut mount.files))
    }
}

/// The source of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeSource {
    /// The cluster volume with this name, which is created if necessary.
    Named(Name),
    /// The cluster volume with this name, which must exist.
    External(Name),
    /// An anonymous volume at a path in one container.
    Anonymous,
    /// A writable relative path from which the volume is populated.
    Local(LocalFiles),
}

/// Files mounted read-only in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FileMount {
    /// The service.
    pub service: Name,
    /// The absolute path in its container.
    pub target: String,
    /// The files.
    pub files: LocalFiles,
}

/// A file or directory on the host where `deploy` runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LocalFiles {
    /// The source of the files.
    pub origin: Origin,
    /// The owner, group and mode specified by a config.
    #[serde(default)]
    pub ownership: [Option<u32>; 3],
    /// Its bundle, once it is packed. A volume whose path does not exist has none.
    #[serde(default)]
    pub bundle: Option<BundleId>,
}

/// The source of [`LocalFiles`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// An absolute path.
    Path(PathBuf),
    /// A config's `content` or `environment`. It is sent only in its bundle.
    Content(#[serde(skip)] String),
}

impl LocalFiles {
    pub(crate) const fn new(origin: Origin) -> Self {
        Self { origin, ownership: [None; 3], bundle: None }
    }
}

/// The key of one member's copy of the file at this relative path.
#[must_use]
pub fn copy_key(service: &Name, path: &str) -> Option<Name> {
    Some(key(&Name::new("copy").ok()?, &format!("{service}/{path}")))
}

/// Whether the key of a relative path is a [`copy_key`]. All others begin with `local`.
#[must_use]
pub fn is_copy_key(key: &Name) -> bool {
    key.as_str().starts_with("copy-")
}

/// The key of a service's anonymous volume at this path. `is_declared` tells the keys of named volumes.
#[must_use]
pub fn anonymous_key(service: &Name, target: &str, is_declared: impl Fn(&Name) -> bool) -> Name {
    let plain = key(service, target);
    if is_declared(&plain) { key(service, &format!("anonymous/{target}")) } else { plain }
}

/// A volume's key for a path. It depends on nothing else, so it is the same in every deployment. A path that
/// a name cannot spell gets a hash.
#[must_use]
pub fn key(prefix: &Name, path: &str) -> Name {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let mut text = [&[prefix.as_str()], &parts[..]].concat().join("-");
    if text.len() > MAX_KEY || !parts.iter().all(|part| part.chars().all(is_plain)) {
        // FNV-1a.
        let hash = format!("{prefix}/{}", parts.join("/"))
            .bytes()
            .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let lower = text.to_ascii_lowercase();
        let words: Vec<&str> = lower.split(|c| !is_plain(c)).filter(|it| !it.is_empty()).collect();
        text = format!("{:.width$}-{:06x}", words.join("-"), hash >> 8, width = MAX_KEY - 7);
    }
    Name::new(text).unwrap_or_else(|_invalid| prefix.clone())
}
