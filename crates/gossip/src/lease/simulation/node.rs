//! One simulated node: its clock, its disk, and what waits for its core, taken as the driver of a real
//! node takes it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flocker_base::{BootTime, Epoch, StoreId, VolumeId};

use super::super::core::LeaseCore;
use super::super::event::{Event, Ticket};
use super::super::invariants::Guarded;
use super::super::lag::Writes;
use super::super::record::{Durable, Stamp, Write};
use super::agent::Placed;
use super::storage::Stall;
use super::world::Micros;

/// Packets that wait for a core; more are dropped.
const MAX_PACKETS: usize = 1_024;
/// Packets taken in one step.
const PACKETS_AT_ONCE: usize = 64;

/// One node.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) store: StoreId,
    pub(super) core: Option<LeaseCore>,
    /// Tells lives of a node apart: what one life began does not reach the next.
    pub(super) life: u32,
    pub(super) durable: Durable,
    pub(super) waiting: Option<(Ticket, Vec<Write>)>,
    pub(super) committing: Option<(Ticket, Vec<Write>)>,
    /// Shortest and longest time of a commit.
    pub(super) disk_delay: (Micros, Micros),
    pub(super) inbox: Inbox,
    /// The driver has something else to do until then.
    pub(super) busy_until: Micros,
    /// When it takes what waits, or looks at what is due.
    pub(super) turn_at: Option<Micros>,
    /// Millionths of true time.
    pub(super) rate: u64,
    pub(super) offset: Micros,
    pub(super) guarded: Guarded,
    /// What its map says: the newest master's epoch and voters.
    pub(super) placed: BTreeMap<VolumeId, Placed>,
    pub(super) copies: BTreeMap<VolumeId, Stamp>,
    /// The replicas that are writable, and the epoch of each.
    pub(super) writable: BTreeMap<VolumeId, Epoch>,
    /// What its storage last reported. It does not outlive the agent.
    pub(super) reported: BTreeMap<VolumeId, Writes>,
    /// What has stopped here, and until when.
    pub(super) stall: Option<(Stall, Micros)>,
    /// Whether it sends the hints of release 0.1.0.
    pub(super) is_old_release: bool,
    pub(super) incarnation: u64,
    /// How often its machine was booted.
    pub(super) boots: u64,
    pub(super) newest_beats: BTreeMap<StoreId, u64>,
}

impl Node {
    /// A node that was never started.
    pub(super) fn new(number: u8, rate: u64, offset: Micros) -> Self {
        Self {
            store: StoreId::from_bytes([number + 1; 16]),
            core: None,
            life: 0,
            durable: Durable::default(),
            waiting: None,
            committing: None,
            disk_delay: GOOD_DISK,
            inbox: Inbox::default(),
            busy_until: 0,
            turn_at: None,
            rate,
            offset,
            guarded: Guarded::new(),
            placed: BTreeMap::new(),
            copies: BTreeMap::new(),
            writable: BTreeMap::new(),
            reported: BTreeMap::new(),
            stall: None,
            is_old_release: false,
            incarnation: 0,
            boots: 1,
            newest_beats: BTreeMap::new(),
        }
    }

    /// What the node's clock shows.
    pub(super) fn local(&self, now: Micros) -> BootTime {
        let micros = u128::from(now) * u128::from(self.rate) / 1_000_000;
        let micros = u64::try_from(micros).expect("a short run") + self.offset;
        BootTime::from_duration(Duration::from_micros(micros))
    }

    /// The first true time at which the local clock reads at least this.
    fn true_time(&self, local: BootTime) -> Micros {
        let micros = local.since_boot().as_micros().saturating_sub(u128::from(self.offset));
        u64::try_from((micros * 1_000_000).div_ceil(u128::from(self.rate))).unwrap_or(u64::MAX)
    }

    /// When the driver has to do something next, if it ever has.
    pub(super) fn next_turn(&self, now: Micros) -> Option<Micros> {
        let core = self.core.as_ref()?;
        let due = if self.inbox.is_empty() {
            self.true_time(core.next_deadline()?).max(now + 1)
        } else {
            now
        };
        Some(due.max(self.busy_until))
    }
}

/// A disk that works.
pub(super) const GOOD_DISK: (Micros, Micros) = (300, 8_000);

/// What waits for a core.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    persisted: Option<Ticket>,
    /// What the agent said, the newest of each kind a volume.
    said: BTreeMap<(VolumeId, u8), Event>,
    asked: Vec<Event>,
    packets: VecDeque<Event>,
}

impl Inbox {
    pub(super) fn put(&mut self, event: Event) {
        let said = match &event {
            Event::Observe(facts) => Some((facts.volume, 0)),
            Event::Forget(volume) => Some((*volume, 0)),
            Event::LocalCopy(volume, _) => Some((*volume, 1)),
            Event::Seen(volume, _) => Some((*volume, 2)),
            Event::Replicated(volume, _) => Some((*volume, 3)),
            Event::Written(volume, _) => Some((*volume, 7)),
            Event::Writable(volume, _) => Some((*volume, 6)),
            Event::Followed(volume, _) => Some((*volume, 5)),
            Event::Campaign { volume, .. } | Event::StandDown(volume) => Some((*volume, 4)),
            _ => None,
        };
        match (event, said) {
            (Event::Tick, _) => {}
            (Event::Persisted(ticket), _) => self.persisted = self.persisted.max(Some(ticket)),
            (packet @ Event::Packet { .. }, _) => {
                if self.packets.len() < MAX_PACKETS {
                    self.packets.push_back(packet);
                }
            }
            (event, Some(key)) => drop(self.said.insert(key, event)),
            (event, None) => self.asked.push(event),
        }
    }

    fn is_empty(&self) -> bool {
        self.persisted.is_none()
            && self.said.is_empty()
            && self.asked.is_empty()
            && self.packets.is_empty()
    }

    /// What the next step takes together.
    pub(super) fn take(&mut self) -> Vec<Event> {
        if let Some(ticket) = self.persisted.take() {
            return vec![Event::Persisted(ticket)];
        }
        if !self.said.is_empty() || !self.asked.is_empty() {
            let said = std::mem::take(&mut self.said).into_values();
            return said.chain(self.asked.drain(..)).collect();
        }
        if !self.packets.is_empty() {
            let count = self.packets.len().min(PACKETS_AT_ONCE);
            return self.packets.drain(..count).collect();
        }
        vec![Event::Tick]
    }
}
