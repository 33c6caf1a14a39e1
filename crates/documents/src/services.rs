//! What is asked of one service, what a deployment would change, and the answers.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::containers::ContainerChange;
use super::error::ApiError;
use super::requests::{ChangeKind, ChangedRecord, Progress};
use super::status::{ServiceStatus, VolumeStatus};

/// An operation on services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum ServiceRequest {
    /// Show a service's details.
    Show {
        /// The service.
        service: Name,
    },
    /// Restart a service in place.
    Restart {
        /// The service.
        service: Name,
    },
    /// Say what a restart would do, and change nothing.
    PlanRestart {
        /// The service.
        service: Name,
    },
    /// Stop a service until it is explicitly started.
    Stop {
        /// The service.
        service: Name,
    },
    /// Start a stopped service.
    Start {
        /// The service.
        service: Name,
    },
    /// Set the number of instances of a stateless service.
    Scale {
        /// The service.
        service: Name,
        /// The number of instances.
        instances: u32,
    },
    /// Report the resource usage of the given services, or of all services if none is given.
    Stats {
        /// The services.
        services: Vec<Name>,
    },
    /// Wait until the services reach their desired state. A deployment request returns before they
    /// do.
    Await {
        /// The services.
        services: Vec<Name>,
        /// The maximum time to wait.
        within_ms: u64,
    },
}

/// One line of the streamed response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceEvent {
    /// The condition being waited for.
    Step(Progress),
    /// The final line: the operation succeeded.
    Done(ServiceReply),
    /// The final line: the operation failed or has not finished yet.
    Failed(ApiError),
}

impl Schema for ServiceEvent {
    const SCHEMA: &'static str = "flocker.service-event/1";
}

/// The response to a [`ServiceRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceReply {
    /// The response to [`ServiceRequest::Show`].
    Details(Box<ServiceDetails>),
    /// The response to [`ServiceRequest::Stats`].
    Stats(ServiceStats),
    /// The response to all other requests.
    Changed(ServiceChanged),
}

/// The resource usage of services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceStats {
    /// The running instances, ordered by service and node.
    pub instances: Vec<InstanceStats>,
    /// Live nodes that did not respond.
    pub silent: Vec<Name>,
}

impl Schema for ServiceStats {
    const SCHEMA: &'static str = "flocker.service-stats/1";
}

/// The resource usage of one instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InstanceStats {
    /// The service.
    pub service: Name,
    /// The node that runs the instance.
    pub node: Name,
    /// CPU usage during the sampling interval, in thousandths of a core.
    pub cpu_milli: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Network bytes received per second. `None` if the instance uses the host network.
    pub received_bytes_per_s: Option<u64>,
    /// Network bytes sent per second.
    pub sent_bytes_per_s: Option<u64>,
}

/// The details of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceDetails {
    /// The service's state and location.
    pub status: ServiceStatus,
    /// Whether the service is stopped until it is explicitly started.
    pub stopped: bool,
    /// The uptime, if the service is running and its node reports it.
    pub running_for_ms: Option<u64>,
    /// The deployed definition, in deployment file terms.
    pub definition: Vec<Setting>,
    /// The routes to the service.
    pub routes: Vec<String>,
    /// Its volume.
    pub volume: Option<VolumeStatus>,
    /// Recent failures, newest first.
    pub failures: Vec<ServiceFailure>,
    /// The service's placement rules, its latest move and the nodes that cannot run it, one
    /// sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement: Vec<String>,
}

impl Schema for ServiceDetails {
    const SCHEMA: &'static str = "flocker.service/1";
}

/// One setting of a service definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Setting {
    /// The setting's name in a deployment file.
    pub name: String,
    /// The value. A private one is `(hidden)` unless the request has `show-values=true`.
    pub value: String,
}

/// A failure of a service to start or keep running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceFailure {
    /// The time of the latest occurrence, by the clock of the node where it occurred.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The node where the failure occurred.
    pub node: Name,
    /// The number of consecutive occurrences.
    pub times: u32,
    /// A description of the failure.
    pub text: String,
}

/// The result of a service operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceChanged {
    /// The services.
    pub services: Vec<Name>,
    /// A one-sentence summary of the result.
    pub text: String,
    /// The containers that a restart or a rollback stops or starts, also in the background.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
}

impl ServiceChanged {
    /// A result that names no containers.
    #[must_use]
    pub const fn new(services: Vec<Name>, text: String) -> Self {
        Self { services, text, containers: Vec::new() }
    }
}

impl Schema for ServiceChanged {
    const SCHEMA: &'static str = "flocker.service-changed/1";
}

/// The changes that a deployment would make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanReply {
    /// One entry for each record in the deployment, in the same order.
    pub changes: Vec<PlannedChange>,
    /// Ways in which the result would differ from the request, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Schema for PlanReply {
    const SCHEMA: &'static str = "flocker.plan/1";
}

impl PlanReply {
    /// How many records would be made or changed.
    #[must_use]
    pub fn changed(&self) -> usize {
        self.changes.iter().filter(|it| it.change != ChangeKind::Unchanged).count()
    }
}

/// The planned change to one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedChange {
    /// The record type.
    pub record: ChangedRecord,
    /// The record's name, or the address for a route.
    pub name: String,
    /// The kind of change.
    pub change: ChangeKind,
    /// The fields that would change.
    pub fields: Vec<FieldChange>,
}

/// The old and new values of a setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FieldChange {
    /// The setting's name in a deployment file.
    pub field: String,
    /// The current value, if any.
    pub before: Option<String>,
    /// The new value.
    pub after: Option<String>,
}
