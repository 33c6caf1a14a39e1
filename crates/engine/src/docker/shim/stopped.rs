//! Keeps a container that `docker stop` has stopped, and connects it again after `docker start`.
//!
//! The shim stays, and with it the control group and the guard's deadline. So the container can only start
//! where it is fenced.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{ContainerState, EventMessage};
use bollard::query_parameters::{EventsOptions, InspectContainerOptions};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::time::sleep;

use super::notices::{Notice, Notifier, SOCKET};
use super::{CODE_LIMIT, Exit, Order, Shim, Started, hear, wait};
use crate::docker::{create, words};
use crate::watch::{self, Running};

/// How long the event `stop` is awaited after the exit code.
const EVENT_DELAY: Duration = Duration::from_millis(200);
/// The same if Docker has sent the container a signal.
const SIGNALLED_DELAY: Duration = Duration::from_secs(1);
/// The pause between inspections of a stopped container while Docker sends no events.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Docker's times count from the Unix epoch. It replays no events for a time of zero.
const BEGINNING: Duration = Duration::from_secs(1);

type Events<'a> = BoxStream<'a, Result<EventMessage, Error>>;

#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Exited(Option<u8>),
    StoppedAt(Duration),
}

impl Shim {
    /// Returns the exit code of the container's last run, if Docker reports it within `limit`.
    pub(super) async fn supervise(
        mut self,
        order: &Order,
        folder: &Path,
        limit: Duration,
    ) -> Option<u8> {
        let (client, id) = (self.client.clone(), self.created.id.clone());
        let is_service = !order.is_attached && !order.container.spec.options.job;
        let mut started = BEGINNING;
        loop {
            match self.until_exit().await {
                Exit::Requested => return wait(&client, &id, CODE_LIMIT).await,
                // After a crash, the next daemon stops the containers that it finds, with the event `stop`.
                Exit::WhileDockerWasDown => return wait(&client, &id, limit).await,
                Exit::Other => {}
            }
            let exit = Box::pin(wait(&client, &id, limit));
            if !is_service || !order.state_dir.join(SOCKET).exists() {
                return exit.await;
            }
            // A daemon that shuts down stops its containers too, but accepts no new connection by then.
            // Its successor has none of its events.
            let stopped = match classify(events(&client, &id, started), exit).await {
                Ending::Exited(code) => return code,
                Ending::StoppedAt(time) => time,
            };
            (self.attachment, self.output) = (None, None);
            let (mut engine, mut code) = (Notifier::new(&order.state_dir), None);
            let notice = Notice::Stopped { has_network: order.network.is_some() };
            let waiting = Box::pin(stay(&client, &id, stopped, &notice, &mut engine, &mut code));
            let outcome = tokio::select! {
                biased;
                _ = self.asked.recv() => None,
                time = waiting => Some(time?),
            };
            let Some(time) = outcome else { return code };
            started = time;
            if let Err(reason) = Box::pin(self.reconnect(order, folder, &mut engine)).await {
                // If that run has ended already, the next round finds out how.
                let state = inspect(&client, &id).await.ok()?;
                if state.running == Some(true) && start_time(&state) == started {
                    writeln!(io::stderr(), "flocker: replacing the container: {reason}").ok();
                    return None;
                }
            }
        }
    }

    /// Repeats all that follows Docker's part of a start.
    async fn reconnect(
        &mut self,
        order: &Order,
        folder: &Path,
        engine: &mut Notifier,
    ) -> Result<(), String> {
        let heard = hear(&self.client, &self.created.id, order.gate.is_some()).await;
        let (output, input) = heard.map_err(|error| words(&error))?;
        (self.output, self.input) = (Some(output), input);
        engine.send(&Notice::Starting).await?;
        crate::docker::shared::check(order).await?;
        let running = create::running(&self.client, order, &self.created).await?;
        let process = Running::handle(running.pid).and_then(watch::readable_fd);
        self.process = process.map_err(|error| format!("cannot watch its process: {error}"))?;
        self.attachment = running.attachment;
        let joined = self.attachment.as_ref().map(|attachment| attachment.joined.clone());
        let started = Started { address: running.address, check: None, joined };
        engine.send(&Notice::Started(Box::new(started))).await?;
        self.let_go(order, folder).await
    }
}

