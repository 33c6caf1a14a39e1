//! The real core in virtual time: a few nodes, a lossy network, slow disks, drifting clocks,
//! crashes. One seed gives everything; invariants are checked after every event. Nothing here
//! may soften the core: faults and mutants live outside it.
//!
//! Replay one seed with `FLOCKER_LEASE_SEED=<seed> cargo test -p flocker-gossip one_seed`; more
//! seeds with `FLOCKER_LEASE_SEEDS=<count>`, of which half begin at `FLOCKER_SIMULATION_FRESH`. Large
//! meshes are of the same world: see `a_large_mesh_keeps_one_master_each`.

mod agent;
mod driver;
mod faults;
mod mutants;
mod network;
mod node;
mod storage;
mod world;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use mutants::Mutant;
use world::{Outcome, SECOND, Scale, World};

fn run(seed: u64, mutant: Option<Mutant>) -> Outcome {
    World::new(seed, mutant).run()
}

/// Runs seeds and adds up what happened; the first violation fails with how to replay it. It prints one
/// trace of them all: a change of the core that is to change nothing has the same before and after.
fn run_all(seeds: std::ops::Range<u64>) -> BTreeMap<&'static str, u64> {
    let mut happened = BTreeMap::new();
    let mut trace = DefaultHasher::new();
    for seed in seeds.clone() {
        let outcome = run(seed, None);
        outcome.trace.hash(&mut trace);
        if let Some(violation) = outcome.violation {
            panic!(
                "seed {seed}: {violation}\nreplay: FLOCKER_LEASE_SEED={seed} cargo test -p \
                 flocker-gossip one_seed -- --nocapture"
            );
        }
        for (what, count) in outcome.happened {
            *happened.entry(what).or_default() += count;
        }
    }
    println!("seeds {seeds:?}: trace {:016x}", trace.finish());
    happened
}

