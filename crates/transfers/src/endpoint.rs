//! A node's end of a transfer: it runs a coordinator's commands for its Docker and its volumes.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::master_loss::unless_down;
use flocker_agent::volume::staging;
use flocker_api::{ApiError, Duplex, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_protocol::compose;
use flocker_protocol::link::Link;
use flocker_protocol::machine::Machine;
use flocker_protocol::messages::{Command, VolumeCommand};
use flocker_protocol::reply::Outcome;
use flocker_snapshots::export;
use flocker_snapshots::import::{Session, on_disk, writable};
use flocker_tasks::supervisor::Supervisor;
use futures_util::future::join_all;
use tokio::task::JoinSet;

use crate::context::TransferContext;

/// Time to send a volume of any size to a replica.
pub const REPLICATE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time for removed services to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for the last frames of a link to be sent.
pub(crate) const LINGER: Duration = Duration::from_secs(5);

/// Restarts the Compose projects that an earlier agent stopped for a takeover that it did not finish.
pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let entries = std::fs::read_dir(cx.takeover_journals()).into_iter().flatten().flatten();
    for journal in entries.map(|entry| entry.path()).filter(|path| path.extension().is_none()) {
        tracing::warn!(journal = %journal.display(), "restarting Docker Compose after an interrupted takeover");
        let socket = cx.docker.socket.clone();
        supervisor.spawn("takeover recovery", move |stop| {
            let (socket, journal) = (socket.clone(), journal.clone());
            async move {
                compose::recover(&socket, &journal).await?;
                stop.cancelled().await;
                Ok(())
            }
        });
    }
}

/// Serves a peer. The work outlives the peer's connection, so that it is always undone.
pub fn serve_peer(cx: &Arc<TransferContext>, from: StoreId, stream: impl Duplex + 'static) {
    let owned = Arc::clone(cx);
    cx.tasks.spawn(async move {
        let mut tasks = JoinSet::new();
        let (link, _) = Link::over(stream, owned.name_of(from).as_str(), &mut tasks);
        Box::pin(serve(owned, link)).await;
        drop(tokio::time::timeout(LINGER, tasks.join_all()).await);
    });
}

/// Runs commands until the link closes, and then undoes what is unfinished.
pub(crate) async fn serve(cx: Arc<TransferContext>, mut link: Link) {
    let socket = cx.docker.answers().then(|| cx.docker.socket.clone());
    let (mut machine, mut import) = (Machine::of_node(socket, cx.takeover_journals()), None);
    while let Some(command) = link.next_command().await {
        let reply = match command {
            Command::Machine(command) => Box::pin(machine.run(&mut link, command)).await,
            Command::Volume(command) => Box::pin(run(&cx, &mut link, &mut import, command)).await,
            Command::Backup(command) => {
                Arc::clone(&cx.backups).run(&cx, &mut link, import.as_mut(), *command).await
            }
        };
        link.answer(reply).await;
    }
    if let Err(error) = machine.close().await {
        tracing::error!(%error, "cannot restart Docker Compose after an interrupted takeover");
    }
    if let Some(session) = import {
        session.abort().await;
    }
}

async fn run(
    cx: &Arc<Context>,
    link: &mut Link,
    import: &mut Option<Session>,
    command: VolumeCommand,
) -> Outcome {
    let not_open = || ApiError::internal("no import is in progress");
    match command {
        VolumeCommand::HasData { volume, member, reply } => {
            let (_, root) = writable(cx, volume).await?;
            let has_data = on_disk(&root, move |root| staging::has_data(root, member.as_ref()));
            reply.encode(has_data.await?)
        }
        VolumeCommand::AwaitStopped(volume, reply) => {
            reply.encode(await_stopped(cx, volume).await?)
        }
        VolumeCommand::Open(..) if import.is_some() => Err(ApiError::internal("an import is open")),
        VolumeCommand::Open(wanted, reply) => {
            *import = Some(Session::open(cx, wanted).await?);
            reply.encode(())
        }
        VolumeCommand::Receive(path, reply) => {
            reply.encode(import.as_ref().ok_or_else(not_open)?.receive(link, path).await?)
        }
        VolumeCommand::Replicate(volume, reply) => {
            if let Some(session) = import {
                session.snapshot().await?;
                session.pause().await;
            }
            reply.encode(link.unless_cancelled(async { Ok(replicate(cx, volume).await) }).await?)
        }
        VolumeCommand::Commit(reply) => {
            reply.encode(import.take().ok_or_else(not_open)?.commit().await?)
        }
        VolumeCommand::Abort(reply) => {
            if let Some(session) = import.take() {
                session.abort().await;
            }
            reply.encode(())
        }
        VolumeCommand::Export { volume, member, snapshot, reply } => {
            if snapshot.is_none() {
                link.unless_cancelled(await_stopped(cx, volume)).await?;
            }
            reply.encode(export::stream(cx, link, volume, member, snapshot).await?)
        }
    }
}

/// Waits until nothing runs on the volume but services that are meant to.
async fn await_stopped(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    let mut changes = cx.local_changes();
    let waiting = async {
        loop {
            cx.settled(volume).await;
            cx.refresh_instances().await;
            let active = cx.active_with(volume);
            let is_wanted = |service| active.iter().any(|spec| spec.id == service);
            if cx.instances_of(volume).iter().all(|instance| is_wanted(instance.service)) {
                return;
            }
            changes.changed().await;
        }
    };
    tokio::time::timeout(STOP_TIMEOUT, waiting).await.map_err(|_elapsed| {
        ApiError::new(ErrorCode::Busy, format!("a removed service is still running on {}", cx.name))
    })
}

/// Returns a warning for each replica that did not get the newest snapshot.
async fn replicate(cx: &Context, volume: VolumeId) -> Vec<String> {
    let replicas = cx.placement(volume).into_iter().flat_map(|placement| placement.replicas);
    let send = async |to: StoreId| {
        let why = if cx.is_live(to) {
            let sent = Box::pin(cx.replicator.bring_up_to_date(volume, to, REPLICATE_TIMEOUT));
            let sent = async { sent.await.map_err(|error| ApiError::internal(error.to_string())) };
            unless_down(cx, to, sent).await.err()?.message
        } else {
            "the node is down".to_owned()
        };
        Some(cx.with_names(&format!("volume {volume} is not replicated to {to} yet: {why}")))
    };
    join_all(replicas.filter(|to| *to != cx.me).map(send)).await.into_iter().flatten().collect()
}
