//! What a server does before it serves: it may convert its data, slowly or only half way, or fail in another way.
//!
//! A volume has a table for each of its servers, which holds the number of its format. A conversion moves the table
//! aside, as `pg_upgrade` does, and puts it back at its end. Meanwhile the server listens, and uses no CPU.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use flocker::engine::{Ended, Launch};
use flocker_simulator::now;

use super::containers::Container;
use crate::checks::conversions::{self, Unfinished};
use crate::files;
use crate::history::history;
use crate::random::{chance, millis, within};

const STEP: Duration = Duration::from_secs(1);
/// A conversion of so many steps outlasts the minute after which an idle update fails.
const LONG: u32 = 68;

/// What is wrong with a release. The variable `BROKEN` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// A server exits before it is ready, and a job fails.
    Exits,
    /// A server runs, and fails its health check.
    Unhealthy,
    /// A server exits in the middle of a conversion.
    FailsHalfWay,
    /// A server becomes ready, and exits before its `monitor` has passed.
    Crashes,
    /// A job fails, and the servers are sound.
    JobFails,
}

impl Bug {
    pub(crate) const fn variable(bug: Option<Self>) -> &'static str {
        match bug {
            None => "false",
            Some(Self::Exits) => "true",
            Some(Self::Unhealthy) => "unhealthy",
            Some(Self::FailsHalfWay) => "half-way",
            Some(Self::Crashes) => "crashes",
            Some(Self::JobFails) => "job",
        }
    }
}

/// How a release converts a table of an earlier format. The variable `CONVERSION` describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Conversion {
    format: u32,
    steps: u32,
    /// Its only sign of work is a log line for each step, in place of a write.
    only_logs: bool,
}

impl Conversion {
    pub(crate) fn choose(format: u32, may_be_long: bool) -> Self {
        let steps = if may_be_long && chance(0.35) { LONG } else { within(2..=12) };
        Self { format, steps, only_logs: chance(0.5) }
    }

    fn of(launch: &Launch) -> Option<Self> {
        let mut words = launch.environment.get("CONVERSION")?.split(' ');
        let format = words.next()?.parse().ok()?;
        let steps = words.next()?.parse().ok()?;
        Some(Self { format, steps, only_logs: words.next()? == "logs" })
    }
}

impl fmt::Display for Conversion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.only_logs { "logs" } else { "writes" };
        write!(f, "{} {} {sign}", self.format, self.steps)
    }
}

/// A conversion that is under way.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    steps_left: u32,
    next_step: Duration,
}

impl Container {
    /// What is wrong with the container itself.
    pub(crate) fn bug(&self) -> Option<Bug> {
        self.bug_of_release().filter(|bug| *bug != Bug::JobFails || self.is_job())
    }

    pub(crate) fn bug_of_release(&self) -> Option<Bug> {
        let all = [Bug::Exits, Bug::Unhealthy, Bug::FailsHalfWay, Bug::Crashes, Bug::JobFails];
        all.into_iter().find(|bug| self.launch.environment["BROKEN"] == Bug::variable(Some(*bug)))
    }

    pub(crate) const fn is_converting(&self) -> bool {
        self.progress.is_some()
    }

    /// Its table, or with another extension what stands in for that. `None` without a volume.
    fn table(&self, extension: &str) -> Option<PathBuf> {
        let (_, directory) = self.mounts().pop_last().filter(|_| self.launch.one_of.is_none())?;
        Some(directory.join(format!("{}.{extension}", self.service.name)))
    }

    fn format(&self) -> Option<u32> {
        fs::read_to_string(self.table("table")?).ok()?.parse().ok()
    }

    /// The conversion in the middle of which its data is.
    fn unfinished(&self) -> Option<Unfinished> {
        let text = fs::read_to_string(self.table("converting")?).ok()?;
        let mut words = text.split(' ');
        let release = words.next()?.parse().ok()?;
        Some(Unfinished { release, began: Duration::from_micros(words.next()?.parse().ok()?) })
    }

    /// Decides what a server that has just started does first.
    pub(super) fn begin_startup(&mut self) {
        let unfinished = self.unfinished();
        let is_old_code = conversions::on_start(self, unfinished);
        let own = Conversion::of(&self.launch).filter(|own| {
            unfinished.is_some() || self.format().is_some_and(|format| format < own.format)
        });
        let steps = match self.bug() {
            Some(Bug::Unhealthy) => {
                self.ready_at = Duration::MAX;
                None
            }
            Some(Bug::Exits) => {
                self.ready_at = Duration::MAX;
                self.exit = Some((now() + millis(100..900), Ended::Code(1)));
                None
            }
            Some(Bug::FailsHalfWay) => Some(within(1..=12)),
            // It knows nothing of the conversion, and serves what it finds.
            _ if is_old_code => None,
            _ => own.map(|own| own.steps).or(unfinished.map(|_| 1)),
        };
        if let Some(steps_left) = steps {
            self.note(&format!("converts its data for {steps_left} s"));
            self.progress = Some(Progress { steps_left, next_step: now() });
            self.ready_at = Duration::MAX;
        }
    }

    /// Takes the next step of its conversion, if that is due.
    pub(super) fn convert(&mut self) {
        let is_due = |own: &Progress| now() >= own.next_step && self.exit.is_none();
        let Some(Progress { steps_left, .. }) = self.progress.filter(is_due) else { return };
        if let Some(steps_left) = steps_left.checked_sub(1) {
            self.progress = Some(Progress { steps_left, next_step: now() + STEP });
            self.take_step(steps_left);
        } else if self.bug() == Some(Bug::FailsHalfWay) {
            self.exit = Some((now(), Ended::Code(1)));
        } else {
            self.put_table();
            self.progress = None;
            self.ready_at = now();
        }
    }

    fn take_step(&mut self, steps_left: u32) {
        let only_logs = Conversion::of(&self.launch).is_some_and(|own| own.only_logs);
        if only_logs {
            self.activity.log += 1;
        } else {
            self.activity.files += 1;
        }
        let Some((table, aside)) = self.table("table").zip(self.table("converting")) else {
            return;
        };
        let unfinished = if fs::remove_file(table).is_ok() {
            conversions::on_begin(self.service);
            Some(Unfinished { release: self.release, began: self.started })
        } else {
            self.unfinished().filter(|_| !only_logs)
        };
        if let Some(Unfinished { release, began }) = unfinished {
            files::write(&aside, &format!("{release} {} {steps_left}", began.as_micros())).ok();
        }
    }

    fn put_table(&self) {
        if let Some((table, aside)) = self.table("table").zip(self.table("converting")) {
            let format = Conversion::of(&self.launch).map_or(0, |own| own.format);
            fs::remove_file(aside).ok();
            files::write(&table, &format.to_string()).ok();
        }
    }

    /// A server has become ready, and its first client reads. One that finds no table creates an empty one.
    pub(super) fn end_startup(&mut self, can_write: bool) {
        if let Some(unfinished) = self.unfinished() {
            conversions::on_read(self, unfinished);
        }
        if can_write && self.format().is_none() {
            self.put_table();
        }
        if self.bug() == Some(Bug::Crashes) && self.exit.is_none() {
            let at = now() + millis(100..500);
            self.exit = Some((at, Ended::Code(1)));
            history().crashes.insert(self.service.project, at);
        }
    }
}
