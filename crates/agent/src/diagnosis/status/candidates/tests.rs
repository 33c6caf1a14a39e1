//! The prediction against the outcome. Each seed picks a mesh and some faults, reads `can_fail_over`,
//! kills the master, and lets the real lease cores and the real reconcile rules run in virtual time.
//!
//! `FLOCKER_FAILOVER_SEEDS` sets how many seeds run.

use std::collections::{BTreeMap, VecDeque};

use flocker_api::Liveness;
use flocker_base::{BootTime, Epoch, Head, Incarnation};
use flocker_gossip::lease::event::{Command, Event};
use flocker_gossip::lease::message::Packet;
use flocker_gossip::lease::record::{Durable, NodeRecord};
use flocker_gossip::lease::{LeaseConfig, LeaseCore, LeaseEvent, Start, VolumeFacts, Writes};
use flocker_gossip::model::{Failover, Placement};
use flocker_placement::takeover::MissingImage;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::build;
use super::super::tests::{copy_of, node, sources, store};
use super::*;
use crate::rpc::{ReplicaReport, TakeoverReport};
use crate::volume::reconcile::tests::observed;
use crate::volume::reconcile::{Step, next_step};

const MASTER: u8 = 1;
const EPOCH: Epoch = Epoch::new(0, 1);
const LAG_LIMIT: Duration = Duration::from_secs(3);
const TICK_MS: u64 = 100;

#[derive(Debug)]
struct Node {
    core: LeaseCore,
    is_up: bool,
    is_replica: bool,
    is_remote: bool,
    condition: NodeCondition,
    volume: VolumeCondition,
    snapshot: Option<Stamp>,
    /// Its storage rejects what it is sent.
    cannot_receive: bool,
}

struct Mesh {
    nodes: BTreeMap<u8, Node>,
    spec: VolumeSpec,
    placement: Placement,
    control_cuts: BTreeSet<(u8, u8)>,
    data_cuts: BTreeSet<(u8, u8)>,
    snapshots_fail: bool,
    is_idle: bool,
    millis: u64,
    random: StdRng,
    /// The faults so far, for the failure message.
    faults: Vec<String>,
}

const fn start(incarnation: u64) -> Start {
    Start { incarnation: Incarnation(incarnation), nonce: 0 }
}

