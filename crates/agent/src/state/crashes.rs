//! Finds the services that keep crashing on this node. They are restarted at once, so their state
//! seldom shows it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId};
use flocker_documents::finding::{Finding, Kind};
use flocker_engine::{Ended, Exit};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::updates;

use super::stateless::definition;
use crate::rpc::CrashLoop;

/// A series of this many crashes, or kills for memory, is a problem.
const MIN_CRASHES: u32 = 3;
const MIN_MEMORY_KILLS: u32 = 2;
/// The longest gap within a series. A memory leak takes its time.
const MAX_GAP: Duration = Duration::from_secs(600);
const MAX_MEMORY_GAP: Duration = Duration::from_secs(3600);
/// The problem ends after this many times the longest gap without a crash, so a burst ends soon.
const QUIET_GAPS: u32 = 3;
const MIN_QUIET: Duration = Duration::from_secs(30);
/// The restart that follows an exit comes within this time, whatever the backoff.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// An exit that nobody asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash<'a> {
    pub(crate) at: BootTime,
    pub(crate) was_ready: bool,
    /// For how long it had been ready when it ended.
    pub(crate) ready_for: Duration,
    pub(crate) is_out_of_memory: bool,
    pub(crate) why: &'a str,
}

/// The exits by service, definition and instance. Instances that end together are no series.
#[derive(Debug, Default)]
pub struct CrashHistory(Mutex<BTreeMap<(ServiceId, u64, ServiceId), Exits>>);

impl CrashHistory {
    pub(crate) fn note(
        &self,
        view: &MapView,
        service: &ServiceSpec,
        exit: &Exit,
        crash: Crash<'_>,
    ) {
        let key = (service.id, definition(view, service), exit.service);
        let monitor = updates::policy(view, service.id).monitor;
        let mut all = locked(&self.0);
        all.retain(|_, exits| exits.series.continues_at(crash.at) || exits.is_recent(crash.at));
        all.entry(key).or_default().add(exit.how, crash, monitor);
    }

    /// The crash loop of the service's current definition. Of several, it is the one that status reports longest.
    pub fn crash_loop(
        &self,
        view: &MapView,
        service: &ServiceSpec,
        now: BootTime,
    ) -> Option<CrashLoop> {
        let all = locked(&self.0);
        let own = all.iter().filter(|((id, crashed, _), _)| {
            *id == service.id && *crashed == definition(view, service)
        });
        let loops = own.filter_map(|((_, crashed, _), exits)| exits.crash_loop(*crashed, now));
        loops.max_by_key(|found| (found.reported_for_ms, found.lasted_ms))
    }

    /// The services whose current definition has exited so recently that its restart may be pending.
    pub(crate) fn just_exited(&self, view: &MapView, now: BootTime) -> BTreeSet<ServiceId> {
        let all = locked(&self.0);
        let recent = all.iter().filter(|((id, crashed, _), exits)| {
            exits.is_recent(now)
                && view.service(id).is_some_and(|listed| definition(view, &listed.spec) == *crashed)
        });
        recent.map(|((id, ..), _)| *id).collect()
    }

    /// One finding for each active service whose current definition keeps crashing.
    pub(crate) fn findings(
        &self,
        view: &MapView,
        node: &Name,
        now: BootTime,
        is_active: impl Fn(&ServiceSpec) -> bool,
    ) -> Vec<Finding> {
        let all = locked(&self.0).clone();
        let finding = |((id, crashed, _), exits): (_, Exits)| {
            let what = exits.series.problem(now)?;
            let service = &view.service(&id)?.spec;
            let name = &service.name;
            let text = format!("service {name} {what} on {node}");
            let found = Finding::warning(Kind::ServiceCrashing.of_service(name), text);
            (is_active(service) && definition(view, service) == crashed)
                .then(|| found.command(format!("flocker service logs {name}")))
        };
        let mut found: Vec<_> = all.into_iter().filter_map(finding).collect();
        found.dedup_by(|one, other| one.id == other.id);
        found
    }
}

/// The recent exits of one instance.
#[derive(Clone, Debug, Default)]
struct Exits {
    series: Series,
    /// The exits in a row, with any code, that came before it had been ready for its `monitor`.
    early: u32,
    first_early: BootTime,
    last: BootTime,
    why: String,
}

impl Exits {
    fn add(&mut self, how: Ended, crash: Crash<'_>, monitor: Duration) {
        self.series.add(how, crash);
        if crash.ready_for > monitor {
            self.early = 0;
        } else if self.early > 0 && self.is_recent(crash.at) {
            self.early = self.early.saturating_add(1);
        } else {
            self.early = 1;
            self.first_early = crash.at;
        }
        self.last = crash.at;
        crash.why.clone_into(&mut self.why);
    }

    fn is_recent(&self, now: BootTime) -> bool {
        now.saturating_since(self.last) < RESTART_TIME
    }

