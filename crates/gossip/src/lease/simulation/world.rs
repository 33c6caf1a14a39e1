//! The simulated world: true time, the queue of what happens next, and what must be so at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use flocker_base::{Epoch, StoreId, VolumeId, WallTime};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::super::config::LeaseConfig;
use super::super::event::Event;
use super::super::invariants::Winners;
use super::super::message::Packet;
use super::super::record::Stamp;
use super::faults::Trouble;
use super::mutants::Mutant;
use super::network::{Network, chance};
use super::node::Node;
use super::storage::Tenure;

/// True time, in microseconds.
pub(super) type Micros = u64;

pub(super) const SECOND: Micros = 1_000_000;
/// How long nobody may be elected anew, once all is well again.
const STILL: Micros = 8 * SECOND;
/// Within so long after the last fault everything must be well again in a large mesh.
const RECOVERY: Micros = 60 * SECOND;

/// How large a world is, and how long and how often things go wrong in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scale {
    pub(super) nodes: u8,
    pub(super) volumes: u16,
    /// So many nodes have a copy of a volume.
    pub(super) copies: usize,
    /// So often things go wrong for a while, and are well again before the next time.
    pub(super) storms: u32,
    /// How long faults happen each time.
    pub(super) storm: Micros,
    /// Within so long after them everything must be well again.
    pub(super) recovery: Micros,
    /// Between two looks of the agents at a volume.
    pub(super) poll_every: Micros,
}

impl Scale {
    /// A mesh in which everybody has everything.
    const fn small(nodes: u8, volumes: u16) -> Self {
        Self {
            nodes,
            volumes,
            copies: nodes as usize,
            storms: 1,
            storm: 40 * SECOND,
            recovery: 30 * SECOND,
            poll_every: SECOND / 2,
        }
    }

    /// A mesh in which each volume concerns a few.
    pub(super) const fn large(nodes: u8, volumes: u16, storms: u32, storm: Micros) -> Self {
        Self {
            nodes,
            volumes,
            copies: 4,
            storms,
            storm,
            recovery: RECOVERY,
            poll_every: 10 * SECOND,
        }
    }

    /// The large one that is run: its times are in minutes, the quiet ones among them.
    pub(super) fn of_minutes(minutes: u32) -> Self {
        let storms = minutes.div_ceil(5).max(1);
        let each = Micros::from(minutes.max(2)) * 60 * SECOND / Micros::from(storms);
        Self::large(50, 500, storms, each - RECOVERY - STILL)
    }

    pub(super) fn is_large(&self) -> bool {
        self.copies < usize::from(self.nodes)
    }
}

/// What happened in a run.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) violation: Option<String>,
    pub(super) happened: BTreeMap<&'static str, u64>,
    pub(super) trace: u64,
}

/// What happens next.
#[derive(Clone, Debug)]
pub(super) enum Item {
    Packet {
        from: usize,
        to: usize,
        packet: Packet,
    },
    Committed {
        node: usize,
        life: u32,
    },
    /// A driver takes what waits.
    Turn {
        node: usize,
        life: u32,
    },
    Agent {
        node: usize,
        life: u32,
        event: Event,
    },
    /// The guard of a node hears of an earlier end.
    Shorten {
        node: usize,
        volume: VolumeId,
    },
    Fetch {
        node: usize,
        from: usize,
        volume: VolumeId,
    },
    /// All agents look at a volume.
    Poll(VolumeId),
    Fault,
    Restart {
        node: usize,
    },
    Heal(Trouble),
    Repair,
    /// All must be well again.
    Well,
    /// Nobody may have been elected anew since.
    Still,
}

