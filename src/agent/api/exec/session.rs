//! Serves the requests of [`flocker_protocol::session`], for the command line and for peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_agent::admission;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::lookup::{find_service, require_member};
use flocker_agent::node::image_store::is_name;
use flocker_agent::service::logins;
use flocker_agent::volume::one_off::{self, Slot};
use flocker_base::{Name, ServiceId, StoreId};
use flocker_gossip::model::ServiceSpec;
use flocker_model::exec::{CopyEnd, Input, LogQuery, Output};
use flocker_protocol::reply::Reply;
use flocker_protocol::run::Process;
use flocker_protocol::session::{Action, Request, broken};
use flocker_records::lifecycle::effective;
use flocker_releases::context::ReleaseContext;
use flocker_releases::deployment::projects::Origin;
use flocker_releases::deployment::{registry_logins, run_definition};
use flocker_releases::isolation;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{
    OPEN_TIMEOUT, REQUEST_TIMEOUT, begin, carry, deliver, finish, id_there, inventory, logs, named,
    relay, run, running_on,
};
use crate::agent::api::exec::{control, upgrade};
use crate::api::attach::{MOST_BYTES, Said, say};
use crate::api::{ApiError, Duplex, ErrorCode};
use crate::engine::docker::IDLE_ENTRYPOINT;
use crate::engine::{Launch, Session};
use crate::manifest::SecretValue;

/// A request follows a volume that moves, but not for ever.
const MAX_HOPS: u8 = 4;
const PULL_TIMEOUT: Duration = Duration::from_secs(1800);
/// Time for an interrupted copy to remove its partial file.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

type Stream = Box<dyn Duplex>;

/// Serves a peer.
pub(crate) async fn serve(cx: &Arc<ReleaseContext>, mut stream: Stream) {
    let result = match receive(&mut stream).await {
        Ok(request) => Box::pin(handle(cx, request, &mut stream)).await,
        Err(error) => Err(error),
    };
    close(cx, stream, result).await;
}

pub(crate) async fn receive(stream: &mut Stream) -> Result<Request, ApiError> {
    let frame = timeout(REQUEST_TIMEOUT, flocker_quic::frame::read_frame(stream, MOST_BYTES)).await;
    let request = serde_json::from_slice(&frame.map_err(broken)?.map_err(broken)?);
    request.map_err(|error| broken(error).hint("compare the versions: flocker version"))
}

