//! Coordinates the requests that move data between machines for the command line, over the links of
//! [`flocker_protocol`].
//!
//! | module | responsibility |
//! |---|---|
//! | `volumes` | imports and exports |
//! | `takeover` | finds what Docker Compose has of a project, copies it, deploys on it, and undoes all that |
//! | `pairs` | restarts a fixed primary on the data of a read replica |
//! | `endpoint` | a node's end of a link |
//! | `context` | passes the messages of backups on to their crate |

#![allow(missing_docs, reason = "this crate is internal")]

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::admission;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::lookup::require_member;
use flocker_agent::volume::pending_edits::master_of;
use flocker_api::{ApiError, Duplex, ErrorCode, Progress, StepState, VolumeChanged};
use flocker_base::clock::millis;
use flocker_base::{BootTime, StoreId, VolumeId};
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::lifecycle::{Lifecycle, Restarted, Verb};
use flocker_protocol::link::{self, Link, Signaller};
use flocker_protocol::messages::{Command, Request, Signal, UNKNOWN_REQUEST};
use flocker_protocol::pairs::FromReplica;
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_protocol::reply::{Outcome, Reply};
use flocker_releases::deployment::{project_rollback, replacement};
use flocker_releases::{lifecycle, rollout, service_rollback};
use flocker_replicate::transfer::Totals;
use flocker_tasks::SpawnBoxed as _;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub mod context;
pub mod endpoint;
pub mod pairs;
pub mod takeover;
mod volumes;

use endpoint::LINGER;

use crate::context::TransferContext;

/// Time for the request to arrive, for a node to be reached, and for a short answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a command that visits every file, or that stops or starts containers.
pub const WORK_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time between two updates of the progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A machine that takes part in a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    Client,
    Node(StoreId),
}

/// The number of one of a coordinator's links.
pub type End = usize;
const CLIENT: End = 0;

pub struct Coordinator {
    pub cx: Arc<TransferContext>,
    pub links: Vec<Link>,
    tasks: JoinSet<()>,
    pub user: Reporter,
    /// The user has pressed Ctrl-C.
    pub interrupted: CancellationToken,
    /// That, or the client is gone, or the agent is stopping.
    pub abandoned: CancellationToken,
}

#[derive(Clone)]
pub struct Reporter {
    cx: Arc<Context>,
    pub signals: Signaller,
    began: BootTime,
}

impl Reporter {
    /// A client that has stopped reading loses reports, so that it cannot stop the work.
    async fn send(&self, signal: Signal) {
        timeout(ANSWER_TIMEOUT, self.signals.send(signal)).await.ok();
    }

    pub async fn step(&self, step: &str, state: StepState, text: String) {
        let elapsed_ms = millis(self.cx.now().saturating_since(self.began));
        self.send(Signal::Step(Progress { step: step.to_owned(), text, state, elapsed_ms })).await;
    }

    /// Waits until these services have reached the goal, and shows what they wait for.
    pub async fn await_services(
        &self,
        services: &[ServiceSpec],
        goal: rollout::Goal,
        within: Duration,
    ) -> Result<(), ApiError> {
        let (steps, mut reported) = mpsc::channel::<Progress>(64);
        let waiting =
            async move { rollout::wait_until(&self.cx, services, (within, goal), &steps).await };
        let reporting = async {
            while let Some(Progress { step, state, text, .. }) = reported.recv().await {
                self.step(&step, state, text).await;
            }
        };
        tokio::join!(waiting, reporting).0
    }

    pub async fn note(&self, text: String) {
        self.send(Signal::Note(text)).await;
    }

    pub async fn warn(&self, warnings: impl IntoIterator<Item = String, IntoIter: Send> + Send) {
        for warning in warnings {
            self.send(Signal::Warning(warning)).await;
        }
    }
}

/// Decides whether a caller's request runs, and learns how it has ended.
pub trait Gate: Send {
    /// It may narrow the request.
    fn admit<'a>(&'a mut self, request: &'a mut Request) -> BoxFuture<'a, Result<(), ApiError>>;

    /// It may hide what the caller may not see.
    fn end(&mut self, outcome: &mut Outcome);
}