    fn crash_loop(&self, definition: u64, now: BootTime) -> Option<CrashLoop> {
        let (text, first, reported_for_ms) = if let Some(text) = self.series.problem(now) {
            (text, self.series.first, Some(millis(self.series.end().saturating_since(now))))
        } else if self.early >= MIN_CRASHES && self.is_recent(now) {
            (format!("has exited {} times in a row", self.early), self.first_early, None)
        } else {
            return None;
        };
        Some(CrashLoop {
            definition,
            text,
            cause: self.why.clone(),
            lasted_ms: millis(self.last.saturating_since(first)),
            since_exit_ms: millis(now.saturating_since(self.last)),
            reported_for_ms,
        })
    }
}

/// The crashes that status reports.
#[derive(Clone, Copy, Debug, Default)]
struct Series {
    crashes: u32,
    memory_kills: u32,
    first: BootTime,
    last: BootTime,
    longest_gap: Duration,
}

impl Series {
    fn add(&mut self, how: Ended, crash: Crash<'_>) {
        // A failed start is a problem of its own, which ends with the first success.
        if how == Ended::Code(0) || !(crash.was_ready || crash.is_out_of_memory) {
            return;
        }
        if self.continues_at(crash.at) {
            self.longest_gap = self.longest_gap.max(crash.at.saturating_since(self.last));
        } else {
            *self = Self { first: crash.at, ..Self::default() };
        }
        self.crashes = self.crashes.saturating_add(1);
        self.memory_kills = self.memory_kills.saturating_add(crash.is_out_of_memory.into());
        self.last = crash.at;
    }

    const fn max_gap(&self) -> Duration {
        if self.memory_kills > 0 { MAX_MEMORY_GAP } else { MAX_GAP }
    }

    fn continues_at(&self, now: BootTime) -> bool {
        self.crashes > 0 && now.saturating_since(self.last) < self.max_gap()
    }

    /// When it is no longer a problem, unless there is another crash.
    fn end(&self) -> BootTime {
        self.last + (self.longest_gap * QUIET_GAPS).clamp(MIN_QUIET, self.max_gap())
    }

    fn problem(&self, now: BootTime) -> Option<String> {
        if now >= self.end() {
            None
        } else if self.memory_kills >= MIN_MEMORY_KILLS {
            Some(format!("has run out of memory {} times", self.memory_kills))
        } else {
            (self.crashes >= MIN_CRASHES).then(|| format!("has crashed {} times", self.crashes))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `c` is a crash, `m` a kill for memory, `s` a failed start and `0` a clean exit.
    #[test]
    fn repeated_crashes_are_a_problem_until_the_service_has_outlasted_them() {
        let at = |seconds: u64| BootTime::from_millis(seconds * 1000);
        for (exits, gap, quiet, expected) in [
            ("cc", 5, 0, None),
            ("ccc", 5, 29, Some("has crashed 3 times")),
            ("ccc", 5, 30, None),
            ("cccc", 500, 599, Some("has crashed 4 times")),
            ("cccc", 500, 600, None),
            ("cccc", 600, 0, None),
            ("ssss", 5, 0, None),
            ("0000", 5, 0, None),
            ("m", 5, 0, None),
            ("mm", 3000, 3000, Some("has run out of memory 2 times")),
            ("mm", 3600, 0, None),
        ] {
            let mut series = Series::default();
            let mut now = 0;
            for exit in exits.chars() {
                now += gap;
                let crash = Crash {
                    at: at(now),
                    was_ready: matches!(exit, 'c' | '0'),
                    ready_for: Duration::ZERO,
                    is_out_of_memory: exit == 'm',
                    why: "",
                };
                series.add(Ended::Code((exit != '0').into()), crash);
            }
            assert_eq!(
                series.problem(at(now + quiet)).as_deref(),
                expected,
                "{exits} {gap} {quiet}"
            );
        }
    }

    /// Each digit is an exit with code 0, after being ready for so many seconds. They are 10 s apart.
    #[test]
    fn early_exits_in_a_row_are_a_loop_that_status_does_not_report() {
        let at = |seconds: u64| BootTime::from_millis(seconds * 1000);
        for (lifetimes, quiet, lasted_ms) in [
            ("00", 0, None),
            ("040", 59, Some(20_000)),
            ("040", 60, None),
            ("0009", 0, None),
            ("009000", 0, Some(20_000)),
        ] {
            let mut exits = Exits::default();
            let mut now = 0;
            for digit in lifetimes.bytes() {
                now += 10;
                let ready_for = Duration::from_secs((digit - b'0').into());
                let crash = Crash {
                    at: at(now),
                    was_ready: !ready_for.is_zero(),
                    ready_for,
                    is_out_of_memory: false,
                    why: "",
                };
                exits.add(Ended::Code(0), crash, Duration::from_secs(5));
            }
            let found = exits.crash_loop(0, at(now + quiet));
            assert_eq!(
                found.map(|found| (found.lasted_ms, found.reported_for_ms)),
                lasted_ms.map(|lasted_ms| (lasted_ms, None)),
                "{lifetimes} {quiet}"
            );
        }
    }
}
