//! `service logs` and `service exec`. The node that runs the service talks to its engine; other
//! nodes relay the stream. Disconnecting ends the command.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::{self, find_service};
use flocker_agent::context::nodes::has_docker;
use flocker_agent::service::stateless;
use flocker_agent::state;
use flocker_agent::state::runs::one_off;
use flocker_agent::volume::pending_edits::master_of;
use flocker_base::{Name, ServiceId, StoreId};
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_protocol::session::Request;
use flocker_records::{lifecycle, updates};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

pub(crate) mod control;
pub(crate) mod inventory;
mod node_task;
pub(super) mod run;
pub(crate) mod session;
pub(crate) mod upgrade;
mod upload;

use crate::api::attach::{PeerRequest, Said, hear, say};
use crate::api::{ApiError, AttachRequest, AttachTo, Duplex, ErrorCode};
use crate::engine::beside::{Attached, Input};
use crate::engine::{Engine, EngineError, LogQuery, Order};

/// Words of a log that wait to be taken.
const QUEUE: usize = 16;
/// Time for a node to be reached.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a peer's request to come.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A service is frozen for a moment at each snapshot: a command waits for so long, looking so often.
const THAW_TIMEOUT: Duration = Duration::from_secs(10);
const FROZEN_LOOK: Duration = Duration::from_millis(50);
/// Time between two looks at where a service is whose log is followed.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Of a log on the node that a service has moved to, what was written in this time comes first.
const MOVED_LOG_WINDOW: Duration = Duration::from_secs(10);
/// A node whose log broke off is asked again after this.
const AGAIN: Duration = Duration::from_secs(2);

/// Attaches somebody to a service, wherever that is.
pub(crate) async fn run(
    cx: &Arc<Context>,
    request: AttachRequest,
    stream: &mut Box<dyn Duplex>,
) -> Result<(), ApiError> {
    let spec = find_service(cx, &request.service)?;
    let node = request.node.map(|node| named(cx, &node)).transpose()?;
    match request.to {
        AttachTo::Log(query) => {
            deliver(stream, |said| logs(cx, spec, node, (query, false), said)).await;
            Ok(())
        }
        AttachTo::Command(order) => command(cx, &spec, node, order, stream).await,
    }
}

/// Answers a peer. Without a context, a command gets no note on the files that it has written.
pub(crate) async fn serve(engine: &dyn Engine, cx: Option<&Context>, mut stream: impl Duplex) {
    let asked = async {
        let words = flocker_quic::frame::read_frame(&mut stream, crate::api::attach::MOST_BYTES);
        serde_json::from_slice::<PeerRequest>(&words.await.ok()?).ok()
    };
    let Ok(Some(request)) = tokio::time::timeout(REQUEST_TIMEOUT, asked).await else {
        tracing::warn!("invalid log or exec request from a peer");
        let error = ApiError::new(ErrorCode::Usage, "this node cannot parse the request")
            .hint("check that all nodes run the same version: flocker status");
        return drop(say(&mut stream, &Said::failed(&error)).await);
    };
    match request.to {
        AttachTo::Log(query) => {
            let service = id_there(engine, request.service, request.instance).await;
            deliver(stream, |said| async move {
                own_log(engine, service, query, &said).await.map(drop)
            })
            .await;
        }
        AttachTo::Command(order) => {
            let service = id_there(engine, request.service, request.instance).await;
            if let Err(error) = own_command(engine, cx, service, &order, &mut stream).await {
                drop(say(&mut stream, &Said::failed(&error)).await);
            }
        }
    }
}

fn named(cx: &Context, name: &Name) -> Result<StoreId, ApiError> {
    let view = cx.map_view();
    let node = view.node_named(name).map(|listed| listed.spec.store);
    node.ok_or_else(|| {
        ApiError::not_found(format!("there is no node {name}")).hint("list them: flocker node ls")
    })
}

/// The id by which the engine knows the service: of one without a volume, that of an instance.
async fn id_there(
    engine: &dyn Engine,
    service: ServiceId,
    instance: Option<ServiceId>,
) -> ServiceId {
    let all = engine.instances().await;
    let own = all.iter().filter(|it| it.one_of.is_some_and(|many| many.service == service));
    // An older one may be on its way out.
    let one = own.max_by_key(|it| it.started);
    one.map(|one| one.service).or(instance).unwrap_or(service)
}

