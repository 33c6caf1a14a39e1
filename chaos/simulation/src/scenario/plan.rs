//! What a seed contains. Each enables only some operations and faults, so that those meet often (swarm testing).

use std::time::Duration;

use crate::faults::{self, FULL_DISK, Fault, NO_INODES, lasting};
use crate::operations::catalog::{
    self, DISRUPTIVE, EMERGENCY, FROM_REPLICA, Operation, QUIET, RETURN_TO_POINT,
};
use crate::projects::{PAIR, SHOP, STORE, Variant};
use crate::random::{pick, seconds, try_pick, within};

/// One in so many seeds has a long outage.
const OUTAGE_EVERY: u64 = 8;
/// In one of so many seeds with the shop, a last power loss meets a way back.
const WAY_BACK_EVERY: u64 = 5;

pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) projects: &'static [&'static str],
    pub(super) variant: Variant,
    /// Whether it begins with a floating address.
    pub(super) has_address: bool,
    pub(super) operators: usize,
    pub(super) operations: Vec<&'static Operation>,
    /// These first run alone on the healthy cluster.
    pub(super) rehearsed: Vec<&'static Operation>,
    /// If there are any, a node is gone for long, and an operator uses these.
    pub(super) emergency: Vec<&'static Operation>,
    /// How many faults there can be at once.
    pub(super) fault_lanes: usize,
    pub(super) faults: Vec<Fault>,
    pub(super) length: Duration,
    pub(super) ending: Ending,
}

/// The last fault, which meets a healthy cluster.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    PowerLoss,
    /// A power loss in the middle of a rollback, a restore or a move.
    WayBack,
    Shortage(Fault),
    Lasting(Fault),
}

pub(crate) fn parse_name(name: &str) -> Result<String, &'static str> {
    let mut all = crate::operations::names().chain(faults::ALL.map(|fault| fault.name));
    all.any(|known| known == name)
        .then(|| name.to_owned())
        .ok_or("there is no such operation or fault")
}

/// Consecutive seeds go through the whole list.
fn in_turn<T>(list: &[T], seed: u64) -> &T {
    &list[usize::try_from(seed % list.len() as u64).expect("it is an index")]
}

fn choose_names(seed: u64) -> Vec<&'static str> {
    let mut names =
        vec![in_turn(DISRUPTIVE, seed).name, in_turn(QUIET, seed).name, pick(QUIET).name];
    names.extend((0..within(1..5)).map(|_| pick(DISRUPTIVE).name));
    if seed.is_multiple_of(OUTAGE_EVERY) {
        names.extend([in_turn(EMERGENCY, seed / OUTAGE_EVERY).name, pick(EMERGENCY).name]);
    } else {
        names.extend((0..pick([0, 1, 1, 2, 2, 3, 3, 4, 4, 4])).map(|_| pick(faults::ALL).name));
    }
    let chosen: Vec<_> =
        catalog::all().filter(|operation| names.contains(&operation.name)).collect();
    names.extend(chosen.iter().flat_map(|operation| operation.prerequisites));
    names
}

/// One of the seed's own operations whose containers are known in advance, and any with a dry run that needs no backup.
/// If the seed's operations were named, it is all of those instead.
fn choose_rehearsed(enabled: &[&'static Operation], are_named: bool) -> Vec<&'static Operation> {
    let own = enabled.iter().copied().filter(|it| it.has_dry_run() || catalog::is_quiet(it.name));
    if are_named {
        return own.collect();
    }
    let other = pick(catalog::all().filter(|it| it.has_dry_run() && !it.uses_backups()));
    std::iter::once(other).chain(try_pick(own)).collect()
}

impl Plan {
    pub(super) fn choose(seed: u64, only: &[String]) -> Self {
        let names = if only.is_empty() {
            choose_names(seed)
        } else {
            only.iter().map(String::as_str).collect()
        };
        let enabled = catalog::all().filter(|operation| names.contains(&operation.name));
        let (emergency, operations): (Vec<_>, Vec<_>) =
            enabled.partition(|operation| operation.is_for_emergency());
        let faults: Vec<_> =
            faults::ALL.into_iter().filter(|fault| names.contains(&fault.name)).collect();
        let asks_for_way_back = only.iter().any(|name| name == RETURN_TO_POINT);
        let mut plan = Self {
            nodes: if names.contains(&"drain for removal") {
                pick([3, 4, 4])
            } else {
                pick([3, 3, 3, 3, 3, 3, 3, 4])
            },
            projects: match within(0..10) {
                _ if names.contains(&FROM_REPLICA) => &[PAIR],
                _ if names.contains(&"grow") => &[STORE],
                _ if asks_for_way_back => &[SHOP],
                0 => &[SHOP, STORE],
                1..5 => &[SHOP],
                5..7 => &[PAIR],
                _ => &[STORE],
            },
            variant: Variant {
                // Seeds with an outage alternate too.
                is_together: (seed + seed / OUTAGE_EVERY).is_multiple_of(2),
                has_log: seed.is_multiple_of(3) && !names.contains(&"storage change"),
                web_follows: seed % 4 >= 2,
            },
            has_address: seed % 3 == 1 || names.contains(&"address add"),
            operators: if operations.is_empty() { 0 } else { pick([1, 2, 3, 3, 4]) },
            fault_lanes: if faults.is_empty() || !emergency.is_empty() { 0 } else { pick([1, 2]) },
            length: if emergency.is_empty() { seconds(50.0..110.0) } else { seconds(25.0..80.0) },
            ending: match within(0..20) {
                _ if !only.is_empty() => Ending::PowerLoss,
                // A volume that has changed its storage has more than one place to lose.
                10.. if names.contains(&"storage change") => Ending::Lasting(lasting::LOST_VOLUME),
                0 => Ending::Shortage(pick([FULL_DISK, NO_INODES])),
                1..8 => Ending::Lasting(pick(lasting::ALL)),
                _ => Ending::PowerLoss,
            },
            rehearsed: choose_rehearsed(&operations, !only.is_empty()),
            operations,
            emergency,
            faults,
        };
        let may_go_back = asks_for_way_back || (only.is_empty() && seed % WAY_BACK_EVERY == 1);
        if may_go_back && plan.projects.contains(&SHOP) && matches!(plan.ending, Ending::PowerLoss)
        {
            plan.ending = Ending::WayBack;
        }
        // Few seeds have a split log, so half of those lose it.
        let has_log = plan.variant.has_log && plan.projects.contains(&SHOP);
        if has_log && only.is_empty() && seed.is_multiple_of(2) {
            plan.ending = Ending::Lasting(lasting::LOST_LOG);
        }
        plan
    }
}
