//! The real [`Monitor`] on simulated nodes: seeded demand with noise, stale headroom, lost messages
//! and partitions. Every run checks the budgets, the rest of moved services and the targets' limits.
//!
//! `FLOCKER_BALANCE_SEEDS` (2) is the number of runs with faults, and `FLOCKER_BALANCE_NODES` (100) their
//! size, with 20 services for each node.

use std::ops::Range;

use super::*;
use crate::moves::tests::{join, unit};
use crate::testing::{GIB, host, store};

const STEP_SECONDS: u64 = 30;
const CAPACITY: Utilization = Utilization { cpu_milli: 4000, memory: 8 * GIB, io_milli: 1000 };
/// As in the agent, a source asks only some nodes.
const ASKED: usize = 8;

/// SplitMix64. Unoptimised, `rand` would take most of the time.
struct Random(u64);

impl Random {
    const fn within(&mut self, range: Range<u64>) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        range.start + (mixed ^ mixed >> 31) % (range.end - range.start)
    }

    const fn one_in(&mut self, count: u64) -> bool {
        self.within(0..count) == 0
    }
}

#[derive(Debug)]
struct Moved {
    second: u64,
    unit: usize,
    from: usize,
    to: usize,
    /// What the target is asked for afterwards, in per cent of its CPUs.
    load: u64,
}

struct World {
    cluster: Cluster,
    monitors: Vec<Monitor>,
    /// What each service would use of an idle node, before noise.
    demand: Vec<Utilization>,
    last: Vec<Option<LastMove>>,
    /// Each node's headroom as others know it. With `faults`, it can be many minutes old.
    told: Vec<Option<Headroom>>,
    /// Nodes reach each other if this is the same.
    side: Vec<bool>,
    faults: bool,
    /// A service whose moves fail.
    refused: Option<usize>,
    attempts: usize,
    seed: u64,
    random: Random,
    second: u64,
    moves: Vec<Moved>,
    refusals: Vec<String>,
}

fn index(node: StoreId) -> usize {
    usize::from(node.as_bytes()[0])
}

impl World {
    /// Service `i` is on node `i % nodes`, with a replica on the next.
    fn new(seed: u64, nodes: u8, services: u16, cpu_milli: u64) -> Self {
        let node = |number: u16| u8::try_from(number % u16::from(nodes)).expect("a node");
        let units = (0..services).map(|it| unit(it, &[node(it), node(it + 1)])).collect();
        let (count, all) = (usize::from(nodes), usize::from(services));
        Self {
            cluster: Cluster { hosts: (0..nodes).map(|it| host(it, "eu")).collect(), units },
            monitors: vec![Monitor::default(); count],
            demand: vec![Utilization { cpu_milli, memory: GIB / 8, io_milli: 10 }; all],
            last: vec![None; all],
            told: vec![None; count],
            side: vec![false; count],
            faults: false,
            refused: None,
            attempts: 0,
            seed,
            random: Random(seed),
            second: 0,
            moves: Vec::new(),
            refusals: Vec::new(),
        }
    }

    fn run(&mut self, minutes: u64) {
        for _ in 0..minutes * 60 / STEP_SECONDS {
            self.second += STEP_SECONDS;
            if self.faults && self.random.one_in(20) {
                self.side.fill_with(|| self.random.one_in(4));
            }
            let at = BootTime::from_millis(self.second * 1000);
            let detailed: Vec<bool> = self.monitors.iter().map(|it| it.wants_details(at)).collect();
            self.sample(at, &detailed);
            (0..detailed.len()).filter(|it| detailed[*it]).for_each(|node| self.decide(node));
        }
    }

    /// A node that is asked for more CPU than it has shares it in proportion, and stalls.
    fn sample(&mut self, at: BootTime, detailed: &[bool]) {
        let mut samples =
            vec![Sample { at, capacity: CAPACITY, ..Sample::default() }; self.monitors.len()];
        for (unit, demand) in self.cluster.units.iter().zip(&self.demand) {
            let cpu_milli = demand.cpu_milli * self.random.within(80..121) / 100;
            let node = index(unit.master);
            let sample = &mut samples[node];
            sample.used.cpu_milli += cpu_milli;
            sample.used.memory += demand.memory;
            sample.used.io_milli += demand.io_milli;
            if detailed[node] {
                sample.volumes.insert(unit.volume, Utilization { cpu_milli, ..*demand });
            }
        }
        for (node, mut sample) in samples.into_iter().enumerate() {
            let wanted = sample.used.cpu_milli.max(1);
            sample.used.cpu_milli = wanted.min(CAPACITY.cpu_milli);
            sample.cpu_stall =
                Some((wanted * 100 / CAPACITY.cpu_milli).saturating_sub(75).min(100));
            sample.io_stall = Some(sample.used.io_milli.saturating_sub(750) / 10);
            for used in sample.volumes.values_mut() {
                used.cpu_milli = used.cpu_milli * sample.used.cpu_milli / wanted;
            }
            self.monitors[node].observe(sample);
        }
        if self.monitors.iter().any(Monitor::is_hot) {
            for (told, monitor) in self.told.iter_mut().zip(&self.monitors) {
                if !self.faults || self.random.one_in(10) {
                    *told = monitor.headroom().ok();
                }
            }
        }
    }

