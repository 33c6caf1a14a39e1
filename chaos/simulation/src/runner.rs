//! Runs each seed in a process of its own, one on each core, and sums up their reports.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context as _, Result, ensure};
use flocker_base::sync::locked;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

pub(crate) mod child;

use crate::history::Violation;
use crate::{Arguments, faults, operations};

const REPORT_FILE: &str = "report.json";

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Report {
    trace: u64,
    seconds: u64,
    /// The first of each check.
    violations: Vec<Violation>,
    coverage: BTreeMap<String, Coverage>,
}

/// How often an operation, a fault or a probe has occurred.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Coverage {
    begun: usize,
    succeeded: usize,
    beside_operation: usize,
    beside_fault: usize,
}

#[derive(Default)]
struct Totals {
    passed: u32,
    failed: u32,
    seconds: u64,
    coverage: BTreeMap<String, Coverage>,
}

/// Returns whether all seeds have passed.
pub(crate) fn run(arguments: &Arguments) -> Result<bool> {
    let seeds =
        Mutex::new((0..arguments.count).map(|index| arguments.seed.wrapping_add(index.into())));
    let totals = Mutex::new(Totals::default());
    let next =
        || locked(&seeds).next().filter(|_| !arguments.fail_fast || locked(&totals).failed == 0);
    let work = |cpu| {
        // Threads take turns much faster on one core.
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only).expect("the core is allowed");
        while let Some(seed) = next() {
            let report = run_and_compare(seed, arguments);
            locked(&totals).add(seed, report, arguments);
        }
    };
    let allowed = sched_getaffinity(None)?;
    std::thread::scope(|scope| {
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            scope.spawn(move || work(cpu));
        }
    });
    let totals = locked(&totals);
    let is_covered = !arguments.coverage || totals.print_coverage();
    println!("{} minutes simulated", totals.seconds / 60);
    println!("seeds: {} passed, {} failed", totals.passed, totals.failed);
    Ok(is_covered && totals.failed == 0)
}

fn run_and_compare(seed: u64, arguments: &Arguments) -> Result<Report> {
    let report = run_seed(seed, arguments)?;
    ensure!(
        !arguments.twice || report == run_seed(seed, arguments)?,
        "two runs gave different traces"
    );
    Ok(report)
}

/// Paths are part of what the agents store and send, so a seed always has the same directory. The file locks it.
fn directory(seed: u64) -> Result<(PathBuf, File)> {
    let path = PathBuf::from(format!("/dev/shm/flocker-seed-{seed}"));
    loop {
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let is_own = path.symlink_metadata()?.uid() == rustix::process::geteuid().as_raw();
        ensure!(is_own, "{} belongs to another user", path.display());
        let lock = File::open(&path)?;
        lock.lock()?;
        if lock.metadata()?.nlink() == 0 {
            continue;
        }
        if path.read_dir()?.next().is_none() {
            return Ok((path, lock));
        }
        fs::remove_dir_all(&path)?;
    }
}

fn run_seed(seed: u64, arguments: &Arguments) -> Result<Report> {
    let (directory, _lock) = directory(seed)?;
    // The only program that it can start, for a change of storage.
    symlink("/bin/cp", directory.join("cp"))?;
    let output = Command::new(std::env::current_exe()?)
        .args(["--child", "--seed", &seed.to_string()])
        .args(arguments.log.iter().flat_map(|filter| ["--log", filter]))
        .args(arguments.only.iter().flat_map(|name| ["--only", name]))
        .current_dir(&directory)
        .env_clear()
        .envs(["HOME", "PATH", "TMPDIR"].map(|name| (name, &directory)))
        .env("GLIBC_TUNABLES", "glibc.malloc.arena_max=1:glibc.malloc.tcache_count=1000:glibc.malloc.top_pad=0x1000000")
        .output()?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    let report = fs::read(directory.join(REPORT_FILE));
    fs::remove_dir_all(directory)?;
    let ended =
        || format!("it ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&report.with_context(ended)?)?)
}

impl Totals {
    fn add(&mut self, seed: u64, report: Result<Report>, arguments: &Arguments) {
        let mut failure = report.as_ref().err().map(ToString::to_string);
        let report = report.unwrap_or_default();
        self.seconds += report.seconds;
        for (name, own) in report.coverage {
            let sum = self.coverage.entry(name).or_default();
            sum.begun += own.begun;
            sum.succeeded += own.succeeded;
            sum.beside_operation += own.beside_operation;
            sum.beside_fault += own.beside_fault;
        }
        if let Some(Violation { check, text, history }) = report.violations.first() {
            failure = Some(format!("{check:?}: {text}\n{}", history.join("\n")));
        }
        match failure {
            Some(failure) => {
                let only: String =
                    arguments.only.iter().flat_map(|name| [" --only '", name, "'"]).collect();
                println!(
                    "seed {seed} FAILED {failure}\n  replay: scripts/simulate --seed {seed}{only} --log info\n"
                );
                self.failed += 1;
            }
            None => self.passed += 1,
        }
    }

    /// Returns whether everything has succeeded at least once, and has met both an operation and a fault.
    fn print_coverage(&self) -> bool {
        println!("{:24} begun  succeeded  beside an operation  beside a fault", "");
        let mut is_complete = true;
        for name in operations::names().chain(faults::names()).chain([faults::PROBE]) {
            let Coverage { begun, succeeded, beside_operation, beside_fault } =
                self.coverage.get(name).copied().unwrap_or_default();
            let overlaps = name == faults::PROBE || (beside_operation > 0 && beside_fault > 0);
            let has_worked = succeeded > 0 || name == operations::catalog::BROKEN_RELEASE;
            let mark = if has_worked && overlaps { "" } else { "  NOT COVERED" };
            is_complete &= mark.is_empty();
            println!(
                "{name:24} {begun:5} {succeeded:10} {beside_operation:20} {beside_fault:15}{mark}"
            );
        }
        is_complete
    }
}
