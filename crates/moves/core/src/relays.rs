//! Chooses the replicas that relay snapshots to others in their region, so that the master sends to
//! each region once. Pure.

use std::collections::BTreeMap;

use flocker_base::{Name, StoreId};

/// Of the replicas in each region but `home`, the first that lives passes snapshots on to the others that
/// do. Answers from whom each of those gets them.
pub fn relays(
    home: &Name,
    replicas: &[StoreId],
    region: impl Fn(StoreId) -> Option<Name>,
    lives: impl Fn(StoreId) -> bool,
) -> BTreeMap<StoreId, StoreId> {
    let mut first: BTreeMap<Name, StoreId> = BTreeMap::new();
    let mut relays = BTreeMap::new();
    for store in replicas.iter().copied().filter(|store| lives(*store)) {
        let Some(region) = region(store).filter(|region| region != home) else { continue };
        let relay = *first.entry(region).or_insert(store);
        if relay != store {
            relays.insert(store, relay);
        }
    }
    relays
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_other_region_is_sent_to_once() {
        let store = |number| StoreId::from_bytes([number; 16]);
        let name = |text: &str| Name::new(text).expect("a name");
        let region = |store: StoreId| match store.as_bytes()[0] {
            1 | 2 => Some(name("eu")),
            3..=5 => Some(name("us")),
            6 | 7 => Some(name("asia")),
            _ => None,
        };
        let all: Vec<StoreId> = (1..=9).map(store).collect();
        let every = relays(&name("eu"), &all, region, |_| true);
        let expected = [(store(4), store(3)), (store(5), store(3)), (store(7), store(6))];
        assert_eq!(every, expected.into());
        let without = relays(&name("eu"), &all, region, |it| it != store(3));
        assert_eq!(without, [(store(5), store(4)), (store(7), store(6))].into());
    }
}
