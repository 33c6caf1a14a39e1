//! Runs each seed in a process of its own, one on each core, and sums up their reports.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context as _, Result, ensure};
use flocker_base::sync::locked;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

pub(crate) mod child;
mod shrink;
mod totals;

use crate::Arguments;
use crate::history::Violation;
use totals::{Report, Totals};

const REPORT_FILE: &str = "report.json";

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
            run_and_count(&Arguments { seed, ..arguments.clone() }, &totals);
        }
    };
    let allowed = sched_getaffinity(None)?;
    std::thread::scope(|scope| {
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            scope.spawn(move || work(cpu));
        }
    });
    Ok(locked(&totals).print(arguments))
}

fn run_and_count(arguments: &Arguments, totals: &Mutex<Totals>) {
    let report = run_and_compare(arguments);
    let failure = report.as_ref().map(|report| failure(report, arguments));
    let failed = {
        let mut totals = locked(totals);
        if let Ok(report) = &report {
            totals.add(arguments.seed, report);
        }
        totals.count(matches!(failure, Ok(None)))
    };
    let (text, replay) = match (&report, failure) {
        (_, Err(error)) => (error.to_string(), arguments.clone()),
        (Ok(report), Ok(Some(violation))) => {
            let may_shrink = failed <= arguments.shrink && arguments.log.is_none();
            let shrunk = may_shrink.then(|| shrunk(arguments, report, violation)).flatten();
            let (violation, replay) = shrunk.unwrap_or((violation.clone(), arguments.clone()));
            let Violation { check, text, history, .. } = violation;
            (format!("{check:?}: {text}\n{}", history.join("\n")), replay)
        }
        _ => return,
    };
    let options: Vec<String> = options(&replay)
        .into_iter()
        .map(|word| if word.contains(' ') { format!("'{word}'") } else { word })
        .collect();
    println!(
        "seed {} FAILED {text}\n  replay: scripts/simulate {} --log info\n",
        arguments.seed,
        options.join(" ")
    );
}

fn failure<'a>(report: &'a Report, arguments: &Arguments) -> Option<&'a Violation> {
    report.violations.iter().find(|violation| arguments.known || violation.known.is_none())
}

/// The same violation with as few steps as can be found.
fn shrunk(
    arguments: &Arguments,
    report: &Report,
    violation: &Violation,
) -> Option<(Violation, Arguments)> {
    let mut best = None;
    shrink::minimize(report.steps.clone(), |steps| {
        let fewer = Arguments { steps: Some(steps.to_vec()), ..arguments.clone() };
        let is_same =
            |other: &Violation| other.check == violation.check && other.known == violation.known;
        let found = run_seed(&fewer).ok().and_then(|it| it.violations.into_iter().find(is_same));
        found.map(|found| best = Some((found, fewer))).is_some()
    });
    best
}

/// The options that select this run of one seed.
fn options(arguments: &Arguments) -> Vec<String> {
    let mut words = vec!["--seed".to_owned(), arguments.seed.to_string()];
    words.extend(arguments.model.then(|| "--model".to_owned()));
    words.extend(arguments.planner.then(|| "--planner".to_owned()));
    words.extend(arguments.known.then(|| "--known".to_owned()));
    words.extend(arguments.only.iter().flat_map(|name| ["--only".to_owned(), name.clone()]));
    if let Some(steps) = &arguments.steps {
        let list = Vec::from_iter(steps.iter().map(ToString::to_string)).join(",");
        words.extend(["--steps".to_owned(), list].into_iter().filter(|word| !word.is_empty()));
    }
    words
}

fn run_and_compare(arguments: &Arguments) -> Result<Report> {
    let report = run_seed(arguments)?;
    ensure!(!arguments.twice || report == run_seed(arguments)?, "two runs gave different traces");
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

fn run_seed(arguments: &Arguments) -> Result<Report> {
    let (directory, _lock) = directory(arguments.seed)?;
    // The only program that it can start, for a change of storage.
    symlink("/bin/cp", directory.join("cp"))?;
    let output = Command::new(std::env::current_exe()?)
        .arg("--child")
        .args(options(arguments))
        .args(arguments.log.iter().flat_map(|filter| ["--log", filter]))
        .current_dir(&directory)
        .env_clear()
        .envs(["HOME", "PATH", "TMPDIR"].map(|name| (name, &directory)))
        .env("GLIBC_TUNABLES", "glibc.malloc.arena_max=1:glibc.malloc.tcache_count=1000:glibc.malloc.top_pad=0x1000000:glibc.malloc.hugetlb=1")
        .output()?;
    print!("{}", String::from_utf8_lossy(&output.stdout));
    let report = fs::read(directory.join(REPORT_FILE));
    fs::remove_dir_all(directory)?;
    let ended =
        || format!("it ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&report.with_context(ended)?)?)
}
