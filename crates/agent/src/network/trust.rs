//! The ranges in which nodes exchange traffic unencrypted, and what status says of each pair's path.

use flocker_api::{ApiError, ErrorCode, NodePath, TrustRequest};
use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::NodeFacts;
use flocker_network::trusted::PORT;
use flocker_proxy::TrustedNet;
use flocker_records::annotations::NETWORK_TRUST;
use flocker_records::nodes::is_removed;

use crate::context::capabilities::Capability;
use crate::context::{Context, error};
use crate::state::events::About;
use crate::state::network::VxlanReport;

const MAX_RANGES: usize = 64;
/// The most pairs in one answer.
const MAX_PATHS: usize = 5000;
/// The ranges that the internet does not route, with that of carrier-grade NAT, which Tailscale uses.
const PRIVATE: [&str; 6] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "127.0.0.0/8", "fc00::/7"];

pub fn ranges(view: &MapView) -> Vec<TrustedNet> {
    NETWORK_TRUST.all(view).filter_map(|(range, ())| range.parse().ok()).collect()
}

/// The range that a request stores or removes. Pure.
fn decide(present: &[TrustedNet], request: &TrustRequest) -> Result<TrustedNet, ApiError> {
    let refusal = |text: String| ApiError::new(ErrorCode::Usage, text);
    let range = request.range.trim().parse::<TrustedNet>();
    let range = range.map_err(|error| refusal(error.to_string()))?.normalized();
    let is_private = PRIVATE.iter().flat_map(|text| text.parse()).any(|all| range.is_within(&all));
    let wider = present.iter().find(|other| **other != range && range.is_within(other));
    match (request.remove, present.contains(&range), wider) {
        (true, _, Some(wider)) => Err(refusal(format!("{range} would stay trusted as a part of {wider}"))
            .hint(format!("remove that first: flocker network untrust {wider}"))),
        (true, false, None) => Err(ApiError::new(ErrorCode::NotFound, format!("{range} is not trusted"))
            .hint("'flocker network ls' lists the trusted ranges")),
        (false, false, _) if !is_private && !request.force => Err(refusal(format!(
            "{range} has public addresses: traffic between nodes would cross it unencrypted, and any \
             machine in it could forge that traffic"
        ))
        .hint("add --force if you control all of that network")),
        (false, false, _) if present.len() >= MAX_RANGES => {
            Err(refusal(format!("at most {MAX_RANGES} ranges can be trusted")))
        }
        _ => Ok(range),
    }
}

pub fn change(cx: &Context, request: &TrustRequest) -> Result<(), ApiError> {
    let range = decide(&ranges(&cx.map_view()), request)?.to_string();
    let (annotation, kind, state) = if request.remove {
        (NETWORK_TRUST.remove(&range), "network.untrusted", "no longer")
    } else {
        (NETWORK_TRUST.set(&range, &()), "network.trusted", "now")
    };
    cx.map.edit_annotated(&[], &[annotation]).map_err(|it| error::of_map(&it))?;
    cx.events.add(
        cx.clock.wall(),
        kind,
        About::Cluster(&range),
        format!("the network {range} is {state} trusted"),
    );
    Ok(())
}

/// Why two nodes may not use VXLAN. Pure.
pub(super) fn obstacle(ranges: &[TrustedNet], pair: [&NodeFacts; 2]) -> Option<String> {
    for node in pair {
        let address = node.data.ip();
        if !ranges.iter().any(|range| range.contains(address)) {
            return Some(format!("the address of {}, {address}, is not trusted", node.name));
        }
        if !Capability::Vxlan.is_in(&node.version) {
            return Some(format!("{} runs an older release", node.name));
        }
    }
    let [first, second] = pair;
    if first.region != second.region {
        return Some("they are in different regions".to_owned());
    }
    let is_one_range =
        ranges.iter().any(|range| pair.iter().all(|node| range.contains(node.data.ip())));
    (!is_one_range).then(|| "their addresses are in different trusted ranges".to_owned())
}

/// The path of each pair of live nodes that may run services. Empty if no range is trusted.
pub fn paths(cx: &Context) -> Vec<NodePath> {
    let view = cx.map_view();
    let (ranges, members) = (ranges(&view), cx.members.borrow().clone());
    let mut nodes = Vec::from_iter(members.nodes.iter().filter(|(node, member)| {
        let is_witness = view.node(node).is_some_and(|node| node.spec.witness);
        let is_member = !is_witness && !is_removed(&view, **node);
        !ranges.is_empty() && member.liveness == Liveness::Live && is_member
    }));
    nodes.sort_by_key(|(_, member)| &member.facts.name);
    let report_of = |node: StoreId| -> Option<VxlanReport> {
        if node == cx.me {
            return cx.network.report.borrow().vxlan.clone();
        }
        cx.network.peers.borrow().get(&node)?.1.vxlan.clone()
    };
    let nodes = Vec::from_iter(
        nodes
            .into_iter()
            .map(|(node, it)| (*node, &it.facts, report_of(*node).unwrap_or_default())),
    );
    let pairs =
        (0..nodes.len()).flat_map(|first| (first + 1..nodes.len()).map(move |n| [first, n]));
    let describe = |pair: [usize; 2]| {
        let [first, second] = pair.map(|index| &nodes[index]);
        let is_used = first.2.used.contains(&second.0) || second.2.used.contains(&first.0);
        let failure = || {
            [first, second].into_iter().find_map(|(_, facts, report)| {
                Some(format!("{} cannot use VXLAN: {}", facts.name, report.failure.as_ref()?))
            })
        };
        let reason = (!is_used).then(|| {
            obstacle(&ranges, [first.1, second.1]).or_else(failure).unwrap_or_else(|| {
                format!("full-size packets do not pass UDP port {PORT} in both directions")
            })
        });
        NodePath::new([first.1.name.clone(), second.1.name.clone()], reason)
    };
    pairs.take(MAX_PATHS).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_range_needs_force_and_a_removal_must_take_effect() {
        let present = ["10.0.0.0/16", "10.0.1.0/24"].map(|range| range.parse().unwrap());
        for (range, force, remove, expected) in [
            (" 192.168.1.7/24", false, false, Ok("192.168.1.0/24")),
            ("fd7a:115c:a1e0::/48", false, false, Ok("fd7a:115c:a1e0::/48")),
            ("10.0.0.0/7", false, false, Err("public addresses")),
            ("0.0.0.0/0", false, false, Err("public addresses")),
            ("203.0.113.0/24", true, false, Ok("203.0.113.0/24")),
            ("10.0.0.1", false, false, Err("is not a network")),
            ("10.0.0.0/16", false, true, Ok("10.0.0.0/16")),
            ("10.0.1.0/24", false, true, Err("would stay trusted as a part of 10.0.0.0/16")),
            ("10.9.0.0/16", false, true, Err("is not trusted")),
        ] {
            let mut request = TrustRequest::default();
            (request.range, request.force, request.remove) = (range.to_owned(), force, remove);
            match (decide(&present, &request), expected) {
                (Ok(stored), Ok(expected)) => assert_eq!(stored.to_string(), expected),
                (Err(error), Err(part)) => assert!(error.message.contains(part), "{error:?}"),
                (outcome, _) => panic!("{range}: {outcome:?}"),
            }
        }
    }
}
