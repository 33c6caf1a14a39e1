//! Decides whether a node is under lasting CPU, memory or I/O pressure, which move would relieve it, and
//! whether it accepts such a move from another node. Pure; a node's time is that of its latest sample.
//!
//! There is no leader: the source offers a move, and the target judges it by its own samples.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId, WallTime};
use flocker_model::LastMove;
use serde::{Deserialize, Serialize};

use crate::eligibility::Host;
use crate::moves::{Cluster, Unit};

const MINUTE: Duration = Duration::from_secs(60);
/// Pressure counts once it has lasted this long.
pub const LASTING: Duration = MINUTE.saturating_mul(3);
/// Under pressure, each service's use is measured this often, and a move is considered then.
const DETAILS_EVERY: Duration = MINUTE;
/// Peaks are those of this span.
const WINDOW: Duration = MINUTE.saturating_mul(15);
/// A node accepts nothing for this long after its agent starts.
const WARM_UP: Duration = MINUTE.saturating_mul(5);
/// A node takes part in no move for this long after one.
const SETTLE: Duration = MINUTE.saturating_mul(2);
/// An accepted move whose end is not reported is forgotten after this long.
pub const MOVE_TIMEOUT: Duration = MINUTE.saturating_mul(30);
const HOUR: Duration = MINUTE.saturating_mul(60);
/// Counts the moves from a node and those to it.
const MAX_MOVES_PER_HOUR: usize = 6;
/// A moved service rests this long, and twice as long after each further move.
const MIN_REST_MINUTES: u32 = 60;
/// The longest rest, and the one after a move by hand.
pub const MAX_REST_MINUTES: u32 = 24 * 60;

/// An amount of each resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Utilization {
    /// Thousandths of a CPU.
    pub cpu_milli: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// Thousandths of the time for which a disk is busy.
    pub io_milli: u64,
}

impl Utilization {
    fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            cpu_milli: combine(self.cpu_milli, other.cpu_milli),
            memory: combine(self.memory, other.memory),
            io_milli: combine(self.io_milli, other.io_milli),
        }
    }

    #[doc(hidden)]
    pub fn plus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }

    fn minus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }
}

/// What a node can be short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resource {
    Cpu,
    Memory,
    Io,
}

impl Resource {
    const ALL: [Self; 3] = [Self::Memory, Self::Cpu, Self::Io];

    const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "memory",
            Self::Io => "I/O",
        }
    }

    /// The share that a target may use after a move, in per cent.
    const fn limit(self) -> u64 {
        match self {
            Self::Cpu | Self::Io => 70,
            Self::Memory => 80,
        }
    }

    fn percent(self, used: Utilization, capacity: Utilization) -> u64 {
        let (used, capacity) = match self {
            Self::Cpu => (used.cpu_milli, capacity.cpu_milli),
            Self::Memory => (used.memory, capacity.memory),
            Self::Io => (used.io_milli, 1000),
        };
        used.saturating_mul(100).div_ceil(capacity.max(1))
    }
}

/// One reading of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    pub at: BootTime,
    pub capacity: Utilization,
    pub used: Utilization,
    /// The share of the last minute in which some task waited for a CPU, in per cent, if the kernel says.
    pub cpu_stall: Option<u64>,
    /// The same for all tasks waiting for memory.
    pub memory_stall: Option<u64>,
    /// The same for all tasks waiting for a disk.
    pub io_stall: Option<u64>,
    /// What the services of each volume use. Needed only if [`Monitor::wants_details`].
    pub volumes: BTreeMap<VolumeId, Utilization>,
}

impl Sample {
    /// Whether the resource is over its mark; with `is_hot`, over the lower one at which pressure ends.
    /// Stalls on a node with spare capacity come from a service's own limits, and no move cures those.
    fn is_over(&self, resource: Resource, is_hot: bool) -> bool {
        let (used, divisor) = (resource.percent(self.used, self.capacity), 1 + u64::from(is_hot));
        let is_busy = used > resource.limit();
        match (resource, self.cpu_stall) {
            (Resource::Cpu, Some(stall)) => is_busy && stall > 20 / divisor,
            (Resource::Cpu, None) => used > if is_hot { 75 } else { 85 },
            (Resource::Io, _) => is_busy && self.io_stall.is_some_and(|it| it > 10 / divisor),
            (Resource::Memory, _) => {
                let stalls = self.memory_stall.is_some_and(|it| it > 2 / divisor);
                (is_busy && stalls) || used > if is_hot { 85 } else { 90 }
            }
        }
    }
}

