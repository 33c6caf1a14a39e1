//! The metrics that mirror `flocker status`, so that monitoring sees what `--check` sees.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::BootTime;
use futures_util::future::BoxFuture;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::gauge::ConstGauge;

use super::metrics::{Labelled, family};
use crate::agent::context::Context;
use crate::api::{Liveness, ServiceState, Severity, Status};

/// A status asks every peer, so scrapes within this time share one.
const MAX_AGE: Duration = Duration::from_secs(2);

/// Builds the status of the mesh.
pub(crate) type StatusSource = fn(Arc<Context>) -> BoxFuture<'static, Status>;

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
pub(super) struct StatusMetrics(Arc<Status>);

impl Collector for StatusMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Status { attention, nodes, volumes, services, .. } = &*self.0;
        let flag =
            |label, name: &str, is_set: bool| (vec![(label, name.to_owned())], u64::from(is_set));
        let problems = [(Severity::Critical, "critical"), (Severity::Warning, "warning")].map(
            |(severity, name)| {
                let count = attention.iter().map(|it| u64::from(it.severity == severity)).sum();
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
        for (name, help, values) in &families {
            let gauges = values.iter().map(|(labels, value)| (labels, ConstGauge::new(*value)));
            family(&mut encoder, name, help, gauges)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::agent::wiring::testing::{DATABASE, TestCluster};
    use crate::api::Operations as _;

    #[tokio::test]
    async fn the_metrics_say_what_the_status_says() {
        let cluster = TestCluster::start(1).await;
        cluster.deploy(DATABASE).await;
        let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
        node.cx.health.set_clock(Some("its clock drifts".to_owned()));
        let mut registry = Registry::default();
        let status = node.api.status().await.expect("a status");
        registry.register_collector(Box::new(StatusMetrics(Arc::new(status))));
        let mut shown = String::new();
        text::encode(&mut shown, &registry).expect("encodes");
        for line in [
            "flocker_status_problems{severity=\"critical\"} 0",
            "flocker_status_problems{severity=\"warning\"} 1",
            "flocker_volume_can_fail_over{volume=\"data\"} 0",
            "flocker_service_running{service=\"db\"} 1",
            "flocker_node_live{node=\"node-1\"} 1",
        ] {
            assert!(shown.lines().any(|it| it == line), "'{line}' is not in\n{shown}");
        }
    }
}
