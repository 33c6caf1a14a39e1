//! The requests of Compose's commands. A session begins with one in a frame of JSON, and continues with the
//! messages of [`flocker_api::attach`]. An agent passes it on to the node that it concerns.
//! A request with a [`Reply`] is answered with one document of JSON, and the others with a stream.

use std::collections::BTreeMap;
use std::io;

use flocker_api::attach::{MOST_BYTES, Said, hear};
use flocker_api::{ApiError, Duplex, ErrorCode};
use flocker_base::{Name, ServiceId, WallTime};
use flocker_documents::isolation::{Isolated, Restrictions};
use flocker_manifest::SecretValue;
use flocker_model::Condition;
use flocker_model::exec::{CopyEnd, LogQuery, Order, Overrides, Process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;

use crate::control::{Change, Extras, LastExit, NodeTask};
use crate::exchange::Place;
use crate::image::{ImageTask, NodeImage};
use crate::reply::{Reply, newtype};
use crate::run::{Define, Defined, Start};

/// The largest document that answers a request.
const MAX_ANSWER_BYTES: usize = 64 << 20;
pub const UPGRADE_HEARTBEAT: u8 = 0;
pub const UPGRADE_ENDED: u8 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Describes these services, and their containers on all nodes.
    Inspect {
        services: Vec<Name>,
        processes: bool,
        #[serde(default)]
        extras: Extras,
        #[serde(skip)]
        reply: Reply<Inventory>,
    },
    /// Lists only the receiver's containers.
    InspectNode {
        services: Vec<Name>,
        processes: bool,
        #[serde(default)]
        extras: Extras,
        #[serde(skip)]
        reply: Reply<Vec<Container>>,
    },
    /// Answered with the receiver's name.
    Pull {
        /// The project that it is for. Older clients send none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        project: Option<Name>,
        image: String,
        platform: Option<String>,
        logins: BTreeMap<String, SecretValue>,
        #[serde(skip)]
        reply: Reply<Name>,
    },
    /// A log with times, from wherever the service is.
    Log { service: Name, node: Option<Name>, query: LogQuery },
    /// The receiver's own: that of a service, or else of this instance.
    NodeLog { service: ServiceId, instance: Option<ServiceId>, query: LogQuery },
    /// `container` is a node and an id there. `hops` counts the agents that have passed it on.
    Enter { service: Name, container: Option<(Name, ServiceId)>, action: Action, hops: u8 },
    /// Answered with warnings.
    Control {
        project: Name,
        services: Vec<Name>,
        change: Change,
        #[serde(skip)]
        reply: Reply<Vec<String>>,
    },
    /// Passed on to that node.
    OnNode { node: Name, task: NodeTask },
    /// Defines a container for `compose run`. Answered with `None` while images are being fetched.
    #[serde(with = "newtype")]
    Define(Box<Define>, Reply<Option<Defined>>),
    /// Runs it.
    Run(Box<Start>),
    /// Continues with the operations of [`crate::exchange`].
    Exchange { place: Place, is_relayed: bool },
    /// Lifts these restrictions of one project or of all. Answered with those that remain.
    Isolation {
        project: Option<Name>,
        lift: Restrictions,
        #[serde(skip)]
        reply: Reply<Vec<Isolated>>,
    },
    /// Concerns the receiver's Docker.
    Image {
        project: Name,
        image: String,
        task: ImageTask,
        #[serde(skip)]
        reply: Reply<NodeImage>,
    },
    /// Records that a node is being upgraded. After an empty answer the client sends [`UPGRADE_HEARTBEAT`]s and
    /// then [`UPGRADE_ENDED`]. Without a node it only replaces the record of an interrupted upgrade.
    Upgrade {
        node: Option<Name>,
        #[serde(skip)]
        reply: Reply<()>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    Exec(Order, Overrides),
    Copy(CopyEnd),
    /// An empty command is the service's, unless the entrypoint is replaced.
    Run {
        order: Order,
        overrides: Overrides,
        entrypoint: Option<Vec<String>>,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inventory {
    pub definitions: BTreeMap<Name, Definition>,
    /// Ordered by service, number, node and id.
    pub containers: Vec<Container>,
    /// The live nodes that did not answer.
    pub silent: Vec<Name>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Definition {
    pub image: Option<String>,
    /// Its published ports and routes.
    pub ports: Vec<String>,
    /// Without the members of its own database cluster, which have to start together.
    pub depends_on: Vec<Name>,
    pub stopped: bool,
    pub on_demand: bool,
    pub job: Option<Job>,
    #[serde(default)]
    pub isolation: Restrictions,
    /// Whether it is the present primary of its database cluster.
    #[serde(default)]
    pub primary: bool,
    /// Changes whenever its containers are to be replaced. Older agents send none.
    pub revision: Option<String>,
    #[serde(default)]
    pub instances: u16,
    #[serde(default)]
    pub global: bool,
    /// Set if it has exited for good.
    pub exit_code: Option<i32>,
    /// What its required dependencies must reach before it starts.
    #[serde(default)]
    pub conditions: Vec<(Name, Condition)>,
    /// Why it will not start as it was last deployed.
    pub obstacle: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Container {
    pub service: Name,
    pub node: Name,
    pub id: ServiceId,
    pub pid: u32,
    pub one_off: bool,
    /// `starting`, `healthy` or `unhealthy`, if it has a health check.
    pub health: Option<String>,
    pub age_ms: u64,
    pub restarts: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub processes: Vec<Process>,
    /// [`Definition::revision`], or empty if it is to be replaced. Older agents send none.
    pub revision: Option<String>,
    /// With [`Extras::exited`], an instance that is not running has this, and 0 as its `pid`.
    pub last_exit: Option<LastExit>,
    /// With [`Extras::docker`], the engine's description of the container.
    #[serde(default, skip_serializing_if = "serde_json::Value::is_null")]
    pub docker: serde_json::Value,
}

impl Container {
    /// Its number among the replicas. Its name follows a renumbering, and its labels cannot.
    pub fn number(&self) -> Option<usize> {
        let labels = &self.docker["labels"];
        let infix = format!("-{}-", labels["com.docker.compose.service"].as_str()?);
        let named = self.docker["name"].as_str()?.rsplit_once(&infix);
        let named = named.and_then(|(_, number)| number.parse().ok());
        named.or_else(|| labels["com.docker.compose.container-number"].as_str()?.parse().ok())
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub schedule: String,
    /// Whether it belongs to a copy whose schedules are off.
    #[serde(default)]
    pub off: bool,
    #[serde(rename = "next_unix_ms")]
    pub next: Option<WallTime>,
    /// The newest first.
    pub runs: Vec<JobRun>,
}

/// One run of a scheduled job. It is stored in the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    #[serde(rename = "scheduled_unix_ms")]
    pub scheduled: WallTime,
    #[serde(rename = "started_unix_ms")]
    pub started: WallTime,
    pub node: Name,
    /// Whether it also stands for the later times until its start.
    pub merged: bool,
    pub duration_ms: Option<u64>,
    pub exit_code: Option<u8>,
    /// Why it has ended without an exit code.
    pub error: Option<String>,
}

impl JobRun {
    pub const fn has_ended(&self) -> bool {
        self.exit_code.is_some() || self.error.is_some()
    }

    pub fn result(&self) -> String {
        let code = self.exit_code.map(|code| format!("exit code {code}"));
        code.or_else(|| self.error.clone()).unwrap_or_else(|| "running".to_owned())
    }
}

impl Request {
    pub async fn send(&self, stream: &mut impl Duplex) -> Result<(), ApiError> {
        let bytes = serde_json::to_vec(self).map_err(broken)?;
        if bytes.len() > MOST_BYTES {
            let text = format!("the request is larger than {MOST_BYTES} bytes");
            return Err(ApiError::new(ErrorCode::Usage, text));
        }
        flocker_quic::frame::write_frame(stream, &bytes).await.map_err(broken)?;
        stream.flush().await.map_err(broken)
    }
}

/// Reads the document that answers the request with this [`Reply`].
pub async fn answer<T: DeserializeOwned>(
    mut stream: impl Duplex,
    _: Reply<T>,
) -> Result<T, ApiError> {
    let mut document = Vec::new();
    loop {
        match hear(&mut stream).await.map_err(broken)? {
            Some(Said::Out(bytes)) if document.len() < MAX_ANSWER_BYTES => {
                document.extend_from_slice(&bytes);
            }
            Some(Said::Ended(_)) => return serde_json::from_slice(&document).map_err(broken),
            Some(Said::Failed(text)) => return Err(Said::error_of(&text)),
            Some(_) => return Err(broken("the answer is invalid or too large")),
            None => return Err(broken(io::ErrorKind::UnexpectedEof)),
        }
    }
}

pub fn broken(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!("the session failed: {cause}"))
}