pub(crate) async fn close(cx: &Context, mut stream: Stream, result: Result<(), ApiError>) {
    if let Err(error) = result {
        let error = ApiError { message: cx.with_names(&error.message), ..error };
        finish(&mut stream, &Said::failed(&error)).await;
    }
    // Closing it with input unread could discard the answer.
    drop(timeout(CLEANUP_TIMEOUT, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await);
}

pub(crate) async fn handle(
    cx: &Arc<ReleaseContext>,
    request: Request,
    stream: &mut Stream,
) -> Result<(), ApiError> {
    require_member(cx)?;
    match request {
        Request::Image { image, task, reply, .. } => {
            let found = Box::pin(super::upload::run(cx, &image, task, stream)).await?;
            respond(stream, reply, found).await?;
        }
        Request::Inspect { services, processes, extras, reply } => {
            respond(stream, reply, inventory::everywhere(cx, services, processes, extras).await)
                .await?;
        }
        Request::InspectNode { services, processes, extras, reply } => {
            respond(stream, reply, inventory::own(cx, &services, processes, extras).await).await?;
        }
        Request::Control { project, services, change, reply } => {
            respond(stream, reply, Box::pin(control::run(cx, project, &services, change)).await?)
                .await?;
        }
        Request::OnNode { node, task } => super::node_task::serve(cx, node, task, stream).await?,
        Request::Isolation { project, lift, reply } => {
            respond(stream, reply, isolation::lift(cx, project.as_ref(), lift).await?).await?;
        }
        Request::Pull { image, platform, logins, reply, .. } => {
            pull(cx, &image, platform.as_deref(), &logins).await?;
            flocker_releases::deployment::project_images::record_pull(cx, &image, false);
            respond(stream, reply, cx.name.clone()).await?;
        }
        Request::Define(request, reply) => {
            respond(
                stream,
                reply,
                Box::pin(run_definition::define(cx, *request, Origin::default())).await?,
            )
            .await?;
        }
        Request::Run(request) => Box::pin(run::start(cx, request, stream)).await?,
        Request::Exchange { place, is_relayed } => {
            Box::pin(run::exchange(cx, place, is_relayed, stream)).await?;
        }
        Request::Log { service, node, query } => {
            let (spec, node) =
                (find_service(cx, &service)?, node.map(|node| named(cx, &node)).transpose()?);
            deliver(stream, |said| logs(cx, spec, node, (query, true), said)).await;
        }
        Request::NodeLog { service, instance, query } => {
            let id = id_there(&*cx.engine, service, instance).await;
            deliver(stream, |said| async move { timed_log(cx, id, query, &said).await.map(drop) })
                .await;
        }
        Request::Upgrade { node, reply } => {
            upgrade::hold(cx, node, stream).await?;
            respond(stream, reply, ()).await?;
        }
        Request::Enter { service, container, action, hops } => {
            if hops == 0 && matches!(action, Action::Run { .. }) {
                admission::service(cx, &service).await?;
            }
            let spec = effective(&cx.map_view(), &find_service(cx, &service)?);
            let node =
                locate(cx, &spec, (container.as_ref().map(|one| &one.0), hops), &action).await?;
            if node == cx.me {
                let last =
                    Box::pin(enter(cx, &spec, container.map(|one| one.1), action, stream)).await?;
                finish(stream, &last).await;
            } else {
                let request = Request::Enter { service, container, action, hops: hops + 1 };
                relay(open(cx, node, &request).await?, stream).await;
            }
        }
    }
    Ok(())
}

pub(crate) async fn pull(
    cx: &Context,
    image: &str,
    platform: Option<&str>,
    logins: &BTreeMap<String, SecretValue>,
) -> Result<(), ApiError> {
    if !is_name(image) {
        let text = format!("'{}' is not the name of an image", image.escape_debug());
        return Err(ApiError::new(ErrorCode::Usage, text));
    }
    registry_logins::check(logins)?;
    let login = registry_logins::for_image(logins, image).or_else(|| logins::for_image(cx, image));
    let pulled = timeout(PULL_TIMEOUT, cx.images.local.pull_as(image, platform, login)).await;
    let pulled = pulled.unwrap_or_else(|_late| Err("the registry timed out".to_owned()));
    pulled.map_err(|why| ApiError::internal(format!("{} cannot pull {image}: {why}", cx.name)))
}

/// Passes a request on to a peer.
pub(super) async fn open(
    cx: &Context,
    node: StoreId,
    request: &Request,
) -> Result<impl Duplex + use<>, ApiError> {
    let name = cx.name_of(node);
    if capabilities::lacks(cx, node, Capability::Sessions) {
        let text = format!("the agent of {name} is too old for this command");
        return Err(ApiError::new(ErrorCode::Usage, text).hint("upgrade it"));
    }
    let opened = timeout(OPEN_TIMEOUT, cx.dialer.session(node)).await;
    let mut stream = opened.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
        ApiError::internal(format!("node {name} cannot be reached: {error}"))
            .hint("see which nodes are up: flocker status")
    })?;
    request.send(&mut stream).await.map(|()| stream)
}

/// Ends the session with the document that the request's [`Reply`] calls for.
pub(crate) async fn respond<T: Serialize>(
    stream: &mut Stream,
    _: Reply<T>,
    document: T,
) -> Result<(), ApiError> {
    for piece in serde_json::to_vec(&document).map_err(broken)?.chunks(MOST_BYTES / 2) {
        say(stream, &Said::Out(Bytes::copy_from_slice(piece))).await.map_err(broken)?;
    }
    finish(stream, &Said::Ended(0)).await;
    Ok(())
}

