//! What can be asked of an agent, and what it answers, apart from the status.
//!
//! Requests refuse keys that they do not know: an agent must never ignore half of an order.

use flocker_base::{Epoch, Name};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::containers::ContainerChange;
use super::error::ApiError;
use super::status::{ServiceStatus, VolumeStatus};
use flocker_manifest::Deployment;

/// A request to deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DeployRequest {
    /// The desired state.
    pub deployment: Deployment,
}

/// The result of a deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeployReply {
    /// The records, in the order of the deployment.
    pub changes: Vec<Change>,
    /// Warnings, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Schema for DeployReply {
    const SCHEMA: &'static str = "flocker.deploy/1";
}

/// What happened to one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Change {
    /// The kind of record.
    pub record: ChangedRecord,
    /// Its name; of a route, its address.
    pub name: String,
    /// What happened to it.
    pub change: ChangeKind,
}

/// The kinds of records that a deployment changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ChangedRecord {
    /// A volume.
    Volume,
    /// A service.
    Service,
    /// A route.
    Route,
    /// A secret.
    Secret,
}

/// What a deployment did to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ChangeKind {
    /// It is new.
    Created,
    /// It was there and is another now.
    Changed,
    /// It was there as asked.
    Unchanged,
    /// It is not there any more.
    Removed,
}

/// The services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceList {
    /// Ordered by name.
    pub services: Vec<ServiceStatus>,
}

impl Schema for ServiceList {
    const SCHEMA: &'static str = "flocker.services/1";
}

/// The volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeList {
    /// Ordered by name.
    pub volumes: Vec<VolumeStatus>,
}

impl Schema for VolumeList {
    const SCHEMA: &'static str = "flocker.volumes/1";
}

/// A service was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Removed {
    /// The service.
    pub service: Name,
    /// The routes that went with it.
    pub routes: Vec<String>,
    /// The volume that stays.
    pub volume_kept: Option<Name>,
}

impl Schema for Removed {
    const SCHEMA: &'static str = "flocker.removed/1";
}

/// Move a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// The service.
    pub service: Name,
    /// Where to.
    pub to: Destination,
}

/// Where something is to go: `{"node": "eu-2"}` or `{"region": "us"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Destination {
    /// This node.
    Node(Name),
    /// The best node of this region.
    Region(Name),
}

impl std::fmt::Display for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(name) => write!(f, "node {name}"),
            Self::Region(name) => write!(f, "region {name}"),
        }
    }
}

/// One line of a move's answer: steps, then one end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum MoveEvent {
    /// A step started or ended.
    Step(Progress),
    /// The last line: it is where it was to go.
    Done(MoveReport),
    /// The last line: it did not go; the error says where the service is now.
    Failed(ApiError),
}

impl Schema for MoveEvent {
    const SCHEMA: &'static str = "flocker.move/1";
}

/// A step of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Progress {
    /// The step's stable name, such as `pre-copy`.
    pub step: String,
    /// A description of the step.
    pub text: String,
    /// Whether it starts or has ended.
    pub state: StepState,
    /// Time since the operation began.
    pub elapsed_ms: u64,
}

/// Where a step stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// It starts.
    Started,
    /// It was done.
    Done,
    /// It failed; what was begun is being undone.
    Failed,
}

/// An estimate of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Forecast {
    /// The service.
    pub service: Name,
    /// The node that it is on.
    pub from: Name,
    /// The node that it would go to.
    pub to: Name,
    /// Whether the target has a replica. If not, the volume is copied while the service runs.
    pub has_copy: bool,
    /// How long the last snapshot takes, which requests wait for; unknown if the replica is far behind.
    pub last_snapshot_ms: Option<u64>,
    /// How long its last start took, if known.
    pub start_ms: Option<u64>,
    /// The longest that it may take to stop.
    pub stop_within_ms: u64,
}

impl Schema for Forecast {
    const SCHEMA: &'static str = "flocker.forecast/1";
}

/// The result of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveReport {
    /// The service.
    pub service: Name,
    /// The node that it left.
    pub from: Name,
    /// The node that it is on.
    pub to: Name,
    /// The epoch that it runs under there.
    pub epoch: Epoch,
    /// For how long its requests were held.
    pub pause_ms: u64,
    /// How long the whole move took.
    pub elapsed_ms: u64,
    /// The number of connections and overlong responses that the move ended.
    #[serde(default)]
    pub ended: usize,
    /// Of these, how many had come to no end by the deadline, and were cut.
    #[serde(default)]
    pub cut: usize,
    /// The containers that are stopped or started, also in the background.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
    /// Further explanations, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The agent's version and build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Version {
    /// Its version.
    pub version: String,
    /// The node that it runs.
    pub node: Name,
}

impl Schema for Version {
    const SCHEMA: &'static str = "flocker.version/1";
}
