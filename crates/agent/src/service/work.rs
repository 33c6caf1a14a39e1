//! Observes an unready instance when its [`Life`] asks for that, and says what it is doing. It never reads a log's text.

use std::time::Duration;

use flocker_base::ServiceId;
use flocker_documents::finding::{Finding, Kind};
use flocker_engine::{Activity, CheckState, EngineError, Instance};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::instance::work::Observation;
use flocker_records::instance::{Command, Life, Terms};
use flocker_records::{ensembles, groups, updates};
use tokio::time::sleep;

use crate::context::Context;
use crate::network::probes::listening_ports;
use crate::state::operation_records::Subject;

/// Time for a server to finish with the last probe, and to log it.
const SETTLE: Duration = Duration::from_secs(1);
/// The time between two readings of the counters.
const READING_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two looks for a reason to break an observation off.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(200);

/// Keeps one instance's entry among the working ones, until it is dropped.
pub(super) struct Observer<'a> {
    cx: &'a Context,
    service: ServiceId,
    instance: &'a Instance,
    description: Option<String>,
}

impl Drop for Observer<'_> {
    fn drop(&mut self) {
        self.cx.services.runs.working.remove(self.service, self.instance.service);
    }
}

impl<'a> Observer<'a> {
    pub(super) const fn new(cx: &'a Context, service: ServiceId, instance: &'a Instance) -> Self {
        Self { cx, service, instance, description: None }
    }

    /// Follows each step of `life`. Nothing may probe the instance until this returns.
    pub(super) async fn follow(
        &mut self,
        life: &mut Life,
        terms: &Terms,
        is_suspended: impl Fn() -> bool + Send + Sync,
    ) -> Option<Command> {
        self.publish(life.may_be_working(self.cx.now(), terms));
        let observation = life.observation()?;
        let signs = tokio::select! {
            biased;
            () = self.until_interrupted(is_suspended) => return None,
            signs = self.observe(observation) => signs?,
        };
        let age = self.cx.now().saturating_since(self.instance.started);
        self.description = Some(describe(age, &signs));
        self.publish(!signs.is_empty());
        life.observed(self.cx.now(), !signs.is_empty())
    }

    fn publish(&mut self, may_be_working: bool) {
        let working = &self.cx.services.runs.working;
        if may_be_working {
            working.insert(self.service, self.instance.service, self.description.clone());
        } else {
            self.description = None;
            working.remove(self.service, self.instance.service);
        }
    }

    /// Returns the signs of work, or `None` if the instance is gone.
    async fn observe(&self, observation: Observation) -> Option<Vec<&'static str>> {
        let cx = self.cx;
        let id = self.instance.service;
        let pause = cx.engine.pause_checks(id).await;
        sleep(SETTLE).await;
        let mut first = cx.engine.activity(id).await.ok();
        let end = cx.now() + observation.longest;
        loop {
            let left = end.saturating_since(cx.now());
            sleep(left.min(READING_INTERVAL)).await;
            let reading = cx.engine.activity(id).await;
            let compare = |before: &Activity, after: &Activity| observation.signs(before, after);
            let signs = signs_since(&mut first, reading, compare)?;
            if !signs.is_empty() {
                return Some(signs);
            }
            if left <= READING_INTERVAL {
                break;
            }
        }
        // It may have become ready in silence, so the check that has waited runs before the verdict.
        drop(pause);
        drop(cx.engine.pause_checks(id).await);
        Some(Vec::new())
    }

    /// Returns when the instance is frozen, opens its port, or passes a check that was already running.
    async fn until_interrupted(&self, is_suspended: impl Fn() -> bool + Send + Sync) {
        let id = self.instance.service;
        let port = self.instance.address.port();
        let passes = || self.cx.engine.check(id) == CheckState::Passing;
        let listens = || listening_ports(self.cx, id).is_some_and(|open| open.contains(&port));
        let has_passed = passes();
        let has_listened = listens();
        while !is_suspended() && (has_passed || !passes()) && (has_listened || !listens()) {
            sleep(INTERRUPT_INTERVAL).await;
        }
    }
}