/// Returns whether there was any output.
pub(super) async fn timed_log(
    cx: &Context,
    id: ServiceId,
    query: LogQuery,
    said: &mpsc::Sender<Said>,
) -> Result<bool, ApiError> {
    let mut log = cx.engine.session(id, &Session::TimedLog(query)).await.map_err(broken)?;
    let mut has_output = false;
    while let Some(piece) = log.output.recv().await {
        if let Output::Lost(why) = piece {
            return Err(ApiError::internal(format!("cannot read the service's log: {why}")));
        }
        said.send(piece.into()).await.map_err(broken)?;
        has_output = true;
    }
    Ok(has_output)
}

async fn locate(
    cx: &Context,
    spec: &ServiceSpec,
    (node, hops): (Option<&Name>, u8),
    action: &Action,
) -> Result<StoreId, ApiError> {
    if hops > MAX_HOPS {
        let text = format!("the nodes disagree about where {} runs", spec.name);
        return Err(ApiError::new(ErrorCode::Busy, text).hint("try again in a moment"));
    }
    match (action, spec.volume_id()) {
        (Action::Run { .. } | Action::Copy(_), _) if spec.engine.container().is_none() => {
            let text = format!("service {} has no image, and so no container", spec.name);
            Err(ApiError::new(ErrorCode::Usage, text).hint("use 'flocker exec'"))
        }
        (Action::Run { .. } | Action::Copy(_), Some(volume)) => one_off::master(cx, volume).await,
        (Action::Run { .. }, None) if hops > 0 => Ok(cx.me),
        (Action::Run { .. }, None) => one_off::node_for(cx, spec),
        _ => running_on(cx, spec, node.map(|node| named(cx, node)).transpose()?),
    }
}

/// Returns the last message of a session on this node.
async fn enter(
    cx: &Arc<Context>,
    spec: &ServiceSpec,
    container: Option<ServiceId>,
    action: Action,
    stream: &mut Stream,
) -> Result<Said, ApiError> {
    let id = container.unwrap_or(id_there(&*cx.engine, spec.id, None).await);
    match action {
        Action::Exec(order, overrides) => {
            let (session, since) = (Session::Exec(order, overrides), cx.clock.wall());
            let last =
                carry(&mut begin(id, || cx.engine.session(id, &session)).await?, stream).await;
            let last = last.ok_or_else(gone)?;
            run::note_changes(cx, spec, since, stream).await;
            Ok(last)
        }
        Action::Copy(end) => copy(cx, spec, id, end, stream).await,
        Action::Run { order, overrides, entrypoint } => {
            let process = Process { order, overrides, entrypoint, name: None, secrets: [].into() };
            Box::pin(run::run(cx, spec, process, stream)).await
        }
    }
}

pub(super) fn gone() -> ApiError {
    broken("the client has disconnected")
}

async fn copy(
    cx: &Arc<Context>,
    spec: &ServiceSpec,
    mut id: ServiceId,
    end: CopyEnd,
    stream: &mut Stream,
) -> Result<Said, ApiError> {
    let (slot, mut idle) = (Slot::for_command(cx, spec, "cp").await?, None);
    if spec.volume.is_some() && cx.engine.is_still(id) {
        (idle, id) = (Some(slot.start_attached(None, make_idle).await?), slot.id);
    }
    let (writes, session) = (matches!(end, CopyEnd::Destination { .. }), Session::Copy(end));
    let mut attached = begin(id, || cx.engine.session(id, &session)).await?;
    let last = carry(&mut attached, stream).await;
    if last.is_none() && writes {
        let ending =
            async { (attached.input.send(Input::End).await, attached.output.recv().await) };
        drop(timeout(CLEANUP_TIMEOUT, ending).await);
    }
    if idle.is_some() {
        drop(cx.engine.kill(id).await);
    }
    if writes && last == Some(Said::Ended(0)) {
        slot.commit().await?;
    }
    last.ok_or_else(gone)
}

/// A container that only shows the mounts of a service that is not running. Any other write would be lost.
fn make_idle(launch: &mut Launch) {
    let Some(spec) = launch.container.as_mut().map(|container| &mut container.spec) else { return };
    spec.entrypoint = Some(IDLE_ENTRYPOINT.map(str::to_owned).into());
    (spec.options.network_mode, spec.options.network_of) = (None, None);
    spec.options.host_config.retain(|name, _| name == "Binds");
    spec.options.host_config.insert("ReadonlyRootfs".to_owned(), true.into());
}
