//! Finds the causes of failures that no instance shows: a cluster without Docker, and kills for memory.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::context::nodes::candidates;
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(5);

/// Checks until told to stop.
pub(crate) async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let checking = async {
        loop {
            cx.health.oom_kills.sample(cx.now());
            // This comes first, so that membership has had time to find the other nodes.
            tokio::time::sleep(INTERVAL).await;
            report_missing_docker(&cx).await;
        }
    };
    stop.run_until_cancelled(checking).await;
    Ok(())
}

/// No node is assigned such a service, so none would report why it does not run.
async fn report_missing_docker(cx: &Context) {
    if cx.docker.answers() {
        return;
    }
    let is_listening = tokio::net::UnixStream::connect(&cx.docker.socket).await.is_ok();
    let view = cx.map_view();
    let services = view.services().map(|listed| &listed.spec);
    let mut containers = services
        .filter(|it| it.volume_id().is_none() && !it.stopped && it.engine.container().is_some())
        .peekable();
    if containers.peek().is_none() || candidates(cx).iter().any(|it| it.docker && !it.witness) {
        return;
    }
    let why = if is_listening {
        "Docker is running but does not respond in time: the service starts when it does"
    } else {
        "no reachable node has a running Docker daemon: start dockerd on one"
    };
    containers.for_each(|service| cx.events.failed(cx.clock.wall(), &cx.name, service, why));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::TestCluster;
    use crate::api::Operations as _;

    #[tokio::test]
    async fn a_container_on_a_mesh_without_docker_has_that_as_its_reason() {
        let cluster = TestCluster::start(1).await;
        let mut deployment = None;
        let refused = cluster.try_up_as("test", "services: {web: {image: nginx}}", |request| {
            deployment = Some(request.project.deployment.clone());
        });
        refused.await.expect_err("a project needs its images first");
        cluster.nodes[0].api.deploy(deployment.expect("a deployment")).await.expect("deploys");
        report_missing_docker(&cluster.nodes[0].cx).await;
        let status = cluster.nodes[0].api.status().await.expect("a status");
        let [entry] = &status.attention[..] else { panic!("{:?}", status.attention) };
        assert!(entry.text.contains("web") && entry.text.contains("Docker"), "{}", entry.text);
    }
}
