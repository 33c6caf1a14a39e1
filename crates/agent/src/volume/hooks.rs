//! Runs a volume's before-snapshot and after-snapshot commands in its service and reports failures.
//! A started hook is recorded durably, so that the second command runs even after a crash of the
//! agent.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use flocker_base::sync::locked;
use flocker_base::{Name, VolumeId};
use flocker_engine::{EngineError, Instance};
use flocker_gossip::model::{ServiceSpec, SnapshotHooks};
use flocker_replicate::Hooks;
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::state::events::About;
use crate::state::promoted::{Promoted, PromotedError};

/// Time between two tries to end what was begun in a service that is frozen.
const AGAIN: Duration = Duration::from_millis(200);

/// The services that are readied for a snapshot, with the epochs that they run under.
#[derive(Debug)]
pub struct HookState {
    notes: Promoted,
    /// Those that an agent before this one has left so.
    left: Mutex<HashSet<VolumeId>>,
}

impl HookState {
    pub fn open(folder: &Path) -> Result<Self, PromotedError> {
        let notes = Promoted::open(folder)?;
        let left = notes.volumes().into_iter().collect();
        Ok(Self { notes, left: Mutex::new(left) })
    }
}

/// Ends what an agent before this one has begun and not ended.
pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>, state: Arc<HookState>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("snapshot commands", move |stop: CancellationToken| {
        let (cx, state) = (Arc::clone(&cx), Arc::clone(&state));
        async move {
            let left = locked(&state.left).clone();
            for volume in left {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    () = end(&cx, &state, volume) => {}
                }
                locked(&state.left).remove(&volume);
            }
            Ok(())
        }
    });
}

/// What is run round the snapshots of this volume, as its policy says at the time.
pub(crate) fn of(cx: &Arc<Context>, state: &Arc<HookState>, volume: VolumeId) -> Arc<dyn Hooks> {
    Arc::new(OfVolume { cx: Arc::downgrade(cx), state: Arc::clone(state), volume })
}

#[derive(Debug)]
struct OfVolume {
    /// Weak because the context owns the replicator, which owns these hooks.
    cx: Weak<Context>,
    state: Arc<HookState>,
    volume: VolumeId,
}

fn wanted(cx: &Context, volume: VolumeId) -> Option<(Name, SnapshotHooks)> {
    let view = cx.map_view();
    let spec = &view.volume(&volume)?.spec;
    let hooks = Some((*spec.policy.hooks).clone()).filter(|hooks| !hooks.is_empty())?;
    Some((spec.name.clone(), hooks))
}

/// The instance that the volume's hooks run in.
async fn instance(cx: &Context, volume: VolumeId) -> Option<Instance> {
    let rank = |it: &ServiceSpec| {
        let is_part = it.volume.as_ref().is_some_and(|mount| mount.path.is_empty());
        (!it.options().runs_hooks, is_part, it.options().job, it.id)
    };
    let chosen = cx.services_of(volume).into_iter().min_by_key(rank).map(|it| it.id);
    let mut instances = cx.engine.instances().await.into_iter();
    instances.find(|it| it.volume == volume && chosen.is_none_or(|chosen| chosen == it.service))
}

fn tell(cx: &Context, kind: &str, volume: &Name, text: String) {
    tracing::warn!(%volume, "{text}");
    cx.events.add_news(cx.clock.wall(), kind, About::Volume(volume.as_str()), text);
}

#[async_trait]
impl Hooks for OfVolume {
    fn wanted(&self) -> bool {
        // Where nothing runs there is nobody to be readied.
        self.cx.upgrade().is_some_and(|cx| {
            cx.instance_of(self.volume).is_some() && wanted(&cx, self.volume).is_some()
        })
    }

    async fn before(&self) -> Result<(), String> {
        let Some(cx) = self.cx.upgrade() else { return Ok(()) };
        let Some((name, hooks)) = wanted(&cx, self.volume) else { return Ok(()) };
        let Some(running) = instance(&cx, self.volume).await else { return Ok(()) };
        if locked(&self.state.left).contains(&self.volume) {
            return Err("snapshot hooks from before this agent started are still being cleaned up"
                .to_owned());
        }
        if !cx.services.readiness.has(running.service, running.epoch) {
            // It may never be, and what it has written so far is worth keeping.
            let text = format!(
                "taking a snapshot of {name} without hooks: its service is not responding yet"
            );
            tell(&cx, "snapshot.not-readied", &name, text);
            return Ok(());
        }
        let (noting, volume) = (Arc::clone(&self.state), self.volume);
        let noted = spawn_blocking(move || noting.notes.note(volume, running.epoch));
        noted.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        if hooks.before.expose().is_empty() {
            return Ok(());
        }
        let Err(error) = cx.engine.run(running.service, hooks.before.expose(), hooks.timeout).await
        else {
            return Ok(());
        };
        if instance(&cx, self.volume).await.is_none_or(|now| now.pid != running.pid) {
            // It was stopped meanwhile, and what was run in its place with it.
            return Ok(());
        }
        let error = format!("before-snapshot: {error}");
        if hooks.snapshot_anyway {
            let text = format!(
                "taking a snapshot of {name} although preparing its service failed: {error}"
            );
            tell(&cx, "snapshot.not-readied", &name, text);
            return Ok(());
        }
        let text = format!("skipped a snapshot of {name}: {error}");
        tell(&cx, "snapshot.skipped", &name, text);
        Err(error)
    }

    async fn after(&self) {
        if let Some(cx) = self.cx.upgrade() {
            end(&cx, &self.state, self.volume).await;
        }
    }
}

/// Runs what follows a snapshot, if one was begun, and forgets that it was.
async fn end(cx: &Context, state: &Arc<HookState>, volume: VolumeId) {
    let Some(epoch) = state.notes.epoch(volume) else { return };
    while let Some(running) = instance(cx, volume).await.filter(|it| it.epoch == epoch) {
        let Some((name, hooks)) =
            wanted(cx, volume).filter(|(_, it)| !it.after.expose().is_empty())
        else {
            break;
        };
        match cx.engine.run(running.service, hooks.after.expose(), hooks.timeout).await {
            // It runs on when its lease is renewed, or is killed.
            Err(EngineError::Frozen { .. }) => tokio::time::sleep(AGAIN).await,
            Ok(()) | Err(EngineError::NotHere { .. }) => break,
            Err(error) => {
                let gone = instance(cx, volume).await.is_none_or(|now| now.pid != running.pid);
                if !gone {
                    let text = format!("after a snapshot of {name}: {error}");
                    tell(cx, "snapshot.not-ended", &name, text);
                }
                break;
            }
        }
    }
    let clearing = Arc::clone(state);
    let cleared = spawn_blocking(move || clearing.notes.clear(volume)).await;
    if !matches!(cleared, Ok(Ok(()))) {
        tracing::warn!(%volume, ?cleared, "cannot remove the snapshot hook record");
    }
}
