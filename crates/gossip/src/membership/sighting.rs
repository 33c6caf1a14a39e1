//! One node's state as chitchat holds it.

use flocker_base::{Incarnation, StoreId};

use super::{KEY_LEFT, STEPPED_DOWN, chat_id};

/// A state as chitchat holds it: one run of one node.
#[derive(Clone, Debug)]
pub(super) struct Sighting<'a> {
    pub(super) store: StoreId,
    pub(super) generation: u64,
    pub(super) live: bool,
    pub(super) version: u64,
    pub(super) values: Vec<(&'a str, &'a str)>,
}

impl Sighting<'_> {
    /// Whether it is no bridge any more, and lives on in its region.
    pub(super) fn has_stepped_down(&self) -> bool {
        self.value(KEY_LEFT) == Some(STEPPED_DOWN)
    }

    /// Whether it says that it goes, from the pool or altogether.
    pub(super) fn is_leaving(&self) -> bool {
        self.value(KEY_LEFT).is_some()
    }

    pub(super) const fn incarnation(&self) -> Incarnation {
        chat_id::incarnation(self.generation)
    }

    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.values.iter().find(|(k, _)| *k == key).map(|(_, v)| *v)
    }
}
