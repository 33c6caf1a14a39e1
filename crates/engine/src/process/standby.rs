//! Containers that stand by for their service's start: see [`crate::docker`]. They are no instances:
//! nothing of the service runs in them, and the guard hears of them when that is to change.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::ServiceId;
use tokio::sync::{Semaphore, watch};

use super::start::{HeldBack, fork};
use super::{Inner, ProcessEngine, Slot, lock, start_timeout};
use crate::docker::shim::Started;
use crate::docker::standby::is_possible;
use crate::docker::writable_layer::{exchange, layer_key};
use crate::layer::Layer;
use crate::{EngineError, Instance, Launch, ProcessGroup};

/// One that is not needed within this time is ended.
const KEPT: Duration = Duration::from_secs(120);
/// So many are started at a time: Docker may have to start others that are needed sooner.
const AT_ONCE: usize = 4;

/// What is made ready for services, one for each at most.
pub(super) struct Standing {
    all: Mutex<Places>,
    turns: Semaphore,
}

#[derive(Default)]
struct Places {
    of: BTreeMap<ServiceId, Next>,
    /// How many there have been: tells them apart.
    count: u64,
}

struct Next {
    number: u64,
    launch: Launch,
    /// The process that attends it, once there is one.
    attendant: Option<u32>,
    /// It has been given the files of another node's container.
    has_layer: bool,
    state: State,
}

enum State {
    /// Whoever waits for it hears when it is so no more.
    UnderWay(watch::Sender<()>),
    Ready(Box<StandingBy>),
}

/// A container that waits for its word.
struct StandingBy {
    held: HeldBack,
    group: ProcessGroup,
    started: Started,
}

impl Default for Standing {
    fn default() -> Self {
        Self { all: Mutex::default(), turns: Semaphore::new(AT_ONCE) }
    }
}

impl Standing {
    fn all(&self) -> MutexGuard<'_, Places> {
        lock(&self.all)
    }

    /// The process that attends the next container of a service.
    pub(super) fn attendant(&self, service: ServiceId) -> Option<u32> {
        self.all().of.get(&service)?.attendant
    }

    /// Takes the service's place, if it has none for this very launch; answers with the place's number.
    fn begin(&self, launch: &Launch) -> Option<u64> {
        let mut all = self.all();
        if all.of.contains_key(&launch.service) {
            return None;
        }
        all.count += 1;
        let (number, launch) = (all.count, launch.clone());
        let state = State::UnderWay(watch::Sender::new(()));
        all.of.insert(
            launch.service,
            Next { number, launch, attendant: None, has_layer: false, state },
        );
        Some(number)
    }

    /// Changes the place of this number; false if nobody wants it any more.
    fn change(&self, service: ServiceId, number: u64, change: impl FnOnce(&mut Next)) -> bool {
        let mut all = self.all();
        let place = all.of.get_mut(&service).filter(|next| next.number == number);
        place.map(change).is_some()
    }

    /// Takes what is there for a launch, and waits for it if Docker is at work on it already.
    async fn claim(&self, wanted: &Launch) -> Option<Next> {
        loop {
            let mut under_way =
                {
                    let mut all = self.all();
                    match all.of.get(&wanted.service)? {
                        Next {
                            launch, attendant: Some(_), state: State::UnderWay(ended), ..
                        } if launch == wanted => ended.subscribe(),
                        _ => return all.of.remove(&wanted.service),
                    }
                };
            // Its end is the sender's.
            drop(under_way.changed().await);
        }
    }
}

/// The launch without what comes last: its volume.
fn without_volume(launch: &Launch) -> Launch {
    Launch { folder: Path::new("/").to_owned(), ..launch.clone() }
}

/// Has one started. Runs on the engine's own task.
pub(super) async fn prepare(engine: &ProcessEngine, launch: &Launch) -> Result<(), EngineError> {
    let (inner, service) = (&engine.inner, launch.service);
    // A process that runs has its secrets where the next start's would be; a container has the files themselves.
    // A container that restarts gets its predecessor's files, which is possible only before it starts.
    let must_wait = match inner.slots().get(&service) {
        Some(Slot::Running(running)) => {
            let before = &running.record.launch;
            let is_restart = layer_key(launch).is_some() && layer_key(launch) == layer_key(before);
            before.container.is_none() || is_restart
        }
        _ => false,
    };
    let can_stand_by = launch.container.as_ref().is_some_and(is_possible);
    if !can_stand_by || inner.config.docker.is_none() || must_wait {
        return Ok(());
    }
    let wanted = without_volume(launch);
    end(inner, service, |next| next.launch != wanted || next.has_layer).await;
    let Some(number) = inner.standing.begin(&wanted) else { return Ok(()) };
    // After `begin`, so that a layer which arrives at this moment is seen here or by `give_layer`.
    let received = inner.layers_of(service).ok().zip(layer_key(launch));
    if received.is_some_and(|(layers, key)| layers.has_received(key)) {
        end(inner, service, |next| next.number == number).await;
        return Ok(());
    }
    let made = make(inner, &wanted, number).await;
    let failed = |reason| EngineError::Start { name: launch.name.clone(), reason };
    let standing = match made {
        Ok(standing) => Box::new(standing),
        Err(reason) => {
            end(inner, service, |next| next.number == number).await;
            forget(inner, service);
            return Err(failed(reason));
        }
    };
    let mut standing = Some(standing);
    let ready = |next: &mut Next| {
        if let Some(standing) = standing.take() {
            next.state = State::Ready(standing);
        }
    };
    inner.standing.change(service, number, ready);
    if let Some(unwanted) = standing {
        unwanted.held.abandon(inner, service).await;
        return Err(failed("the standby container was discarded".to_owned()));
    }
    let later = Arc::clone(inner);
    engine.carry(async move {
        tokio::time::sleep(KEPT).await;
        end(&later, service, |next| next.number == number).await;
    });
    Ok(())
}