/// A number that the environment gives.
fn given(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn seeds_each() -> u64 {
    given("FLOCKER_LEASE_SEEDS").unwrap_or(100)
}

/// Every fault and every kind of progress must have occurred, or the run proves little.
const HAPPENS: [&str; 37] = [
    "crash",
    "machine rebooted",
    "restart",
    "write lost in a crash",
    "message lost",
    "message doubled",
    "message overtaken",
    "one-way cut",
    "node cut off",
    "deaf node",
    "mute node",
    "agent paused",
    "slow network",
    "slow disk",
    "fast clock",
    "slow clock",
    "taken in together",
    "epoch won",
    "taken over",
    "handed over",
    "released to no one",
    "kept across a restart",
    "voters changed",
    "volume lost",
    "frozen",
    "holder silent",
    "promise given back",
    "promoted by force",
    "promotion done",
    "thawed",
    "election refused for its copy",
    "replication stalled",
    "snapshots stalled",
    "service idle",
    "snapshots of an idle service stalled",
    "needs a decision",
    "writes lost in a failover",
];

/// What a few minutes of a large mesh always have.
const HAPPENS_IN_A_LARGE_MESH: [&str; 16] = [
    "crash",
    "restart",
    "message lost",
    "one-way cut",
    "node cut off",
    "deaf node",
    "mute node",
    "partition",
    "agent paused",
    "slow network",
    "slow disk",
    "fast clock",
    "slow clock",
    "taken over",
    "voters changed",
    "well again",
];

fn assert_happened(happened: &BTreeMap<&'static str, u64>, all: &[&str]) {
    for what in all {
        let count = happened.get(what).copied().unwrap_or(0);
        assert!(count > 0, "never happened: {what}; {happened:?}");
    }
}

#[test]
fn leases_hold_under_faults_first_seeds() {
    let happened = run_all(0..seeds_each());
    println!("{happened:#?}");
    assert_happened(&happened, &HAPPENS);
}

/// Seeds that nobody ran before, if `scripts/test` says which.
#[test]
fn leases_hold_under_faults_fresh_seeds() {
    let first = given("FLOCKER_SIMULATION_FRESH").unwrap_or(1_000_000);
    let happened = run_all(first..first + seeds_each());
    assert_happened(&happened, &HAPPENS);
}

/// Cases that the first seeds do not reach.
#[test]
fn rare_cases_of_the_lag_limit_hold() {
    let cases = [
        (1_798_316_547, "a last write after a pause"),
        (2_003_214, "a winner whose own hint asks for more than it has"),
        (4_004_848, "a forced promotion that replicated nothing"),
        (2_005_344, "writes that only a branch has"),
        (9_004_019, "a master that is lost again just after its re-election"),
        (2_006_905, "an interrupted forced promotion"),
    ];
    for (seed, case) in cases {
        assert_eq!(run(seed, None).violation, None, "{case}");
    }
}

/// Runs the seed in `FLOCKER_LEASE_SEED`, with what happened printed.
#[test]
fn one_seed() {
    let seed = given("FLOCKER_LEASE_SEED").unwrap_or(7);
    let outcome = World::new(seed, None).telling().run();
    assert_eq!(outcome.violation, None, "seed {seed}");
}

#[test]
fn one_seed_gives_one_trace() {
    for seed in [1, 77] {
        let (first, second) = (run(seed, None), run(seed, None));
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(first.happened, second.happened, "seed {seed}");
    }
    assert_ne!(run(1, None).trace, run(2, None).trace);
    let large = |seed| World::large(seed, Scale::large(9, 20, 2, 20 * SECOND)).run();
    assert_eq!(large(1).trace, large(1).trace);
    assert_ne!(large(1).trace, large(2).trace);
}

/// Fifty nodes and five hundred volumes, for `FLOCKER_LEASE_MINUTES` of their time, with the seed in
/// `FLOCKER_LEASE_SEED`. In each five minutes things go wrong, and are well again at the end.
#[test]
#[ignore = "run by scripts/test simulate, optimised"]
fn a_large_mesh_keeps_one_master_each() {
    let minutes = given("FLOCKER_LEASE_MINUTES").unwrap_or(3);
    let fresh = given("FLOCKER_SIMULATION_FRESH").unwrap_or(1_000_000);
    let seed = given("FLOCKER_LEASE_SEED").unwrap_or(fresh);
    let replay = format!(
        "replay: FLOCKER_LEASE_SEED={seed} FLOCKER_LEASE_MINUTES={minutes} cargo test --release -p \
         flocker-gossip --lib a_large_mesh_keeps_one_master_each -- --ignored --nocapture"
    );
    println!("{replay}");
    let scale = Scale::of_minutes(u32::try_from(minutes).expect("minutes"));
    let outcome = World::large(seed, scale).run();
    println!("{minutes} min, trace {:016x}: {:#?}", outcome.trace, outcome.happened);
    if let Some(violation) = outcome.violation {
        panic!("seed {seed}: {violation}\n{replay}");
    }
    assert_happened(&outcome.happened, &HAPPENS_IN_A_LARGE_MESH);
}

/// A checker that catches nothing proves nothing: each of these must be caught. The seed is one that last did.
fn is_caught(mutant: Mutant, seed: u64) {
    for seed in std::iter::once(seed).chain(0..400) {
        let violation = run(seed, Some(mutant)).violation;
        // What makes a mesh slow to heal is not what these are about.
        if let Some(violation) = violation.filter(|violation| violation.starts_with("at ")) {
            println!("{mutant:?}: caught with seed {seed}: {violation}");
            return;
        }
    }
    panic!("{mutant:?} was not caught");
}

macro_rules! mutants {
    ($($name:ident: $mutant:ident by $seed:literal),+ $(,)?) => {
        $(#[test]
        fn $name() {
            is_caught(Mutant::$mutant, $seed);
        })+
    };
}

mutants! {
    mutant_announcing_before_it_is_durable: EarlyAnnouncement by 0,
    mutant_counting_from_the_receipt: ReceiptTime by 45,
    mutant_not_waiting_after_a_restart: NoStartWait by 9,
    mutant_forgetting_confirmations: VolatileConfirmation by 5,
    mutant_never_withdrawing_support: NoWithdrawal by 6,
    mutant_counting_voters_that_did_not_grant: AnyVoter by 0,
    mutant_wiped_voter_keeping_its_id: WipedVoter by 0,
    mutant_clocks_beyond_the_drift: WildClocks by 12,
    mutant_releasing_before_stopping: EarlyRelease by 0,
    mutant_voter_hiding_its_newer_configuration: HiddenConfig by 40,
    mutant_changing_voters_in_one_step: NoJoint by 0,
    mutant_giving_back_what_a_service_runs_on: EarlyReturn by 1,
    mutant_hint_that_advances_only_with_replication: HintFollowsReplication by 0,
}
