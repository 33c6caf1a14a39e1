//! Keeps a wait going until its services have stayed healthy for their `monitor` and no service of their projects
//! is in a crash loop. It ends the wait early if a loop is not likely to end.
//!
//! Many services crash until their database is up, so no crash counts while another service is starting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::remote_master;
use flocker_agent::rpc::{CrashLoop, ServiceReport};
use flocker_agent::service::stateless;
use flocker_agent::state::stateless::definition;
use flocker_api::{ApiError, Progress, StepState};
use flocker_base::clock::millis;
use flocker_base::{BootTime, Name, ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::deploy::project::unit;
use flocker_records::lifecycle::{Phase, named};
use flocker_records::updates;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;

use super::{MAX_NODES_ASKED, with};

/// The time between two surveys, unless a service has just become ready.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
/// A service may crash for this long, and for this long after the other services have settled.
const GRACE: Duration = Duration::from_secs(15);

/// The reports of the nodes that have answered.
type Survey = BTreeMap<StoreId, Vec<ServiceReport>>;

/// What one wait knows about the stability of its services.
pub(super) struct Watch {
    /// The awaited services, and all others of their projects.
    services: Vec<ServiceId>,
    began: BootTime,
    patience: Patience,
    next_survey: BootTime,
    /// Why services were not stable at the last survey.
    unstable: BTreeMap<ServiceId, String>,
}

impl Watch {
    pub(super) fn new(
        view: &MapView,
        wanted: &[ServiceSpec],
        began: BootTime,
        within: Duration,
    ) -> Self {
        let units: BTreeSet<&Name> = wanted.iter().map(unit).collect();
        let mut services: BTreeSet<ServiceId> = wanted.iter().map(|spec| spec.id).collect();
        for project in view.projects() {
            if project.services.values().any(|name| units.contains(name)) {
                let all = project.services.values().flat_map(|name| named(view, name));
                services.extend(all.map(|spec| spec.id));
            }
        }
        Self {
            services: services.into_iter().collect(),
            began,
            patience: Patience { counts_from: began, deadline: began + within },
            next_survey: began,
            unstable: BTreeMap::new(),
        }
    }

    /// Whether the last survey found nothing to wait for.
    pub(super) fn is_clear(&self) -> bool {
        self.unstable.is_empty()
    }

    /// Gives each unstable service a reason, unless it has one. Only a new survey lets a service pass.
    pub(super) async fn check(
        &mut self,
        cx: &Context,
        awaited: &[&ServiceSpec],
        reasons: &mut BTreeMap<ServiceId, String>,
        progress: &mpsc::Sender<Progress>,
    ) -> Result<(), ApiError> {
        let now = cx.now();
        let may_pass = awaited
            .iter()
            .any(|spec| !reasons.contains_key(&spec.id) && !self.unstable.contains_key(&spec.id));
        if may_pass || now >= self.next_survey.min(self.patience.deadline) {
            let survey = survey(cx, &self.services).await;
            let unstable = self.judge(cx, now, &survey, awaited, reasons)?;
            self.announce_others(cx, awaited, &unstable, progress);
            self.unstable = unstable;
            self.next_survey = cx.now() + SURVEY_INTERVAL;
        }
        for (service, why) in &self.unstable {
            reasons.entry(*service).or_insert_with(|| why.clone());
        }
        Ok(())
    }

    /// Returns the unstable services, or the crash loop that ends the wait.
    fn judge(
        &mut self,
        cx: &Context,
        now: BootTime,
        survey: &Survey,
        awaited: &[&ServiceSpec],
        reasons: &BTreeMap<ServiceId, String>,
    ) -> Result<BTreeMap<ServiceId, String>, ApiError> {
        let view = cx.map_view();
        let mut unstable = BTreeMap::new();
        for spec in awaited.iter().filter(|spec| !reasons.contains_key(&spec.id)) {
            let monitor = updates::policy(&view, spec.id).monitor;
            if !has_stayed_up(cx, survey, spec, monitor) {
                unstable.insert(spec.id, must_stay_healthy(monitor));
            }
        }
        let is_unready = |id: &ServiceId| reasons.contains_key(id) || unstable.contains_key(id);
        let mut loops = crash_loops(&view, survey);
        loops.retain(|found| {
            let is_reported = found.crash.reported_for_ms.is_some();
            cx.is_active(found.spec) && (is_reported || is_unready(&found.spec.id))
        });

        let unready = awaited.iter().copied().filter(|spec| is_unready(&spec.id));
        let is_starting = unready.chain(with_unready_instance(&view, survey)).any(|spec| {
            !matches!(cx.phase(spec), Phase::Waiting(_))
                && !loops.iter().any(|found| found.holds_up(spec))
        });
        self.patience.observe(now, is_starting);
        for found in &loops {
            let text = format!("{} on {}", found.crash.text, cx.name_of(found.node));
            if !is_starting && self.patience.gives_up(now, found.crash) {
                let name = &found.spec.name;
                let text = format!("service {name} {text}; last failure: {}", found.crash.cause);
                let hint = format!("Flocker keeps trying; see why: flocker service logs {name}");
                return Err(ApiError::internal(text).hint(hint));
            }
            unstable.insert(found.spec.id, format!("it {text}, and must stay up"));
        }
        Ok(unstable)
    }

    /// The wait itself shows only the services that it awaits.
    fn announce_others(
        &self,
        cx: &Context,
        awaited: &[&ServiceSpec],
        unstable: &BTreeMap<ServiceId, String>,
        progress: &mpsc::Sender<Progress>,
    ) {
        let view = cx.map_view();
        let elapsed_ms = millis(cx.now().saturating_since(self.began));
        for (id, why) in unstable {
            if self.unstable.get(id) != Some(why)
                && awaited.iter().all(|spec| spec.id != *id)
                && let Some(service) = view.service(id)
            {
                let step = service.spec.name.to_string();
                let text = why.clone();
                let state = StepState::Started;
                drop(progress.try_send(Progress { step, text, state, elapsed_ms }));
            }
        }
    }
}

pub(super) fn must_stay_healthy(monitor: Duration) -> String {
    format!("must stay healthy for {}", humantime::format_duration(monitor))
}

/// Decides when to give up on a crash loop. Pure.
#[derive(Clone, Copy, Debug)]
struct Patience {
    /// Earlier crashes may have had a cause that is gone.
    counts_from: BootTime,
    deadline: BootTime,
}

impl Patience {
    /// `is_starting` says that a service which the crashing ones may need is not stable yet.
    fn observe(&mut self, now: BootTime, is_starting: bool) {
        if is_starting {
            self.counts_from = now + GRACE;
        }
    }

    fn gives_up(self, now: BootTime, crash: &CrashLoop) -> bool {
        let last_exit = now.saturating_sub(Duration::from_millis(crash.since_exit_ms));
        let goes_on = last_exit >= self.counts_from && crash.lasted_ms >= millis(GRACE);
        let time_left = millis(self.deadline.saturating_since(now));
        goes_on || crash.reported_for_ms.is_some_and(|reported| reported >= time_left)
    }
}

/// A crash loop of a service's current definition on one node.
struct Found<'a> {
    spec: &'a ServiceSpec,
    node: StoreId,
    crash: &'a CrashLoop,
}