    fn decide(&mut self, from: usize) {
        if !self.monitors[from].is_hot() {
            return;
        }
        let now = WallTime::from_millis(self.second * 1000);
        let known =
            self.cluster.hosts.iter().zip(&self.told).filter(|(it, _)| index(it.store()) != from);
        let mut peers: Vec<_> =
            known.filter_map(|(it, room)| Some((it.store(), (*room)?))).collect();
        peers.sort_by_key(|(_, room)| room.peak.cpu_milli);
        let peers = peers.into_iter().take(ASKED).collect();
        let number = |unit: &Unit| usize::try_from(u128::from_be_bytes(*unit.volume.as_bytes()));
        let is_free = |it: &Unit| !is_resting(self.last[number(it).expect("small")].as_ref(), now);
        let offer =
            self.monitors[from].offer((&self.cluster, &self.cluster.hosts[from]), &peers, is_free);
        let Offer { unit, to, demand, reason, .. } = match offer {
            Ok(offer) => offer,
            Err(why) => return self.refusals.push(why),
        };
        let to = index(to);
        if self.side[from] != self.side[to] || self.monitors[to].accept(demand).is_err() {
            return;
        }
        if self.faults && self.random.one_in(10) {
            // The answer is lost.
            return;
        }
        self.attempts += 1;
        self.monitors[from].begin();
        self.monitors[from].finish();
        self.monitors[to].finish();
        if self.refused == Some(unit) {
            return self.monitors[from].note_failure(self.cluster.units[unit].volume);
        }
        let rest_minutes = next_rest(self.last[unit].as_ref(), now);
        self.last[unit] =
            Some(LastMove { at: now, text: reason.clone(), home: None, rest_minutes });
        self.cluster.relocate(unit, self.cluster.hosts[to].store(), reason);
        self.check(Moved { second: self.second, unit, from, to, load: self.load(to) });
    }

    fn check(&mut self, new: Moved) {
        let within = |seconds| self.moves.iter().filter(move |it| new.second - it.second < seconds);
        let seed = self.seed;
        assert!(within(3600).all(|it| it.unit != new.unit), "seed {seed}: {new:?} came too soon");
        for node in [new.from, new.to] {
            let count =
                |seconds| within(seconds).filter(|it| it.from == node || it.to == node).count();
            let is_allowed = count(120) == 0 && count(3600) < MAX_MOVES_PER_HOUR;
            assert!(is_allowed, "seed {seed}: {new:?} is over budget");
        }
        assert!(new.load <= Resource::Cpu.limit(), "seed {seed}: {new:?} overloads its target");
        self.moves.push(new);
    }

    /// What a node is asked for, in per cent of its CPUs.
    fn load(&self, node: usize) -> u64 {
        let own =
            self.cluster.units.iter().zip(&self.demand).filter(|(it, _)| index(it.master) == node);
        own.map(|(_, it)| it.cpu_milli).sum::<u64>() * 100 / CAPACITY.cpu_milli
    }

    fn is_calm(&self) -> bool {
        !self.monitors.iter().any(Monitor::is_hot)
    }
}

/// 100 nodes with 20 services each, a quarter loaded, after their warm-up.
fn large() -> World {
    let mut world = World::new(1, 100, 2000, 50);
    world.run(6);
    world
}

#[test]
fn a_day_of_noise_and_short_bursts_moves_nothing() {
    let mut world = large();
    world.demand.iter_mut().for_each(|it| it.cpu_milli = 160);
    for burst in 0..48 {
        world.demand[burst].cpu_milli = 3000;
        world.run(2);
        world.demand[burst].cpu_milli = 160;
        world.run(28);
    }
    assert!(world.moves.is_empty() && world.refusals.is_empty(), "{:?}", world.moves);
}

#[test]
fn one_hot_node_is_relieved_in_time_with_few_moves() {
    let mut world = large();
    // 141% in all. Two of the four must leave.
    [0, 100, 200, 300].into_iter().for_each(|it| world.demand[it].cpu_milli = 1210);
    let began = world.second;
    world.run(10);
    assert!(world.moves[0].second - began <= 240 && world.is_calm(), "{:?}", world.moves);
    world.run(120);
    assert!((2..=3).contains(&world.moves.len()), "{:?}", world.moves);
    let text = &world.last[world.moves[0].unit].as_ref().expect("it moved").text;
    assert!(text.starts_with("n0 is under CPU pressure (100% used, stalled "), "{text}");
}

#[test]
fn memory_pressure_moves_the_service_that_ends_it() {
    let mut world = World::new(1, 3, 9, 50);
    world.run(6);
    (world.demand[0].memory, world.demand[3].memory) = (5 * GIB, 5 * GIB / 2);
    world.run(60);
    assert!(
        matches!(world.moves[..], [Moved { unit: 3, from: 0, to: 1, .. }]),
        "{:?}",
        world.moves
    );
}

