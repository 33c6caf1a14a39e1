//! What this node's probes found out about the peers that it depends on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Incarnation, StoreId};
use flocker_placement::takeover::NodeCondition;

/// A port is unreachable after this many failed probes in a row.
const MAX_FAILURES: u32 = 2;
/// For this long after a status request, a node also probes peers that it does not depend on.
const SURVEY: Duration = Duration::from_secs(20);

/// The outcome of one probe.
#[derive(Debug)]
pub struct Probe {
    pub incarnation: Incarnation,
    /// The peer's answer on the control port, if it gave one.
    pub condition: Option<NodeCondition>,
    pub data_port_failed: bool,
}

/// A peer, as the probes of its current incarnation found it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Probed {
    incarnation: Option<Incarnation>,
    condition: NodeCondition,
    control_failures: u32,
    data_failures: u32,
}

#[derive(Debug, Default)]
pub struct PeerHealth {
    probed: Mutex<BTreeMap<StoreId, Probed>>,
    /// When each restored store was first found. Such a store never recovers.
    restored: Mutex<BTreeMap<StoreId, BootTime>>,
    survey_until: Mutex<Option<BootTime>>,
}

impl PeerHealth {
    /// Somebody has asked for this node's status.
    pub fn begin_survey(&self, now: BootTime) {
        *locked(&self.survey_until) = Some(now + SURVEY);
    }

    pub fn is_surveying(&self, now: BootTime) -> bool {
        locked(&self.survey_until).is_some_and(|until| now < until)
    }

    /// Records a round of probes, and forgets the peers that it left out. Returns whether a peer's
    /// condition changed.
    pub fn record(&self, now: BootTime, round: Vec<(StoreId, Probe)>) -> bool {
        let mut probed = locked(&self.probed);
        let (mut before, mut changed) = (std::mem::take(&mut *probed), false);
        for (store, Probe { incarnation, condition, data_port_failed }) in round {
            let old = before.remove(&store).filter(|it| it.incarnation == Some(incarnation));
            let old = old.unwrap_or_default();
            let count =
                |failed: bool, so_far: u32| u32::from(failed) * (so_far + 1).min(MAX_FAILURES);
            let new = Probed {
                incarnation: Some(incarnation),
                control_failures: count(condition.is_none(), old.control_failures),
                data_failures: count(data_port_failed, old.data_failures),
                condition: condition.unwrap_or_else(|| old.condition.clone()),
            };
            if new.condition.restored {
                locked(&self.restored).entry(store).or_insert(now);
            }
            changed |= new.current() != old.current();
            probed.insert(store, new);
        }
        changed
    }

    /// The condition of a live peer; `None` if it is unreachable. One that was not probed since it
    /// started is assumed to be healthy.
    pub fn condition(&self, store: StoreId, start: Incarnation) -> Option<NodeCondition> {
        match locked(&self.probed).get(&store).filter(|it| it.incarnation == Some(start)) {
            Some(probed) => probed.current().cloned(),
            None => Some(NodeCondition::default()),
        }
    }

    /// Since when a store is known to be a restored one.
    pub(crate) fn restored_since(&self, store: StoreId) -> Option<BootTime> {
        locked(&self.restored).get(&store).copied()
    }

    /// The peers whose control port is unreachable, and those whose data port is.
    pub fn unreachable(&self) -> (BTreeSet<StoreId>, BTreeSet<StoreId>) {
        let probed = locked(&self.probed);
        let failing = |failures: fn(&Probed) -> u32| {
            probed.iter().filter(|(_, it)| failures(it) >= MAX_FAILURES).map(|it| *it.0).collect()
        };
        (failing(|it| it.control_failures), failing(|it| it.data_failures))
    }
}

impl Probed {
    fn current(&self) -> Option<&NodeCondition> {
        (self.control_failures < MAX_FAILURES).then_some(&self.condition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_unreachable_after_two_failures_and_healthy_again_after_a_restart() {
        let (peers, store) = (PeerHealth::default(), StoreId::from_bytes([2; 16]));
        let fail = || {
            let probe =
                Probe { incarnation: Incarnation(1), condition: None, data_port_failed: true };
            peers.record(BootTime::ZERO, vec![(store, probe)])
        };
        assert!(!fail());
        assert_eq!(peers.unreachable(), (BTreeSet::new(), BTreeSet::new()));
        assert!(fail());
        assert_eq!(peers.unreachable(), ([store].into(), [store].into()));
        assert_eq!(peers.condition(store, Incarnation(1)), None);
        assert_eq!(peers.condition(store, Incarnation(2)), Some(NodeCondition::default()));
    }
}
