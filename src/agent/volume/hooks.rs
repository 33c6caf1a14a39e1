//! Runs what a volume's owner wants run round its snapshots, in the place of the service that uses it, and
//! says when that fails. What was begun is noted, so that it is ended even if this agent dies first.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use flocker_base::sync::locked;
use flocker_base::{Name, VolumeId};
use flocker_gossip::model::SnapshotHooks;
use flocker_replicate::Hooks;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Parts;
use crate::agent::state::promoted::{Promoted, PromotedError};
use crate::engine::{EngineError, Instance};
use crate::supervisor::Supervisor;

/// Time between two tries to end what was begun in a service that is frozen.
const AGAIN: Duration = Duration::from_millis(200);

/// The services that are readied for a snapshot, with the epochs that they run under.
#[derive(Debug)]
pub(crate) struct Readied {
    notes: Promoted,
    /// Those that an agent before this one has left so.
    left: Mutex<HashSet<VolumeId>>,
}

impl Readied {
    pub(crate) fn open(folder: &Path) -> Result<Self, PromotedError> {
        let notes = Promoted::open(folder)?;
        let left = notes.volumes().into_iter().collect();
        Ok(Self { notes, left: Mutex::new(left) })
    }
}

/// Ends what an agent before this one has begun and not ended.
pub(crate) fn spawn(supervisor: &Supervisor, parts: &Arc<Parts>) {
    let parts = Arc::clone(parts);
    supervisor.spawn("snapshot commands", move |stop: CancellationToken| {
        let parts = Arc::clone(&parts);
        async move {
            let left = locked(&parts.readied.left).clone();
            for volume in left {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    () = end(&parts, volume) => {}
                }
                locked(&parts.readied.left).remove(&volume);
            }
            Ok(())
        }
    });
}

/// What is run round the snapshots of this volume, as its policy says at the time.
pub(crate) fn of(parts: &Arc<Parts>, volume: VolumeId) -> Arc<dyn Hooks> {
    Arc::new(OfVolume { parts: Arc::downgrade(parts), volume })
}

#[derive(Debug)]
struct OfVolume {
    /// The parts own whoever calls this.
    parts: Weak<Parts>,
    volume: VolumeId,
}

fn wanted(parts: &Parts, volume: VolumeId) -> Option<(Name, SnapshotHooks)> {
    let view = parts.map_view();
    let spec = &view.volume(&volume)?.spec;
    let hooks = Some((*spec.policy.hooks).clone()).filter(|hooks| !hooks.is_empty())?;
    Some((spec.name.clone(), hooks))
}

async fn instance(parts: &Parts, volume: VolumeId) -> Option<Instance> {
    parts.engine.instances().await.into_iter().find(|instance| instance.volume == volume)
}

fn tell(parts: &Parts, kind: &str, volume: &Name, text: String) {
    tracing::warn!(%volume, "{text}");
    parts.events.add_news(parts.clock.wall(), kind, volume.as_str(), text);
}

#[async_trait]
impl Hooks for OfVolume {
    fn wanted(&self) -> bool {
        // Where nothing runs there is nobody to be readied.
        self.parts.upgrade().is_some_and(|parts| {
            parts.instance_of(self.volume).is_some() && wanted(&parts, self.volume).is_some()
        })
    }

    async fn before(&self) -> Result<(), String> {
        let Some(parts) = self.parts.upgrade() else { return Ok(()) };
        let Some((name, hooks)) = wanted(&parts, self.volume) else { return Ok(()) };
        let Some(running) = instance(&parts, self.volume).await else { return Ok(()) };
        if locked(&parts.readied.left).contains(&self.volume) {
            return Err("what was begun before this agent started is still being ended".to_owned());
        }
        if !parts.ready.has(running.service, running.epoch) {
            // It may never be, and what it has written so far is worth keeping.
            let text =
                format!("a snapshot of {name} is taken as it is: its service does not answer yet");
            tell(&parts, "snapshot.not-readied", &name, text);
            return Ok(());
        }
        let (noting, volume) = (Arc::clone(&parts), self.volume);
        let noted =
            tokio::task::spawn_blocking(move || noting.readied.notes.note(volume, running.epoch));
        noted.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        if hooks.before.is_empty() {
            return Ok(());
        }
        let Err(error) = parts.engine.run(running.service, &hooks.before, hooks.timeout).await
        else {
            return Ok(());
        };
        if instance(&parts, self.volume).await.is_none_or(|now| now.pid != running.pid) {
            // It was stopped meanwhile, and what was run in its place with it.
            return Ok(());
        }
        if hooks.snapshot_anyway {
            let text = format!(
                "a snapshot of {name} is taken although its service is not readied: {error}"
            );
            tell(&parts, "snapshot.not-readied", &name, text);
            return Ok(());
        }
        let text = format!("no snapshot of {name} is taken: {error}");
        tell(&parts, "snapshot.skipped", &name, text);
        Err(error.to_string())
    }

    async fn after(&self) {
        if let Some(parts) = self.parts.upgrade() {
            end(&parts, self.volume).await;
        }
    }
}

/// Runs what follows a snapshot, if one was begun, and forgets that it was.
async fn end(parts: &Arc<Parts>, volume: VolumeId) {
    let Some(epoch) = parts.readied.notes.epoch(volume) else { return };
    while let Some(running) = instance(parts, volume).await.filter(|it| it.epoch == epoch) {
        let Some((name, hooks)) = wanted(parts, volume).filter(|(_, it)| !it.after.is_empty())
        else {
            break;
        };
        match parts.engine.run(running.service, &hooks.after, hooks.timeout).await {
            // It runs on when its lease is renewed, or is killed.
            Err(EngineError::Frozen { .. }) => tokio::time::sleep(AGAIN).await,
            Ok(()) | Err(EngineError::NotHere { .. }) => break,
            Err(error) => {
                let gone = instance(parts, volume).await.is_none_or(|now| now.pid != running.pid);
                if !gone {
                    let text = format!("after a snapshot of {name}: {error}");
                    tell(parts, "snapshot.not-ended", &name, text);
                }
                break;
            }
        }
    }
    let clearing = Arc::clone(parts);
    let cleared = tokio::task::spawn_blocking(move || clearing.readied.notes.clear(volume)).await;
    if !matches!(cleared, Ok(Ok(()))) {
        tracing::warn!(%volume, ?cleared, "a note of a snapshot's commands stays");
    }
}
