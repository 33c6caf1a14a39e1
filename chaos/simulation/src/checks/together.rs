//! The shop's single instances share a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker::api::{Status, VolumeStatus};
use flocker_replicate::Backend as _;

use super::Check;
use crate::cluster::{self, within};
use crate::history::history;
use crate::machine::Machine;
use crate::operations::Command;
use crate::projects::SHOP;

/// A node on which an instance has kept failing is left out for a while.
const FOLLOW_LIMIT: Duration = Duration::from_secs(90);

/// The interval of snapshots, and a margin.
const CURRENT_MILLIS: u64 = 6000;

/// The nodes on which the shop serves.
pub(super) fn nodes() -> BTreeSet<usize> {
    let all = cluster::containers().into_iter();
    all.filter(|own| own.service.project == SHOP && own.serves()).map(|own| own.node).collect()
}

pub(crate) fn verify_first_placement(is_together: bool) {
    let nodes = nodes();
    let text = format!("the shop starts on {} node(s)", nodes.len());
    let outcome = if is_together == (nodes.len() == 1) { Ok(()) } else { Err(text) };
    history().judge(Check::ProjectTogether, SHOP, outcome);
}

/// The shop comes to serve on no more than so many nodes.
pub(super) async fn verify(most: usize) {
    let is_together = async || {
        let count = nodes().len();
        if count <= most {
            Ok(())
        } else {
            Err(format!("the shop is on {count} nodes, not {most}"))
        }
    };
    let outcome = within(FOLLOW_LIMIT, is_together).await;
    history().judge(Check::ProjectTogether, SHOP, outcome);
}

/// Whether the other nodes have the same newest snapshot of each of the shop's volumes. If not, the one that is
/// ahead must take that volume over, wherever the others go.
pub(super) fn replicas_agree(lost: &Machine) -> bool {
    let mut volumes = BTreeMap::new();
    for write in history().writes.iter().filter(|write| write.service.project == SHOP) {
        volumes.insert(write.service, write.volume);
    }
    volumes.into_values().all(|volume| {
        let others = cluster::machines().into_iter().filter(|other| other.index != lost.index);
        let newest = others.filter_map(|machine| {
            let lists = machine.storage.iter().filter_map(|backend| backend.list(volume).ok());
            lists.flatten().map(|snapshot| snapshot.head).max()
        });
        BTreeSet::from_iter(newest).len() <= 1
    })
}

/// Verifies that a web server without files has followed the volumes by itself, and that the other stateless services
/// join them at a restart. Returns whether the volumes have the same master and replicas.
pub(crate) async fn can_fail_over_whole(status: &Status) -> bool {
    if status.services.iter().any(|service| service.wanted.is_some_and(|count| count > 1)) {
        return false;
    }
    let containers = cluster::containers();
    let is_used = |volume: &&VolumeStatus| {
        containers.iter().any(|own| own.service.project == SHOP && own.launch.volume == volume.id)
    };
    let volumes: Vec<_> = status.volumes.iter().filter(is_used).collect();
    let masters: BTreeSet<_> = volumes.iter().map(|volume| &volume.master).collect();
    let shop = || containers.iter().filter(|own| own.service.project == SHOP && own.serves());
    let homes = shop().filter(|own| own.launch.one_of.is_none());
    let homes: BTreeSet<_> = homes.map(|own| own.node).collect();
    let may_stay = shop().filter(|own| !own.service.follows());
    let apart: Vec<_> = may_stay.filter(|own| !homes.contains(&own.node)).collect();
    for own in apart {
        let line = format!("service restart {}", own.service.name);
        drop(Command::new(cluster::machines()[own.node], SHOP, &line).run().await);
    }
    verify(masters.len()).await;
    let replicas: BTreeSet<BTreeSet<_>> = volumes
        .iter()
        .map(|volume| volume.replicas.iter().map(|replica| &replica.node).collect())
        .collect();
    // A replica that has just returned from an outage may be too far behind for one of the volumes.
    let mut all = volumes.iter().flat_map(|volume| &volume.replicas);
    let are_current = all.all(|replica| replica.lag_ms.is_some_and(|lag| lag <= CURRENT_MILLIS));
    are_current
        && nodes().len() == 1
        && replicas.len() == 1
        && volumes.iter().all(|volume| volume.can_fail_over)
}