/// What a node that accepts moves tells a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headroom {
    /// Its CPUs and memory.
    pub capacity: Utilization,
    /// Its highest recent use.
    pub peak: Utilization,
}

/// Percentage points that a target keeps below its limit. A service has few samples, which may all be low.
const NOISE_MARGIN: u64 = 3;

impl Headroom {
    fn after(self, resource: Resource, demand: Utilization) -> u64 {
        resource.percent(self.peak.plus(demand), self.capacity)
    }

    fn fits(self, demand: Utilization) -> bool {
        Resource::ALL.into_iter().all(|it| self.after(it, demand) + NOISE_MARGIN <= it.limit())
    }
}

/// The move that would relieve a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    pub unit: usize,
    /// The other units of its project, which move with it.
    pub companions: Vec<usize>,
    pub to: StoreId,
    /// What they are expected to use at their peaks.
    pub demand: Utilization,
    pub reason: String,
}

/// A node's recent samples and moves.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    started: Option<BootTime>,
    samples: VecDeque<Sample>,
    /// What has been over its mark, and since when.
    over: Option<(Resource, BootTime)>,
    /// When each volume's use was last measured.
    detailed: BootTime,
    busy_until: BootTime,
    moves: VecDeque<BootTime>,
    /// The peak that the last accepted move is expected to cause, and until when that counts.
    expected: (Utilization, BootTime),
    /// The volumes whose moves have failed during this pressure. Others are offered first.
    failed: BTreeSet<VolumeId>,
}

fn highest(all: impl Iterator<Item = Utilization>) -> Utilization {
    all.fold(Utilization::default(), |a, b| a.zip(b, u64::max))
}

impl Monitor {
    fn now(&self) -> BootTime {
        self.samples.back().map(|it| it.at).unwrap_or_default()
    }

    pub fn observe(&mut self, sample: Sample) {
        let (now, is_hot) = (sample.at, self.is_hot());
        self.started.get_or_insert(now);
        if self.wants_details(now) {
            self.detailed = now;
        }
        let lasts = self.over.filter(|(it, _)| sample.is_over(*it, is_hot));
        let begins = || Resource::ALL.into_iter().find(|it| sample.is_over(*it, false));
        self.over = lasts.or_else(|| begins().map(|it| (it, now)));
        if lasts.is_none() {
            self.failed.clear();
        }
        self.samples.push_back(sample);
        while self.samples.front().is_some_and(|it| now.saturating_since(it.at) > WINDOW) {
            self.samples.pop_front();
        }
        self.moves.retain(|it| now.saturating_since(*it) <= HOUR);
    }

    pub fn is_hot(&self) -> bool {
        self.over.is_some_and(|(_, since)| self.now().saturating_since(since) >= LASTING)
    }

    /// Whether a sample at this time should include each volume's use, which is costly to measure.
    /// [`Self::offer`] needs the latest sample to be such a one.
    pub fn wants_details(&self, at: BootTime) -> bool {
        self.over.is_some_and(|(_, since)| at >= since.max(self.detailed) + DETAILS_EVERY)
    }

    /// The pressure in figures, while the node is hot.
    pub fn describe(&self) -> Option<String> {
        let ((resource, _), sample) = (self.over.filter(|_| self.is_hot())?, self.samples.back()?);
        let stall = match resource {
            Resource::Cpu => sample.cpu_stall,
            Resource::Memory => sample.memory_stall,
            Resource::Io => sample.io_stall,
        };
        let stall = stall.map(|it| format!(", stalled {it}% of the time")).unwrap_or_default();
        let used = resource.percent(sample.used, sample.capacity);
        Some(format!("{} pressure ({used}% used{stall})", resource.name()))
    }