/// The world.
#[derive(Debug)]
pub(super) struct World {
    pub(super) now: Micros,
    pub(super) random: StdRng,
    pub(super) scale: Scale,
    storms_left: u32,
    storm_ends: Micros,
    /// Kinds of faults in the order in which they come, so that none is left to chance.
    pub(super) kinds: Vec<u8>,
    pub(super) nodes: Vec<Node>,
    pub(super) volumes: BTreeMap<VolumeId, BTreeSet<StoreId>>,
    pub(super) network: Network,
    pub(super) winners: Winners,
    /// The current master's writes, by volume and generation.
    pub(super) tenures: BTreeMap<(VolumeId, u32), Tenure>,
    pub(super) frozen: BTreeSet<(usize, VolumeId)>,
    /// Nodes that a person told to lead, however old their copy is.
    pub(super) promoted: BTreeSet<(usize, VolumeId)>,
    pub(super) mutant: Option<Mutant>,
    pub(super) config: LeaseConfig,
    queue: BTreeMap<(Micros, u64), Item>,
    queued: u64,
    pub(super) last_arrival: BTreeMap<(usize, usize), Micros>,
    happened: BTreeMap<&'static str, u64>,
    pub(super) trace: DefaultHasher,
    pub(super) telling: bool,
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let scale = Scale::small(random.random_range(3..=5), random.random_range(1..=3));
        Self::of(scale, random, mutant)
    }

    pub(super) fn large(seed: u64, scale: Scale) -> Self {
        Self::of(scale, StdRng::seed_from_u64(seed), None)
    }

    fn of(scale: Scale, mut random: StdRng, mutant: Option<Mutant>) -> Self {
        let config = LeaseConfig {
            frozen_limit: Duration::from_secs(15),
            successor_hold: Duration::from_secs(15),
            ..LeaseConfig::default()
        };
        // Up to all that is allowed for; millionths.
        let allowed = u64::from(config.drift_percent) * 10_000;
        let drift = if mutant == Some(Mutant::WildClocks) { 5 * allowed } else { allowed };
        let mut nodes: Vec<_> = (0..scale.nodes)
            .map(|number| {
                let rate = random.random_range(1_000_000 - drift..=1_000_000 + drift);
                let node = Node::new(number, rate, random.random_range(0..1_000 * SECOND));
                Node { is_old_release: mutant.is_none() && chance(&mut random, 150), ..node }
            })
            .collect();
        let mut volumes = BTreeMap::new();
        for number in 0..scale.volumes {
            let mut bytes = [101; 16];
            bytes[..2].copy_from_slice(&number.to_be_bytes());
            // A trace shows the end of an id.
            bytes[14..].copy_from_slice(&number.to_be_bytes());
            let volume = VolumeId::from_bytes(bytes);
            let size = if chance(&mut random, 150) { 1 } else { 3 };
            let all: Vec<_> = (0..nodes.len()).collect();
            let keepers: Vec<usize> = all.sample(&mut random, scale.copies).copied().collect();
            for node in &keepers {
                nodes[*node].copies.insert(volume, Stamp::default());
            }
            let voters = keepers.iter().take(size).map(|node| nodes[*node].store).collect();
            volumes.insert(volume, voters);
        }
        Self {
            now: 0,
            random,
            scale,
            storms_left: scale.storms,
            storm_ends: 0,
            kinds: Vec::new(),
            nodes,
            volumes,
            network: Network::good(),
            winners: Winners::default(),
            tenures: BTreeMap::new(),
            frozen: BTreeSet::new(),
            promoted: BTreeSet::new(),
            mutant,
            config,
            queue: BTreeMap::new(),
            queued: 0,
            last_arrival: BTreeMap::new(),
            happened: BTreeMap::new(),
            trace: DefaultHasher::new(),
            telling: false,
        }
    }

    pub(super) fn telling(mut self) -> Self {
        self.telling = true;
        self
    }

    pub(super) fn note(&mut self, what: &'static str) {
        *self.happened.entry(what).or_default() += 1;
    }

    pub(super) fn put(&mut self, after: Micros, item: Item) {
        self.queued += 1;
        self.queue.insert((self.now + after, self.queued), item);
    }

    pub(super) fn index(&self, store: StoreId) -> usize {
        let index = usize::from(store.as_bytes()[0]) - 1;
        assert_eq!(self.nodes[index].store, store, "a store of this world");
        index
    }

    pub(super) fn run(mut self) -> Outcome {
        let violation = self.play().err();
        let happened = std::mem::take(&mut self.happened);
        Outcome { violation, happened, trace: self.trace.finish() }
    }

    fn play(&mut self) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            let rate = self.nodes[node].rate;
            self.note(if rate > 1_000_000 { "fast clock" } else { "slow clock" });
            self.boot(node)?;
        }
        for volume in self.volumes.keys().copied().collect::<Vec<_>>() {
            let after = self.random.random_range(0..self.scale.poll_every);
            self.put(SECOND + after, Item::Poll(volume));
        }
        self.begin_storm();
        let mut epochs = BTreeMap::new();
        while let Some(((at, number), item)) = self.queue.pop_first() {
            self.now = at;
            (at, number, std::mem::discriminant(&item)).hash(&mut self.trace);
            match item {
                Item::Well => epochs = self.check_well()?,
                Item::Still => {
                    self.check_still(&epochs)?;
                    self.note("well again");
                    if self.storms_left == 0 {
                        break;
                    }
                    self.begin_storm();
                }
                item => {
                    self.happen(item).map_err(|violation| format!("at {at} us: {violation}"))?;
                }
            }
        }
        Ok(())
    }

    /// Lets things go wrong for a while, and plans what must be so after it.
    fn begin_storm(&mut self) {
        let Scale { storm, recovery, .. } = self.scale;
        self.storms_left -= 1;
        self.storm_ends = self.now + storm;
        self.put(2 * SECOND, Item::Fault);
        self.put(storm, Item::Repair);
        self.put(storm + recovery, Item::Well);
        self.put(storm + recovery + STILL, Item::Still);
    }

    /// Liveness: every volume has one holder, no change of voters is half done.
    fn check_well(&self) -> Result<BTreeMap<VolumeId, Epoch>, String> {
        let mut epochs = BTreeMap::new();
        for volume in self.volumes.keys() {
            let views = self.nodes.iter().filter_map(|node| {
                let view = node.core.as_ref()?.view(*volume)?;
                let held = view.held?;
                (node.local(self.now) < held.until).then_some((node.store, held.epoch, view.config))
            });
            let holders: Vec<_> = views.collect();
            match holders.as_slice() {
                [(_, epoch, config)] if config.joint.is_none() => {
                    let has = |node: &usize| self.nodes[*node].copies.contains_key(volume);
                    let mut with_copies = (0..self.nodes.len()).filter(has);
                    if let Some(node) = with_copies.find(|n| self.keeps_out(*n, *volume, *epoch)) {
                        let core = self.nodes[node].core.as_ref();
                        let record = core.and_then(|core| core.record(*volume));
                        return Err(format!(
                            "not well again by {} us: node {node} takes nothing of epoch {epoch} of \
                             {volume:?}: {record:?}",
                            self.now
                        ));
                    }
                    epochs.insert(*volume, *epoch)
                }
                _ => {
                    let at = self.now;
                    return Err(format!(
                        "not well again by {at} us: {volume:?} is held by {holders:?}; {}",
                        self.known_of(*volume)
                    ));
                }
            };
        }
        Ok(epochs)
    }

    /// What each node that has to do with a volume knows of it, for whoever looks for the reason.
    fn known_of(&self, volume: VolumeId) -> String {
        let known = |(number, node): (usize, &Node)| {
            let core = node.core.as_ref()?;
            let (view, copy) = (core.view(volume)?, node.copies.get(&volume));
            let concerned = view.grantee.is_some() || view.campaigning || copy.is_some();
            concerned.then(|| {
                let (record, placed) = (core.record(volume), node.placed.get(&volume));
                format!(
                    "\nnode {number}: {view:?}\n  copy {copy:?}\n  {record:?}\n  map {placed:?}"
                )
            })
        };
        self.nodes.iter().enumerate().filter_map(known).collect()
    }

    /// Stability: who held a volume once all was well holds it still.
    fn check_still(&self, before: &BTreeMap<VolumeId, Epoch>) -> Result<(), String> {
        let at = self.now;
        let now = self.check_well()?;
        let anew = now.iter().find(|(volume, epoch)| before.get(volume) != Some(*epoch));
        anew.map_or(Ok(()), |(volume, epoch)| {
            let before = before.get(volume);
            Err(format!(
                "an election in a healthy mesh by {at} us: {volume:?} went from {before:?} to {epoch}"
            ))
        })
    }

    fn happen(&mut self, item: Item) -> Result<(), String> {
        match item {
            Item::Packet { from, to, packet } => self.deliver(from, to, packet),
            Item::Committed { node, life } if self.nodes[node].life == life => {
                return self.committed(node);
            }
            Item::Turn { node, life } if self.nodes[node].life == life => return self.turn(node),
            Item::Agent { node, life, event } if self.nodes[node].life == life => {
                self.tell(node, event);
            }
            Item::Committed { .. } | Item::Turn { .. } | Item::Agent { .. } => {}
            Item::Shorten { node, volume } => return self.follow_guard(node, volume, true),
            Item::Fetch { node, from, volume } => self.fetch(node, from, volume),
            Item::Poll(volume) => self.poll(volume),
            Item::Fault => return self.fault(),
            Item::Restart { node } => return self.boot(node),
            Item::Heal(trouble) => self.heal(&trouble),
            Item::Repair => return self.repair(),
            Item::Well | Item::Still => {}
        }
        Ok(())
    }

    /// Whether faults are over.
    pub(super) const fn is_healing(&self) -> bool {
        self.now >= self.storm_ends
    }

    /// The wall clock that snapshots are stamped by.
    pub(super) const fn wall(&self) -> WallTime {
        WallTime::from_millis(self.now / 1_000)
    }
}