impl Found<'_> {
    /// Whether it explains why this service is not ready.
    fn holds_up(&self, service: &ServiceSpec) -> bool {
        service.id == self.spec.id
            || service.options().depends_on.iter().any(|own| own.service == *unit(self.spec))
    }
}

/// The services of the projects, awaited or not, that have an instance which is not ready and does not crash.
fn with_unready_instance<'a>(view: &'a MapView, survey: &Survey) -> Vec<&'a ServiceSpec> {
    let unready = survey.values().flatten().filter(|report| {
        report.crash_loop.is_none() && report.runs.is_some_and(|runs| !runs.ready)
    });
    unready.filter_map(|report| view.service(&report.service)).map(|listed| &listed.spec).collect()
}

fn crash_loops<'a>(view: &'a MapView, survey: &'a Survey) -> Vec<Found<'a>> {
    let mut found = Vec::new();
    for (node, reports) in survey {
        for report in reports {
            // The node may not have received the definition that repairs the service.
            if let Some(crash) = &report.crash_loop
                && let Some(service) = view.service(&report.service)
                && crash.definition == definition(view, &service.spec)
            {
                found.push(Found { spec: &service.spec, node: *node, crash });
            }
        }
    }
    found
}

/// Asks all live nodes, as status does: one that no longer runs a service still reports its crash loop.
async fn survey(cx: &Context, services: &[ServiceId]) -> Survey {
    let ask = |node| async move { Some((node, with(cx, node, services).await.ok()?)) };
    let answers = stream::iter(cx.live_peers().into_iter().chain([cx.me])).map(ask);
    let answers: Vec<_> = answers.buffer_unordered(MAX_NODES_ASKED).collect().await;
    answers.into_iter().flatten().collect()
}

/// Whether each instance has been healthy for this long, if the service is to run.
fn has_stayed_up(cx: &Context, survey: &Survey, spec: &ServiceSpec, monitor: Duration) -> bool {
    if monitor.is_zero() || spec.stopped || cx.phase(spec) == Phase::Exited(0) {
        return true;
    }
    let hosts = match spec.volume_id() {
        Some(volume) => vec![remote_master(cx, volume).unwrap_or(cx.me)],
        None => stateless::nodes_of(cx, spec.id),
    };
    let has_stayed_on = |node: &StoreId| {
        let report = survey.get(node).into_iter().flatten().find(|own| own.service == spec.id);
        report.and_then(|own| own.runs).is_some_and(|runs| runs.healthy_for() >= monitor)
    };
    if hosts.is_empty() { spec.instances == 0 } else { hosts.iter().all(has_stayed_on) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All times are seconds. The wait lasts from 100 to 400, and is judged at 140.
    #[test]
    fn a_wait_gives_up_on_a_loop_that_goes_on_or_outlasts_it() {
        let at = |seconds: u64| BootTime::from_millis(seconds * 1000);
        for (case, starting_at, last_exit, lasted, reported_for, expected) in [
            ("it crashed during the wait", None, 101, 15, Some(30), true),
            ("so it did before it was ready", None, 101, 15, None, true),
            ("it may have been repaired before the wait", None, 99, 60, Some(30), false),
            ("it has only just begun", None, 139, 14, Some(30), false),
            ("its database has only just come up", Some(120), 134, 60, Some(30), false),
            ("it crashes with its database up", Some(120), 135, 60, Some(30), true),
            ("status will report it beyond the wait", None, 50, 3000, Some(260), true),
            ("status will drop it in time", None, 50, 3000, Some(259), false),
        ] {
            let mut patience = Patience { counts_from: at(100), deadline: at(400) };
            patience.observe(at(starting_at.unwrap_or(100)), starting_at.is_some());
            let crash = CrashLoop {
                definition: 0,
                text: String::new(),
                cause: String::new(),
                lasted_ms: lasted * 1000,
                since_exit_ms: (140 - last_exit) * 1000,
                reported_for_ms: reported_for.map(|seconds: u64| seconds * 1000),
            };
            assert_eq!(patience.gives_up(at(140), &crash), expected, "{case}");
        }
    }
}
