//! A read replica that takes whatever its primary has, as Redis does, even if that is older.

use std::fs;
use std::time::Duration;

use flocker_simulator::now;

use super::{Check, data};
use crate::history::{Effect, history};
use crate::machine::containers::Container;
use crate::operations::catalog::FROM_REPLICA;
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
    let can_write = !cluster::machines()[replica.node].state().is_disk_full;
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
    if data::ancestors(&history, new).any(|write| write == old)
        || history.has_cause(Effect::Override, PAIR, Duration::ZERO)
    {
        return;
    }
    let at = history.writes[old].at;
    let is_asked_for =
        history.causes(Effect::SetBack, PAIR, at, now()).any(|action| action.name != FROM_REPLICA);
    let is_kept = [replica.launch.volume, history.writes[old].volume].into_iter().any(|volume| {
        data::stored_writes(volume, PRIMARY)
            .any(|stored| data::ancestors(&history, stored).any(|write| write == old))
    });
    let may_be_dropped =
        history.causes(Effect::SetBack, PAIR, at, now()).any(|action| action.name == "branch drop");
    let text = format!("the replica discards the primary's write of {at:.1?}");
    if is_asked_for && (is_kept || may_be_dropped) {
        history.note(PAIR, &format!("  {text}, on request"));
    } else {
        history.violate(Check::ReplicaDataKept, PAIR, text);
    }
}
