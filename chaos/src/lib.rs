//! Flocker's fault injection: real agents, real faults, checked histories.
//!
//! A module imports only from the rows below it.
//!
//! | module | job |
//! |---|---|
//! | `measure` | benchmarks (feature `measure`) |
//! | [`nemesis`] | seeded faults, round after round |
//! | [`invariants`] | observes disks, processes and histories, and reports violations |
//! | [`harness`] | starts, signals and stops agents and machines |
//! | [`workload`], [`stats`] | clients and their histories; summaries of samples |
//!
//! The harness uses what users have: the command line, the API, the proxies, signals. It looks
//! into an agent's disk only once that agent is dead, and never writes there. It ends every
//! process that it started, and no other.

pub mod harness;
pub mod invariants;
#[cfg(any(test, feature = "measure"))]
pub mod measure;
pub mod nemesis;
pub mod stats;
pub mod workload;

use std::io::Write as _;
use std::time::Duration;

pub use harness::{
    binary, clock_skew as clock, fleet, log, loopback as network, machine, mesh, node, processes,
    programs,
};
pub use invariants::{disk_state as remains, evidence, process_watch as watch};
pub use nemesis::plan;
pub use workload::{clients, history, http};

/// A span in whole milliseconds.
#[must_use]
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Says a line whether or not the test runner shows what tests print: seeds and figures are worth
/// their place in every log.
pub fn say(line: &str) {
    // Nobody may be listening.
    let _written = writeln!(std::io::stderr().lock(), "{line}");
}