    fn check_budget(&self) -> Result<(), String> {
        if self.now() < self.busy_until {
            Err("a move is in progress or has just finished".to_owned())
        } else if self.moves.len() >= MAX_MOVES_PER_HOUR {
            Err(format!("it took part in {MAX_MOVES_PER_HOUR} moves within the hour"))
        } else {
            Ok(())
        }
    }

    /// What this node can take, or why it takes nothing now.
    pub fn headroom(&self) -> Result<Headroom, String> {
        let is_warm = |_: &&Sample| self.started.is_some_and(|it| self.now() >= it + WARM_UP);
        let latest = self.samples.back().filter(is_warm).ok_or("its agent has just started")?;
        self.check_budget()?;
        let expected = (self.now() < self.expected.1).then_some(self.expected.0);
        let peak = highest(self.samples.iter().map(|it| it.used).chain(expected));
        Ok(Headroom { capacity: latest.capacity, peak })
    }

    /// Accepts a move and reserves room for it. No other is accepted until after [`Self::finish`].
    pub fn accept(&mut self, demand: Utilization) -> Result<(), String> {
        let room = self.headroom()?;
        if !room.fits(demand) {
            let [memory, cpu, io] = Resource::ALL.map(|it| room.after(it, demand));
            return Err(format!(
                "it would use {cpu}% of its CPUs, {memory}% of its memory and {io}% of its disk's time"
            ));
        }
        self.expected = (room.peak.plus(demand), self.now() + MOVE_TIMEOUT);
        self.begin();
        Ok(())
    }

    /// A move from or to this node begins.
    pub fn begin(&mut self) {
        self.moves.push_back(self.now());
        self.busy_until = self.now() + MOVE_TIMEOUT;
    }

    /// It has ended, in whatever way.
    pub fn finish(&mut self) {
        self.busy_until = self.now() + SETTLE;
        self.expected.1 = self.expected.1.min(self.now() + WINDOW);
    }

    /// Notes that a volume could not be moved away. Once all have failed, each gets another turn.
    pub fn note_failure(&mut self, volume: VolumeId) {
        if !self.failed.insert(volume) {
            self.failed = [volume].into();
        }
    }

    /// A unit's peak. Its CPU use is scaled up by the stalls, since it takes more once it can.
    fn demand(&self, volume: VolumeId) -> Utilization {
        highest(self.samples.iter().filter_map(|sample| {
            let (used, scale) = (sample.volumes.get(&volume)?, 100 + sample.cpu_stall.unwrap_or(0));
            Some(Utilization { cpu_milli: used.cpu_milli.saturating_mul(scale) / 100, ..*used })
        }))
    }

