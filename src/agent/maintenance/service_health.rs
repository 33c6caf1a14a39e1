//! Finds the failures of services that no reconcile loop notices: a service with a volume that
//! stops answering on its health path, one that does not become ready, and a stateless container that
//! no node can run. A service with a volume that stays unhealthy is restarted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId};
use futures_util::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::context::nodes::candidates;
use crate::agent::state::readiness::NOT_READY_YET;
use crate::engine::{EngineError, Instance};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// A service is unhealthy after this many failed probes in a row.
const MAX_FAILURES: u32 = 3;
/// A service that has been unhealthy for this long is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(30);
/// An instance that is not ready after this long is reported, unless its health check allows more.
const SLOW_START: Duration = Duration::from_secs(90);
const MAX_CONCURRENT_PROBES: usize = 32;

/// Failed probes in a row, by service and process.
type Failures = HashMap<(ServiceId, u32), u32>;

/// Since when each process has been unhealthy.
type Unhealthy = HashMap<(ServiceId, u32), BootTime>;

/// Checks until told to stop.
pub(super) async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let checking = async {
        let (mut failures, mut unhealthy) = (Failures::new(), Unhealthy::new());
        loop {
            cx.health.oom_kills.sample(cx.now());
            // This comes first, so that membership has had time to find the other nodes.
            tokio::time::sleep(PROBE_INTERVAL).await;
            report_missing_docker(&cx);
            report_slow_starts(&cx, cx.now());
            failures = probe_all(&cx, &failures).await;
            unhealthy = restart_unhealthy(&cx, &unhealthy, cx.now());
        }
    };
    stop.run_until_cancelled(checking).await;
    Ok(())
}

/// No node is assigned such a service, so none would report why it does not run.
fn report_missing_docker(cx: &Context) {
    if cx.docker.answers() {
        return;
    }
    let view = cx.map_view();
    let services = view.services().map(|listed| &listed.spec);
    let mut containers = services
        .filter(|it| it.volume_id().is_none() && !it.stopped && it.engine.container().is_some())
        .peekable();
    if containers.peek().is_none() || candidates(cx).iter().any(|it| it.docker && !it.witness) {
        return;
    }
    let why = "no reachable node has a running Docker daemon: start dockerd on one";
    containers.for_each(|service| cx.events.failed(cx.clock.wall(), &cx.name, service, why));
}

/// The controllers leave such an instance running, because it may be initializing or migrating its data.
fn report_slow_starts(cx: &Context, now: BootTime) {
    let is_late = |since: BootTime, may_take| {
        now.saturating_since(since.max(cx.started)) >= SLOW_START.max(may_take)
    };
    let is_stuck = |it: &&Instance| {
        is_late(it.started, it.may_take)
            && cx.holds(it.volume) == Some(it.epoch)
            && !cx.readiness.has(it.service, it.epoch)
            && cx.readiness.took(it.service).is_none()
            && !cx.locks.is_paused(it.volume)
    };
    let instances = locked(&cx.instances).clone();
    let mut late: Vec<_> = instances.iter().filter(is_stuck).map(|it| it.service).collect();
    late.extend(locked(&cx.stateless.state).own.values().filter_map(|it| {
        let is_starting = it.place.is_some() && !it.served && !it.ends;
        (is_starting && is_late(it.since, it.may_take)).then_some(it.service)
    }));
    let view = cx.map_view();
    for service in late.iter().filter_map(|it| view.service(it)).map(|it| &it.spec) {
        if !service.options().job && !service.stopped {
            cx.events.failed(cx.clock.wall(), &cx.name, service, NOT_READY_YET);
        }
    }
}

/// Probes the services that have been ready. A port alone shows nothing: the kernel accepts
/// connections for a process that hangs. The engine runs a container's own health check.
async fn probe_all(cx: &Context, before: &Failures) -> Failures {
    let view = cx.map_view();
    let is_due = |it: &Instance| {
        let has_path = view.service(&it.service).is_some_and(|it| it.spec.health_path.is_some());
        let has_lease = cx.lease(it.volume).and_then(|it| it.held).is_some_and(|it| !it.frozen);
        has_path
            && has_lease
            && cx.readiness.has(it.service, it.epoch)
            && !cx.locks.is_paused(it.volume)
    };
    let instances = locked(&cx.instances).clone();
    let due: Vec<_> = instances.into_iter().filter(is_due).map(|it| (it.service, it.pid)).collect();
    let probe = |(service, pid)| async move {
        ((service, pid), cx.engine.ready(service, PROBE_TIMEOUT).await)
    };
    let outcomes: Vec<_> =
        stream::iter(due).map(probe).buffer_unordered(MAX_CONCURRENT_PROBES).collect().await;
    let mut failures = Failures::new();
    for (key, outcome) in outcomes {
        let why = match outcome {
            Ok(()) | Err(EngineError::NotHere { .. } | EngineError::Ended { .. }) => continue,
            Err(EngineError::NotReady { reason, .. }) => reason,
            Err(error) => error.to_string(),
        };
        let count = before.get(&key).copied().unwrap_or(0).saturating_add(1);
        failures.insert(key, count);
        if let Some(service) = view.service(&key.0).filter(|_| count == MAX_FAILURES) {
            let why = format!("it stopped responding on its health path: {why}");
            cx.events.failed(cx.clock.wall(), &cx.name, &service.spec, &why);
        }
    }
    let hung = failures.iter().filter(|(_, count)| **count >= MAX_FAILURES);
    *locked(&cx.health.hung) = hung.map(|(key, _)| *key).collect();
    failures
}