impl Mesh {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let size = random.random_range(3..=5);
        let voters = if size == 5 && random.random_bool(0.7) { 5 } else { 3 };
        let needs_docker = random.random_bool(0.7);
        let nodes: BTreeMap<u8, Node> = (1..=size)
            .map(|number| {
                let (config, disk) = (LeaseConfig::default(), Durable::default());
                let node = Node {
                    core: LeaseCore::new(
                        BootTime::ZERO,
                        store(number),
                        start(1),
                        config,
                        disk,
                        seed,
                    ),
                    is_up: true,
                    is_replica: number <= 2 || random.random_bool(0.7),
                    is_remote: number != MASTER && random.random_bool(0.3),
                    condition: NodeCondition::default(),
                    volume: VolumeCondition { needs_docker, ..VolumeCondition::default() },
                    snapshot: None,
                    cannot_receive: false,
                };
                (number, node)
            })
            .collect();
        let (mut spec, placement) = sources().volumes.remove(0);
        spec.policy.lag_limit = LAG_LIMIT;
        spec.policy.failover = match random.random_range(0..12) {
            0 => Failover::Manual,
            1..=3 => Failover::InRegion,
            _ => Failover::Auto,
        };
        let placement = Placement {
            epoch: EPOCH,
            holder: store(MASTER),
            voters: VoterConfig::birth((1..=voters).map(store).collect::<BTreeSet<_>>()),
            replicas: nodes.iter().filter(|(_, it)| it.is_replica).map(|it| store(*it.0)).collect(),
            ..placement.expect("it is placed")
        };
        let (control_cuts, data_cuts, faults) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let (snapshots_fail, is_idle, millis) = (false, false, 0);
        Self {
            nodes,
            spec,
            placement,
            control_cuts,
            data_cuts,
            snapshots_fail,
            is_idle,
            millis,
            random,
            faults,
        }
    }

    fn numbers(&self) -> Vec<u8> {
        self.nodes.keys().copied().collect()
    }

    fn node(&mut self, number: u8) -> &mut Node {
        self.nodes.get_mut(&number).expect("a node")
    }

    /// Steps a core, and delivers at once everything that follows.
    fn say(&mut self, number: u8, event: Event) {
        let (now, volume) = (BootTime::from_millis(self.millis), self.spec.id);
        let mut queue = VecDeque::from([(number, event)]);
        while let Some((at, event)) = queue.pop_front() {
            if !self.nodes[&at].is_up {
                continue;
            }
            for command in self.node(at).core.step(now, event) {
                match command {
                    Command::Persist(ticket, _) => queue.push_back((at, Event::Persisted(ticket))),
                    Command::Send(to, messages) => {
                        let to = to.as_bytes()[0];
                        let incarnation = 1 + u64::from(self.nodes[&at].condition.restored);
                        let packet = Packet { start: start(incarnation), vitals: None, messages };
                        if !self.control_cuts.contains(&(at, to)) {
                            queue.push_back((to, Event::Packet { from: store(at), packet }));
                        }
                    }
                    Command::Emit(LeaseEvent::Behind { at: from, .. }) => {
                        if self.copy(from.as_bytes()[0], at) {
                            queue.push_back((
                                at,
                                Event::LocalCopy(volume, self.nodes[&at].snapshot),
                            ));
                        }
                    }
                    Command::Emit(_) | Command::Reply(..) | Command::Alarm(_) => {}
                }
            }
        }
    }

    fn can_copy(&self, from: u8, to: u8) -> bool {
        let target = &self.nodes[&to];
        let can_store = target.is_up && !target.cannot_receive && !target.condition.disk_full;
        can_store && !self.data_cuts.contains(&(from, to))
    }

    fn copy(&mut self, from: u8, to: u8) -> bool {
        let can_copy = self.can_copy(from, to);
        if can_copy {
            self.node(to).snapshot = self.nodes[&from].snapshot;
        }
        can_copy
    }

    fn pass(&mut self, seconds: u64, mut each_tick: impl FnMut(&mut Self)) {
        for _ in 0..seconds * 1_000 / TICK_MS {
            self.millis += TICK_MS;
            self.numbers().into_iter().for_each(|number| self.say(number, Event::Tick));
            each_tick(self);
        }
    }

    /// Once a second the master takes a snapshot and sends it to its replicas.
    fn work(&mut self) {
        if !self.millis.is_multiple_of(1_000) {
            return;
        }
        let (volume, wall) = (self.spec.id, WallTime::from_millis(self.millis));
        let mut newest = self.nodes[&MASTER].snapshot.unwrap_or_default();
        let mut writes =
            Writes { newest, complete_at: None, previous: None, stalled_at: Some(wall) };
        if !self.snapshots_fail {
            if !self.is_idle {
                newest = Stamp { head: Head::new(EPOCH, newest.head.seq.0 + 1), taken_at: wall };
            }
            let complete_at = Some(BootTime::from_millis(self.millis));
            writes = Writes { newest, complete_at, previous: None, stalled_at: None };
        }
        self.node(MASTER).snapshot = Some(newest);
        self.say(MASTER, Event::Written(volume, writes));
        for number in self.numbers() {
            if self.nodes[&number].is_replica && (number == MASTER || self.copy(MASTER, number)) {
                self.say(number, Event::LocalCopy(volume, Some(newest)));
            }
        }
    }

    fn inject_fault(&mut self) {
        let size = u8::try_from(self.nodes.len()).expect("few");
        let (one, other) = (self.random.random_range(2..=size), self.random.random_range(1..=size));
        let (kind, now) = (self.random.random_range(0..14), BootTime::from_millis(self.millis));
        self.faults.push(format!("fault {kind} on nodes {one}, {other} at {now:?}"));
        let link = [(one, other), (other, one)].into_iter().filter(|(a, b)| a != b);
        match kind {
            0 => self.node(one).is_up = false,
            1 => self.node(one).condition.disk_full = true,
            2 => self.node(one).condition.fault = Some("its clock drifts".to_owned()),
            3 => self.node(one).condition.docker_down = true,
            4 => self.node(one).volume.abstains_for = Some(60),
            5 if self.nodes[&one].volume.needs_docker => {
                let name = "app:1".to_owned();
                self.node(one).volume.missing_image =
                    Some(MissingImage { name, fetch_failed: true });
            }
            6 => {
                let node = NodeRecord { condemned: true, ..NodeRecord::default() };
                let (config, disk) =
                    (LeaseConfig::default(), Durable { node, ..Durable::default() });
                self.node(one).core = LeaseCore::new(now, store(one), start(2), config, disk, 0);
                self.node(one).condition.restored = true;
            }
            7 => self.node(one).cannot_receive = true,
            8 => self.data_cuts.extend(link),
            // A master that loses its lease fails over before anybody kills it.
            9 if other != MASTER => self.control_cuts.extend(link),
            10 => self.data_cuts.extend((2..=size).flat_map(|it| [(MASTER, it), (it, MASTER)])),
            11 => self.snapshots_fail = true,
            12 => self.is_idle = true,
            _ => {
                (self.node(one).snapshot, self.node(one).cannot_receive) = (None, true);
                self.say(one, Event::LocalCopy(self.spec.id, None));
            }
        }
    }

    fn report(&self, number: u8) -> Report {
        let (node, volume) = (&self.nodes[&number], self.spec.id);
        let peers = |cuts: &BTreeSet<(u8, u8)>| {
            cuts.iter().filter(|(from, _)| *from == number).map(|(_, to)| store(*to)).collect()
        };
        let replica = |(other, _): (&u8, _)| {
            let error = (!self.can_copy(MASTER, *other)).then(|| "it fails".to_owned());
            ReplicaReport { store: store(*other), acked: None, lag_ms: None, error }
        };
        let copy = node.snapshot.map(|Stamp { head, taken_at }| {
            let (hint, condition) = (node.core.lag_hint(volume), node.volume.clone());
            let is_master = number == MASTER;
            CopyReport {
                lease: is_master.then_some((EPOCH, 1_000)),
                replicas: self.nodes.iter().filter(|_| is_master).map(replica).collect(),
                takeover: Some(TakeoverReport { taken_at, hint, condition }),
                ..copy_of(volume, head)
            }
        });
        Report {
            copies: copy.into_iter().collect(),
            condition: Some(node.condition.clone()),
            no_control_link: peers(&self.control_cuts),
            no_data_link: peers(&self.data_cuts),
            ..Report::default()
        }
    }

    /// `Err` has the reason that status gives.
    fn predict(&self) -> Result<(), String> {
        let status = |(number, it): (&u8, &Node)| {
            let liveness = if it.is_up { Liveness::Live } else { Liveness::Suspected };
            node(*number, if it.is_remote { "us" } else { "eu" }, liveness)
        };
        let up = self.numbers().into_iter().filter(|number| self.nodes[number].is_up);
        let sources = Sources {
            nodes: self.nodes.iter().map(status).collect(),
            volumes: vec![(self.spec.clone(), Some(self.placement.clone()))],
            reports: up.map(|number| (store(number), self.report(number))).collect(),
            ..sources()
        };
        let volume = build(&sources).volumes.remove(0);
        assert_eq!(volume.can_fail_over, volume.why_not.is_none());
        volume.why_not.map_or(Ok(()), Err)
    }

    /// Each surviving agent decides whether to campaign.
    fn reconcile(&mut self) {
        for number in self.numbers() {
            let node = &self.nodes[&number];
            let contender = Contender::new(Some(&node.condition), &node.volume);
            let obstacle = can_take_over(&contender, Occasion::Failover(Failover::Auto)).err();
            let mut state = observed(&self.spec, store(number));
            (state.placement, state.master_silent) = (Some(&self.placement), true);
            (state.in_masters_region, state.copy.has_snapshot) =
                (!node.is_remote, node.snapshot.is_some());
            state.tries.unable = obstacle.as_ref().is_some_and(|it| !it.only_delays_campaign());
            state.rank =
                u32::from(number.saturating_sub(2)) + if obstacle.is_some() { 5 } else { 0 };
            if let Step::Campaign { rank, .. } = next_step(&state) {
                let (volume, reason) = (self.spec.id, String::new());
                self.say(number, Event::Campaign { volume, rank, reason });
            }
        }
    }

    /// Whether a new master has the lease and can start the service.
    fn has_failed_over(&self) -> bool {
        self.nodes.values().filter(|node| node.is_up).any(|node| {
            let lacks_docker = node.volume.needs_docker && node.condition.docker_down;
            let can_start = !lacks_docker && node.volume.missing_image.is_none();
            can_start && node.core.held(self.spec.id).is_some()
        })
    }
}

