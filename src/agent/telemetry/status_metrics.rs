//! The metrics that mirror `flocker status`, so that monitoring sees what `--check` sees.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_base::BootTime;
use futures_util::future::BoxFuture;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::gauge::ConstGauge;

use super::metrics::{Labelled, family};
use crate::api::{Liveness, PoolStatus, ServiceState, Severity, SpaceUsed, Status, StatusReport};

/// A status asks every peer, so scrapes within this time share one.
const MAX_AGE: Duration = Duration::from_secs(2);

/// Builds the status of the mesh.
pub(crate) type StatusSource = fn(Arc<Context>) -> BoxFuture<'static, StatusReport>;

/// The most recent status.
#[derive(Debug)]
pub(super) struct StatusCache {
    source: StatusSource,
    last: tokio::sync::Mutex<Option<(BootTime, StatusMetrics)>>,
}

impl StatusCache {
    pub(super) fn new(source: StatusSource) -> Self {
        Self { source, last: tokio::sync::Mutex::default() }
    }

    pub(super) async fn metrics(&self, cx: &Arc<Context>) -> StatusMetrics {
        let mut last = self.last.lock().await;
        if let Some((at, metrics)) = &*last
            && cx.now().saturating_since(*at) < MAX_AGE
        {
            return metrics.clone();
        }
        let metrics = StatusMetrics(Arc::new((self.source)(Arc::clone(cx)).await));
        last.insert((cx.now(), metrics)).1.clone()
    }
}

#[derive(Clone, Debug)]
pub(super) struct StatusMetrics(Arc<StatusReport>);

impl Collector for StatusMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Status { nodes, volumes, services, .. } = &self.0.status;
        let flag =
            |label, name: &str, is_set: bool| (vec![(label, name.to_owned())], u64::from(is_set));
        let problems = [(Severity::Critical, "critical"), (Severity::Warning, "warning")].map(
            |(severity, name)| {
                let count = self
                    .0
                    .causes()
                    .map(|(cause, _)| u64::from(cause.entry.severity == severity))
                    .sum();
                (vec![("severity", name.to_owned())], count)
            },
        );
        let volumes = volumes.iter().map(|it| flag("volume", it.name.as_str(), it.can_fail_over));
        let is_running = |state| state == ServiceState::Running;
        let services =
            services.iter().map(|it| flag("service", it.name.as_str(), is_running(it.state)));
        let nodes =
            nodes.iter().map(|it| flag("node", it.name.as_str(), it.liveness == Liveness::Live));
        let families: [(_, _, Vec<Labelled<u64>>); 4] = [
            (
                "flocker_status_problems",
                "Problems that flocker status --check reports",
                problems.into(),
            ),
            (
                "flocker_volume_can_fail_over",
                "Whether a replica would take over now",
                volumes.collect(),
            ),
            (
                "flocker_service_running",
                "Whether the service is running and healthy",
                services.collect(),
            ),
            ("flocker_node_live", "Whether this node considers the node live", nodes.collect()),
        ];
        for (name, help, values) in families.iter().chain(&space(&self.0.status)) {
            let gauges = values.iter().map(|(labels, value)| (labels, ConstGauge::new(*value)));
            family(&mut encoder, name, help, gauges)?;
        }
        Ok(())
    }
}

/// The space of pools and volumes. What has not been measured is left out.
fn space(status: &Status) -> [(&'static str, &'static str, Vec<Labelled<u64>>); 5] {
    let pools = |value: fn(PoolStatus) -> u64| {
        let nodes = status.nodes.iter();
        nodes
            .filter_map(|it| Some((vec![("node", it.name.to_string())], value(it.pool?))))
            .collect()
    };
    let volumes = |value: fn(SpaceUsed) -> u64| {
        let all = status.volumes.iter().flat_map(|it| it.replicas.iter().map(move |on| (it, on)));
        all.filter_map(|(volume, on)| {
            let labels = vec![("volume", volume.name.to_string()), ("node", on.node.to_string())];
            Some((labels, value(on.space?)))
        })
        .collect()
    };
    [
        ("flocker_pool_used_bytes", "Space in use in the node's pool", pools(|it| it.used_bytes)),
        ("flocker_pool_free_bytes", "Free space in the node's pool", pools(|it| it.free_bytes)),
        (
            "flocker_pool_reserve_bytes",
            "Space kept free of snapshots",
            pools(|it| it.reserve_bytes),
        ),
        (
            "flocker_volume_live_bytes",
            "Space used by the current data",
            volumes(|it| it.live_bytes),
        ),
        (
            "flocker_volume_snapshot_bytes",
            "Space used by snapshots",
            volumes(|it| it.snapshot_bytes),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use flocker_base::sync::locked;
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::agent::wiring::testing::{DATABASE, TestCluster};
    use crate::api::Operations as _;

    #[tokio::test]
    async fn the_metrics_say_what_the_status_says() {
        let cluster = TestCluster::start(1).await;
        for task in ["clock", "pool", "sizes"] {
            cluster.stop_task(task);
        }
        cluster.deploy(DATABASE).await;
        let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
        node.cx.health.set_clock(Some("its clock drifts".to_owned()));
        let pool = flocker_replicate::PoolSpace { used_bytes: 850 << 20, free_bytes: 150 << 20 };
        let space = flocker_replicate::VolumeSpace { live_bytes: 3, snapshot_bytes: 40 };
        *locked(&node.cx.health.space.pool) = Some(pool);
        locked(&node.cx.health.space.volumes).insert(node.volume("data").id, space);
        let mut registry = Registry::default();
        let status = node.api.status_report().await.expect("a status");
        registry.register_collector(Box::new(StatusMetrics(Arc::new(status))));
        let mut shown = String::new();
        text::encode(&mut shown, &registry).expect("encodes");
        for line in [
            "flocker_status_problems{severity=\"critical\"} 0",
            "flocker_status_problems{severity=\"warning\"} 2",
            "flocker_pool_free_bytes{node=\"node-1\"} 157286400",
            "flocker_pool_reserve_bytes{node=\"node-1\"} 134217728",
            "flocker_volume_live_bytes{volume=\"data\",node=\"node-1\"} 3",
            "flocker_volume_snapshot_bytes{volume=\"data\",node=\"node-1\"} 40",
            "flocker_volume_can_fail_over{volume=\"data\"} 0",
            "flocker_service_running{service=\"db\"} 1",
            "flocker_node_live{node=\"node-1\"} 1",
        ] {
            assert!(shown.lines().any(|it| it == line), "'{line}' is not in\n{shown}");
        }
    }
}