/// Only a service that has been ready counts, so a first start or a migration is left alone.
fn restart_unhealthy(cx: &Context, before: &Unhealthy, now: BootTime) -> Unhealthy {
    let (view, hung) = (cx.map_view(), locked(&cx.health.hung).clone());
    let (instances, mut unhealthy) = (locked(&cx.instances).clone(), Unhealthy::new());
    for it in instances {
        let key = (it.service, it.pid);
        let counts = cx.holds(it.volume) == Some(it.epoch)
            && cx.readiness.has(it.service, it.epoch)
            && !cx.locks.is_paused(it.volume);
        if !counts || !(it.unhealthy || hung.contains(&key)) {
            continue;
        }
        let since = before.get(&key).copied().unwrap_or(now);
        if now.saturating_since(since) < RESTART_AFTER {
            unhealthy.insert(key, since);
        } else if let Some(service) = view.service(&it.service) {
            let why = format!("it has been unhealthy for {RESTART_AFTER:?} and is being restarted");
            cx.events.failed(cx.clock.wall(), &cx.name, &service.spec, &why);
            cx.readiness.restart(it.service);
            cx.wake.for_volume(it.volume);
        }
    }
    unhealthy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{DATABASE, TestCluster, eventually};
    use crate::api::{Operations as _, ServiceState};
    use crate::engine::fake::{NEVER_READY, Operation};

    #[tokio::test]
    async fn a_service_that_stops_answering_is_unhealthy_until_it_answers_again() {
        let cluster = TestCluster::start(1).await;
        let with_path = "[serve]\n    x-flocker: {health: /healthz}";
        cluster.deploy(&DATABASE.replace("[serve]", with_path)).await;
        let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
        node.engine.fail_next(Operation::Ready, MAX_FAILURES);
        let mut failures = Failures::new();
        let (runs, hangs) = (ServiceState::Running, ServiceState::Unhealthy);
        for expected in [runs, runs, hangs, runs] {
            failures = probe_all(&node.cx, &failures).await;
            let status = node.api.status().await.expect("a status");
            assert_eq!(status.services[0].state, expected);
            let is_told = status.attention.iter().any(|it| it.text.contains("stopped responding"));
            assert_eq!(is_told, expected == hangs, "{:?}", status.attention);
        }
    }

    #[tokio::test]
    async fn a_service_that_stays_unhealthy_is_restarted() {
        let cluster = TestCluster::start(1).await;
        cluster.deploy(DATABASE).await;
        let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
        let (cx, service, now) = (&node.cx, node.service("db"), node.cx.now());
        let hung = node.instance(&service).await.expect("it runs");
        locked(&cx.health.hung).insert((hung.service, hung.pid));
        let unhealthy = restart_unhealthy(cx, &Unhealthy::new(), now);
        let unhealthy = restart_unhealthy(cx, &unhealthy, now + RESTART_AFTER / 2);
        assert!(cx.is_current(&service));
        restart_unhealthy(cx, &unhealthy, now + RESTART_AFTER);
        let other = async || node.instance(&service).await.filter(|it| it.pid != hung.pid);
        eventually("it is restarted", other).await;
    }

    #[tokio::test]
    async fn a_container_on_a_mesh_without_docker_has_that_as_its_reason() {
        let cluster = TestCluster::start(1).await;
        cluster.deploy("services:\n  web:\n    image: nginx\n").await;
        report_missing_docker(&cluster.nodes[0].cx);
        let status = cluster.nodes[0].api.status().await.expect("a status");
        let [entry] = &status.attention[..] else { panic!("{:?}", status.attention) };
        assert!(entry.text.contains("web") && entry.text.contains("Docker"), "{}", entry.text);
    }

    #[tokio::test]
    async fn a_container_that_does_not_become_ready_is_reported() {
        for volumes in ["[]", "['data:/data']"] {
            let cluster = TestCluster::with_containers(1).await;
            let app =
                format!("image: app, command: [{NEVER_READY}], expose: [1], volumes: {volumes}");
            cluster.up(&format!("services: {{app: {{{app}}}}}\nvolumes: {{data: }}")).await;
            let node = &cluster.nodes[0];
            let is_reported = async |after| {
                report_slow_starts(&node.cx, node.cx.now() + after);
                let attention = node.api.status().await.expect("a status").attention;
                attention.iter().any(|it| it.text.contains("has not become ready"))
            };
            eventually("it runs", async || cluster.instances("app").await.pop()).await;
            assert!(!is_reported(Duration::ZERO).await);
            eventually("it is reported", async || is_reported(SLOW_START).await.then_some(()))
                .await;
        }
    }
}
