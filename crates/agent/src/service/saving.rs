//! Has each Redis or Valkey that persists to its volume save its changes, so that snapshots and backups have them.
//!
//! ```text
//!   engine: its process ─▶ settings: passwords, renamed commands ─▶ client: INFO, BGSAVE ─▶ pace: when
//! ```
//!
//! A server is never reconfigured. A cache, and a server with an append-only file, are never asked to save.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};
use flocker_engine::Instance;
use flocker_engine::server::Server;
use flocker_gossip::map::MapView;
use flocker_manifest::policy::NEVER_MS;
use flocker_replicate::{ReplicateError, SnapshotInfo};
use flocker_tasks::SpawnBoxed as _;
use flocker_tasks::supervisor::Supervisor;
use futures_util::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

mod client;
mod pace;
mod settings;

use client::Client;
pub use client::SaveError;
use pace::Pace;

use crate::context::Context;
use crate::state::events::About;
use crate::state::runs::unsaved::Unsaved;

/// The names of the servers' processes.
const PROGRAMS: &[&str] = &["redis-server", "valkey-server", "keydb-server", "redict-server"];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while a requested save is in progress.
const SAVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest pause between searches for servers, and the pause after one has refused the login or needs no saves.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A server may be starting, or busy with one command, for so long before status reports it.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// How long a snapshot waits for a save. A restore point gives up on a volume after 120 s.
const SAVE_TIMEOUT: Duration = Duration::from_secs(100);

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("saving", move |stop: CancellationToken| {
        let work = Box::pin(run(Arc::clone(&cx)));
        async move { stop.run_until_cancelled(work).await.unwrap_or(Ok(())) }
    });
}

/// One task for each process, for as long as that is listed.
#[derive(Default)]
struct Watchers {
    tasks: JoinSet<()>,
    by_pid: BTreeMap<u32, AbortHandle>,
}

impl Watchers {
    fn update<T, F>(&mut self, mut listed: BTreeMap<u32, T>, watch: impl Fn(T) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        while self.tasks.try_join_next().is_some() {}
        self.by_pid.retain(|pid, task| {
            let is_kept = !task.is_finished() && listed.remove(pid).is_some();
            if !is_kept {
                task.abort();
            }
            is_kept
        });
        for (pid, process) in listed {
            self.by_pid.insert(pid, self.tasks.spawn_boxed(watch(process)));
        }
    }
}

async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let mut watchers = Watchers::default();
    loop {
        let is_watching = !watchers.by_pid.is_empty();
        let has_work = |view: &MapView| is_watching || view.volumes().next().is_some();
        cx.next_round(POLL_INTERVAL, has_work).await;
        let instances = locked(&cx.services.instances).clone();
        let listed = instances.into_iter().map(|instance| (instance.pid, instance)).collect();
        watchers.update(listed, |instance| watch_instance(Arc::clone(&cx), instance));
    }
}

/// An entry point may start its server late, or start it again.
async fn watch_instance(cx: Arc<Context>, instance: Instance) {
    let mut watchers = Watchers::default();
    let mut pause = POLL_INTERVAL;
    loop {
        let servers = cx.engine.servers(instance.service, PROGRAMS).await;
        let listed = servers.into_iter().map(|server| (server.pid(), server)).collect();
        watchers.update(listed, |server| Watcher::new(&cx, &instance, server).run());
        sleep(pause).await;
        pause = RECHECK_INTERVAL.min(pause * 3 / 2);
    }
}

/// Keeps one server's files close to its memory, and tells status how close.
struct Watcher {
    cx: Arc<Context>,
    instance: Instance,
    server: Arc<dyn Server>,
    client: Option<Client>,
    pace: Pace,
    failing_since: Option<BootTime>,
}

impl Watcher {
    fn new(cx: &Arc<Context>, instance: &Instance, server: Arc<dyn Server>) -> Self {
        Self {
            cx: Arc::clone(cx),
            instance: instance.clone(),
            server,
            client: None,
            pace: Pace::default(),
            failing_since: None,
        }
    }

    async fn run(mut self) {
        loop {
            let pause = if may_save(&self.cx, &self.instance) {
                let outcome = self.poll().await;
                self.pause_after(outcome)
            } else {
                POLL_INTERVAL
            };
            sleep(pause).await;
        }
    }

