//! The operations of this node. This table is authoritative, and the map has a copy of those with a step.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use flocker_base::WallTime;
use flocker_base::sync::locked;
use flocker_gossip::map::{Annotation, Map, MapError};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use super::{Record, State, Verdict, verdict};
use crate::state::operation_records::annotations::OPERATION;

pub struct OwnOperations {
    map: Map,
    slots: Mutex<BTreeMap<u32, Record>>,
    /// Keeps writes in order, without making readers of the table wait for the disk.
    writing: Mutex<()>,
    /// Notified when the map could not be brought up to date.
    pub unsaved: Notify,
    /// False until a node that has just joined has the cluster's map.
    pub has_map: watch::Sender<bool>,
}

impl OwnOperations {
    /// Whatever the map has of this node was interrupted when its last agent ended.
    pub fn load(map: &Map) -> Arc<Self> {
        let view = map.view();
        let slots = OPERATION.under(&view, &map.actor()).filter_map(|(slot, record)| {
            Some((slot, Record { state: State::Interrupted, ..record?? }))
        });
        let slots = Mutex::new(slots.collect());
        Arc::new(Self {
            map: map.clone(),
            slots,
            writing: Mutex::default(),
            unsaved: Notify::new(),
            has_map: watch::Sender::new(true),
        })
    }

    pub fn claim(self: &Arc<Self>, record: Record) -> Claim {
        let mut slots = locked(&self.slots);
        let mut slot = 0;
        while slots.contains_key(&slot) {
            slot += 1;
        }
        slots.insert(slot, record);
        Claim { table: Arc::clone(self), slot }
    }

    /// The records that have a [`Claim`], without their parameters.
    pub(crate) fn claims(&self) -> Vec<Record> {
        let slots = locked(&self.slots);
        let active = slots.values().filter(|record| record.state != State::Interrupted);
        active.map(|record| Record { parameters: Value::Null, ..record.clone() }).collect()
    }

    /// Frees the slots of interrupted operations that no longer matter.
    pub fn prune(&self, now: WallTime) {
        locked(&self.slots).retain(|slot, record| {
            record.state != State::Interrupted
                || !(record.is_obsolete(now) || self.is_superseded(*slot, record))
        });
    }

    /// Copies the table to the map, in one transaction with other changes. A free slot keeps its key, because
    /// peers refuse a record that has been deleted and created too often.
    pub fn save(&self, mut changes: Vec<Annotation>) -> Result<(), MapError> {
        let _writing = locked(&self.writing);
        let view = self.map.view();
        let me = self.map.actor();
        let mut wanted: BTreeMap<u32, Option<Record>> =
            OPERATION.under(&view, &me).map(|(slot, _)| (slot, None)).collect();
        for (slot, record) in locked(&self.slots).iter().filter(|(_, own)| own.step.is_some()) {
            wanted.insert(*slot, Some(record.clone()));
        }
        for (slot, record) in wanted {
            changes.extend(OPERATION.update(&view, &(me, slot), &record));
        }
        if changes.is_empty() { Ok(()) } else { self.map.edit_annotated(&[], &changes) }
    }

    fn is_superseded(&self, slot: u32, record: &Record) -> bool {
        verdict(&self.map.view(), (self.map.actor(), slot), record) == Some(Verdict::Superseded)
    }
}

/// Excludes conflicting operations until it is dropped. A record that then has a step stays, as interrupted.
pub struct Claim {
    table: Arc<OwnOperations>,
    slot: u32,
}

impl Claim {
    pub fn with<T>(&self, access: impl FnOnce(&mut Record) -> T) -> T {
        access(locked(&self.table.slots).get_mut(&self.slot).expect("a claim keeps its slot"))
    }

    pub fn is_superseded(&self) -> bool {
        self.with(|record| self.table.is_superseded(self.slot, record))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.with(|record| record.step.is_some()) {
            self.with(|record| record.state = State::Interrupted);
        } else {
            locked(&self.table.slots).remove(&self.slot);
        }
        if self.table.save(Vec::new()).is_err() {
            self.table.unsaved.notify_one();
        }
    }
}
