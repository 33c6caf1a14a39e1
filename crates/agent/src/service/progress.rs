//! Records in the map how far this node's services have come: started, healthy, or exited for good.
//! `depends_on` and the restart policies act on these records; see [`lifecycle`].
//!
//! A job counts as completed only after its writes are on a replica, so that no failover finds the record
//! without the data. If this agent dies before the record is written, the run counts as interrupted.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};
use flocker_engine::{Ended, Exit};
use flocker_gossip::map::{Annotation, Edit, MapView};
use flocker_gossip::model::{FailureAction, ServiceProgress, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use flocker_records::annotations::UNHEALTHY;
use flocker_records::{lifecycle, updates};
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::stateless::singleton;
use super::{monitor, tasks};
use crate::context::Context;
use crate::context::lookup::remote_master;
use crate::context::rpc_client::call_peer;
use crate::rpc::Request;
use crate::state::events::About;
use crate::state::runs::Run;

/// The shortest time between two looks at the instances, so that their changes share a write.
const BATCH: Duration = Duration::from_millis(100);
/// The longest, which is the interval of probes for a container that has never listened.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// Time for a job's writes to reach a replica.
const REPLICATE_DEADLINE: Duration = Duration::from_secs(30);
/// Time for the rollback of a failed update. There is none if Docker or a dependency may have caused the failure.
const ROLLBACK_WAIT: Duration = Duration::from_secs(10);
/// The wait after a record could not be written.
const RETRY: Duration = Duration::from_secs(1);

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("progress", move |stop| run(Arc::clone(&cx), stop));
}

struct Reporter {
    cx: Arc<Context>,
    /// How often each service's revision has failed here. Several instances count separately.
    failures: HashMap<(ServiceId, Option<ServiceId>), (u64, u32)>,
    /// The instances whose exits are being recorded.
    recording: HashSet<ServiceId>,
    tasks: JoinSet<Exit>,
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut exits = cx.engine.exits();
    let mut starts = Box::pin(record_starts(Arc::clone(&cx)));
    let mut reporter =
        Reporter { cx, failures: HashMap::new(), recording: HashSet::new(), tasks: JoinSet::new() };
    reporter.forget_missed().await;
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            ended = &mut starts => return ended,
            exit = exits.recv() => match exit {
                Ok(exit) => reporter.exited(exit),
                Err(RecvError::Lagged(_)) => reporter.forget_missed().await,
                Err(RecvError::Closed) => return Ok(()),
            },
            Some(exit) = reporter.tasks.join_next() => reporter.decided(&exit?),
        }
    }
}

async fn record_starts(cx: Arc<Context>) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    loop {
        let (news, annotations) = look(&cx).await;
        update(&cx, news, annotations).await;
        let ended = tasks::ended_batches(&cx.map_view());
        let marks = tasks::missing_marks(&cx);
        update(&cx, ended, marks).await;
        tokio::time::sleep(BATCH).await;
        tokio::select! {
            changed = map.changed() => changed?,
            _ = tokio::time::timeout(PROBE_EVERY, cx.services.runs.changed.notified()) => {}
        }
    }
}

/// What this node's instances have reached, as far as anything acts on it.
async fn look(cx: &Context) -> (Vec<ServiceProgress>, Vec<Annotation>) {
    let mut instances = cx.engine.instances().await;
    // Those with volumes count once their controller has seen them.
    instances.retain(|instance| instance.one_of.is_some());
    instances.extend(locked(&cx.services.instances).iter().cloned());
    let view = cx.map_view();
    let dependencies = view.services().flat_map(|listed| &listed.spec.options().depends_on);
    let awaited: BTreeSet<_> = dependencies.map(|dependency| &dependency.service).collect();
    let (mut news, mut unhealthy) = (HashMap::new(), HashMap::new());
    let mut annotations = Vec::new();
    for instance in instances {
        let id = instance.one_of.map_or(instance.service, |one_of| one_of.service);
        let Some(spec) = view.service(&id).map(|listed| &listed.spec) else { continue };
        annotations.extend(tasks::marks_of_server(&view, spec));
        let is_related = !spec.options().depends_on.is_empty() || awaited.contains(unit(spec));
        let is_unknown =
            lifecycle::listens(&view, spec) != Some(true) && lifecycle::may_be_worker(spec);
        // A restore point tells which services have never been ready.
        let is_new = view.progress(&id).is_none_or(|known| known.spec.healthy.is_none());
        // It also tells which stateless updates have served.
        let is_updating = instance.one_of.is_some() && updates::pending(&view, spec).is_some();
        let is_tracked = is_related
            || is_new
            || is_updating
            || !instance.may_take.is_zero()
            || spec.options().ensemble().is_some();
        if !(is_tracked || is_unknown) || !monitor::is_current(cx, spec, &instance) {
            continue;
        }
        let own = locked(&cx.services.stateless.state)
            .own
            .get(&instance.service)
            .map(|own| own.condition);
        let condition = own.unwrap_or_else(|| cx.services.readiness.condition(id, instance.epoch));
        let record = news.entry(id).or_insert_with(|| ServiceProgress::new(id));
        let revision = lifecycle::revision(spec);
        record.started = is_related.then_some(revision);
        if is_tracked && condition.is_healthy() {
            record.healthy = Some(revision);
        }
        if is_unknown && condition.is_routable {
            record.listens = record.listens.max(cx.engine.listens(instance.service).await);
        }
        if awaited.contains(unit(spec))
            && condition.is_unhealthy()
            && !lifecycle::is_unhealthy(&view, spec)
        {
            unhealthy.insert(id, UNHEALTHY.set(&id, &revision.to_le_bytes()));
        }
    }
    annotations.extend(unhealthy.into_values());
    (news.into_values().collect(), annotations)
}

