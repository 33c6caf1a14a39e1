//! The process of one seed.

use std::io;
use std::time::Duration;

use flocker_simulator::{Process, now};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing_subscriber::fmt::format::Writer;

use super::REPORT_FILE;
use super::totals::Report;
use crate::checks::Check;
use crate::history::{self, History, Outcome, history};
use crate::{Arguments, scenario};

/// A seed that needs more is in an endless loop.
const MAX_CPU_SECONDS: u64 = 600;

pub(crate) fn run(arguments: Arguments) -> ! {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("it is allowed");
    let cpu = Some(MAX_CPU_SECONDS);
    setrlimit(Resource::Cpu, Rlimit { current: cpu, maximum: cpu }).ok();
    if let Some(filter) = &arguments.log {
        let prefix: fn(&mut Writer<'_>) -> _ =
            |line| write!(line, "{:8.3} {}", now().as_secs_f64(), Process::current_name());
        let format = tracing_subscriber::fmt().with_env_filter(filter).with_timer(prefix);
        format.with_ansi(false).with_target(false).with_writer(|| Terminal).init();
        history().is_printed = true;
        println!("history of seed {}", arguments.seed);
    }
    std::panic::set_hook(Box::new(|panic| {
        let Some(mut history) = history::unless_locked() else {
            rustix::io::write(io::stderr(), panic.to_string().as_bytes()).ok();
            std::process::abort();
        };
        history.violate(Check::NoPanic, "", format!("{} {panic}", Process::current_name()));
        finish(&history);
    }));
    flocker_simulator::enter_at_fixed_time(arguments.seed);
    let simulate = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("it starts").block_on(async {
            Box::pin(scenario::run(&arguments)).await;
            finish(&history());
        });
    };
    std::thread::spawn(simulate).join().ok();
    unreachable!("the simulation ends the process");
}

fn finish(history: &History) -> ! {
    let mut report = Report {
        trace: flocker_simulator::trace(),
        seconds: now().as_secs(),
        faulty_seconds: faulty_time(history).as_secs(),
        steps: history.steps.clone(),
        verdicts: history.verdicts.clone(),
        violations: history.violations.clone(),
        situations: history.situations.iter().map(|name| (*name).to_owned()).collect(),
        ..Report::default()
    };
    for action in &history.actions {
        let coverage = report.coverage.entry(action.name.to_owned()).or_default();
        coverage.begun += 1;
        coverage.succeeded += usize::from(action.outcome == Outcome::Done);
        coverage.beside_operation +=
            usize::from(history.beside(action).any(|other| !other.is_fault()));
        coverage.beside_fault += usize::from(history.beside(action).any(|other| other.is_fault()));
    }
    for name in &history.compared {
        report.coverage.entry((*name).to_owned()).or_default().compared += 1;
    }
    for (name, step) in &history.interruptions {
        report.interruptions.entry((*name).to_owned()).or_default().insert(*step);
    }
    let is_written =
        serde_json::to_vec(&report).is_ok_and(|json| std::fs::write(REPORT_FILE, json).is_ok());
    std::process::exit(i32::from(!is_written));
}

/// The time during which at least one fault lasted.
fn faulty_time(history: &History) -> Duration {
    let mut total = Duration::ZERO;
    let mut counted = Duration::ZERO;
    for fault in history.actions.iter().filter(|action| action.is_fault()) {
        let end = fault.ended.min(now());
        total += end.saturating_sub(fault.began.max(counted));
        counted = counted.max(end);
    }
    total
}

/// The real standard output, also for a simulated process.
pub(crate) struct Terminal;

impl io::Write for Terminal {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(rustix::stdio::stdout(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
