//! Asks the nodes about their shared storage and their Docker before a deployment. It refuses nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::nodes::has_docker;
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::rpc::AddedRequest;
use flocker_base::sync::locked;
use flocker_engine::docker::shared::run_probe;
use flocker_engine::docker::userns;
use flocker_manifest::Deployment;
use flocker_model::shared::Probe;
use flocker_plan::model::Decode as _;
use futures_util::future::join_all;

use crate::context::ReleaseContext;

/// Longer than a probe may take.
const ASK_TIMEOUT: Duration = Duration::from_secs(7);
/// The most probes for one deployment, and the most whose outcomes are remembered.
const MAX_PROBES: usize = 64;
const MAX_REMEMBERED: usize = 1024;

/// Whether this node passes each probe.
pub async fn probe(probes: &[Probe]) -> Vec<bool> {
    let outcomes = join_all(probes.iter().take(MAX_PROBES).map(run_probe)).await;
    outcomes.iter().map(Result::is_ok).collect()
}

/// Records which nodes lack a deployment's shared storage. By themselves they check only that of
/// existing services, which is too late for placing a new volume.
pub async fn survey_storage(cx: &ReleaseContext, deployment: &Deployment) {
    let mut probes = BTreeSet::new();
    for draft in &deployment.services {
        probes.extend(draft.engine.options().shared().probes());
    }
    let probes = Vec::from_iter(probes.into_iter().take(MAX_PROBES));
    if probes.is_empty() {
        return;
    }
    let mut nodes = cx.live_peers();
    nodes.retain(|node| has_docker(cx, *node) && !lacks(cx, *node, Capability::SharedStorage));
    let request = AddedRequest::ProbeStorage(probes.clone());
    let ask = |node| query_peer::<Vec<bool>>(cx, node, &request, ASK_TIMEOUT);
    let asked = join_all(nodes.clone().into_iter().map(ask));
    let (mut answers, own) = tokio::join!(asked, probe(&probes));
    nodes.push(cx.me);
    answers.push(Some(own));
    let mut known = locked(&cx.fetches.lacking_storage);
    if known.len() > MAX_REMEMBERED {
        known.clear();
    }
    for (index, probe) in probes.into_iter().enumerate() {
        let mut lacking = Vec::new();
        for (node, answer) in nodes.iter().zip(&answers) {
            if answer.as_ref().is_some_and(|passed| passed.get(index) == Some(&false)) {
                lacking.push(*node);
            }
        }
        // Storage that no node has is no reason to prefer one.
        if lacking.len() == nodes.len() {
            lacking.clear();
        }
        known.insert(probe, lacking);
    }
}

/// A warning if this node's Docker would remap the users of some services.
pub(super) async fn remapping(cx: &Context, deployment: &Deployment) -> Option<String> {
    let mut names = Vec::new();
    for draft in &deployment.services {
        if let Some(container) = draft.engine.container()
            && container.options.host_config.get("UsernsMode").is_none_or(|mode| mode != "host")
        {
            names.push(draft.name.as_str());
        }
    }
    let may_apply = !names.is_empty() && cx.docker.answered_last();
    (may_apply && userns::is_remapped(&cx.docker.socket).await).then(|| {
        format!(
            "Docker on {} uses userns-remap, and Flocker does not remap the owners of volumes, files \
             and secrets: if a service cannot use them, give it 'userns_mode: host' ({})",
            cx.name,
            names.join(", ")
        )
    })
}
