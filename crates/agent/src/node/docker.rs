//! Polls the local Docker daemon and advertises whether this node can run containers.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use flocker_base::Clock;
use flocker_engine::docker::{self, DockerConfig};
use flocker_gossip::membership::Membership;
use flocker_gossip::model::{NodeFacts, ServiceSpec};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::address;
use super::state_dir::StateDir;

/// Time between two questions.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// A Docker that was there may be silent for this long: it is being restarted.
const SILENT_LIMIT: Duration = Duration::from_secs(10);
/// The timeout of a second ping, after one that failed.
const SLOW_LIMIT: Duration = Duration::from_secs(8);

/// This node's Docker.
#[derive(Debug)]
pub struct DockerStatus {
    pub socket: PathBuf,
    answers: watch::Sender<bool>,
    /// Whether it has ever answered this agent.
    was_there: AtomicBool,
    answered_last: AtomicBool,
}

impl DockerStatus {
    /// Looks whether there is one.
    pub async fn look(socket: PathBuf) -> Arc<Self> {
        let answers = docker::answers(&socket).await;
        let [was_there, answered_last] = [answers; 2].map(AtomicBool::new);
        Arc::new(Self { socket, answers: watch::Sender::new(answers), was_there, answered_last })
    }

    /// How the engine reaches it, and what it writes on what is this node's.
    pub fn config(&self, state_dir: &StateDir) -> DockerConfig {
        let mut config = DockerConfig::new(self.socket.clone());
        config.labels = [
            (docker::label::CLUSTER, state_dir.identity.cluster().to_string()),
            (docker::label::STORE, state_dir.db.store_id().to_string()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into();
        config
    }

    pub fn answers(&self) -> bool {
        *self.answers.borrow()
    }

    /// Whether it answered the last ping. Unlike [`Self::answers`], this does not allow for a restart.
    pub fn answered_last(&self) -> bool {
        self.answered_last.load(Relaxed)
    }

    /// Whether it was there and does not answer any more.
    pub fn lost(&self) -> bool {
        self.was_there.load(Relaxed) && !self.answers()
    }

    /// Whether the service could be started here.
    pub(crate) fn can_run(&self, service: &ServiceSpec) -> bool {
        service.engine.container().is_none() || self.answers()
    }

    /// Asks again and again, until told to stop.
    pub async fn run(&self, clock: Arc<dyn Clock>, stop: CancellationToken) -> Result<()> {
        let mut heard = clock.boot();
        loop {
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(ASK_EVERY) => {}
            }
            let answers = docker::answers(&self.socket).await;
            self.answered_last.store(answers, Relaxed);
            // A slow Docker is still there.
            let answers = answers || docker::answers_within(&self.socket, SLOW_LIMIT).await;
            if answers {
                heard = clock.boot();
                self.was_there.store(true, Relaxed);
            }
            let there = answers || (self.answers() && clock.boot() - heard < SILENT_LIMIT);
            let changed =
                self.answers.send_if_modified(|old| std::mem::replace(old, there) != there);
            let socket = self.socket.display();
            if changed && there {
                tracing::info!(%socket, "Docker is available");
            } else if changed {
                tracing::warn!(
                    %socket,
                    "Docker is not responding: containers keep running, but none can be started \
                     here"
                );
            }
        }
    }

    /// Tells the mesh whenever that changes.
    pub async fn tell(&self, membership: Membership, stop: CancellationToken) -> Result<()> {
        let mut changes = self.answers.subscribe();
        loop {
            let docker = *changes.borrow_and_update();
            if let Some((_, said)) = address::own(&membership)
                && said.docker != docker
            {
                membership.set_facts(&NodeFacts { docker, ..said })?;
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = changes.changed() => changed?,
            }
        }
    }
}
