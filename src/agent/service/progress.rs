//! Records in the map how far this node's services have come: started, healthy, or exited for good.
//! `depends_on` and the restart policies act on these records; see [`lifecycle`].
//!
//! A job counts as completed only after its writes are on a replica, so that no failover finds the record
//! without the data. If this agent dies before the record is written, the job runs again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, VolumeId};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{ServiceProgress, ServiceSpec};
use flocker_proxy::Place;
use tokio::net::TcpStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::context::lookup::remote_master;
use crate::agent::context::rpc_client::call_peer;
use crate::agent::deploy::project::unit;
use crate::agent::rpc::Request;
use crate::agent::state::lifecycle::{self, Run};
use crate::agent::state::stateless::definition;
use crate::agent::state::updates;
use crate::engine::Exit;
use crate::supervisor::Supervisor;
use crate::task::spawn_blocking;

/// Time between two looks at the instances here.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time between two probes of a container that has never listened.
const PROBE_EVERY: Duration = Duration::from_secs(2);
const PROBE_DEADLINE: Duration = Duration::from_millis(500);
/// Time for a job's writes to reach a replica.
const REPLICATE_DEADLINE: Duration = Duration::from_secs(30);
/// The wait after a record could not be written.
const RETRY: Duration = Duration::from_secs(1);

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("progress", move |stop| run(Arc::clone(&cx), stop));
}

struct Reporter {
    cx: Arc<Context>,
    /// The services whose records are incomplete, with their revisions if others act on those.
    watched: HashMap<ServiceId, Option<u64>>,
    probed: HashMap<ServiceId, BootTime>,
    /// How often each service's revision has failed here.
    failures: HashMap<ServiceId, (u64, u32)>,
    /// The instances whose exits are being recorded.
    recording: HashSet<ServiceId>,
    tasks: JoinSet<Exit>,
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut map, mut exits) = (cx.map.watch(), cx.engine.exits());
    let (watched, probed, failures) = (watched(&cx.map_view()), HashMap::new(), HashMap::new());
    let mut reporter = Reporter {
        cx,
        watched,
        probed,
        failures,
        recording: HashSet::new(),
        tasks: JoinSet::new(),
    };
    reporter.forget_missed().await;
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = looks.tick() => {
                if map.has_changed()? {
                    reporter.watched = self::watched(&map.borrow_and_update().clone());
                }
                reporter.look().await;
            }
            exit = exits.recv() => match exit {
                Ok(exit) => reporter.exited(exit),
                Err(RecvError::Lagged(_)) => reporter.forget_missed().await,
                Err(RecvError::Closed) => return Ok(()),
            },
            Some(exit) = reporter.tasks.join_next() => reporter.decided(&exit?),
        }
    }
}

fn watched(view: &MapView) -> HashMap<ServiceId, Option<u64>> {
    let awaited: BTreeSet<_> = view
        .services()
        .flat_map(|it| &it.spec.options().depends_on)
        .map(|it| &it.service)
        .collect();
    let incomplete = |service: &ServiceSpec| {
        let is_related =
            !service.options().depends_on.is_empty() || awaited.contains(unit(service));
        let (known, revision) = (
            lifecycle::progress(view, service.id),
            is_related.then(|| lifecycle::revision(service)),
        );
        let is_unknown = lifecycle::may_be_worker(service) && known.listens != Some(true);
        (is_unknown || (is_related && [known.started, known.healthy] != [revision; 2]))
            .then_some((service.id, revision))
    };
    view.services().filter_map(|it| incomplete(&it.spec)).collect()
}

impl Reporter {
    /// The watched services that run here as they are deployed, each with its address if it is ready.
    fn running(&self, view: &MapView) -> Vec<(ServiceId, Option<SocketAddr>)> {
        let cx = &self.cx;
        let spec = |id: &ServiceId| {
            view.service(id).filter(|_| self.watched.contains_key(id)).map(|it| &it.spec)
        };
        let stateful = locked(&cx.instances)
            .iter()
            .filter(|it| spec(&it.service).is_some())
            .cloned()
            .collect::<Vec<_>>();
        let stateful = stateful
            .into_iter()
            .filter(|it| spec(&it.service).is_some_and(|spec| cx.is_current(spec)));
        let mut all: Vec<_> = stateful
            .map(|it| (it.service, cx.readiness.has(it.service, it.epoch).then_some(it.address)))
            .collect();
        for own in locked(&cx.stateless.state).own.values() {
            if let Some(Place::Local { address, .. }) = own.place
                && spec(&own.service).is_some_and(|spec| definition(view, spec) == own.definition)
            {
                all.push((own.service, own.ready.then_some(address)));
            }
        }
        all
    }