    /// Returns the pause before the next poll, or `None` if the server needs no saves.
    async fn poll(&mut self) -> Result<Option<Duration>, SaveError> {
        let cx = &self.cx;
        let volume = self.instance.volume;
        let client = match self.client.take() {
            Some(client) => Some(client),
            None => Client::connect(&*self.server).await?,
        };
        let Some(mut client) = client else { return Ok(None) };
        let asked = cx.now();
        let Some(state) = client.state().await? else { return Ok(None) };
        // The next periodic snapshot would add up to one more interval to what a failover loses.
        if self.pace.observe(asked, state)
            && let Err(error) = Box::pin(cx.replicator.snapshot_now(volume)).await
        {
            tracing::debug!(%volume, %error, "cannot take a snapshot after a save");
        }
        let interval = cx.map_view().volume(&volume).map(|own| own.policy.snapshot_interval);
        let interval = interval.filter(|interval| *interval != Duration::from_millis(NEVER_MS));
        let due = interval.and_then(|interval| self.pace.due(interval));
        let now = cx.now();
        if due.is_some_and(|due| due <= now) && client.save().await? {
            self.pace.requested(now);
        }
        self.client = Some(client);
        let wait = due.filter(|due| *due > now).map_or(POLL_INTERVAL, |due| due - now);
        Ok(Some(if self.pace.is_waiting() {
            SAVING_POLL_INTERVAL
        } else {
            wait.min(POLL_INTERVAL)
        }))
    }

    /// Also publishes the outcome.
    fn pause_after(&mut self, outcome: Result<Option<Duration>, SaveError>) -> Duration {
        let now = self.cx.now();
        self.failing_since = outcome.is_err().then(|| self.failing_since.unwrap_or(now));
        let is_lasting = self.failing_since.is_some_and(|since| now >= since + SILENCE_LIMIT);
        let since = self.pace.complete_at();
        let unsaved = |error: Option<SaveError>| {
            Some(Unsaved { since, error: error.map(|error| error.to_string()) })
        };
        let (state, pause) = match outcome {
            Ok(None) => {
                self.pace = Pace::default();
                (None, RECHECK_INTERVAL)
            }
            Ok(Some(pause)) if !self.pace.has_changes() => (None, pause),
            Ok(Some(pause)) => {
                (unsaved(self.pace.has_failed().then_some(SaveError::Failed)), pause)
            }
            Err(SaveError::Silent(_)) if !is_lasting => (unsaved(None), POLL_INTERVAL),
            Err(error) => (unsaved(Some(error)), RECHECK_INTERVAL),
        };
        self.publish(state);
        pause
    }

    fn publish(&self, state: Option<Unsaved>) {
        self.cx.services.runs.unsaved.set(self.instance.volume, self.server.pid(), state);
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.publish(None);
    }
}

/// A fenced server does not answer, and one that is being stopped saves by itself.
fn may_save(cx: &Context, instance: &Instance) -> bool {
    cx.holds(instance.volume) == Some(instance.epoch)
        && !cx.volumes.locks.is_paused(instance.volume)
}

/// Waits until the volume's files have all that its servers hold at this moment.
///
/// # Errors
/// Why one of them has not saved. That is also recorded as an event.
pub async fn save(cx: &Context, volume: VolumeId) -> Result<(), SaveError> {
    let mut servers = Vec::new();
    for instance in cx.instances_of(volume).iter().filter(|instance| may_save(cx, instance)) {
        servers.extend(cx.engine.servers(instance.service, PROGRAMS).await);
    }
    let saving = join_all(servers.iter().map(|server| save_one(cx, &**server)));
    let outcome = match timeout(SAVE_TIMEOUT, saving).await {
        Ok(outcomes) => outcomes.into_iter().collect(),
        Err(_elapsed) => Err(SaveError::Slow),
    };
    if let (Err(error), Some(listed)) = (&outcome, cx.map_view().volume(&volume)) {
        let name = listed.name.as_str();
        let text =
            format!("a snapshot of {name} may lack what its server holds in memory: {error}");
        cx.events.add_news(cx.clock.wall(), "snapshot.not-readied", About::Volume(name), text);
    }
    outcome
}

async fn save_one(cx: &Context, server: &dyn Server) -> Result<(), SaveError> {
    let Some(mut client) = Client::connect(server).await? else { return Ok(()) };
    let began = cx.now();
    let mut pace = Pace::default();
    loop {
        let asked = cx.now();
        let Some(state) = client.state().await? else { return Ok(()) };
        let was_waiting = pace.is_waiting();
        if pace.observe(asked, state) || !pace.has_changes() || pace.complete_at() > Some(began) {
            return Ok(());
        }
        if was_waiting && !pace.is_waiting() {
            return Err(SaveError::Failed);
        }
        if !state.is_saving && client.save().await? {
            pace.requested(asked);
        }
        sleep(SAVING_POLL_INTERVAL).await;
    }
}

/// Returns a snapshot of the volume's present files, for a reader. If a server cannot be asked to save, the reader gets
/// the dump that it would find under Docker: its script may have had the server save by other means.
///
/// # Errors
/// Those of [`flocker_replicate::Replicator::snapshot_now`].
pub async fn snapshot(
    cx: &Context,
    volume: VolumeId,
) -> Result<Option<SnapshotInfo>, ReplicateError> {
    let _reported = Box::pin(save(cx, volume)).await;
    Ok(Box::pin(cx.replicator.snapshot_now(volume)).await?.present)
}
