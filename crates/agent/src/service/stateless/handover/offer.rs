//! Decides what a node hands over to one that is about to start an instance. Pure.

use flocker_base::{ServiceId, StoreId};

/// An instance that is not ending.
#[derive(Clone, Copy, Debug)]
pub(super) struct Running {
    pub(super) id: ServiceId,
    pub(super) is_ready: bool,
    /// The node that has started an instance in its place.
    pub(super) successor: Option<StoreId>,
}

/// What this node has of a service's present definition.
#[derive(Clone, Debug, Default)]
pub(super) struct Holdings {
    /// How many instances it is to run, if that is known.
    pub(super) share: Option<u16>,
    pub(super) running: Vec<Running>,
    /// Instances that are starting or ending.
    pub(super) changing: usize,
    /// Layers without a container.
    pub(super) idle: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offer {
    Nothing,
    /// The other node must ask again.
    Later,
    Instance(ServiceId),
    IdleLayer,
}

/// `assumed` is this node's share as the asker has computed it.
pub(super) fn offer(holdings: &Holdings, asker: StoreId, assumed: u16) -> Offer {
    let held = holdings.running.len() + holdings.changing + holdings.idle;
    if held <= usize::from(assumed) {
        return Offer::Nothing;
    }
    // With a larger share, this node has yet to hear why something should leave it.
    let share = holdings.share.filter(|share| *share <= assumed && holdings.changing == 0);
    let Some(share) = share.map(usize::from) else { return Offer::Later };
    // In the order in which the reconcile loop stops them.
    let mut surplus = holdings.running.clone();
    surplus.sort_by_key(|instance| (instance.is_ready, instance.id));
    surplus.truncate(holdings.running.len().saturating_sub(share));
    let chosen = surplus
        .iter()
        .min_by_key(|instance| (instance.successor.is_some(), instance.successor != Some(asker)));
    chosen.map_or(Offer::IdleLayer, |instance| Offer::Instance(instance.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: StoreId = StoreId::from_bytes([1; 16]);
    const OTHER: StoreId = StoreId::from_bytes([2; 16]);

    fn id(number: u8) -> ServiceId {
        ServiceId::from_bytes([number; 16])
    }

    fn holdings(share: u16, successors: &[Option<StoreId>], idle: usize) -> Holdings {
        let instance = |(number, successor): (u8, &Option<StoreId>)| Running {
            id: id(number),
            is_ready: true,
            successor: *successor,
        };
        let running = (0..).zip(successors).map(instance).collect();
        Holdings { share: Some(share), running, changing: 0, idle }
    }

    #[test]
    fn a_node_offers_only_what_exceeds_its_share() {
        for (holdings, assumed, expected) in [
            (holdings(0, &[], 0), 0, Offer::Nothing),
            (holdings(1, &[None], 0), 1, Offer::Nothing),
            (holdings(1, &[], 1), 1, Offer::Nothing),
            (holdings(0, &[None], 1), 0, Offer::Instance(id(0))),
            (holdings(1, &[None], 1), 1, Offer::IdleLayer),
            (holdings(0, &[], 1), 0, Offer::IdleLayer),
        ] {
            assert_eq!(offer(&holdings, ASKER, assumed), expected, "{holdings:?}");
        }
    }

    #[test]
    fn the_asker_waits_while_the_nodes_disagree_or_an_instance_is_changing() {
        let unknown = Holdings { share: None, ..holdings(0, &[], 1) };
        let ending = Holdings { changing: 1, ..holdings(0, &[], 0) };
        for holdings in [holdings(1, &[None], 0), unknown, ending] {
            assert_eq!(offer(&holdings, ASKER, 0), Offer::Later, "{holdings:?}");
        }
    }

    #[test]
    fn each_asker_gets_its_own_instance_and_none_that_stays() {
        for (holdings, expected) in [
            (holdings(0, &[Some(OTHER), None], 0), 1),
            (holdings(0, &[Some(OTHER), Some(ASKER)], 0), 1),
            (holdings(1, &[Some(OTHER), None], 0), 0),
        ] {
            assert_eq!(offer(&holdings, ASKER, 1), Offer::Instance(id(expected)), "{holdings:?}");
        }
    }
}