async fn make(inner: &Inner, wanted: &Launch, number: u64) -> Result<StandingBy, String> {
    let _turn = inner.standing.turns.acquire().await.map_err(|error| error.to_string())?;
    let (service, mut launch) = (wanted.service, wanted.clone());
    let given_up = || "the standby container was discarded".to_owned();
    if !inner.standing.change(service, number, |_| {}) {
        return Err(given_up());
    }
    inner.secrets.write(&mut launch)?;
    let mut held = fork(inner, &launch, std::net::SocketAddr::new(launch.host, 0))?;
    let attendant = Some(held.pid);
    let made = if inner.standing.change(service, number, |next| next.attendant = attendant) {
        start_timeout::limit(&inner.config, &launch, held.prepare(inner, &launch)).await
    } else {
        Err(given_up())
    };
    match made {
        Ok((group, started)) => Ok(StandingBy { held, group, started }),
        Err(reason) => {
            held.abandon(inner, service).await;
            Err(reason)
        }
    }
}

/// Starts the service in the container that stands by for just this launch, if there is one. One for another
/// launch, and one that cannot be used, are ended: the service then starts as usual.
pub(super) async fn resume(engine: &ProcessEngine, launch: &Launch) -> Option<Instance> {
    let (inner, service, wanted) = (&engine.inner, launch.service, without_volume(launch));
    let claim = async { Ok(inner.standing.claim(&wanted).await) };
    let Ok(claimed) = start_timeout::limit(&inner.config, launch, claim).await else {
        end(inner, service, |_| true).await;
        return None;
    };
    let Next { launch: made_for, state: State::Ready(standing), .. } = claimed? else {
        return None;
    };
    let StandingBy { mut held, group, started } = *standing;
    let outcome = if made_for == wanted {
        let resumed = held.resume(inner, (group, started), launch.clone());
        start_timeout::limit(&inner.config, launch, Box::pin(resumed)).await
    } else {
        Err("it was created for a different definition or epoch".to_owned())
    };
    match outcome {
        Ok(record) => Some(held.runs(engine, record)),
        Err(why) => {
            tracing::warn!(service = %launch.name, why, "cannot use the standby container");
            inner.forget(service);
            held.abandon(inner, service).await;
            None
        }
    }
}

/// Gives the service's standby container the files of a layer that has just arrived. If that is not possible, the
/// container is ended, and an ordinary start gets the layer.
pub(super) async fn give_layer(inner: &Inner, service: ServiceId, key: &str, layer: Layer) {
    // No start can claim it while it is being changed.
    let Some(next) = inner.standing.all().of.remove(&service) else { return };
    let State::Ready(standing) = &next.state else { return };
    let is_fit = !next.has_layer && layer_key(&next.launch) == Some(key);
    let cgroup = inner.cgroups.as_ref().and_then(|cgroups| cgroups.of(&standing.group));
    let pid = cgroup.and_then(|cgroup| cgroup.container_box().pids().ok()?.first().copied());
    let replay = move || match pid.filter(|_| is_fit) {
        Some(pid) => exchange::replay_in(pid, &layer),
        None => Err(io::Error::other("the container was created for other files")),
    };
    let replayed = tokio::task::spawn_blocking(replay).await.unwrap_or_else(|cut| Err(cut.into()));
    let unwanted = match replayed {
        Ok(()) => inner.standing.all().of.insert(service, Next { has_layer: true, ..next }),
        Err(error) => {
            tracing::info!(%service, %error, "cannot give a standby container the moved files");
            Some(next)
        }
    };
    abandon(inner, service, unwanted).await;
}

/// Ends the one that stands by for a service, if it is meant. One that is under way ends when it is made.
async fn end(inner: &Inner, service: ServiceId, is_meant: impl Fn(&Next) -> bool) {
    let next = {
        let mut all = inner.standing.all();
        if all.of.get(&service).is_some_and(is_meant) { all.of.remove(&service) } else { None }
    };
    abandon(inner, service, next).await;
}

async fn abandon(inner: &Inner, service: ServiceId, next: Option<Next>) {
    if let Some(Next { state: State::Ready(standing), .. }) = next {
        standing.held.abandon(inner, service).await;
        forget(inner, service);
    }
}

/// Its secrets go, unless the service itself runs, or another start of it has them.
fn forget(inner: &Inner, service: ServiceId) {
    let is_next = inner.standing.all().of.contains_key(&service);
    if !is_next && !inner.slots().contains_key(&service) {
        inner.secrets.forget(service);
    }
}