/// Serves one request of the command line.
pub async fn serve(
    cx: &Arc<TransferContext>,
    stream: Box<dyn Duplex>,
    gate: &mut dyn Gate,
    stop: CancellationToken,
) {
    let (cx, mut tasks) = (Arc::clone(cx), JoinSet::new());
    let (client, mut signals) = Link::over(stream, "the command line", &mut tasks);
    let user = Reporter { cx: Arc::clone(&cx), signals: client.signaller(), began: cx.now() };
    let first = timeout(ANSWER_TIMEOUT, signals.recv()).await;
    let (interrupted, abandoned) = (CancellationToken::new(), stop.child_token());
    let tokens = (interrupted.clone(), abandoned.clone());
    tasks.spawn_boxed(async move {
        if signals.recv().await.is_some() {
            tokens.0.cancel();
        }
        tokens.1.cancel();
    });
    let links = vec![client];
    let mut coordinator = Coordinator { cx, links, tasks, user, interrupted, abandoned };
    let mut outcome = match first {
        Ok(Some(Signal::Request(mut request))) => match gate.admit(&mut request).await {
            Ok(()) => Box::pin(coordinator.run(*request)).await,
            Err(refusal) => Err(refusal),
        },
        // An agent that was paused gets here too, although the request has arrived.
        Err(_late) => {
            Err(ApiError::new(ErrorCode::Busy, "the agent did not get the request in time")
                .hint("nothing was changed: repeat the command"))
        }
        Ok(_) => Err(ApiError::new(ErrorCode::Usage, UNKNOWN_REQUEST)
            .hint("the CLI and agent versions may differ: see 'flocker version'")),
    };
    gate.end(&mut outcome);
    let Coordinator { cx, links, tasks, user, .. } = coordinator;
    let closing = async move {
        user.signals
            .send(Signal::Done(
                outcome
                    .map_err(|error| ApiError { message: cx.with_names(&error.message), ..error }),
            ))
            .await;
        drop((links, user));
        tasks.join_all().await;
    };
    drop(timeout(LINGER, closing).await);
}

impl Coordinator {
    /// One without a client, for a resumed operation. Its reports go nowhere.
    pub fn detached(cx: &Arc<TransferContext>) -> Self {
        let (client, _) = Link::pair("the command line");
        Self {
            cx: Arc::clone(cx),
            user: Reporter { cx: Arc::clone(cx), signals: client.signaller(), began: cx.now() },
            links: vec![client],
            tasks: JoinSet::new(),
            interrupted: CancellationToken::new(),
            abandoned: CancellationToken::new(),
        }
    }

    async fn run(&mut self, request: Request) -> Outcome {
        if !matches!(request, Request::Export { .. }) {
            require_member(&self.cx)?;
        }
        match request {
            Request::Inspect { project, is_plan, options, reply } => {
                reply.encode(self.inspect(&project, is_plan, &options).await?)
            }
            Request::TakeOver { request, directory, options, local, ready_within_ms, reply } => {
                let within = Duration::from_millis(ready_within_ms).min(24 * WORK_TIMEOUT);
                reply.encode(
                    Box::pin(self.take_over(request, directory, &options, &local, within)).await?,
                )
            }
            Request::RestorePoint(request, reply) => reply.encode(
                Box::pin(flocker_releases::restore_point::requests::run(&self.cx, request)).await?,
            ),
            Request::Backup(request) => {
                Arc::clone(&self.cx.backups).coordinate(self, request).await
            }
            Request::Lifecycle(request, reply) => {
                reply.encode(Box::pin(self.lifecycle(&request)).await?.services)
            }
            Request::Restart { change, is_plan: true, reply } => {
                reply.encode(Box::pin(lifecycle::preview(&self.cx, &change)).await?)
            }
            Request::Restart { change, reply, .. } => {
                reply.encode(Box::pin(self.lifecycle(&change)).await?)
            }
            Request::Copies(of, reply) => {
                reply.encode(Box::pin(pairs::copies(&self.cx, &of)).await?)
            }
            Request::FromReplica(request, reply) => {
                reply.encode(Box::pin(self.replace_primary(request)).await?)
            }
            Request::Rollback(request, reply) => {
                reply.encode(Box::pin(self.roll_back(request)).await?)
            }
            Request::PlanServiceRollback(request, reply) => {
                reply.encode(Box::pin(service_rollback::plan(&self.cx, &request)).await?)
            }
            Request::Import { volume, member, from, restart, reply } => {
                admission::volume(&self.cx, &volume).await?;
                reply.encode(self.import(&volume, member, from, restart).await?)
            }
            Request::Export { volume, member, snapshot, to, reply } => {
                reply.encode(self.export(&volume, member, snapshot, to).await?)
            }
        }
    }

    async fn lifecycle(&self, request: &Lifecycle) -> Result<Restarted, ApiError> {
        let operation = unless(self.abandoned.clone(), lifecycle::begin(&self.cx, request)).await?;
        let (steps, mut reported) = mpsc::channel(64);
        let working = async {
            let work = Box::pin(async {
                let mut done = Restarted::default();
                if request.verb == Verb::Restart {
                    done = lifecycle::preview(&self.cx, request).await?;
                }
                done.services = lifecycle::run(&self.cx, &operation, request, steps).await?;
                Ok::<_, ApiError>(done)
            });
            let result = unless(self.interrupted.clone(), work).await;
            operation.end(result).await
        };
        let reporting = async {
            while let Some(step) = reported.recv().await {
                self.user.send(Signal::Step(step)).await;
            }
        };
        tokio::join!(working, reporting).0
    }