/// Compares a reading with the first that has succeeded. One that fails is no sign of work, or else the instance would
/// never get a verdict. Returns `None` if the instance is gone.
fn signs_since(
    first: &mut Option<Activity>,
    reading: Result<Activity, EngineError>,
    compare: impl FnOnce(&Activity, &Activity) -> Vec<&'static str>,
) -> Option<Vec<&'static str>> {
    match reading {
        Ok(latest) => {
            let before = *first.get_or_insert(latest);
            Some(compare(&before, &latest))
        }
        Err(EngineError::NotHere { .. }) => None,
        Err(error) => {
            tracing::debug!(%error, "cannot read the counters of an unready instance");
            Some(Vec::new())
        }
    }
}

fn describe(age: Duration, signs: &[&str]) -> String {
    // `--wait` prints each change of this text.
    let seconds = age.as_secs();
    let rounded = if seconds < 60 { seconds } else { seconds - seconds % 60 };
    let age = humantime::format_duration(Duration::from_secs(rounded));
    format!("is not ready after {age}, but shows signs of work ({})", signs.join(", "))
}

/// The command that gives up the service's pending update, and takes back what that has done to its data.
pub fn give_up_command(view: &MapView, service: &ServiceSpec) -> Option<String> {
    updates::pending(view, service)?;
    let previous = updates::history(view, service.id).last()?;
    let is_member = service.volume_id().and_then(|id| ensembles::member_with(view, id)).is_some();
    if is_member && let Subject::Project(project) = Subject::of_service(view, &service.name) {
        return Some(format!("flocker rollback --all -p {project} --data"));
    }
    let read_only = groups::mounted_by(&previous.spec).map(|(_, read_only)| read_only).min();
    let has_data = previous.snapshot.id().is_some() && read_only != Some(true);
    Some(format!("flocker rollback /{}{}", service.name, if has_data { " --data" } else { "" }))
}

/// The updates whose instances on this node are unready and working. A broken version that keeps logging is one too.
pub(crate) fn findings(cx: &Context, view: &MapView) -> Vec<Finding> {
    let finding = |service: &ServiceSpec| {
        updates::pending(view, service)?;
        let work = cx.services.runs.working.describe(service.id)?;
        let name = &service.name;
        let node = &cx.name;
        let text = format!("the update of service {name} goes on: its instance on {node} {work}");
        let found = Finding::warning(Kind::UpdateStalled.of_service(name).on(node), text);
        let command = give_up_command(view, service);
        let advice =
            if command.is_some() { "; if its log shows no progress, give it up" } else { "" };
        Some(found.detail(advice).command(command))
    };
    view.services().filter_map(|listed| finding(&listed.spec)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_reading_is_no_sign_and_hides_no_later_one() {
        let service = ServiceId::from_bytes([1; 16]);
        let failure = || {
            let source = std::io::Error::other("refused");
            EngineError::System { action: "measure", service, source }
        };
        let with_files = |files| Activity { files, ..Activity::default() };
        let mut first = None;
        for (reading, expected) in [
            (Err(failure()), Some(vec![])),
            (Ok(with_files(1)), Some(vec![])),
            (Err(failure()), Some(vec![])),
            (Ok(with_files(2)), Some(vec!["writes"])),
            (Err(EngineError::NotHere { service }), None),
        ] {
            let signs = signs_since(&mut first, reading, |before, after| {
                Vec::from_iter((before != after).then_some("writes"))
            });
            assert_eq!(signs, expected);
        }
    }

    #[test]
    fn the_description_changes_once_a_minute() {
        assert_eq!(
            describe(Duration::from_secs(239), &["writes", "log lines"]),
            "is not ready after 3m, but shows signs of work (writes, log lines)"
        );
    }
}