/// The prediction, once it has been compared with the outcome.
fn run(seed: u64) -> Result<(), String> {
    let mut mesh = Mesh::new(seed);
    let (volume, config) = (mesh.spec.id, mesh.placement.voters.clone());
    for number in mesh.numbers() {
        mesh.say(
            number,
            Event::Observe(VolumeFacts { volume, config: config.clone(), lag_limit: LAG_LIMIT }),
        );
    }
    mesh.say(MASTER, Event::Campaign { volume, rank: 0, reason: String::new() });
    mesh.pass(2, Mesh::work);
    for _ in 0..mesh.random.random_range(0..=5) {
        mesh.inject_fault();
        let seconds = mesh.random.random_range(0..=3);
        mesh.pass(seconds, Mesh::work);
    }
    // The master's last hint reaches the voters with the next heartbeat.
    mesh.pass(1, |_| {});
    let predicted = mesh.predict();
    mesh.node(MASTER).is_up = false;
    mesh.pass(4, |_| {});
    mesh.reconcile();
    mesh.pass(8, |_| {});
    assert_eq!(
        predicted.is_ok(),
        mesh.has_failed_over(),
        "seed {seed}: status said {predicted:?} after {:#?}",
        mesh.faults
    );
    predicted
}

#[test]
fn status_predicts_every_failover() {
    let seeds =
        std::env::var("FLOCKER_FAILOVER_SEEDS").map_or(400, |it| it.parse().expect("a number"));
    let refusals: Vec<String> = (0..seeds).filter_map(|seed| run(seed).err()).collect();
    println!("{} of {seeds} meshes cannot fail over", refusals.len());
    assert!((refusals.len() as u64) < seeds * 3 / 4, "too few failovers were tried");
    for reason in [
        "manual",
        "in-region",
        "too few",
        "restored",
        "full disk",
        "unhealthy",
        "abstains",
        "first snapshot",
        "lag limit",
        "majority of the voters",
        "Docker",
        "image",
    ] {
        assert!(refusals.iter().any(|it| it.contains(reason)), "no seed showed '{reason}'");
    }
}
