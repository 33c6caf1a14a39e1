//! Stateless services: instances without volumes, spread across nodes. There is no master: each
//! node computes its own share from the map and its peers' reports.
//!
//! ```text
//!   map, peers' reports ─▶   layout  ─▶ reconcile ─▶ executor: start, watch, drain, stop
//!            ▲                                          │
//!            └──────── this node's report ◀─────────────┘ ─▶ every node's routes
//! ```
//!
//! No instance is stopped before its replacement is ready, except a [`singleton`] and one whose files
//! the replacement needs: see [`handover`].

use flocker_base::sync::locked;
use flocker_base::{ServiceId, StoreId};

pub(crate) mod controller;
pub mod executor;
pub mod handover;
pub mod layout;
mod reconcile;
pub mod singleton;

use crate::context::Context;
use crate::rpc::StatelessReport;

/// Takes in what a peer says, and sends requests accordingly from now on.
pub fn receive_report(cx: &Context, from: StoreId, report: StatelessReport) {
    if cx.services.stateless.take_in(from, report, cx.now()) {
        cx.refresh_routes();
        cx.services.stateless.wake();
    }
}

/// How often a service runs in the whole mesh, as far as is known here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Instances that were started as is wanted now and answer.
    pub serving: u16,
    /// All others.
    pub others: u16,
}

/// The nodes that run some of a service, this one first, then always in the same order.
pub fn nodes_of(cx: &Context, service: ServiceId) -> Vec<StoreId> {
    let state = locked(&cx.services.stateless.state);
    let here = state.own.values().any(|own| own.service == service && own.place.is_some());
    let runs = |report: &StatelessReport| report.runs.iter().any(|runs| runs.service == service);
    let there = state.peer_reports.iter().filter(|(_, report)| runs(report)).map(|(node, _)| *node);
    let there = there.filter(|node| cx.is_live(*node));
    here.then_some(cx.me).into_iter().chain(there).collect()
}

/// The live nodes that failed to run a service lately, as they say, so that others are to.
pub fn unable(cx: &Context, service: ServiceId) -> Vec<StoreId> {
    let state = locked(&cx.services.stateless.state);
    let here = state.unable.contains(&service).then_some(cx.me);
    let there = state.peer_reports.iter().filter(|(_, report)| report.unable.contains(&service));
    let there = there.map(|(node, _)| *node).filter(|node| cx.is_live(*node));
    here.into_iter().chain(there).collect()
}

/// A live node with an unready instance of this definition.
pub fn starting_node(cx: &Context, service: ServiceId, definition: u64) -> Option<StoreId> {
    let state = locked(&cx.services.stateless.state);
    let is_new = |of: ServiceId, its_definition: u64| of == service && its_definition == definition;
    let is_here =
        state.own.values().any(|own| is_new(own.service, own.definition) && !own.is_ready());
    let mut there = state.peer_reports.iter().filter(|(_, report)| {
        report
            .runs
            .iter()
            .any(|runs| is_new(runs.service, runs.definition) && runs.ready < runs.all)
    });
    let there = there.find(|(node, _)| cx.is_live(**node)).map(|(node, _)| *node);
    is_here.then_some(cx.me).or(there)
}

/// Whether a live node has a healthy instance of any definition.
pub(crate) fn has_healthy_instance(cx: &Context, service: ServiceId) -> bool {
    let state = locked(&cx.services.stateless.state);
    let live = state.peer_reports.iter().filter(|(node, _)| cx.is_live(**node));
    state.own.values().any(|own| own.service == service && own.is_ready())
        || live
            .flat_map(|(_, report)| &report.runs)
            .any(|runs| runs.service == service && runs.ready > 0)
}

/// Counts a service's instances on the nodes that live.
pub fn count(cx: &Context, service: ServiceId, definition: u64) -> Count {
    let state = locked(&cx.services.stateless.state);
    let mut count = Count::default();
    let mut add = |is_current: bool, ready: u16, all: u16| {
        let serving = if is_current { ready } else { 0 };
        count.serving = count.serving.saturating_add(serving);
        count.others = count.others.saturating_add(all.saturating_sub(serving));
    };
    for own in state.own.values().filter(|own| own.service == service) {
        add(own.definition == definition, u16::from(own.is_ready() && !own.ends), 1);
    }
    for (_, report) in state.peer_reports.iter().filter(|(node, _)| cx.is_live(**node)) {
        for runs in report.runs.iter().filter(|runs| runs.service == service) {
            add(runs.definition == definition, runs.ready, runs.all);
        }
    }
    count
}
