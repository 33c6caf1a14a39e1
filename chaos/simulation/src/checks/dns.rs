//! A name's records are never empty, are not written by a node that is cut off, and come to list the cluster.

use std::sync::Mutex;
use std::time::Duration;

use flocker::api::{Availability, Liveness};
use flocker_base::sync::locked;
use flocker_simulator::now;

use super::{Check, settled};
use crate::cluster::{self, query, within};
use crate::effects::Effect;
use crate::faults::are_connected;
use crate::history::history;
use crate::machine::Machine;

/// Longer than a flapping node is kept out.
const RETURN_LIMIT: Duration = Duration::from_secs(400);
/// An answer may be under way when a link breaks.
const IN_FLIGHT: Duration = Duration::from_secs(2);

static RECORDS: Mutex<String> = Mutex::new(String::new());
/// When each machine last reached another.
static CONNECTED: Mutex<Vec<Duration>> = Mutex::new(Vec::new());

pub(crate) fn tick() {
    if locked(&RECORDS).is_empty() {
        return;
    }
    let (count, mut all) = (cluster::machines().len(), locked(&CONNECTED));
    all.resize(count, now());
    for (node, last) in all.iter_mut().enumerate() {
        if (0..count).any(|other| other != node && are_connected(node, other)) {
            *last = now();
        }
    }
}

pub(crate) fn on_update(node: usize, addresses: &str) {
    let text = format!("n{} points the name to [{addresses}]", node + 1);
    history().note("", &text);
    // A partition may have ended since the last tick.
    tick();
    let is_cut_off = locked(&CONNECTED).get(node).is_some_and(|last| *last + IN_FLIGHT < now());
    let has_removed_others = node == cluster::first().index
        && history().actions.iter().any(|action| {
            action.effects.has(Effect::DeclareGone) || action.effects.has(Effect::RemoveNode)
        });
    if is_cut_off && has_removed_others && !addresses.is_empty() {
        history().excuse(Check::DnsFollowsHealth);
    } else {
        let outcome = if addresses.is_empty() || is_cut_off { Err(text) } else { Ok(()) };
        history().judge(Check::DnsFollowsHealth, "", outcome);
    }
    addresses.clone_into(&mut locked(&RECORDS));
}

/// The records come to be the live nodes that are not drained.
pub(crate) async fn verify() {
    let first = cluster::first();
    let is_unused = locked(&RECORDS).is_empty();
    if is_unused || query(first, "dns ls").await["names"][0].is_null() {
        return;
    }
    let are_current = async || {
        let mut nodes = settled::status(first).await?.nodes;
        nodes.retain(|node| {
            let is_drained =
                matches!(node.availability, Availability::Drained | Availability::Retired);
            node.liveness == Liveness::Live && !is_drained
        });
        let is_live =
            |machine: &&Machine| nodes.iter().any(|node| node.name.as_str() == machine.name);
        let live = cluster::machines().into_iter().filter(is_live);
        let wanted = Vec::from_iter(live.map(|machine| machine.address().to_string())).join(" ");
        let found = locked(&RECORDS).clone();
        if found == wanted { Ok(()) } else { Err(format!("the records are {found}, not {wanted}")) }
    };
    let outcome = within(RETURN_LIMIT, are_current).await;
    history().judge(Check::DnsFollowsHealth, "", outcome);
}
