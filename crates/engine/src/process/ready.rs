//! Whether a service serves: its port or health path is asked, and a container's own test is run in it for as long as
//! it runs. Nothing follows from that here but the answer.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_base::{Private, ServiceId};
use flocker_model::HealthCheck;
use tokio::net::TcpStream;

use super::{Inner, ProcessEngine};
use crate::docker::exec::{self, Failure};
use crate::health::{self, Course, Health};
use crate::record::Marker;
use crate::watch::Running;
use crate::{CheckState, EngineError, log, readiness, withheld};

/// What is kept of the words of a test.
const LAST_WORDS: usize = 400;
/// A check that fails this soon after a start is normal, and its output is not logged.
const QUIET_START: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits until the service serves.
pub(super) async fn ready(
    engine: &ProcessEngine,
    service: ServiceId,
    deadline: Duration,
) -> Result<(), EngineError> {
    let running = engine.inner.running(service)?;
    let log = || engine.log_path(service);
    let mut reason = "not probed yet".to_owned();
    let serves = async {
        passes(&running, &mut reason).await;
        answers(&engine.inner, &running, |why| reason = why).await;
    };
    let ready = tokio::select! {
        exit = running.has_ended() => {
            return Err(EngineError::Ended { service, how: exit.how, log: log() });
        }
        outcome = tokio::time::timeout(deadline, serves) => outcome.is_ok(),
    };
    if ready {
        mark_ready(&engine.inner, running);
        return Ok(());
    }
    Err(EngineError::NotReady { service, waited: deadline, reason, log: log() })
}

/// See [`crate::Engine::listens`].
pub(super) async fn listens(running: &Running) -> Option<bool> {
    let address = Some(running.run.borrow().0).filter(|address| address.port() != 0)?;
    Some(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.ok()?.is_ok())
}

/// See [`crate::Engine::check`].
pub(super) fn check(running: &Running) -> CheckState {
    match &*running.health.borrow() {
        Health::Good => CheckState::Passing,
        Health::Starting(_) => CheckState::Starting,
        Health::Bad(why) => CheckState::Failing(why.clone()),
    }
}

/// Leaves a marker for the next agent. Held requests do not wait for the disk.
fn mark_ready(inner: &Inner, running: Arc<Running>) {
    if running.has_been_ready.swap(true, Ordering::Relaxed) {
        return;
    }
    let folder = inner.config.records();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = running.record.mark(&folder, Marker::Ready) {
            let service = &running.record.launch.name;
            tracing::warn!(%service, %error, "cannot record that the service has been ready");
        }
    });
}

