//! The driver of the schedule: one task that waits for events, steps the core and runs its
//! commands. It makes no decisions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, VolumeId};
use rand::RngExt;
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

use super::schedule::{Command, DutySpec, Event, Schedule, Undelivered};
use super::{Cause, Duties, Inner, ReplicateError};
use crate::fence::Reason;
use crate::model::Duty;
use crate::retention::Scale;
use crate::session::{SessionError, blocking};

/// Longest sleep, so that a clock that jumps is noticed.
const NAP: Duration = Duration::from_secs(1);
/// Time for what was begun round snapshots to end when the agent stops.
const LAST_HOOKS: Duration = Duration::from_secs(2);

pub(super) async fn run(inner: &Arc<Inner>, shutdown: CancellationToken) {
    let inbox = locked(&inner.inbox).take();
    let Some(mut inbox) = inbox else {
        tracing::error!("replication is already running");
        return;
    };
    let mut core = Schedule::new(inner.config.schedule.clone(), &inner.config.limits);
    let mut duties = inner.duties.subscribe();
    let mut scales = inner.scales.subscribe();
    let mut known = scales.borrow_and_update().clone();
    let mut tasks = Tasks::default();
    let mut event = Event::Duties(specs(&duties.borrow_and_update()));
    loop {
        let jitter: u64 = inner.random().random();
        for command in core.step(inner.clock.boot(), jitter, event) {
            tasks.start(inner, command);
        }
        publish(inner, &mut core);
        let pause = pause(inner.clock.boot(), core.next_deadline());
        event = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Ok(()) = duties.changed() => Event::Duties(specs(&duties.borrow_and_update())),
            Ok(()) = scales.changed() => {
                let before = std::mem::replace(&mut known, scales.borrow_and_update().clone());
                Event::Rescaled(differing(&before, &known))
            }
            Some(event) = tasks.next() => event,
            Some(event) = inbox.recv() => event,
            () = tokio::time::sleep(pause) => Event::Tick,
        };
    }
    tasks.running.shutdown().await;
    inner.readied.close();
    // What is not ended by then the next agent ends.
    drop(tokio::time::timeout(LAST_HOOKS, inner.readied.wait()).await);
}

/// The commands that run. Each ends in an event, even if its task does not end as it should.
#[derive(Default)]
struct Tasks {
    running: JoinSet<Event>,
    commands: HashMap<Id, Command>,
}

impl Tasks {
    fn start(&mut self, inner: &Arc<Inner>, command: Command) {
        let task = self.running.spawn(perform(inner.clone(), command.clone()));
        self.commands.insert(task.id(), command);
    }

    /// Cancel safe.
    async fn next(&mut self) -> Option<Event> {
        match self.running.join_next_with_id().await? {
            Ok((id, event)) => {
                self.commands.remove(&id);
                Some(event)
            }
            Err(error) => {
                let command = self.commands.remove(&error.id());
                tracing::error!(%error, ?command, "a replication task ended early");
                Some(command.map_or(Event::Tick, |command| failed(&command, &error.to_string())))
            }
        }
    }
}

fn failed(command: &Command, why: &str) -> Event {
    let why = format!("its task ended early: {why}");
    match *command {
        Command::Look(_) => Event::Looked(Err(why)),
        Command::Snapshot(volume) | Command::Early(volume) => Event::Snapshotted(volume, Err(why)),
        Command::Send(volume, to) | Command::Relay(volume, to, _) => {
            Event::Sent(volume, to, Err(Undelivered::because(why)))
        }
        Command::Prune(..) | Command::PruneCopies(_) | Command::LetGo(..) => Event::Tick,
    }
}

/// What the schedule is to know of a stream that failed after so long.
fn undelivered(error: ReplicateError, took: Duration) -> Undelivered {
    // Whoever reads why knows of which volume and replica it is.
    match error {
        ReplicateError::Session { source, .. } => {
            let in_vain = match source {
                SessionError::Refused { reason: Reason::Full | Reason::BadStream, .. } => took,
                _ => Duration::ZERO,
            };
            Undelivered { in_vain, ..Undelivered::because(source.to_string()) }
        }
        ReplicateError::Unreachable { source, .. } => {
            Undelivered { reached: false, ..Undelivered::because(source.to_string()) }
        }
        other => Undelivered::because(other.to_string()),
    }
}