/// A service, and the instance that is meant if it has none running.
type Subject = (ServiceId, Option<ServiceId>);

fn subject(node: StoreId, spec: &ServiceSpec) -> Subject {
    if spec.options().is_one_off_only() {
        return (spec.id, Some(one_off::id_of(spec.id, one_off::SCHEDULED)));
    }
    (spec.id, spec.volume.is_none().then(|| state::stateless::id_of(node, spec.id, 0)))
}

/// Where the service is, or was last.
fn place_of(cx: &Context, spec: &ServiceSpec) -> Option<StoreId> {
    match spec.volume_id() {
        Some(volume) => master_of(cx, volume),
        None => {
            let ended =
                lifecycle::progress(&cx.map_view(), spec.id).node.filter(|_| !cx.is_active(spec));
            stateless::nodes_of(cx, spec.id).first().copied().or(ended)
        }
    }
}

/// The node where a service that runs nowhere failed last. It has what the crashed instance printed.
async fn last_place(cx: &Context, spec: &ServiceSpec) -> Result<StoreId, ApiError> {
    let failure = flocker_releases::rollout::last_failure(cx, spec.id).await;
    let could_run = |node| spec.engine.container().is_none() || has_docker(cx, node);
    let cause = match failure {
        Some((node, _)) if could_run(node) => return Ok(node),
        Some((_, failure)) => format!(": {}", failure.text),
        None => String::new(),
    };
    Err(ApiError::new(ErrorCode::Fenced, format!("the service has not run anywhere yet{cause}"))
        .hint(format!("see what it is waiting for: flocker service show {}", spec.name)))
}

/// Opens a stream to a node and asks for this.
async fn ask(
    cx: &Context,
    node: StoreId,
    (service, instance): Subject,
    to: AttachTo,
) -> Result<impl Duplex + use<>, ApiError> {
    let opened = async {
        let mut stream = cx.dialer.attach(node).await?;
        let request = serde_json::to_vec(&PeerRequest { service, instance, to })?;
        let sent = flocker_quic::frame::write_frame(&mut stream, &request).await;
        sent.map_err(std::io::Error::other)?;
        Ok::<_, std::io::Error>(stream)
    };
    let opened = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
    opened.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
        let text = format!("node {} cannot be reached: {error}", cx.name_of(node));
        ApiError::internal(text).hint("see which nodes are up: flocker status")
    })
}

/// Writes what is said until there is no more, or until the other side is gone.
async fn deliver<S: Duplex, Fut: Future<Output = Result<(), ApiError>>>(
    stream: S,
    work: impl FnOnce(mpsc::Sender<Said>) -> Fut,
) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (said, mut heard) = mpsc::channel(QUEUE);
    let work = work(said.clone());
    let saying = async move {
        let last = work.await.map_or_else(|error| Said::failed(&error), |()| Said::Ended(0));
        drop(said.send(last).await);
    };
    let writing = async move {
        while let Some(word) = heard.recv().await {
            if say(&mut writer, &word).await.is_err() {
                return;
            }
        }
        drop(writer.shutdown().await);
    };
    tokio::select! {
        _ = async { tokio::join!(saying, writing) } => {}
        () = until_gone(&mut reader) => {}
    }
}

/// Nothing is expected from the other side but its end.
async fn until_gone(reader: &mut (impl AsyncRead + Unpin)) {
    let mut ignored = [0; 64];
    while matches!(reader.read(&mut ignored).await, Ok(1..)) {}
}

