//! Exchanges reports of running instances with peers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_records::instance::limits::STATELESS;

use super::{Controller, REPORT_TIMEOUT};
use crate::context::rpc_client::call_peer;
use crate::rpc::{Reply, Request, StatelessReport};
use crate::service::stateless;

/// Time for a peer to answer.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

/// Peers that are told at the same time.
const MAX_TOLD: usize = 64;

impl Controller {
    /// Tells peers what is new here, and asks those that have not said what they run.
    pub(super) fn tell(&mut self, view: &MapView) {
        let (cx, now) = (Arc::clone(&self.cx), self.cx.now());
        let up = now.saturating_since(cx.node.started);
        let Some(report) = cx.services.stateless.report(up) else { return };
        let live = cx.live_peers();
        let begins = up < REPORT_TIMEOUT;
        self.silent.retain(|peer, _| begins || live.contains(peer));
        let mut peers: BTreeSet<StoreId> = live.into_iter().collect();
        if begins {
            // Whoever was there before this start must not send requests to the process that is gone.
            let nodes = view.nodes().filter(|node| !node.spec.removed && node.spec.store != cx.me);
            peers.extend(nodes.map(|node| node.spec.store));
        }
        for peer in peers {
            let number = report.number.1;
            let heard = cx.services.stateless.told.borrow().get(&peer) >= Some(&number);
            let rests = self.silent.get(&peer).is_some_and(|retry| now < retry.at);
            if (heard && cx.services.stateless.has_spoken(peer, cx.incarnation_of(peer)))
                || rests
                || self.asked.contains(&peer)
                || self.telling.len() >= MAX_TOLD
            {
                continue;
            }
            self.asked.insert(peer);
            let (cx, request) = (Arc::clone(&cx), Request::Instances(Box::new(report.clone())));
            self.telling.spawn(async move {
                let answer = call_peer(&cx, peer, &request, ANSWER_DEADLINE).await;
                let report = match answer {
                    Ok(Reply::Instances(report)) => Some(*report),
                    _ => None,
                };
                (peer, number, report)
            });
        }
    }

    pub(super) fn told(&mut self, (peer, number, answer): (StoreId, u64, Option<StatelessReport>)) {
        self.asked.remove(&peer);
        let cx = Arc::clone(&self.cx);
        let Some(report) = answer else {
            self.silent.entry(peer).or_default().fail(cx.now(), STATELESS.backoff);
            return;
        };
        self.silent.remove(&peer);
        cx.services.stateless.told.send_modify(|told| {
            told.insert(peer, number);
        });
        stateless::receive_report(&cx, peer, report);
        if !cx.services.stateless.has_spoken(peer, cx.incarnation_of(peer)) {
            // Membership has not seen its new start yet.
            self.silent.entry(peer).or_default().fail(cx.now(), STATELESS.backoff);
        }
    }
}
