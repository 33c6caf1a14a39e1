//! What is asked of one service, what a deployment would change, and the answers.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::error::ApiError;
use super::requests::{ChangeKind, ChangedRecord, Progress};
use super::status::{ServiceStatus, VolumeStatus};

/// What is asked of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum ServiceRequest {
    /// Say all that is known of it.
    Show {
        /// The service.
        service: Name,
    },
    /// Stop and start it where it is.
    Restart {
        /// The service.
        service: Name,
    },
    /// Stop it until somebody starts it.
    Stop {
        /// The service.
        service: Name,
    },
    /// Start it again.
    Start {
        /// The service.
        service: Name,
    },
    /// Run so many instances of one without a volume.
    Scale {
        /// The service.
        service: Name,
        /// How many.
        instances: u32,
    },
    /// Say what these take of their machines, or all if none is named.
    Stats {
        /// The services.
        services: Vec<Name>,
    },
    /// Wait until these are as they are wanted: the answer to a deployment comes before that.
    Await {
        /// The services.
        services: Vec<Name>,
        /// For so long at most.
        within_ms: u64,
    },
}

/// A line of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceEvent {
    /// What is waited for.
    Step(Progress),
    /// The last line.
    Done(ServiceReply),
    /// The last line: it was not done, or not yet.
    Failed(ApiError),
}

impl Schema for ServiceEvent {
    const SCHEMA: &'static str = "flocker.service-event/1";
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceReply {
    /// To [`ServiceRequest::Show`].
    Details(Box<ServiceDetails>),
    /// To [`ServiceRequest::Stats`].
    Stats(ServiceStats),
    /// To the others.
    Changed(ServiceChanged),
}

/// What services take of their machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceStats {
    /// Each instance that runs, by service and node.
    pub instances: Vec<InstanceStats>,
    /// Nodes that live and did not say.
    pub silent: Vec<Name>,
}

impl Schema for ServiceStats {
    const SCHEMA: &'static str = "flocker.service-stats/1";
}

/// What one instance takes of its machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InstanceStats {
    /// The service.
    pub service: Name,
    /// Where it runs.
    pub node: Name,
    /// Processor time while it was looked at, in thousandths of one core's.
    pub cpu_milli: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// What came by its own network in a second; nothing if it uses its node's.
    pub received_bytes_per_s: Option<u64>,
    /// What went by it.
    pub sent_bytes_per_s: Option<u64>,
}

/// All that is known of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceDetails {
    /// What it is doing, and where.
    pub status: ServiceStatus,
    /// Whether it is to run nowhere until somebody starts it.
    pub stopped: bool,
    /// For how long it has been running, if it runs and its node says so.
    pub running_for_ms: Option<u64>,
    /// What it was deployed as, in the words of deployment files.
    pub definition: Vec<Setting>,
    /// The addresses that lead to it.
    pub routes: Vec<String>,
    /// Its volume.
    pub volume: Option<VolumeStatus>,
    /// Why it did not run lately, the newest first.
    pub failures: Vec<ServiceFailure>,
    /// Its placement rules, its latest move, and the nodes that cannot take it, a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement: Vec<String>,
}

impl Schema for ServiceDetails {
    const SCHEMA: &'static str = "flocker.service/1";
}

/// A thing that a definition says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Setting {
    /// What it is called in a deployment file.
    pub name: String,
    /// What it says. Values that look like secrets are left out.
    pub value: String,
}

/// Why a service did not start, or did not go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceFailure {
    /// When this was so the last time, by the clock of its node.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// That node.
    pub node: Name,
    /// How often it was so, one after the other.
    pub times: u32,
    /// What happened.
    pub text: String,
}

/// What was done with services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceChanged {
    /// The services.
    pub services: Vec<Name>,
    /// What was done, in a sentence.
    pub text: String,
}

impl Schema for ServiceChanged {
    const SCHEMA: &'static str = "flocker.service-changed/1";
}

/// What a deployment would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlanReply {
    /// Each record that the deployment names, in its order.
    pub changes: Vec<PlannedChange>,
    /// What would be done otherwise than asked, a sentence each.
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

/// What a deployment would do to one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlannedChange {
    /// What it is.
    pub record: ChangedRecord,
    /// Its name; of a route, its address.
    pub name: String,
    /// What would happen to it.
    pub change: ChangeKind,
    /// What would be another than before.
    pub fields: Vec<FieldChange>,
}

/// A setting before and after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FieldChange {
    /// What it is called in a deployment file.
    pub field: String,
    /// What it says now, if anything.
    pub before: Option<String>,
    /// What it would say.
    pub after: Option<String>,
}
