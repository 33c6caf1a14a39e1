//! Finds the single instances that have files of their own, for this node's report. An instance that has had some
//! counts as having them until it ends, so that deleting a file moves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_gossip::model::ServiceSpec;
use futures_util::future::join_all;

use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::rpc_client::query_peer;
use crate::rpc::{AddedRequest, StatelessReport};
use crate::service::local_data::transfer;
use crate::service::stateless::{handover, receive_report};
use crate::state::stateless::LocalInstance;

/// Time for a node to look, and to report.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Has the nodes look now, so that a plan counts the files that were written a moment ago.
pub async fn refresh(cx: &Context) {
    let mut peers = super::nodes(cx).split_off(1);
    peers.retain(|peer| !peer.runs.is_empty() && !lacks(cx, peer.store, Capability::Keeping));
    let asked = join_all(peers.into_iter().map(|peer| async move {
        let request = AddedRequest::FindOwnFiles;
        let answer: Option<Option<StatelessReport>> =
            query_peer(cx, peer.store, &request, REFRESH_TIMEOUT).await;
        if let Some(report) = answer.flatten() {
            receive_report(cx, peer.store, report);
        }
    }));
    let own = tokio::time::timeout(REFRESH_TIMEOUT, Box::pin(find_all(cx)));
    let (_, _in_time) = tokio::join!(asked, own);
}

/// Answers [`AddedRequest::FindOwnFiles`].
pub async fn report(cx: &Context) -> Option<StatelessReport> {
    find_all(cx).await;
    cx.services.stateless.report(cx.now() - cx.node.started)
}

pub(crate) async fn find_all(cx: &Context) {
    let services: BTreeSet<ServiceId> = {
        let state = locked(&cx.services.stateless.state);
        state.own.values().filter(|own| is_candidate(own)).map(|own| own.service).collect()
    };
    for id in services {
        if let Some(service) = handover::definition(cx, id)
            && let Err(error) = find(cx, &service).await
        {
            tracing::debug!(service = %service.name, %error, "cannot look for an instance's files");
        }
    }
}

/// Returns whether it has found files that were not known.
pub(crate) async fn find(cx: &Context, service: &ServiceSpec) -> io::Result<bool> {
    let stateless = &cx.services.stateless;
    let pids: BTreeMap<ServiceId, u32> = {
        let state = locked(&stateless.state);
        let own = state.own.iter().filter(|(_, own)| own.service == service.id);
        own.filter(|(_, own)| is_candidate(own)).map(|(id, own)| (*id, own.pid)).collect()
    };
    if service.instances != 1 || pids.is_empty() {
        return Ok(false);
    }
    let mut is_news = false;
    for layer in transfer::list(cx, service).await? {
        let Some(id) = layer.instance.filter(|id| pids.contains_key(id)) else { continue };
        if !transfer::survey(&layer).await?.has_data {
            continue;
        }
        let mut state = locked(&stateless.state);
        let own = state.own.get_mut(&id).filter(|own| own.pid == pids[&id] && is_candidate(own));
        if let Some(own) = own {
            own.has_files = true;
            // Nothing is handed over until the controller has decided again.
            state.shares.entry(service.id).and_modify(|share| share.own = 1);
            stateless.wake();
            is_news = true;
        }
    }
    Ok(is_news)
}

/// Once a successor has started, the move is finished, and late files follow it.
const fn is_candidate(own: &LocalInstance) -> bool {
    !own.has_files && !own.ends && own.successor.is_none()
}