    /// The cheapest move that ends the pressure, or else the one that helps most. A project is
    /// split only if no whole one can move. `peers` are the nodes that
    /// accept moves, and `may_move` says which of this node's units are free to go.
    pub fn offer(
        &self,
        (cluster, me): (&Cluster, &Host),
        peers: &BTreeMap<StoreId, Headroom>,
        may_move: impl Fn(&Unit) -> bool,
    ) -> Result<Offer, String> {
        let hot = self.over.zip(self.samples.back()).zip(self.describe());
        let (((resource, _), sample), pressure) = hot.ok_or("the pressure has ended")?;
        self.check_budget()?;
        let percent = |used| resource.percent(used, sample.capacity);
        let before = percent(sample.used);
        // If one service fills the node and fits nowhere else, its neighbours leave however little they use.
        let is_stuck = |volume| !peers.values().any(|it| it.fits(self.demand(volume)));
        let is_filled =
            sample.volumes.iter().any(|(id, it)| percent(*it) > resource.limit() && is_stuck(*id));
        let is_free = |unit: &Unit| unit.master == me.store() && !unit.pinned && may_move(unit);
        let own: Vec<usize> = (0..cluster.units.len())
            .filter(|index| {
                let unit = &cluster.units[*index];
                // A project's idle volumes move with it.
                (sample.volumes.contains_key(&unit.volume) || unit.project.is_some())
                    && is_free(unit)
            })
            .collect();
        let near = peers.iter().filter_map(|(id, room)| Some((cluster.host(*id)?, room)));
        let near: Vec<_> = near.filter(|it| it.0.candidate.region == me.candidate.region).collect();
        let mut options = Vec::new();
        for (splits, party) in parties(cluster, &own) {
            let volumes = || party.iter().map(|index| cluster.units[*index].volume);
            let used = volumes().filter_map(|volume| sample.volumes.get(&volume).copied());
            let Some(used) = used.reduce(Utilization::plus) else { continue };
            let after = percent(sample.used.minus(used));
            let helps = |load: u64| (is_filled && !splits) || load * 10 <= before * 9;
            if !helps(after) {
                continue;
            }
            let demand = volumes()
                .map(|volume| self.demand(volume))
                .fold(Utilization::default(), Utilization::plus);
            let has_failed = volumes().any(|volume| self.failed.contains(&volume));
            for &(host, room) in &near {
                let there = room.after(resource, demand);
                let suits = || {
                    if splits {
                        cluster.suits(&cluster.units[party[0]], host)
                    } else {
                        cluster.suits_all(&party, me, host)
                    }
                };
                if room.fits(demand) && helps(there) && suits() {
                    let remains = after.max(resource.limit());
                    let copies = cluster.copies(&party, host.store());
                    let cost = (has_failed, splits, remains, copies, there, party[0], host.store());
                    options.push((cost, after, host, demand, party[1..].to_vec()));
                }
            }
        }
        let best = options.into_iter().min_by_key(|option| option.0);
        let Some(((.., there, unit, to), after, host, demand, companions)) = best else {
            return Err(no_offer(own.len(), peers.len()));
        };
        let reason = format!(
            "{} is under {pressure}; the move leaves it at {after}% and {} at {there}%",
            me.name, host.name
        );
        Ok(Offer { unit, companions, to, demand, reason })
    }
}

/// What can move of the `free` units, each with whether it may leave part of its project behind.
fn parties(cluster: &Cluster, free: &[usize]) -> Vec<(bool, Vec<usize>)> {
    let mut all = Vec::new();
    for &index in free {
        let party = cluster.party(index);
        if party[0] == index && party.iter().all(|other| free.contains(other)) {
            all.push((false, party));
        }
        if cluster.units[index].project.is_some() {
            all.push((true, vec![index]));
        }
    }
    all
}

fn no_offer(units: usize, peers: usize) -> String {
    let [memory, cpu, io] = Resource::ALL.map(Resource::limit);
    match (units, peers) {
        (0, _) => "none of its services with a volume can move now".to_owned(),
        (_, 0) => "no node in its region can accept a move now".to_owned(),
        _ => format!(
            "no move of its {units} service(s) lowers the load by a tenth and leaves an eligible node \
             safely below {cpu}% of its CPUs, {memory}% of its memory and {io}% of its disk's time"
        ),
    }
}

/// Whether a service is still resting from its last move.
pub fn is_resting(last: Option<&LastMove>, now: WallTime) -> bool {
    last.is_some_and(|it| now.saturating_since(it.at) < MINUTE * it.rest_minutes)
}

/// The minutes of rest that a service has left, which a drain does not end.
pub fn remaining_rest(last: Option<&LastMove>, now: WallTime) -> u32 {
    // A move that a wrong clock dated in the future must not pin the service until then.
    last.filter(|it| it.at <= now + MINUTE * MAX_REST_MINUTES).map_or(0, |it| {
        let passed = now.saturating_since(it.at).as_secs() / MINUTE.as_secs();
        it.rest_minutes.saturating_sub(u32::try_from(passed).unwrap_or(u32::MAX))
    })
}

/// How long a service rests after a move that is made now because of pressure.
pub fn next_rest(last: Option<&LastMove>, now: WallTime) -> u32 {
    let recent = last.filter(|it| now.saturating_since(it.at) < MINUTE * 2 * MAX_REST_MINUTES);
    recent
        .map_or(0, |it| it.rest_minutes.saturating_mul(2))
        .clamp(MIN_REST_MINUTES, MAX_REST_MINUTES)
}

#[cfg(test)]
mod simulation;
