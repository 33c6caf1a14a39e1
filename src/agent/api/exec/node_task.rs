//! Serves a [`NodeTask`], or passes it on to its node.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_base::Name;
use flocker_protocol::control::NodeTask;
use flocker_protocol::session::{Request, broken};

use super::{deliver, named, relay, session};
use crate::api::{ApiError, Duplex};
use crate::engine::Session;
use crate::engine::docker::inventory::Daemon;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn serve(
    cx: &Context,
    node: Name,
    task: NodeTask,
    stream: &mut Box<dyn Duplex>,
) -> Result<(), ApiError> {
    let store = named(cx, &node)?;
    // The client's node needs it too, to know how long to wait for the stop.
    if let NodeTask::StopTimeout(services, seconds, _) = &task {
        let (view, timeout) = (cx.map_view(), seconds.map(u64::from).map(Duration::from_secs));
        for service in services.iter().filter_map(|name| view.service_named(name)) {
            cx.services.runs.stops.set_timeout(service.spec.id, timeout, cx.now());
        }
    }
    if store != cx.me {
        let request = match task {
            // Older agents serve this form.
            NodeTask::Log(service, query) => Request::NodeLog { service, instance: None, query },
            task => Request::OnNode { node, task },
        };
        relay(session::open(cx, store, &request).await?, stream).await;
        return Ok(());
    }
    let reply = match task {
        NodeTask::Log(id, query) => {
            let send =
                |said| async move { session::timed_log(cx, id, query, &said).await.map(drop) };
            deliver(stream, send).await;
            return Ok(());
        }
        NodeTask::Signal(id, signal, reply) => {
            let sent = cx.engine.session(id, &Session::Signal(signal)).await;
            sent.map_err(|error| ApiError::internal(error.to_string()))?;
            reply
        }
        NodeTask::AwaitRemoval(id, reply) => {
            tokio::time::timeout(REMOVAL_TIMEOUT, until_removed(cx, &id))
                .await
                .map_err(broken)??;
            reply
        }
        NodeTask::StopTimeout(_, _, reply) => reply,
    };
    session::respond(stream, reply, ()).await
}

async fn until_removed(cx: &Context, id: &str) -> Result<(), ApiError> {
    let docker = Daemon::connect(&cx.images.local.0).await.map_err(broken)?;
    while docker.containers().await.map_err(broken)?.iter().any(|listed| listed.id == id) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
