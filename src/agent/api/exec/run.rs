//! Serves one-off containers and exchanges of files, on the node that they concern.

use std::sync::Arc;

use flocker_agent::admission;
use flocker_agent::context::{Context, barrier, lookup};
use flocker_agent::volume::one_off::{self, Slot, exchange};
use flocker_base::WallTime;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::exchange::Place;
use flocker_protocol::run::{Process, Start};
use flocker_protocol::session::{Request, broken};
use tokio::sync::oneshot;

use super::session::{gone, open};
use super::{carry, finish, named, relay};
use crate::api::attach::{Said, say};
use crate::api::{ApiError, Duplex, ErrorCode};
use crate::engine::Launch;
use crate::engine::docker::inventory::Daemon;
use crate::engine::docker::label;

type Stream = Box<dyn Duplex>;

pub(super) async fn start(
    cx: &Arc<Context>,
    request: Box<Start>,
    stream: &mut Stream,
) -> Result<(), ApiError> {
    let node = named(cx, &request.node)?;
    if node != cx.me {
        relay(open(cx, node, &Request::Run(request)).await?, stream).await;
        return Ok(());
    }
    let Start { mut spec, process, temporary, .. } = *request;
    // Its volume or a secret may have just been created on another node.
    barrier::catch_up(cx).await;
    admission::service(cx, &spec.name).await?;
    lookup::find_service(cx, &spec.name)?;
    if let Some(volume) = spec.volume_id() {
        one_off::master(cx, volume).await?;
    }
    if let Some(name) = &process.name {
        require_free(cx, name).await?;
    }
    for (id, target) in &temporary {
        target.bind(&mut spec, Some(&exchange::temporary(cx, id)));
    }
    let last = Box::pin(run(cx, &spec, process, stream)).await?;
    finish(stream, &last).await;
    Ok(())
}

/// Scripts use a container's name as a lock, and the engine would only choose another.
async fn require_free(cx: &Context, name: &str) -> Result<(), ApiError> {
    let docker = Daemon::connect(&cx.images.local.0).await.map_err(broken)?;
    let all = docker.containers().await.map_err(broken)?;
    if all.iter().any(|other| other.name == name && (other.is_running || !other.is_flockers)) {
        let text = format!("the container name {name} is already in use on {}", cx.name);
        return Err(ApiError::new(ErrorCode::Busy, text));
    }
    Ok(())
}

/// Runs a container here, and returns the session's last message.
pub(super) async fn run(
    cx: &Arc<Context>,
    spec: &ServiceSpec,
    process: Process,
    stream: &mut Stream,
) -> Result<Said, ApiError> {
    let (terminal, is_detached) = (process.order.terminal, process.overrides.detach);
    let (clock, (prepared, launched)) = (Arc::clone(&cx.clock), oneshot::channel());
    let adjust = move |launch: &mut Launch| {
        let name = apply(launch, process).unwrap_or_else(|| launch.name.to_string());
        drop(prepared.send((name, clock.wall())));
    };
    if is_detached {
        Slot::start_detached(cx, spec, adjust).await?;
        let line = launched.await.map_err(broken)?.0 + "\n";
        return say(stream, &Said::Out(line.into())).await.map(|()| Said::Ended(0)).map_err(broken);
    }
    let (slot, exits) = (Slot::for_command(cx, spec, "run").await?, cx.engine.exits());
    let mut attached = slot.start_attached(terminal, adjust).await?;
    let carrying = async { carry(&mut attached, stream).await.ok_or_else(gone) };
    let (_, code) = tokio::try_join!(carrying, async { Ok(slot.exit_code(exits).await) })?;
    note_changes(cx, spec, launched.await.map_err(broken)?.1, stream).await;
    code.map(Said::Ended)
}

/// Returns the container's name, if it has Compose's or the user's.
fn apply(launch: &mut Launch, process: Process) -> Option<String> {
    let Process { order, overrides, entrypoint, name, secrets } = process;
    let spec = &mut launch.container.as_mut()?.spec;
    if !order.command.is_empty() || entrypoint.is_some() {
        launch.command = order.command;
    }
    launch.environment.extend(overrides.variables);
    for file in &mut launch.secrets {
        if let Some(value) = secrets.get(&file.target) {
            file.value = value.bytes().to_vec().into();
        }
    }
    spec.entrypoint = entrypoint.or(spec.entrypoint.take());
    spec.user = overrides.user.or(spec.user.take());
    spec.working_dir = overrides.directory.or(spec.working_dir.take());
    spec.options.config.insert("Tty".to_owned(), order.terminal.is_some().into());
    // Without a client, only a job's end is expected and final.
    spec.options.job |= overrides.detach;
    if name.is_some() {
        spec.options.set_label(label::WANTED_NAME, name);
    }
    spec.options.label(label::WANTED_NAME).map(str::to_owned)
}

/// Tells the client of files that it would look for in a local directory.
pub(super) async fn note_changes(
    cx: &Context,
    spec: &ServiceSpec,
    since: WallTime,
    stream: &mut impl Duplex,
) {
    if let Some(text) = exchange::changes(cx, spec, since).await {
        drop(say(stream, &Said::Note(text)).await);
    }
}

pub(super) async fn exchange(
    cx: &Context,
    place: Place,
    is_relayed: bool,
    stream: &mut Stream,
) -> Result<(), ApiError> {
    let node = match &place {
        Place::Member { volume, .. } => {
            admission::volume(cx, volume).await?;
            one_off::master(cx, lookup::find_volume(cx, volume)?.spec.id).await?
        }
        Place::Temporary { node, .. } => named(cx, node)?,
    };
    if node == cx.me || is_relayed {
        return exchange::serve(cx, &place, stream).await;
    }
    relay(open(cx, node, &Request::Exchange { place, is_relayed: true }).await?, stream).await;
    Ok(())
}
