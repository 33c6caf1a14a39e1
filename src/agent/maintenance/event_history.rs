//! Gives every node the events of the whole cluster: adds the map's changes to the event log, passes on what
//! only this node has seen, and saves the log.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_access::owners::Owners;
use flocker_agent::context::Context;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::Request;
use flocker_agent::state::events::About;
use flocker_agent::volume::rewinds;
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_records::annotations::REWIND;
use flocker_tasks::spawn_blocking;
use futures_util::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;

/// Events and changes of the map are collected for this long, and then handled together.
const BATCH_INTERVAL: Duration = Duration::from_millis(500);
/// A crash loses the events of at most so many batches.
const BATCHES_PER_SAVE: u32 = 10;
const SERVICE_REMOVED: &str = "service.removed";
const TOLD_AT_ONCE: usize = 16;
const TELL_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn share(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let sharing = async {
        let mut added = cx.events.changes();
        loop {
            added.next_round(BATCH_INTERVAL, || cx.events.has_shared()).await;
            tell_peers(&cx).await;
        }
    };
    stop.run_until_cancelled(sharing).await;
    Ok(())
}

/// A node that does not answer misses these events.
async fn tell_peers(cx: &Context) {
    let events = cx.events.take_shared();
    if events.is_empty() {
        return;
    }
    let (request, mut peers) = (&Request::Events(events), cx.live_peers());
    peers.retain(|it| !is_old_release(cx, *it));
    let tell = |peer| async move { drop(call_peer(cx, peer, request, TELL_TIMEOUT).await) };
    stream::iter(peers).for_each_concurrent(TOLD_AT_ONCE, tell).await;
}

pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut news = cx.events.changes().and(cx.map.watch());
    let mut before = cx.map_view();
    let mut batches = 0_u32;
    while !stop.is_cancelled() {
        let has_news = || cx.events.is_unsaved() || !Arc::ptr_eq(&before, &cx.map_view());
        stop.run_until_cancelled(news.next_round(BATCH_INTERVAL, has_news)).await;
        let now = cx.map_view();
        if !Arc::ptr_eq(&before, &now) {
            note_changes(&cx, &before, &now);
        }
        before = now;
        batches = batches.wrapping_add(1);
        if (batches.is_multiple_of(BATCHES_PER_SAVE) || stop.is_cancelled())
            && cx.events.is_unsaved()
        {
            let cx = Arc::clone(&cx);
            spawn_blocking(move || cx.events.save()).await?;
        }
    }
    Ok(())
}

fn note_changes(cx: &Context, before: &MapView, now: &MapView) {
    let events = changes(before, now, |it| cx.name_of(it));
    if events.is_empty() {
        return;
    }
    let former = Owners::of(before);
    let present = Owners::of(now);
    for (kind, about, text) in events {
        let owners = if kind == SERVICE_REMOVED { &former } else { &present };
        cx.events.add_among(owners, cx.clock.wall(), kind, about, text);
    }
}

/// The kind, the subject and the text of each event between two states of the map.
fn changes<'a>(
    before: &'a MapView,
    now: &'a MapView,
    name_of: impl Fn(StoreId) -> Name,
) -> Vec<(&'static str, About<'a>, String)> {
    let mut events = Vec::new();
    let mut add = |kind, about: About<'a>, text| events.push((kind, about, text));
    for new in now.services() {
        let (kind, what) = match before.service(&new.id) {
            None => ("service.deployed", "deployed".to_owned()),
            Some(old) if Arc::ptr_eq(old, new) || old.spec == new.spec => continue,
            Some(old) if old.stopped != new.stopped && new.stopped => {
                ("service.stopped", "stopped".to_owned())
            }
            Some(old) if old.stopped != new.stopped => ("service.started", "started".to_owned()),
            Some(old) if old.instances != new.instances => {
                ("service.scaled", format!("scaled from {} to {}", old.instances, new.instances))
            }
            Some(_) => ("service.updated", "updated".to_owned()),
        };
        add(kind, About::Service(new.name.as_str()), format!("service {} was {what}", new.name));
    }
    for old in before.services().filter(|it| now.service(&it.id).is_none()) {
        add(
            SERVICE_REMOVED,
            About::Service(old.name.as_str()),
            format!("service {} was removed", old.name),
        );
    }
    for new in now.placements() {
        let old = before.placement(&new.volume).filter(|it| it.holder != new.holder);
        if let Some((old, volume)) = old.zip(now.volume(&new.volume)) {
            let (name, from, to) = (&volume.name, name_of(old.holder), name_of(new.holder));
            let rewind = REWIND.readable(now, &new.volume).filter(|it| it.epoch == new.epoch);
            let text = if rewind.is_some_and(|it| it.failover.is_some()) {
                format!("the master of volume {name} changed from {from} to {to}")
            } else {
                format!("volume {name} moved from {from} to {to}")
            };
            add("volume.master-changed", About::Volume(name.as_str()), text);
        }
    }
    for (id, rewind) in REWIND.all(now) {
        let is_new = REWIND.readable(before, &id).is_none_or(|old| old.epoch != rewind.epoch);
        // To a node that has just joined, every volume is new.
        if let Some(volume) = before.volume(&id).filter(|_| is_new)
            && let Some(text) = rewinds::describe(now, id, &rewind, &name_of)
        {
            add("volume.failed-over", About::Volume(volume.name.as_str()), text);
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{DATABASE, TestCluster, name};
    use crate::api::{Destination, MoveRequest, Operations as _};

    #[tokio::test]
    async fn what_only_one_node_observes_reaches_the_others_once() {
        let cluster = TestCluster::start(3).await;
        let cx = &cluster.nodes[0].cx;
        for kind in ["pool.low", "lease.late"] {
            cx.events.add(cx.clock.wall(), kind, About::Cluster("subject"), "text".to_owned());
        }
        for node in cluster.nodes.iter().chain(&cluster.nodes) {
            tell_peers(&node.cx).await;
        }
        for (node, own) in cluster.nodes.iter().zip([1, 0, 0]) {
            let kinds = node.event_kinds().await;
            let count = |kind: &str| kinds.iter().filter(|it| *it == kind).count();
            assert_eq!((count("pool.low"), count("lease.late")), (1, own));
        }
    }

    #[tokio::test]
    async fn a_node_sees_the_deployments_and_moves_of_the_others() {
        let cluster = TestCluster::start(3).await;
        let (api, cx) = (&cluster.nodes[0].api, &cluster.nodes[2].cx);
        let mut before = cx.map_view();
        let mut kinds = || {
            let old = std::mem::replace(&mut before, cx.map_view());
            changes(&old, &before, |it| cx.name_of(it)).iter().map(|it| it.0).collect::<Vec<_>>()
        };
        cluster.deploy(DATABASE).await;
        let volume = cluster.nodes[0].volume("data").id;
        let first = cluster.master_of(volume).await.cx.me;
        assert_eq!(kinds(), ["service.deployed"]);
        let other = cluster.nodes.iter().find(|it| it.cx.me != first).expect("another node");
        let to = Destination::Node(other.cx.name.clone());
        let progress = tokio::sync::mpsc::channel(1).0;
        api.move_service(MoveRequest { service: name("db"), to }, progress).await.expect("moves");
        cluster.master_of(volume).await;
        assert_eq!(kinds(), ["volume.master-changed"]);
        cluster.deploy(&DATABASE.replace("[serve]", "[serve, more]")).await;
        assert_eq!(kinds(), ["service.updated"]);
        api.remove_service(name("db")).await.expect("removes");
        cluster.converge().await;
        assert_eq!(kinds(), ["service.removed"]);
    }
}
