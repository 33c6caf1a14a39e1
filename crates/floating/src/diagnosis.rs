//! What status says of the floating addresses.

use flocker_agent::context::Context;
use flocker_api::AddressStatus;
use flocker_base::StoreId;
use flocker_documents::finding::{Finding, Kind};

use crate::all;
use crate::records::{Fitness, Floating};

/// The most nodes whose reasons a problem lists.
const MAX_LISTED: usize = 5;

pub fn list(cx: &Context) -> Vec<AddressStatus> {
    let row = |floating: Floating| {
        let mut row = AddressStatus::default();
        row.address = floating.address.to_string();
        row.node = floating.server().map(|node| cx.name_of(node));
        row.standby.extend(standby(cx, &floating).into_iter().map(|node| cx.name_of(node)));
        row.standby.sort();
        row.problem = finding(cx, &floating).map(|found| found.text);
        row
    };
    all(cx).into_iter().map(row).collect()
}

pub fn findings(cx: &Context) -> Vec<Finding> {
    all(cx).iter().filter_map(|floating| finding(cx, floating)).collect()
}

/// Whether an election can succeed without the holder.
fn has_quorum(cx: &Context, floating: &Floating) -> bool {
    let (config, holder) = (floating.config(), floating.holder());
    let live = config.members().into_iter().filter(|node| cx.is_live(*node));
    config.is_quorum(&live.filter(|node| Some(*node) != holder).collect())
}

/// The nodes that would take over from the holder.
fn standby(cx: &Context, floating: &Floating) -> Vec<StoreId> {
    let holder = floating.holder().filter(|_| has_quorum(cx, floating));
    let able = floating.fitter_than(Fitness::Stopping).into_iter();
    able.filter(|node| holder.is_some_and(|holder| holder != *node)).collect()
}

pub(crate) fn finding(cx: &Context, floating: &Floating) -> Option<Finding> {
    let (address, holder) = (floating.address.to_string(), floating.holder());
    let text = |predicate: &str| format!("floating address {address} {predicate}");
    let down = || Kind::AddressDown.of_item(&address);
    let found = match holder.map(|node| (cx.name_of(node), &floating.reports[&node])) {
        None => Finding::critical(down(), text("is on no reachable node")),
        Some((node, report)) => match &report.error {
            Some(error) => {
                let new = if report.serves { Finding::warning } else { Finding::critical };
                let text = text(&format!("has a command that fails on {node}"));
                return Some(new(Kind::AddressCommand.of_item(&address), text).reason(error));
            }
            None if !report.serves => {
                let text = text(&format!("is being reassigned to {node}"));
                return Some(Finding::warning(down(), text));
            }
            None if !standby(cx, floating).is_empty() => return None,
            None => {
                let lost = floating.nodes.difference(&floating.live);
                Finding::warning(Kind::AddressAtRisk.of_item(&address), text("cannot fail over"))
                    .caused_by(lost.map(|node| Kind::NodeDown.of_node(&cx.name_of(*node))))
            }
        },
    };
    Some(found.reason(&obstacle(cx, floating)))
}

/// Why no further node takes the address.
fn obstacle(cx: &Context, floating: &Floating) -> String {
    let (holder, mut nodes) = (floating.holder(), floating.awaited());
    if nodes.is_empty() {
        if !has_quorum(cx, floating) {
            return "an election needs two of three voting nodes".to_owned();
        }
        if holder.is_none() && !floating.fitter_than(Fitness::Stopping).is_empty() {
            return "an election is in progress".to_owned();
        }
        nodes.extend(floating.nodes.iter().filter(|node| Some(**node) != holder));
    }
    if nodes.is_empty() {
        return format!("region {} has no further node", floating.spec.region);
    }
    let reason = |node: &StoreId| {
        let report = floating.reports.get(node).filter(|_| floating.live.contains(node));
        let why = report.map_or("it has not answered", |report| report.reason.as_str());
        format!("{}: {why}", cx.name_of(*node))
    };
    Vec::from_iter(nodes.iter().take(MAX_LISTED).map(reason)).join("; ")
}
