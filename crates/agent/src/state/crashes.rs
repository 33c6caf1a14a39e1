//! Finds the services that keep crashing on this node. They are restarted at once, so their state
//! seldom shows it. Pure.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Name, ServiceId};
use flocker_documents::finding::{Finding, Kind};
use flocker_engine::{Ended, Exit};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;

use super::stateless::definition;

/// A series of this many crashes, or kills for memory, is a problem.
const MIN_CRASHES: u32 = 3;
const MIN_MEMORY_KILLS: u32 = 2;
/// The longest gap within a series. A memory leak takes its time.
const MAX_GAP: Duration = Duration::from_secs(600);
const MAX_MEMORY_GAP: Duration = Duration::from_secs(3600);
/// The problem ends after this many times the longest gap without a crash, so a burst ends soon.
const QUIET_GAPS: u32 = 3;
const MIN_QUIET: Duration = Duration::from_secs(30);

/// An exit that nobody asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crash {
    pub(crate) at: BootTime,
    pub(crate) was_ready: bool,
    pub(crate) is_out_of_memory: bool,
}

/// The series by service, definition and instance. Instances that end together are no series.
#[derive(Debug, Default)]
pub(crate) struct CrashHistory(Mutex<BTreeMap<(ServiceId, u64, ServiceId), Series>>);

impl CrashHistory {
    pub(crate) fn note(&self, view: &MapView, service: &ServiceSpec, exit: &Exit, crash: Crash) {
        let key = (service.id, definition(view, service), exit.service);
        let mut all = locked(&self.0);
        all.retain(|_, series| series.continues_at(crash.at));
        all.entry(key).or_default().add(exit.how, crash);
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
        let finding = |((id, crashed, _), series): (_, Series)| {
            let what = series.problem(now)?;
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

#[derive(Clone, Copy, Debug, Default)]
struct Series {
    crashes: u32,
    memory_kills: u32,
    last: BootTime,
    longest_gap: Duration,
}

impl Series {
    fn add(&mut self, how: Ended, crash: Crash) {
        // A failed start is a problem of its own, which ends with the first success.
        if how == Ended::Code(0) || !(crash.was_ready || crash.is_out_of_memory) {
            return;
        }
        if self.continues_at(crash.at) {
            self.longest_gap = self.longest_gap.max(crash.at.saturating_since(self.last));
        } else {
            *self = Self::default();
        }
        self.crashes = self.crashes.saturating_add(1);
        self.memory_kills = self.memory_kills.saturating_add(crash.is_out_of_memory.into());
        self.last = crash.at;
    }

    fn continues_at(&self, now: BootTime) -> bool {
        let max_gap = if self.memory_kills > 0 { MAX_MEMORY_GAP } else { MAX_GAP };
        self.crashes > 0 && now.saturating_since(self.last) < max_gap
    }

    fn problem(&self, now: BootTime) -> Option<String> {
        let quiet = MIN_QUIET.max(self.longest_gap * QUIET_GAPS);
        if !self.continues_at(now) || now.saturating_since(self.last) >= quiet {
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
                    is_out_of_memory: exit == 'm',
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
}