/// The container's past events from this time on, and its future ones. This opens a connection.
fn events<'a>(client: &'a Client, id: &str, since: Duration) -> Events<'a> {
    let actions = ["kill", "stop", "start", "destroy"].map(str::to_owned).to_vec();
    let filters = [("container".to_owned(), vec![id.to_owned()]), ("event".to_owned(), actions)];
    let options = EventsOptions {
        since: Some(format!("{}.{:09}", since.as_secs(), since.subsec_nanos())),
        until: None,
        filters: Some(HashMap::from(filters)),
    };
    client.events(Some(options)).boxed()
}

/// While the daemon serves, only `docker stop` and `docker restart` cause the event `stop`.
/// In a restart, `exit` may never end.
async fn classify(
    mut events: Events<'_>,
    mut exit: impl Future<Output = Option<u8>> + Unpin,
) -> Ending {
    let (mut code, mut delay) = (None, EVENT_DELAY);
    loop {
        tokio::select! {
            biased;
            event = events.next() => {
                let Some(Ok(event)) = event else { break };
                if event.action.as_deref() == Some("stop") {
                    let nanos = event.time_nano.unwrap_or_default().unsigned_abs();
                    return Ending::StoppedAt(Duration::from_nanos(nanos));
                }
                if event.action.as_deref() == Some("kill") {
                    delay = SIGNALLED_DELAY;
                }
            }
            reported = &mut exit, if code.is_none() => code = Some(reported),
            () = sleep(delay), if code.is_some() => break,
        }
    }
    Ending::Exited(match code {
        Some(code) => code,
        None => exit.await,
    })
}

/// Tells each agent of the stop. Returns the time of the next start, or `None` if the container is removed.
async fn stay(
    client: &Client,
    id: &str,
    stopped: Duration,
    notice: &Notice,
    engine: &mut Notifier,
    code: &mut Option<u8>,
) -> Option<Duration> {
    let mut changes = events(client, id, stopped);
    engine.send(notice).await.ok()?;
    loop {
        match inspect(client, id).await {
            Ok(state) if state.running == Some(true) || start_time(&state) > stopped => {
                return Some(start_time(&state));
            }
            Ok(state) => *code = state.exit_code.and_then(|code| code.try_into().ok()),
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => {
                // The agent can record the stop only while the instance is listed.
                sleep(RETRY_INTERVAL).await;
                return None;
            }
            Err(_) => changes = futures_util::stream::empty().boxed(),
        }
        tokio::select! {
            () = engine.disconnected() => engine.send(notice).await.ok()?,
            event = changes.next() => if !matches!(event, Some(Ok(_))) {
                sleep(RETRY_INTERVAL).await;
                changes = events(client, id, stopped);
            },
        }
    }
}

async fn inspect(client: &Client, id: &str) -> Result<ContainerState, Error> {
    let found = Box::pin(client.inspect_container(id, None::<InspectContainerOptions>)).await?;
    Ok(found.state.unwrap_or_default())
}

fn start_time(state: &ContainerState) -> Duration {
    let time = state.started_at.as_deref().and_then(|text| humantime::parse_rfc3339(text).ok());
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_stop_on_request_keeps_the_container() {
        let stopped = || Ending::StoppedAt(Duration::from_nanos(7));
        let exited = || Ending::Exited(Some(137));
        // Each event comes so many milliseconds after the one before.
        for (case, script, exit_after, expected) in [
            ("stop", vec![(0, "kill"), (600, "stop")], 100, stopped()),
            ("restart", vec![(0, "kill"), (0, "stop"), (0, "start")], 99_000, stopped()),
            ("kill", vec![(0, "kill")], 100, exited()),
            ("rm --force", vec![(0, "kill"), (200, "destroy")], 100, exited()),
            ("crash", vec![(0, "start")], 100, exited()),
            ("shutdown", vec![(0, "")], 100, exited()),
        ] {
            let events = stream::iter(script).then(|(delay, action)| async move {
                sleep(Duration::from_millis(delay)).await;
                if action.is_empty() {
                    return Err(Error::RequestTimeoutError);
                }
                let action = Some(action.to_owned());
                Ok(EventMessage { action, time_nano: Some(7), ..EventMessage::default() })
            });
            let exit = Box::pin(async move {
                sleep(Duration::from_millis(exit_after)).await;
                Some(137)
            });
            let events = events.chain(stream::pending()).boxed();
            assert_eq!(classify(events, exit).await, expected, "{case}");
        }
    }
}
