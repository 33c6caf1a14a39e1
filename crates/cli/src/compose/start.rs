//! Starts services in the order of `depends_on`. As in Compose, a service has started once its containers run,
//! and only `--wait` and the conditions of dependants wait for health.

use std::time::Duration;

use flocker_api::{ApiError, ErrorCode, ServiceReply, ServiceRequest};
use flocker_base::clock::millis;
use flocker_base::{BootTime, Clock as _, Name, SystemClock, WallTime};
use flocker_model::Condition;
use flocker_protocol::control::Change;
use flocker_protocol::lifecycle::{Batch, Verb, plan_exactly};
use flocker_protocol::session::{Container, Inventory};

use super::args::Wait;
use super::project::{Project, tick};
use super::warn;
use crate::commands::{READING, deploy};

/// The time for containers to run, which includes copying their images. Health checks and jobs have no limit.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// A service that takes more polls than this is checked for failed starts.
const POLLS_PER_CHECK: u32 = 10;

/// When a command began. Earlier exits and failures do not count.
#[derive(Clone, Copy)]
pub(super) struct Began {
    boot: BootTime,
    wall: WallTime,
    /// Whether it has deployed, and so fails if an update does.
    has_deployed: bool,
    /// Whether the agent's wait follows, which tells a crash loop from a few crashes.
    defers_crashes: bool,
}

impl Began {
    pub(super) fn now() -> Self {
        Self {
            boot: SystemClock.boot(),
            wall: SystemClock.wall(),
            has_deployed: false,
            defers_crashes: false,
        }
    }

    pub(super) fn deployment() -> Self {
        Self { has_deployed: true, ..Self::now() }
    }

    pub(super) fn elapsed(self) -> Duration {
        SystemClock.boot().saturating_since(self.boot)
    }
}

/// The exit code, if the container has exited by itself within this time.
pub(super) fn own_exit(container: &Container, within: Duration) -> Option<i32> {
    let exit = container.last_exit?;
    (!exit.asked && !container.one_off && exit.age_ms < millis(within)).then_some(exit.code)
}

/// Whether a service has reached a condition, or why it will not. `elapsed` is the age of the command.
pub(super) fn has_reached(
    found: &Inventory,
    (name, condition): &(Name, Condition),
    elapsed: Duration,
) -> Result<bool, ApiError> {
    let failed = |what: &str| {
        ApiError::internal(format!("service {name} {what}")).hint("see 'flocker compose logs'")
    };
    let definition = found.definitions.get(name).ok_or_else(|| failed("was removed"))?;
    let own = found.containers.iter().filter(|own| own.service == *name && !own.one_off);
    let running: Vec<_> = own.clone().filter(|own| own.pid != 0).collect();
    let is_current =
        running.iter().all(|own| own.revision.is_none() || own.revision == definition.revision);
    // A global service has no fixed number.
    let is_complete = definition.global && !running.is_empty()
        || running.len() == usize::from(definition.instances);
    let is_up = is_current && is_complete;
    let crash = own.clone().find_map(|own| own_exit(own, elapsed)).filter(|_| is_current && !is_up);
    let is_any = |health| running.iter().any(|own| own.health.as_deref() == Some(health));
    match (condition, definition.exit_code, crash) {
        (_, Some(0), _) | (Condition::Started, Some(_), _) => Ok(true),
        (_, Some(code), _) | (Condition::Healthy, _, Some(code @ 1..)) => {
            Err(failed(&format!("exited with code {code}")))
        }
        _ if definition.stopped => Err(failed("was stopped")),
        (Condition::Started, ..) => Ok(is_up || crash.is_some()),
        (Condition::Healthy, ..) if is_up && is_any("unhealthy") => Err(failed("is unhealthy")),
        (Condition::Healthy, ..) => Ok(is_up && !is_any("starting")),
        (Condition::Completed, ..) => Ok(false),
    }
}

