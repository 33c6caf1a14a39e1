//! Chooses the replica to take off a node whose disk is nearly full, and where to put it. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flocker_base::StoreId;

use crate::eligibility::{Role, eligible, score};
use crate::moves::{Cluster, Unit};

/// A disk is under pressure above this share, in per cent.
const MARK: u64 = 85;
/// The share that a target may use afterwards.
const LIMIT: u64 = 70;

/// The disk that a node's volumes are on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    pub bytes: u64,
    pub percent: u64,
}

impl Disk {
    pub const fn is_under_pressure(self) -> bool {
        self.percent > MARK
    }

    pub fn share(self, bytes: u64) -> u64 {
        bytes.saturating_mul(100) / self.bytes.max(1)
    }
}

/// A replica's new place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    pub unit: usize,
    pub to: StoreId,
    pub bytes: u64,
    /// The share of the target's disk that is in use afterwards.
    pub percent: u64,
}

/// The replicas on `from` with the nodes of its region that have room for them, the largest first. `bytes` is the size of each unit that
/// may move. One of less than a hundredth of the disk is not worth copying.
pub fn choose(
    cluster: &Cluster,
    disks: &BTreeMap<StoreId, Disk>,
    from: StoreId,
    bytes: impl Fn(&Unit) -> Option<u64>,
) -> Vec<Choice> {
    let Some((source, full)) = cluster.host(from).map(|it| &it.candidate).zip(disks.get(&from))
    else {
        return Vec::new();
    };
    let mut options = Vec::new();
    let units = cluster.units.iter().enumerate();
    for (index, unit) in units.filter(|(_, it)| it.master != from && it.replicas.contains(&from)) {
        let Some(bytes) = bytes(unit).filter(|it| full.share(*it) > 0) else { continue };
        let others = unit.replicas.iter().filter(|it| **it != from);
        let others: Vec<_> = others.filter_map(|it| Some(&cluster.host(*it)?.candidate)).collect();
        let (needs, crowd) = (cluster.needs(unit), |it| crate::allocate::in_zone(it, &others));
        for (host, disk) in
            cluster.hosts.iter().filter_map(|it| Some((it, disks.get(&it.store())?)))
        {
            // Twice the data leaves room for its snapshots.
            let percent = disk.percent.saturating_add(disk.share(bytes.saturating_mul(2)));
            if percent <= LIMIT
                && !unit.replicas.contains(&host.store())
                && (&host.candidate.region, &host.candidate.storage)
                    == (&source.region, &source.storage)
                && crowd(&host.candidate) <= crowd(source)
                && eligible(host, &needs, Role::Replica).is_ok()
            {
                options.push((Reverse(bytes), score(host, &needs), percent, index, host.store()));
            }
        }
    }
    options.sort();
    options
        .into_iter()
        .map(|(Reverse(bytes), _, percent, unit, to)| Choice { unit, to, bytes, percent })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::tests::unit;
    use crate::testing::{GIB, host, store};

    #[test]
    fn the_largest_replica_that_fits_goes_to_the_emptiest_node_of_the_region() {
        let hosts = [(0, "eu"), (1, "eu"), (2, "eu"), (3, "eu"), (4, "us")];
        let hosts = hosts.map(|(number, region)| host(number, region)).into();
        let units = vec![unit(0, &[0, 1]), unit(1, &[0, 1]), unit(2, &[1, 0])];
        let cluster = Cluster { hosts, units };
        let disk = |(node, percent)| (store(node), Disk { bytes: 100 * GIB, percent });
        let disks = [(0, 10), (1, 90), (2, 40), (3, 30), (4, 0)].map(disk).into();
        let chosen = |sizes: [u64; 3]| {
            let size = |unit: &Unit| {
                Some(sizes[cluster.units.iter().position(|it| it.volume == unit.volume)?])
            };
            choose(&cluster, &disks, store(1), size).first().map(|it| (it.unit, it.to, it.percent))
        };
        assert_eq!(chosen([5 * GIB, 10 * GIB, 15 * GIB]), Some((1, store(3), 50)), "not a master");
        assert_eq!(
            chosen([5 * GIB, 21 * GIB, 0]),
            Some((0, store(3), 40)),
            "the larger fits nowhere"
        );
        assert_eq!(chosen([GIB / 2, 21 * GIB, 0]), None);
    }
}