    async fn look(&mut self) {
        if self.watched.is_empty() {
            return;
        }
        let (view, now) = (self.cx.map_view(), self.cx.now());
        self.probed.retain(|_, at| now - *at < PROBE_EVERY);
        for (service, ready) in self.running(&view) {
            let Some(spec) = view.service(&service).map(|it| &it.spec) else { continue };
            let is_unknown = lifecycle::may_be_worker(spec)
                && lifecycle::progress(&view, service).listens != Some(true);
            let mut listens = None;
            if let Some(address) = ready
                .filter(|it| is_unknown && it.port() != 0 && !self.probed.contains_key(&service))
            {
                self.probed.insert(service, now);
                // A probe without an answer shows nothing.
                listens = tokio::time::timeout(PROBE_DEADLINE, TcpStream::connect(address))
                    .await
                    .ok()
                    .map(|it| it.is_ok());
            }
            let revision = self
                .watched
                .get(&service)
                .copied()
                .flatten()
                .filter(|it| *it == lifecycle::revision(spec));
            let healthy = revision.filter(|_| ready.is_some());
            let empty = ServiceProgress::new(service);
            update(&self.cx, ServiceProgress { started: revision, healthy, listens, ..empty })
                .await;
        }
    }

    fn exited(&mut self, exit: Exit) {
        let (cx, view) = (Arc::clone(&self.cx), self.cx.map_view());
        let Some(Run { service, revision }) = cx.runs.of(exit.service) else { return };
        let spec = view
            .service(&service)
            .map(|it| it.spec.clone())
            .filter(|it| lifecycle::revision(it) == revision);
        let by_itself = |spec: &ServiceSpec| {
            !exit.asked && spec.volume_id().is_none_or(|it| cx.holds(it) == Some(exit.epoch))
        };
        let Some(spec) = spec.filter(by_itself) else { return self.decided(&exit) };
        self.failures.retain(|id, _| view.service(id).is_some());
        let failures = self
            .failures
            .remove(&service)
            .filter(|(of, _)| *of == revision)
            .map_or(0, |(_, count)| count);
        let Some(code) = updates::final_code(&view, &spec, exit.how, failures) else {
            self.failures.insert(service, (revision, failures.saturating_add(1)));
            return self.decided(&exit);
        };
        self.recording.insert(exit.service);
        self.tasks.spawn(async move {
            record_exit(&cx, &spec, (revision, code), &exit).await;
            exit
        });
    }

    /// Lets the controllers act on an exit.
    fn decided(&mut self, exit: &Exit) {
        self.recording.remove(&exit.service);
        self.cx.runs.retain(|instance| instance != exit.service);
        self.cx.wake.for_volume(exit.volume);
        self.cx.stateless.wake();
    }

    /// Services whose exits were missed are started again.
    async fn forget_missed(&self) {
        let running = self.cx.engine.instances().await;
        self.cx
            .runs
            .retain(|id| self.recording.contains(&id) || running.iter().any(|it| it.service == id));
        self.cx.wake.for_all();
    }
}

async fn record_exit(cx: &Context, spec: &ServiceSpec, (revision, code): (u64, i32), exit: &Exit) {
    if code == 0 {
        for volume in written_by(&cx.map_view(), spec) {
            match remote_master(cx, volume) {
                Some(master) => drop(
                    call_peer(cx, master, &Request::Replicate(volume), REPLICATE_DEADLINE).await,
                ),
                None => replicate(cx, volume).await,
            }
        }
    }
    let exited = ServiceProgress {
        started: Some(revision),
        exited: Some((revision, code)),
        node: Some(cx.me),
        ..ServiceProgress::new(spec.id)
    };
    // Without its lease, its last writes may be in a branch.
    while spec.volume_id().is_none_or(|it| cx.holds(it) == Some(exit.epoch)) {
        if update(cx, exited.clone()).await {
            let kind = if code == 0 { "service.completed" } else { "service.exited" };
            let text = format!(
                "{} exited with code {code} on {} and will not be restarted",
                spec.name, cx.name
            );
            return cx.events.add(cx.clock.wall(), kind, spec.name.as_str(), text);
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The volumes of a service and of those that it depends on.
fn written_by(view: &MapView, spec: &ServiceSpec) -> BTreeSet<VolumeId> {
    let others =
        spec.options().depends_on.iter().flat_map(|it| lifecycle::named(view, &it.service));
    others.chain([spec]).filter_map(ServiceSpec::volume_id).collect()
}

/// Sends what was written to a volume of this node to its live replicas, as far as that is possible in time.
pub(crate) async fn replicate(cx: &Context, volume: VolumeId) {
    let replicas =
        cx.placement(volume).filter(|_| cx.holds(volume).is_some()).map(|it| it.replicas);
    let replicas = replicas.into_iter().flatten().filter(|it| *it != cx.me && cx.is_live(*it));
    let send = |to| Box::pin(cx.replicator.bring_up_to_date(volume, to, REPLICATE_DEADLINE));
    for sent in futures_util::future::join_all(replicas.map(send)).await {
        if let Err(error) = sent {
            tracing::warn!(%volume, %error, "a job's writes are not on every replica yet");
        }
    }
}

/// Changes a service's record. Says whether the map has the change, or has no use for it.
async fn update(cx: &Context, news: ServiceProgress) -> bool {
    let (view, service) = (cx.map_view(), news.service);
    let before = lifecycle::progress(&view, service).into_owned();
    if before.clone().with(news.clone()) == before || view.service(&service).is_none() {
        return true;
    }
    let (map, edit) = (cx.map.clone(), Edit::PutProgress(Box::new(news)));
    let written = spawn_blocking(move || map.edit([edit])).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!(%service, ?written, "cannot record a service's progress");
        return false;
    }
    cx.until_map(|view| *lifecycle::progress(view, service) != before).await;
    true
}