#[test]
fn a_service_whose_move_failed_does_not_keep_another_from_relieving_the_node() {
    let mut world = World::new(1, 3, 9, 50);
    world.run(6);
    (world.demand[0].cpu_milli, world.demand[3].cpu_milli) = (1600, 1600);
    world.demand[6].cpu_milli = 1200;
    world.refused = Some(3);
    world.run(15);
    assert!(world.attempts == 2 && world.moves.len() == 1, "{:?}", world.moves);
}

#[test]
fn io_pressure_moves_a_writer_to_a_node_whose_disk_has_time() {
    let mut world = World::new(1, 3, 9, 50);
    // The replicas are on node 1, whose disk is half busy.
    world.demand[1].io_milli = 500;
    world.run(6);
    (world.demand[0].io_milli, world.demand[3].io_milli) = (550, 400);
    world.run(60);
    assert!(matches!(world.moves[..], [Moved { from: 0, to: 2, .. }]), "{:?}", world.moves);
    let text = &world.last[world.moves[0].unit].as_ref().expect("it moved").text;
    assert!(text.starts_with("n0 is under I/O pressure (96% used, stalled 21%"), "{text}");
}

#[test]
fn a_service_too_large_for_any_node_stays_and_its_neighbours_leave() {
    let mut world = large();
    world.demand[0].cpu_milli = 6000;
    // At six moves an hour.
    world.run(200);
    assert_eq!(world.cluster.units[0].master, store(0));
    assert_eq!(world.moves.len(), 19, "{:?}", world.moves);
    assert!(world.refusals.last().is_some_and(|it| it.starts_with("no move of its 1 service")));
}

#[test]
fn nothing_moves_while_all_nodes_are_hot() {
    let mut world = large();
    world.demand.iter_mut().for_each(|it| it.cpu_milli = 250);
    world.run(15);
    assert!(world.moves.is_empty() && !world.refusals.is_empty(), "{:?}", world.moves);
    assert!(world.refusals.iter().all(|it| it.starts_with("no move of its 20 service(s) lowers")));
}

#[test]
fn services_are_measured_once_a_minute_and_only_under_pressure() {
    let mut monitor = Monitor::default();
    let is_detailed = |second: &u64| {
        let at = BootTime::from_millis(second * 1000);
        let used = if (300..600).contains(second) { CAPACITY } else { Utilization::default() };
        let is_wanted = monitor.wants_details(at);
        monitor.observe(Sample { at, capacity: CAPACITY, used, ..Sample::default() });
        is_wanted
    };
    let detailed: Vec<u64> = (0..900).step_by(15).filter(is_detailed).collect();
    assert_eq!(detailed, [360, 420, 480, 540, 600]);
}

/// Every half hour, other services become busy.
fn with_faults(mut world: World, half_hours: usize) -> Vec<Moved> {
    world.faults = true;
    for _ in 0..half_hours {
        for demand in &mut world.demand {
            let is_busy = world.random.one_in(16);
            demand.cpu_milli = world.random.within(if is_busy { 800..2000 } else { 10..60 });
        }
        world.run(30);
    }
    world.moves
}

#[test]
fn budgets_and_limits_hold_with_stale_figures_and_partitions() {
    let setting = |name, default| std::env::var(name).map_or(default, |it| it.parse().expect(name));
    let seeds: u64 = setting("FLOCKER_BALANCE_SEEDS", 2);
    let nodes = u8::try_from(setting("FLOCKER_BALANCE_NODES", 100)).expect("at most 255 nodes");
    let run = |seed| with_faults(World::new(seed, nodes, u16::from(nodes) * 20, 0), 6);
    let loads: Vec<u64> = (0..seeds).flat_map(run).map(|it| it.load).collect();
    let (moves, highest) = (loads.len(), loads.iter().max().expect("a move was checked"));
    println!("{seeds} runs, {moves} moves; the busiest target was at {highest}%");
}

#[test]
fn a_project_is_split_only_if_it_cannot_move_whole() {
    let cpu = |cpu_milli| Utilization { cpu_milli, ..Utilization::default() };
    let mut units = vec![unit(0, &[0, 1]), unit(1, &[0, 1])];
    join(&mut units);
    let cluster = Cluster { hosts: vec![host(0, "eu"), host(1, "eu")], units };
    let mut monitor = Monitor::default();
    for minute in 0..=5 {
        monitor.observe(Sample {
            at: BootTime::from_millis(minute * 60_000),
            capacity: CAPACITY,
            used: cpu(4000),
            volumes: cluster.units.iter().map(|unit| (unit.volume, cpu(1250))).collect(),
            ..Sample::default()
        });
    }
    for (busy, companions) in [(0, vec![1]), (1000, vec![])] {
        let peers = [(store(1), Headroom { capacity: CAPACITY, peak: cpu(busy) })].into();
        let offer =
            monitor.offer((&cluster, &cluster.hosts[0]), &peers, |_| true).expect("a move helps");
        assert_eq!((offer.unit, offer.companions), (0, companions));
    }
}
