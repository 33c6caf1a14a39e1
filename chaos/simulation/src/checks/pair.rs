//! A read replica that takes whatever its primary has, as Redis does, even if that is older.

use std::fs;

use flocker_simulator::now;

use super::{Check, data};
use crate::effects::Effect;
use crate::history::history;
use crate::machine::containers::Container;
use crate::projects::{PAIR, PRIMARY, REPLICA};
use crate::{cluster, faults};

/// The number of the primary's write that this container has.
fn position(container: &Container) -> Option<usize> {
    fs::read_to_string(container.data().join(PRIMARY.name)).ok()?.parse().ok()
}

/// Copies the primary's file to the replica, if they can reach each other.
pub(crate) fn replicate() {
    let containers = cluster::containers();
    // The network drops the packets of a replaced instance.
    let current = |service| {
        containers.iter().find(|own| {
            own.service == service && own.serves() && !own.is_frozen && !own.is_replaced()
        })
    };
    let (Some(primary), Some(replica)) = (current(PRIMARY), current(REPLICA)) else { return };
    let can_write = cluster::machines()[replica.node].state().shortage.is_none();
    let Some(new) = position(primary)
        .filter(|_| can_write && faults::are_connected(primary.node, replica.node))
    else {
        return;
    };
    if let Some(old) = position(replica) {
        verify(replica, old, new);
    }
    fs::write(replica.data().join(PRIMARY.name), new.to_string()).ok();
}

fn verify(replica: &Container, old: usize, new: usize) {
    let mut history = history();
    let discarded = history.writes[old].clone();
    if data::ancestors(&history, new).any(|write| write == old) {
        // Only the first write of each primary can be one that discards another.
        if history.writes[new].started != discarded.started {
            history.hold(Check::ReplicaDataKept);
        }
        return;
    }
    let is_asked_for = [Effect::SetBack, Effect::Delete].into_iter().any(|effect| {
        let mut commands = history.causes_on(effect, PRIMARY, discarded.started);
        commands.any(|action| !action.text.contains("--from-replica"))
    });
    let is_kept = [replica.launch.volume, discarded.volume]
        .into_iter()
        .any(|volume| data::is_stored(&history, volume, PRIMARY, old));
    let may_be_dropped = data::may_be_dropped(&history, &discarded)
        || history.causes_on(Effect::DropBranch, REPLICA, discarded.at).next().is_some();
    let is_gone =
        [discarded.node, replica.node].into_iter().any(|node| history.is_gone(node, now()));
    let text = format!("the replica discards the primary's write of {:.1?}", discarded.at);
    if is_asked_for && is_kept {
        history.note(PAIR, &format!("  {text}, on request"));
        history.hold(Check::ReplicaDataKept);
    } else if is_gone || (is_asked_for && may_be_dropped) {
        history.excuse(Check::ReplicaDataKept);
    } else {
        let loss = history.causes(Effect::LoseStorage, "", discarded.at, now()).next();
        let cause = loss.map(|fault| format!(", after '{}'", fault.text)).unwrap_or_default();
        history.violate(Check::ReplicaDataKept, PAIR, text + &cause);
    }
}