/// Sends a service's log from where the service is, and goes after it if the log is followed.
async fn logs(
    cx: &Arc<Context>,
    spec: ServiceSpec,
    only: Option<StoreId>,
    (mut query, is_timed): (LogQuery, bool),
    said: mpsc::Sender<Said>,
) -> Result<(), ApiError> {
    let place = || only.or_else(|| place_of(cx, &spec));
    let mut node = match place() {
        Some(node) => node,
        None if spec.options().is_one_off_only() && spec.volume.is_none() => return Ok(()),
        None => last_place(cx, &spec).await?,
    };
    if only.is_none() {
        log_of_failed_update(cx, &spec, (query, is_timed), &said).await;
    }
    if only.is_none() && !query.follow && spec.volume.is_none() {
        // An instance that has just replaced a crashed one, on another node, has printed nothing yet.
        if !log_of(cx, node, subject(node, &spec), (query, is_timed), &said).await?
            && let Ok(before) = last_place(cx, &spec).await
        {
            log_of(cx, before, subject(before, &spec), (query, is_timed), &said).await?;
        }
        return Ok(());
    }
    let note = async |text: String| drop(said.send(Said::Note(text)).await);
    let mut is_lost = false;
    loop {
        let moved = async {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                if let Some(now) = place().filter(|now| *now != node && cx.is_live(*now)) {
                    return now;
                }
            }
        };
        let sending = async {
            let sent =
                log_of(cx, node, subject(node, &spec), (query, is_timed), &said).await.map(drop);
            match sent {
                Err(error) if query.follow => {
                    if !is_lost {
                        note(format!("lost the log stream from {}: {error}", cx.name_of(node)))
                            .await;
                    }
                    tokio::time::sleep(AGAIN).await;
                    None
                }
                sent => Some(sent),
            }
        };
        tokio::select! {
            sent = sending => match sent {
                Some(sent) => return sent,
                None => (is_lost, query.tail, query.since) = (true, Some(0), None),
            },
            now = moved, if query.follow => {
                note(format!("{} is now on {}", spec.name, cx.name_of(now))).await;
                (node, is_lost) = (now, false);
                (query.tail, query.since) = (None, Some(MOVED_LOG_WINDOW));
            }
        }
    }
}

/// After a rollback the old instances still run, and their logs do not say why the new one failed.
async fn log_of_failed_update(
    cx: &Context,
    spec: &ServiceSpec,
    (query, is_timed): (LogQuery, bool),
    said: &mpsc::Sender<Said>,
) {
    let Some((node, instance)) = updates::failed_instance(&cx.map_view(), spec) else {
        return;
    };
    let note = async |text: String| drop(said.send(Said::Note(text)).await);
    note(format!("output of the failed update, on {}:", cx.name_of(node))).await;
    let query = LogQuery { follow: false, ..query };
    if let Err(error) = log_of(cx, node, (instance, None), (query, is_timed), said).await {
        note(error.message).await;
    }
    note("output of the current version:".to_owned()).await;
}

/// Sends the log that a node has. Returns whether there was any.
async fn log_of(
    cx: &Context,
    node: StoreId,
    subject: Subject,
    (query, is_timed): (LogQuery, bool),
    said: &mpsc::Sender<Said>,
) -> Result<bool, ApiError> {
    if node == cx.me {
        let service = id_there(&*cx.engine, subject.0, subject.1).await;
        if is_timed {
            return session::timed_log(cx, service, query, said).await;
        }
        return own_log(&*cx.engine, service, query, said).await;
    }
    let mut stream: Box<dyn Duplex> = if is_timed {
        let request = Request::NodeLog { service: subject.0, instance: subject.1, query };
        Box::new(session::open(cx, node, &request).await?)
    } else {
        Box::new(ask(cx, node, subject, AttachTo::Log(query)).await?)
    };
    let mut has_output = false;
    loop {
        match hear::<Said>(&mut stream).await {
            Ok(Some(Said::Ended(_))) => return Ok(has_output),
            Ok(Some(Said::Failed(text))) => return Err(Said::error_of(&text)),
            Ok(Some(word)) => {
                has_output = true;
                if said.send(word).await.is_err() {
                    return Ok(true);
                }
            }
            Ok(None) => return Err(ApiError::internal("the connection to the node was lost")),
            Err(error) => return Err(ApiError::internal(error.to_string())),
        }
    }
}

async fn own_log(
    engine: &dyn Engine,
    service: ServiceId,
    query: LogQuery,
    said: &mpsc::Sender<Said>,
) -> Result<bool, ApiError> {
    let (mut pieces, mut has_output) = (engine.logs(service, query).await, false);
    while let Some(piece) = pieces.recv().await {
        has_output = true;
        let piece =
            piece.map_err(|e| ApiError::internal(format!("cannot read the service's log: {e}")))?;
        if said.send(Said::Out(piece)).await.is_err() {
            break;
        }
    }
    Ok(has_output)
}

/// The node on which a command enters the service.
fn running_on(
    cx: &Context,
    spec: &ServiceSpec,
    node: Option<StoreId>,
) -> Result<StoreId, ApiError> {
    if spec.stopped {
        let text = format!("cannot run a command: service {} is stopped", spec.name);
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("start it: flocker service start {}", spec.name)));
    }
    Ok(match (node, spec.volume_id()) {
        (Some(node), _) => node,
        (None, Some(volume)) => lookup::master(cx, volume)?,
        (None, None) => place_of(cx, spec).ok_or_else(|| {
            ApiError::new(
                ErrorCode::Fenced,
                format!("service {} is not running on any node", spec.name),
            )
            .hint(format!("see what it is waiting for: flocker service show {}", spec.name))
        })?,
    })
}