impl Project<'_> {
    /// Applies each service's change after its dependencies among these services have met their conditions.
    pub(super) async fn start(
        &self,
        services: &[Name],
        change_of: &dyn Fn(&Name) -> Change,
        began: Began,
    ) -> Result<(), ApiError> {
        let all = self.survey(false).await?.definitions;
        for Batch { services: layer, .. } in plan_exactly(Verb::Start, &all, services) {
            let mut conditions: Vec<_> =
                layer.iter().flat_map(|name| all[name].conditions.clone()).collect();
            conditions.retain(|(other, _)| services.contains(other) && !layer.contains(other));
            self.until(conditions, began).await?;
            for change in [Change::Resume, Change::Start, Change::Restart] {
                let names = self.names(|service| {
                    layer.contains(&service.name) && change_of(&service.name) == change
                });
                self.change(&names, change).await?;
            }
            let mut alone = layer.clone();
            alone.retain(|name| all[name].depends_on.iter().any(|other| !services.contains(other)));
            self.change(&alone, Change::SkipDependencies).await?;
            let limit = self.compose.context.timeout().unwrap_or(START_TIMEOUT);
            let starting = self.until(with(&layer, Condition::Started), began);
            tokio::time::timeout(limit, starting)
                .await
                .map_err(|_late| late("started", limit))??;
            self.report(&layer, "Started");
        }
        Ok(())
    }

    /// With `--wait`, waits until the services have stayed healthy and their updates have succeeded.
    pub(super) async fn wait(
        &self,
        services: &[Name],
        args: &Wait,
        began: Began,
    ) -> Result<(), ApiError> {
        if args.wait {
            let began = Began { defers_crashes: true, ..began };
            self.until(with(services, Condition::Healthy), began).await?;
            deploy::until_ready(&self.compose.context, services.to_vec()).await?;
            self.report(services, "Healthy");
        }
        Ok(())
    }

    pub(super) async fn until(
        &self,
        mut pending: Vec<(Name, Condition)>,
        began: Began,
    ) -> Result<(), ApiError> {
        let mut polls = 0;
        while !pending.is_empty() {
            if polls > 0 {
                tick().await?;
            }
            polls += 1;
            let found = self.survey(false).await?;
            for awaited in std::mem::take(&mut pending) {
                let name = &awaited.0;
                let obstacle = found.definitions.get(name).and_then(|own| own.obstacle.clone());
                if let Some(obstacle) = obstacle.filter(|_| began.has_deployed) {
                    return Err(ApiError::internal(obstacle));
                }
                let mut own = found.containers.iter().filter(|own| own.service == *name);
                let is_down = own.clone().all(|own| own.pid == 0);
                let has_exited = own.clone().any(|own| own_exit(own, began.elapsed()).is_some());
                if has_exited && began.defers_crashes {
                    continue;
                }
                if !has_reached(&found, &awaited, began.elapsed())? {
                    if is_down && awaited.1 == Condition::Started && polls % POLLS_PER_CHECK == 0 {
                        self.check_failures(name, began).await?;
                    }
                    pending.push(awaited);
                } else if is_down
                    && let Some(code @ 1..) = own.find_map(|own| own_exit(own, began.elapsed()))
                {
                    warn(&format!("service {name} has exited with code {code}"));
                }
            }
        }
        Ok(())
    }

    /// Fails if the service has repeatedly failed to start since the command began.
    async fn check_failures(&self, name: &Name, began: Began) -> Result<(), ApiError> {
        let request = ServiceRequest::Show { service: name.clone() };
        let reply = self.compose.context.client(READING).service(&request, |_| {}).await?;
        let ServiceReply::Details(mut details) = reply else { return Ok(()) };
        details.failures.retain(|failure| failure.at >= began.wall);
        match &details.failures[..] {
            [last, earlier @ ..] if last.times > 1 || !earlier.is_empty() => {
                let text = format!("service {name} does not start on {}: {}", last.node, last.text);
                Err(ApiError::internal(text).hint("Flocker keeps trying"))
            }
            _ => Ok(()),
        }
    }
}

impl Wait {
    /// Applies `--wait-timeout` to the work.
    pub(super) async fn limit(
        &self,
        work: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<(), ApiError> {
        let seconds = self.wait_timeout.filter(|seconds| *seconds > 0).unwrap_or(u32::MAX);
        let limit = Duration::from_secs(seconds.into());
        tokio::time::timeout(limit, work).await.map_err(|_late| late("healthy", limit))?
    }
}

pub(super) fn with(services: &[Name], condition: Condition) -> Vec<(Name, Condition)> {
    services.iter().map(|name| (name.clone(), condition)).collect()
}

fn late(state: &str, limit: Duration) -> ApiError {
    ApiError::new(ErrorCode::TimedOut, format!("not all services are {state} after {limit:?}"))
        .hint("see 'flocker status'")
}
