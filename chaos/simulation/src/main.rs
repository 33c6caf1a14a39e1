//! Runs whole agents, and operators with the real command line, under faults that a seed chooses.
//!
//! `machine` simulates what is below the agent, `operations` and `faults` generate what happens, `history` records
//! it, and `checks` judges it. `life` is a model of one project's releases, `operator` follows Flocker's advice, and
//! `known` lists the faults that are not fixed yet. `scenario` is one seed, and `runner` gives each seed a process.

#![expect(clippy::print_stdout, reason = "it reports to its user")]
#![expect(
    clippy::disallowed_methods,
    reason = "its files are no state files, and its tasks end with the process"
)]

use std::process::ExitCode;

use clap::Parser;

mod checks;
mod cluster;
mod effects;
mod faults;
mod files;
mod history;
mod known;
mod life;
mod machine;
mod operations;
mod operator;
mod programs;
mod projects;
mod random;
mod runner;
mod scenario;

#[global_allocator]
static ALLOCATOR: flocker_simulator::Allocator = flocker_simulator::Allocator;

#[derive(Clone, Debug, Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds to run.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Print the whole history, and the agents' logs with this filter, such as `info`.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Enable only these operations and faults, by their names in the table of --coverage.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = scenario::plan::parse_name)]
    only: Vec<String>,
    /// Run sequences of the model of a project's life, on one node.
    #[arg(long, conflicts_with = "only")]
    model: bool,
    /// Run the model's releases against the deployment planner, with no agent.
    #[arg(long, conflicts_with_all = ["only", "model", "coverage"])]
    planner: bool,
    /// Run only these steps of the seed, as a shrunk failure names them.
    #[arg(long, value_name = "NUMBER", value_delimiter = ',', num_args = 0..)]
    steps: Option<Vec<usize>>,
    /// Shrink so many of the seeds that fail.
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    shrink: u32,
    /// Let the known faults fail their seeds too.
    #[arg(long)]
    known: bool,
    /// Run each seed twice, and compare the traces.
    #[arg(long)]
    twice: bool,
    /// Fail unless every operation and fault has occurred beside others, and every check has judged more often than
    /// it was excused.
    #[arg(long)]
    coverage: bool,
    /// Stop at the first seed that fails.
    #[arg(long)]
    fail_fast: bool,
    /// Run the seed in this process, in the working directory.
    #[arg(long, hide = true)]
    child: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if arguments.child {
        runner::child::run(arguments);
    }
    Ok(if runner::run(&arguments)? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