/// Runs a command beside the service, and carries its words here if that is elsewhere.
async fn command(
    cx: &Arc<Context>,
    spec: &ServiceSpec,
    node: Option<StoreId>,
    order: Order,
    stream: &mut Box<dyn Duplex>,
) -> Result<(), ApiError> {
    let node = running_on(cx, spec, node)?;
    if node == cx.me {
        let service = id_there(&*cx.engine, spec.id, None).await;
        return own_command(&*cx.engine, Some(cx), service, &order, stream).await;
    }
    let peer = ask(cx, node, subject(node, spec), AttachTo::Command(order)).await?;
    relay(peer, stream).await;
    Ok(())
}

async fn relay(peer: impl Duplex, stream: &mut Box<dyn Duplex>) {
    let ((mut from_peer, mut to_peer), (mut from_here, mut to_here)) =
        (tokio::io::split(peer), tokio::io::split(stream));
    let answer = async {
        // Either side may end it, and the other sees that.
        drop(tokio::io::copy(&mut from_peer, &mut to_here).await);
        drop(to_here.shutdown().await);
    };
    let input = async {
        drop(tokio::io::copy(&mut from_here, &mut to_peer).await);
        // The peer ends the command when its input ends without a word, and its answer ends then.
        drop(to_peer.shutdown().await);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = answer => {}
        () = input => {}
    }
}

async fn own_command(
    engine: &dyn Engine,
    cx: Option<&Context>,
    service: ServiceId,
    order: &Order,
    stream: &mut impl Duplex,
) -> Result<(), ApiError> {
    let start =
        cx.and_then(|cx| Some((cx.map_view().service(&service)?.spec.clone(), cx.clock.wall())));
    let mut attached = begin(service, || engine.attach(service, order)).await?;
    if let Some(last) = carry(&mut attached, stream).await {
        if let Some((cx, (spec, since))) = cx.zip(start) {
            run::note_changes(cx, &spec, since, stream).await;
        }
        finish(stream, &last).await;
    }
    Ok(())
}

async fn finish(stream: &mut impl Duplex, last: &Said) {
    drop((say(stream, last).await, stream.shutdown().await));
}

/// Carries input and output. Returns the last word without sending it, or `None` if the client is gone.
async fn carry(
    Attached { input, output }: &mut Attached,
    stream: &mut impl Duplex,
) -> Option<Said> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let listening = async {
        while let Ok(Some(word)) = hear::<Input>(&mut reader).await {
            if input.send(word).await.is_err() {
                // It has ended, and what it said is still on its way.
                std::future::pending::<()>().await;
            }
        }
    };
    let saying = async {
        while let Some(word) = output.recv().await {
            match Said::from(word) {
                last @ (Said::Ended(_) | Said::Failed(_)) => return Some(last),
                word => say(&mut writer, &word).await.ok()?,
            }
        }
        Some(Said::failed(&ApiError::internal("lost contact with the command")))
    };
    tokio::select! {
        last = saying => last,
        () = listening => None,
    }
}

/// Repeats an attempt while the service is frozen.
async fn begin<'a>(
    service: ServiceId,
    attempt: impl Fn() -> BoxFuture<'a, Result<Attached, EngineError>>,
) -> Result<Attached, ApiError> {
    let begun = async {
        loop {
            match attempt().await {
                Err(EngineError::Frozen { .. }) => tokio::time::sleep(FROZEN_LOOK).await,
                begun => return begun,
            }
        }
    };
    let begun = tokio::time::timeout(THAW_TIMEOUT, begun).await;
    begun.unwrap_or(Err(EngineError::Frozen { service })).map_err(|error| match error {
        EngineError::Command { command, reason, .. } => {
            // Only the caller who has typed the command gets this error.
            let command = command.expose();
            ApiError::new(ErrorCode::NotFound, format!("cannot run '{command}': {reason}"))
                .hint("the program must exist in the service's environment")
        }
        error => ApiError::new(ErrorCode::Fenced, error.to_string())
            .hint("check the service's state: flocker service ls"),
    })
}

#[cfg(test)]
mod tests;