    /// Once it has begun, it runs to its end whatever becomes of the client.
    async fn roll_back(&self, request: Rollback) -> Result<RolledBack, ApiError> {
        let (steps, mut reported) = mpsc::channel(64);
        let working = async move { project_rollback::run(&self.cx, request, &steps).await };
        let reporting = async {
            while let Some(step) = reported.recv().await {
                self.user.send(Signal::Step(step)).await;
            }
        };
        let done = tokio::join!(working, reporting).0?;
        if done.kept.is_some() && !self.abandoned.is_cancelled() {
            replacement::note_reported(&self.cx, &done.project).await;
        }
        Ok(done)
    }

    /// Once it has begun, it runs to its end whatever becomes of the client.
    async fn replace_primary(&self, request: FromReplica) -> Result<VolumeChanged, ApiError> {
        let (steps, mut reported) = mpsc::channel(64);
        let working = async move { pairs::from_replica(&self.cx, request, &steps).await };
        let reporting = async {
            while let Some(step) = reported.recv().await {
                self.user.send(Signal::Step(step)).await;
            }
        };
        tokio::join!(working, reporting).0
    }

    /// Opens another link to a node. The client has only one.
    pub async fn open(&mut self, site: Site) -> Result<End, ApiError> {
        let Site::Node(node) = site else { return Ok(CLIENT) };
        self.links.push(connect(&self.cx, node, &mut self.tasks).await?);
        Ok(self.links.len() - 1)
    }

    /// Relays a stream with a progress bar. The bar shows `text`, and counts from `before` to `total` bytes.
    async fn relay<S: DeserializeOwned, R: DeserializeOwned, C: Into<Command>, D: Into<Command>>(
        &mut self,
        (from, send): (End, impl FnOnce(Reply<S>) -> C),
        (to, receive): (End, impl FnOnce(Reply<R>) -> D),
        (text, before, total): (&str, u64, u64),
    ) -> Result<(S, R), ApiError> {
        let ends = self.links.get_disjoint_mut([from, to]);
        let [from, to] = ends.map_err(|error| ApiError::internal(error.to_string()))?;
        let user = &self.user;
        let mut next = self.cx.now();
        let progress = |bytes: u64| {
            if user.cx.now() >= next {
                next = user.cx.now() + PROGRESS_INTERVAL;
                let done = before + bytes;
                user.signals.offer(Signal::Bytes { text: text.to_owned(), done, total });
            }
        };
        link::relay((from, send), (to, receive), progress).await
    }

    fn name_of(&self, site: Site) -> String {
        match site {
            Site::Client => "this machine".to_owned(),
            Site::Node(node) => self.cx.name_of(node).to_string(),
        }
    }
}

pub async fn connect(
    cx: &Arc<TransferContext>,
    node: StoreId,
    tasks: &mut JoinSet<()>,
) -> Result<Link, ApiError> {
    let name = cx.name_of(node);
    if node == cx.me {
        let (near, far) = Link::pair(name.as_str());
        cx.tasks.spawn(Box::pin(endpoint::serve(Arc::clone(cx), far)));
        return Ok(near);
    }
    let opened = timeout(ANSWER_TIMEOUT, cx.dialer.transfer(node)).await;
    let stream = opened.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
        ApiError::internal(format!("node {name} cannot be reached: {error}"))
            .hint("see which nodes are up: flocker status")
    })?;
    let peer = format!("{name} (it needs release 0.3 or later)");
    let is_old = lacks(cx, node, Capability::Transfers);
    Ok(Link::over(stream, if is_old { &peer } else { name.as_str() }, tasks).0)
}

/// Runs one short command on a node.
async fn ask_node<T: DeserializeOwned, C: Into<Command>>(
    cx: &Arc<TransferContext>,
    node: StoreId,
    command: impl FnOnce(Reply<T>) -> C,
) -> Result<T, ApiError> {
    let mut tasks = JoinSet::new();
    connect(cx, node, &mut tasks).await?.ask(command, ANSWER_TIMEOUT).await
}

/// The node that is, or is about to become, a volume's master.
pub fn master(cx: &Context, volume: VolumeId) -> Result<StoreId, ApiError> {
    let master = cx.holds(volume).map(|_| cx.me).or_else(|| master_of(cx, volume));
    master.filter(|master| cx.is_live(*master)).ok_or_else(|| {
        ApiError::new(ErrorCode::Fenced, format!("volume {volume} currently has no master"))
            .hint("see what it is waiting for: flocker status")
    })
}

pub async fn unless<T>(
    cancelled: CancellationToken,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let done = cancelled.run_until_cancelled(work).await;
    done.unwrap_or_else(|| Err(ApiError::new(ErrorCode::Interrupted, "interrupted")))
}

/// What the user needs to know about a pass that has succeeded.
fn shortcomings(place: &str, sent: Totals, written: Totals) -> Vec<String> {
    let unstable = format!("{} file(s) of {place} changed while they were copied", sent.unstable);
    let incomplete = format!(
        "{} file(s) of {place} lack their owner or attributes, or are devices that were left out: \
         that needs root and a file system that supports them",
        written.incomplete
    );
    let all = [(sent.unstable, unstable), (written.incomplete, incomplete)];
    all.into_iter().filter(|(count, _)| *count > 0).map(|(_, text)| text).collect()
}