/// Waits until the container passes its test, if it has one.
async fn passes(running: &Running, reason: &mut String) {
    let mut health = running.health.subscribe();
    loop {
        match &*health.borrow_and_update() {
            Health::Good => return,
            Health::Starting(why) | Health::Bad(why) => reason.clone_from(why),
        }
        if health.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until its port or health path answers.
async fn answers(inner: &Inner, running: &Running, mut say: impl FnMut(String)) {
    let ((address, started), launch) = (*running.run.borrow(), &running.record.launch);
    if address == SocketAddr::new(launch.host, 0) {
        // The container exited before it had an address.
        return std::future::pending().await;
    }
    if address.port() == 0 {
        // It listens nowhere: that it runs is all there is to know.
        return;
    }
    let (path, mut pauses) = (launch.health_path.as_deref(), readiness::Pauses::begin());
    let seconds = launch.container.as_ref().and_then(|it| it.spec.options.listen_within);
    let optional_after = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    while let Err(unready) = readiness::probe(address, path, pauses.last()).await {
        let ran = inner.clock.boot().saturating_since(started);
        if optional_after.is_some_and(|limit| ran >= limit) {
            // A worker whose image exposes a port for another command.
            return;
        }
        let pause = pauses.next(&unready, ran);
        say(unready.why);
        tokio::time::sleep(pause).await;
    }
}

/// Tests a container for as long as it runs.
pub(super) async fn test(inner: Arc<Inner>, running: Arc<Running>, check: HealthCheck) {
    let mut run_changes = running.run.subscribe();
    let started = run_changes.borrow().1;
    let testing = async {
        let has_passed = running.has_been_ready.load(Ordering::Relaxed);
        let mut course = Course::new(check.clone(), started, has_passed);
        let mut checking = running.checking.lock().await;
        // Probing the port costs far less than a command, but must not delay Docker's first test.
        let say = |why| drop(running.health.send_replace(Health::Starting(why)));
        let _is_open = tokio::time::timeout(check.interval, answers(&inner, &running, say)).await;
        running.health.send_replace(course.at_first());
        let mut is_logged = false;
        loop {
            let mut said = Tail::default();
            let outcome = run(&inner, &running, &check, &mut said).await;
            let was_run = outcome.is_some();
            if let Some(outcome) = outcome {
                let health = course.note(inner.clock.boot(), outcome);
                let is_notable = match health {
                    Health::Good => false,
                    Health::Starting(_) => {
                        inner.clock.boot().saturating_since(started) >= QUIET_START
                    }
                    Health::Bad(_) => true,
                };
                if is_notable && !is_logged {
                    log_output(&inner, &running, &said);
                }
                is_logged = is_notable;
                running.health.send_if_modified(|known| tell(&running, known, health));
            }
            drop(checking);
            tokio::time::sleep(course.pause(inner.clock.boot(), was_run)).await;
            checking = running.checking.lock().await;
        }
    };
    tokio::select! {
        _ended = running.has_ended() => {}
        _stopped = run_changes.changed() => {}
        () = testing => {}
    }
}

/// Adds the last line of a failed check to its service's log.
fn log_output(inner: &Inner, running: &Running, said: &Tail) {
    let line = said.last_line();
    if !line.expose().is_empty()
        && let Ok(mut file) = log::open(&inner.config.log(running.record.launch.service))
    {
        withheld::log("the health check failed", &line, &mut file);
    }
}

/// Says so when it becomes unhealthy or well again.
fn tell(running: &Running, known: &mut Health, health: Health) -> bool {
    let service = &running.record.launch.name;
    match (&*known, &health) {
        (Health::Starting(_) | Health::Good, Health::Bad(why)) => {
            tracing::warn!(%service, why, "container is unhealthy");
        }
        (Health::Bad(_), Health::Good) => tracing::info!(%service, "container is healthy again"),
        _ => {}
    }
    let is_new = *known != health;
    *known = health;
    is_new
}

/// How one test went; nothing if it could not be run, which says nothing about the container.
async fn run(
    inner: &Inner,
    running: &Running,
    check: &HealthCheck,
    said: &mut Tail,
) -> Option<Result<(), String>> {
    let (command, docker) = (health::command(check)?, inner.config.docker.as_ref()?);
    inner.in_place_of(running.record.launch.service).ok()?;
    let place = inner.container_place(running);
    match exec::check(&docker.socket, &place, &command, check.timeout, &mut *said).await {
        Ok(()) => Some(Ok(())),
        Err(Failure::Command(how)) => {
            let cause = withheld::cause(&said.last_line()).map(|cause| format!(": {cause}"));
            Some(Err(format!("its health check failed ({how}){}", cause.unwrap_or_default())))
        }
        Err(Failure::Refused(text)) => {
            let why = withheld::cause(&text).unwrap_or_default();
            tracing::debug!(service = %running.record.launch.name, why, "cannot run the health check");
            None
        }
        Err(Failure::Docker(why)) => {
            tracing::debug!(service = %running.record.launch.name, why, "cannot run the health check");
            None
        }
    }
}

/// See [`crate::Engine::passes`].
pub(super) async fn command_passes(
    inner: &Inner,
    service: ServiceId,
    command: &[String],
    timeout: Duration,
) -> Option<bool> {
    let (place, docker) =
        (inner.container_place(&*inner.in_place_of(service).ok()?), inner.config.docker.as_ref()?);
    match exec::check(&docker.socket, &place, command, timeout, &mut Tail::default()).await {
        Err(Failure::Docker(_) | Failure::Refused(_)) => None,
        outcome => Some(outcome.is_ok()),
    }
}

/// The end of what is written to it.
#[derive(Default)]
struct Tail(VecDeque<u8>);

impl Tail {
    fn last_line(&self) -> Private<String> {
        let text: Vec<u8> = self.0.iter().copied().collect();
        let text = String::from_utf8_lossy(&text);
        let last = text.lines().rfind(|line| !line.trim().is_empty());
        Private::new(last.unwrap_or_default().trim().to_owned())
    }
}

impl Write for Tail {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let last = &bytes[bytes.len().saturating_sub(LAST_WORDS)..];
        self.0.extend(last);
        let more = self.0.len().saturating_sub(LAST_WORDS);
        self.0.drain(..more);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_what_a_test_says_the_last_line_is_kept() {
        let mut said = Tail::default();
        assert_eq!(said.last_line().expose(), "");
        said.write_all(b"first\nno response\r\n\n").expect("writes");
        assert_eq!(said.last_line().expose(), "no response");
        said.write_all(&[b'x'; 9999]).expect("writes");
        assert_eq!(said.last_line().expose().len(), LAST_WORDS);
    }
}