impl Reporter {
    fn exited(&mut self, exit: Exit) {
        self.cx.services.runs.stops.record(&exit, self.cx.now());
        let (cx, view) = (Arc::clone(&self.cx), self.cx.map_view());
        let Some(Run { service, revision }) = cx.services.runs.of(exit.service) else { return };
        let spec = view
            .service(&service)
            .map(|it| it.spec.clone())
            .filter(|it| lifecycle::revision(it) == revision);
        let by_itself = |spec: &ServiceSpec| {
            !exit.asked
                && !singleton::is_frozen(&cx, service)
                && spec.volume_id().is_none_or(|it| cx.holds(it) == Some(exit.epoch))
        };
        let Some(spec) = spec.filter(by_itself) else { return self.decided(&exit) };
        self.failures.retain(|(id, _), _| view.service(id).is_some());
        let key = (service, (spec.instances > 1).then_some(exit.service));
        let failures = self
            .failures
            .remove(&key)
            .filter(|(of, _)| *of == revision)
            .map_or(0, |(_, count)| count);
        let code = updates::final_code(&view, &spec, exit.how, failures);
        if updates::is_finished_task(&view, &spec, exit.how) {
            super::updates::pass(&cx, &spec);
        }
        if code.is_none() {
            self.failures.insert(key, (revision, failures.saturating_add(1)));
            if exit.how == Ended::Unknown || !tasks::is_marked_here(&cx, service) {
                return self.decided(&exit);
            }
        }
        self.recording.insert(exit.service);
        self.tasks.spawn(async move {
            match code {
                Some(code) => record_exit(&cx, &spec, code, &exit).await,
                // It has failed its update, whose policy decides what runs next.
                None => {
                    until_rolled_back(&cx, &spec).await;
                    tasks::forget(&cx, service, exit.service).await;
                }
            }
            exit
        });
    }

    /// Lets the controllers act on an exit.
    fn decided(&mut self, exit: &Exit) {
        self.recording.remove(&exit.service);
        self.cx.services.runs.retain(|instance| instance != exit.service);
        self.cx.wake.for_volume(exit.volume);
        self.cx.services.stateless.wake();
    }

    /// Services whose exits were missed are started again, unless they are tasks.
    async fn forget_missed(&self) {
        let running = self.cx.engine.instances().await;
        self.cx
            .services
            .runs
            .retain(|id| self.recording.contains(&id) || running.iter().any(|it| it.service == id));
        self.cx.wake.for_all();
    }
}

/// Waits for the rollback of a task's failed update, if one is due. Meanwhile the failed version cannot start again.
async fn until_rolled_back(cx: &Context, spec: &ServiceSpec) {
    let is_due = || {
        updates::pending(&cx.map_view(), spec)
            .is_some_and(|pending| pending.policy.failure_action == FailureAction::Rollback)
            && cx.map_view().service(&spec.id).is_some_and(|listed| listed.spec == *spec)
    };
    cx.map_changes().until(ROLLBACK_WAIT, || (!is_due()).then_some(())).await;
}

async fn record_exit(cx: &Context, spec: &ServiceSpec, code: i32, exit: &Exit) {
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
    // Without its lease, its last writes may be in a branch.
    while spec.volume_id().is_none_or(|it| cx.holds(it) == Some(exit.epoch)) {
        if tasks::record_end(cx, spec, (cx.me, exit.service), code).await {
            let kind = if code == 0 { "service.completed" } else { "service.exited" };
            let text = format!(
                "{} exited with code {code} on {} and will not be restarted",
                tasks::subject(spec),
                cx.name
            );
            return cx.events.add(cx.clock.wall(), kind, About::Service(spec.name.as_str()), text);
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
pub async fn replicate(cx: &Context, volume: VolumeId) {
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

/// Changes records in one write. Returns whether the map has the changes, or has no use for them.
pub(super) async fn update(
    cx: &Context,
    mut news: Vec<ServiceProgress>,
    annotations: Vec<Annotation>,
) -> bool {
    let is_new = |view: &MapView, record: &ServiceProgress| {
        let known = lifecycle::progress(view, record.service);
        view.service(&record.service).is_some()
            && known.clone().into_owned().with(record.clone()) != *known
    };
    news.retain(|record| is_new(&cx.map_view(), record));
    if news.is_empty() && annotations.is_empty() {
        return true;
    }
    let edits: Vec<_> =
        news.iter().map(|record| Edit::PutProgress(Box::new(record.clone()))).collect();
    let map = cx.map.clone();
    let written = spawn_blocking(move || map.edit_annotated(&edits, &annotations)).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!(?written, "cannot record the progress of services");
        return false;
    }
    cx.until_map(|view| !news.iter().any(|record| is_new(view, record))).await;
    true
}
