//! Asks nodes what they have in host paths, and words the command that brings a pinned service to one of them.

use std::time::Duration;

use flocker_base::StoreId;
use flocker_gossip::model::{VolumeSpec, VoterConfig};
use flocker_placement::host_paths::{Content, Survey};
use futures_util::future::join_all;

use super::Context;
use super::capabilities::{Capability, lacks};
use super::nodes::has_docker;
use super::rpc_client::query_peer;
use crate::node::host_paths;
use crate::rpc::AddedRequest;

pub mod read_only;

/// Longer than a node may take to read its paths.
pub const ASK_TIMEOUT: Duration = host_paths::TIMEOUT.saturating_add(Duration::from_secs(1));

/// The live nodes with Docker, this one first.
pub fn candidates(cx: &Context) -> Vec<StoreId> {
    [cx.me].into_iter().chain(cx.live_peers()).filter(|node| has_docker(cx, *node)).collect()
}

/// What these nodes have at the paths. Those of release 0.4 and older give no answer. Cancel safe.
pub async fn survey(cx: &Context, paths: &[String], nodes: &[StoreId], within: Duration) -> Survey {
    let mut survey = Survey::default();
    if paths.is_empty() {
        return survey;
    }
    let mut questions = Vec::new();
    for node in nodes {
        questions.push(ask(cx, *node, paths, within));
    }
    for (node, answer) in nodes.iter().zip(join_all(questions).await) {
        for (path, content) in paths.iter().zip(answer.unwrap_or_default()) {
            survey.0.entry(path.clone()).or_default().insert(*node, content);
        }
    }
    survey
}

async fn ask(
    cx: &Context,
    node: StoreId,
    paths: &[String],
    within: Duration,
) -> Option<Vec<Content>> {
    if node == cx.me {
        tokio::time::timeout(within, cx.node.host_paths.inspect(paths)).await.ok()?
    } else if lacks(cx, node, Capability::HostPaths) {
        None
    } else {
        query_peer(cx, node, &AddedRequest::InspectHostPaths(paths.to_vec()), within).await?
    }
}

/// The command that makes `node` the master of a volume whose master is lost, and whether it uses force.
pub fn promotion(cx: &Context, volume: &VolumeSpec, node: StoreId) -> (String, bool) {
    let (master, voters) = match cx.placement(volume.id) {
        Some(placement) => (placement.holder, placement.voters),
        None => (volume.birth.master, VoterConfig::birth(volume.birth.voters.clone())),
    };
    let live = voters.members().into_iter().filter(|voter| cx.is_live(*voter));
    let command = format!("flocker volume promote {} --node {}", volume.name, cx.name_of(node));
    if voters.is_quorum(&live.collect()) {
        (command, false)
    } else {
        (format!("{command} --force --gone {}", cx.name_of(master)), true)
    }
}
