//! Samples this machine and its services once a minute, and collects the nodes' samples for the web page's graphs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::lookup::{find_service, nodes};
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::node::usage::UsageReader;
use flocker_agent::rpc::AddedRequest;
use flocker_agent::service::stats::{self, Counters};
use flocker_api::ApiError;
use flocker_api::usage::{UsageHistory, UsageSubject};
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId};
use futures_util::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::agent::features::Features;
use crate::agent::state::usage::{MINUTE_MS, Metric, Sample, Subject, points};

const PEER_TIMEOUT: Duration = Duration::from_secs(3);

type Measurements = Vec<(Subject, Metric, u64)>;

/// The counters of the previous sample.
#[derive(Default)]
struct Sampler {
    machine: UsageReader,
    instances: Counters,
    /// By route.
    requests: BTreeMap<String, u64>,
}

impl Sampler {
    fn machine(&mut self, cx: &Context) -> Measurements {
        let mut all = Vec::from_iter(
            cx.health.space.pool().map(|pool| (None, Metric::DiskBytes, pool.used_bytes)),
        );
        if let Some(sample) = self.machine.sample(cx.now()) {
            all.push((None, Metric::CpuMilli, sample.used.cpu_milli));
            all.push((None, Metric::MemoryBytes, sample.used.memory));
        }
        all
    }

    fn instances(&mut self, now: Counters) -> Measurements {
        let mut all = Vec::new();
        for (instance, (service, at, stats)) in &now {
            all.push((Some(*service), Metric::MemoryBytes, stats.memory));
            // An instance that has restarted has used less than before.
            let cpu_milli = self.instances.get(instance).and_then(|(_, then, before)| {
                let used = millis(stats.cpu.checked_sub(before.cpu)?);
                used.saturating_mul(1000).checked_div(millis(at.saturating_since(*then)))
            });
            all.extend(cpu_milli.map(|value| (Some(*service), Metric::CpuMilli, value)));
        }
        self.instances = now;
        all
    }

    fn requests(&mut self, cx: &Context) -> Measurements {
        let (view, before) = (cx.map_view(), std::mem::take(&mut self.requests));
        let mut all = vec![(None, Metric::Requests, 0)];
        for (route, service, stats) in cx.proxy.route_stats() {
            let id = Name::new(service.as_str())
                .ok()
                .and_then(|name| Some(view.service_named(&name)?.id));
            // A route that was replaced counts from zero.
            let count = before
                .get(&route)
                .and_then(|old| stats.requests.checked_sub(*old))
                .unwrap_or(stats.requests);
            all.push((None, Metric::Requests, count));
            // Every node has every route, but an idle one should take no memory where its service does not run.
            let runs_here = |id: &_| self.instances.values().any(|(service, ..)| service == id);
            all.extend(
                id.filter(|id| count > 0 || runs_here(id))
                    .map(|id| (Some(id), Metric::Requests, count)),
            );
            self.requests.insert(route, stats.requests);
        }
        all
    }
}

/// The size and the replication lag of the volumes whose master this node is.
fn volumes(cx: &Context) -> Measurements {
    let (view, progress) = (cx.map_view(), Arc::clone(&cx.replicator.progress().borrow()));
    let mut all = Vec::new();
    for service in view.services() {
        let Some(volume) = service.volume_id().filter(|id| cx.holds(*id).is_some()) else {
            continue;
        };
        let size = cx.health.space.volume(volume);
        all.extend(size.map(|space| (Some(service.id), Metric::DiskBytes, space.live_bytes)));
        let lag = progress.get(&volume).and_then(|own| {
            own.replicas.values().filter_map(|replica| own.lag(replica, cx.now())).max()
        });
        if let Some(lag) = lag {
            all.extend(
                [None, Some(service.id)].map(|subject| (subject, Metric::LagMs, millis(lag))),
            );
        }
    }
    all
}

pub(super) async fn run(cx: Arc<Features>, stop: CancellationToken) -> anyhow::Result<()> {
    let sampling = async {
        let mut sampler = Sampler::default();
        loop {
            let at = cx.clock.wall();
            let counters = stats::counters(&cx.shared()).await;
            let all = [
                sampler.machine(&cx),
                sampler.instances(counters),
                sampler.requests(&cx),
                volumes(&cx),
            ];
            locked(&cx.usage).record(at, all.concat());
            // In the middle of the next minute, the nodes agree on its number despite their clocks' differences.
            let into_minute = cx.clock.wall().as_millis() % MINUTE_MS;
            sleep(Duration::from_millis(MINUTE_MS + MINUTE_MS / 2 - into_minute)).await;
        }
    };
    stop.run_until_cancelled(Box::pin(sampling)).await;
    Ok(())
}

pub(crate) async fn read(cx: &Features, asked: UsageSubject) -> Result<UsageHistory, ApiError> {
    let view = cx.map_view();
    let (subject, stores): (Subject, Vec<StoreId>) = match &asked {
        UsageSubject::Node(node) => (None, vec![nodes::find(&view, node)?.store]),
        UsageSubject::Service(name) => {
            (Some(find_service(cx, name)?.id), cx.members.borrow().nodes.keys().copied().collect())
        }
        _ => return Err(ApiError::not_found("there is no such history")),
    };
    let ask = async |store: StoreId| -> Option<Vec<Sample>> {
        if store == cx.me {
            Some(locked(&cx.usage).of(subject))
        } else if cx.is_live(store) && !lacks(cx, store, Capability::Access) {
            query_peer(cx, store, &AddedRequest::Usage(subject), PEER_TIMEOUT).await
        } else {
            None
        }
    };
    let answers = join_all(stores.iter().copied().map(ask)).await;
    let mut all = UsageHistory::default();
    let silent = stores.iter().zip(&answers).filter(|(_, answer)| answer.is_none());
    all.silent = silent.map(|(store, _)| cx.name_of(*store)).collect();
    all.points = points(answers.into_iter().flatten().flatten());
    Ok(all)
}