/// The volumes whose scales are not the same.
fn differing(
    before: &BTreeMap<VolumeId, Scale>,
    now: &BTreeMap<VolumeId, Scale>,
) -> BTreeSet<VolumeId> {
    let all = before.keys().chain(now.keys());
    all.filter(|volume| before.get(volume) != now.get(volume)).copied().collect()
}

fn specs(duties: &Duties) -> Vec<DutySpec> {
    let spec = |duty: &Duty| DutySpec {
        volume: duty.volume,
        epoch: duty.epoch,
        interval: duty.interval,
        early: duty.early,
        targets: duty.targets.iter().copied().collect::<BTreeSet<_>>(),
        relays: duty.relays.clone(),
    };
    duties.values().map(spec).collect()
}

fn pause(now: BootTime, deadline: BootTime) -> Duration {
    deadline.saturating_since(now).min(NAP)
}

fn publish(inner: &Inner, core: &mut Schedule) {
    let changed = core.take_changed();
    if changed.is_empty() {
        return;
    }
    inner.progress.send_modify(|known| {
        // Copied only if someone looks at it just now.
        let known = Arc::make_mut(known);
        for (volume, progress) in changed {
            match progress {
                Some(progress) => known.insert(volume, progress),
                None => known.remove(&volume),
            };
        }
    });
}

/// Does one thing and answers what came of it.
async fn perform(inner: Arc<Inner>, command: Command) -> Event {
    match command {
        Command::Look(volumes) => {
            let looked = blocking(&inner.backend, move |backend| backend.changed(&volumes)).await;
            Event::Looked(looked.map_err(|error| error.to_string()))
        }
        Command::Snapshot(volume) => scheduled(&inner, volume, Cause::Interval).await,
        Command::Early(volume) => scheduled(&inner, volume, Cause::Write).await,
        Command::Send(volume, to) => {
            let began = inner.clock.boot();
            let sent = inner.send(volume, to).await.map_err(|error| {
                tracing::debug!(%volume, %to, %error, "cannot replicate to a replica");
                undelivered(error, inner.clock.boot() - began)
            });
            Event::Sent(volume, to, sent)
        }
        Command::Relay(volume, to, relay) => match inner.relay(volume, to, relay).await {
            Ok(delivered) => Event::Sent(volume, to, Ok(delivered)),
            Err(error) => {
                tracing::debug!(
                    %volume, %to, %relay, %error,
                    "cannot relay to a replica through another replica"
                );
                Event::Sent(volume, to, Err(Undelivered::because(error.to_string())))
            }
        },
        Command::Prune(volume, pinned) => {
            inner.prune(volume, pinned).await;
            Event::Tick
        }
        Command::PruneCopies(of) => {
            inner.prune_copies(of).await;
            Event::Tick
        }
        Command::LetGo(volume, replica) => {
            tracing::warn!(
                %volume, %replica,
                "a replica has been offline so long that its base snapshot is no longer kept: it \
                 will resume from an older common snapshot or get a full transfer"
            );
            Event::Tick
        }
    }
}

async fn scheduled(inner: &Arc<Inner>, volume: VolumeId, cause: Cause) -> Event {
    inner.watch(volume).await;
    match inner.snapshot(volume, cause, None).await {
        Ok(taken) if taken.is_new => Event::Snapshotted(volume, Ok(taken.present)),
        Ok(taken) => {
            let took = blocking(&inner.backend, move |backend| Ok(backend.look_took(volume)));
            Event::Unchanged(volume, taken.present, took.await.unwrap_or_default())
        }
        Err(error) => {
            if !matches!(error, ReplicateError::NotMaster(_)) {
                tracing::warn!(%volume, %error, "no snapshot was taken");
            }
            Event::Snapshotted(volume, Err(error.to_string()))
        }
    }
}
