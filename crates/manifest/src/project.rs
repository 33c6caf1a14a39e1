//! A Compose application after loading: what `flocker deploy` sends to an agent.
//!
//! All names are those of the Compose file. The agent gives ids and mesh-wide names, and forms groups.

use std::collections::BTreeMap;
use std::path::PathBuf;

use flocker_base::{Name, ProxyProtocol};
use flocker_model::{
    BundleId, Condition, Endpoints, EngineKind, HostPath, RouteKey, SecretName, SecretUse,
};
use serde::{Deserialize, Serialize};

use crate::{PolicyDraft, SecretDraft};

/// An application that is to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    /// Its name, with `-` for what a [`Name`] cannot hold.
    pub name: Name,
    /// Whether the user gave that name, and not the directory.
    pub explicit_name: bool,
    /// The services of the active profiles.
    pub services: BTreeMap<String, ServiceDefinition>,
    /// The services of other profiles. They are neither deployed nor orphans.
    #[serde(default)]
    pub disabled_services: Vec<String>,
    /// Named volumes by their key, writable relative paths by that path (`./data`), and anonymous volumes
    /// by `SERVICE:/target`.
    #[serde(default)]
    pub volumes: BTreeMap<String, VolumeDefinition>,
    /// The secrets that the services read.
    #[serde(default)]
    pub secrets: Vec<SecretDraft>,
}

/// A service that is to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceDefinition {
    /// A program and its arguments; empty if the image has them.
    pub command: Vec<String>,
    /// Environment variables.
    pub environment: BTreeMap<String, String>,
    /// What runs it. The agent fills in what needs ids: links, mounts and dependencies.
    pub engine: EngineKind,
    /// What it mounts.
    #[serde(default)]
    pub mounts: Vec<MountDefinition>,
    /// Path of the HTTP GET that answers 2xx once it is ready.
    #[serde(default)]
    pub health_path: Option<String>,
    /// Time between the request to stop and the kill.
    pub stop_grace_ms: u64,
    /// How many are to run; nothing leaves the number as it is.
    #[serde(default)]
    pub instances: Option<u16>,
    /// The secrets that it reads.
    #[serde(default)]
    pub secrets: Vec<SecretUse>,
    /// Its public routes.
    #[serde(default)]
    pub routes: Vec<RouteDefinition>,
    /// Its networks, links and published ports. A link may name a service outside the project.
    #[serde(default)]
    pub endpoints: Endpoints,
    /// The services of the project that it waits for.
    #[serde(default)]
    pub depends_on: BTreeMap<String, Condition>,
    /// How its image is built.
    #[serde(default)]
    pub build: Option<Build>,
    /// When its image is pulled or built.
    #[serde(default)]
    pub pull_policy: PullPolicy,
}

/// A route to the service that has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteDefinition {
    /// What it is found by.
    pub key: RouteKey,
    /// The secret with the certificate by which the nodes terminate its TLS.
    #[serde(default)]
    pub certificate: Option<SecretName>,
    /// The version of the PROXY protocol that the service expects, if any.
    #[serde(default)]
    pub proxy_protocol: Option<ProxyProtocol>,
}

/// A mount that is to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountDefinition {
    /// What is mounted.
    pub source: SourceDefinition,
    /// The absolute path in the container.
    pub target: String,
    /// Whether the container may only read it.
    pub read_only: bool,
}

/// What a [`MountDefinition`] shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum SourceDefinition {
    /// One of [`Project::volumes`].
    Volume {
        /// Its key there.
        key: String,
        /// A relative path inside it; empty for all of it.
        subpath: String,
        /// Whether a new volume stays empty instead of getting what the image has there.
        nocopy: bool,
    },
    /// A read-only relative path that no service writes to, or a config.
    Files(LocalFiles),
    /// An absolute path.
    Host(HostPath),
    /// A file system in memory, with its mount options.
    Tmpfs(String),
}

/// A volume that is to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VolumeDefinition {
    /// Its mesh-wide name, if the file gives one by `name` or `external`.
    pub name: Option<String>,
    /// Whether it must exist already.
    pub external: bool,
    /// Whether the file gave it no name.
    pub anonymous: bool,
    /// The relative path that it stands for, and is populated from once.
    pub seed: Option<LocalFiles>,
    /// How it is to be kept.
    pub policy: PolicyDraft,
}

/// A file or directory of the machine where `deploy` runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalFiles {
    /// Where it comes from.
    pub origin: Origin,
    /// The owner, group and mode that a config asks for.
    #[serde(default)]
    pub ownership: Ownership,
    /// Its bundle, once it is packed. A path that does not exist has none, and is an empty directory.
    #[serde(default)]
    pub bundle: Option<BundleId>,
}

/// Where [`LocalFiles`] come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// This absolute path.
    Path(PathBuf),
    /// A config's `content` or `environment`.
    Content(String),
}

/// What overrides a file's own owner, group and mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ownership {
    /// The owner.
    pub uid: Option<u32>,
    /// The group.
    pub gid: Option<u32>,
    /// The permission bits.
    pub mode: Option<u32>,
}

/// How Docker builds an image. The service's image name is its tag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Build {
    /// The build context: an absolute path or a URL.
    pub context: String,
    /// The Dockerfile's text, if the Compose file has it inline.
    pub dockerfile_inline: Option<String>,
    /// The other arguments of `docker build`, such as `--file=...` and `--build-arg=...`.
    pub arguments: Vec<String>,
}

/// When an image is pulled or built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PullPolicy {
    /// If no node has it.
    #[default]
    Missing,
    /// It is pulled at every deployment.
    Always,
    /// It is never pulled.
    Never,
    /// It is built at every deployment.
    Build,
}
