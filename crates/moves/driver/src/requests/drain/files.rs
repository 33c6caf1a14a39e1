//! Finds the containers whose files outside volumes a drain cannot take along.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::nodes::has_docker;
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::rpc::AddedRequest;
use flocker_agent::service::local_data::immovable;
use flocker_api::ApiError;
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_records::local_data;
use futures_util::future::join_all;

use super::{IMAGE, Preview, REPLICA, VOTE};

const MEASURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes an obstacle of each service with too many files. Returns warnings about nodes of an older release, which
/// must be drained in order to be upgraded.
pub(super) async fn examine(
    cx: &Context,
    nodes: &BTreeSet<StoreId>,
    preview: &mut Preview,
) -> Vec<String> {
    let live = nodes.iter().copied().filter(|node| cx.is_live(*node) && has_docker(cx, *node));
    let (old, current): (Vec<_>, Vec<_>) =
        live.partition(|node| lacks(cx, *node, Capability::Keeping));
    let asked: Vec<_> = current.into_iter().map(|node| immovable_on(cx, node)).collect();
    for (service, error) in join_all(asked).await.into_iter().flatten() {
        keep_in_place(&cx.map_view(), &service, preview);
        preview.report.obstacles.push(error.message);
        if !error.hint.is_empty() {
            preview.remedy = Some(format!("{}, or move the rest with --partial", error.hint));
        }
    }
    let mut warnings = Vec::new();
    for node in old {
        warnings.extend(discarded_by(cx, node).await);
    }
    warnings
}

/// A node that does not answer still refuses each such move by itself.
async fn immovable_on(cx: &Context, node: StoreId) -> Vec<(Name, ApiError)> {
    if node == cx.me {
        return Box::pin(immovable(cx)).await;
    }
    query_peer(cx, node, &AddedRequest::ImmovableServices, MEASURE_TIMEOUT)
        .await
        .unwrap_or_default()
}

fn keep_in_place(view: &MapView, service: &Name, preview: &mut Preview) {
    let volume = view.service_named(service).and_then(|listed| listed.spec.volume_id());
    let group = volume.into_iter().flat_map(|volume| view.services_with(volume));
    let names: BTreeSet<Name> = group.map(|member| member.spec.name.clone()).collect();
    preview.report.moves.retain(|planned| !names.contains(&planned.name));
    preview.stuck.extend(names.into_iter().chain([service.clone()]).map(|name| (name, "")));
    if let Some(volume) = volume.and_then(|volume| view.volume(&volume)) {
        preview.stuck.extend([REPLICA, VOTE, IMAGE].map(|kind| (volume.spec.name.clone(), kind)));
    }
}

async fn discarded_by(cx: &Context, node: StoreId) -> Vec<String> {
    let request = AddedRequest::MeasureLocalData;
    if !lacks(cx, node, Capability::Images)
        && let Some(found) =
            query_peer::<BTreeMap<String, String>>(cx, node, &request, MEASURE_TIMEOUT).await
    {
        cx.until_map(|view| local_data::updates(view, &found).is_empty()).await;
    }
    let view = cx.map_view();
    let lost = local_data::listed(&view)
        .filter(|(service, on, _)| *on == node && !service.options().global);
    lost.map(|(.., data)| format!("{data}, as does a move from that node's older release"))
        .collect()
}
