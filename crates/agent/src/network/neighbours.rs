//! Carries out the plan of [`flocker_network::neighbours`]: reports Docker's containers, and runs the ambassadors.
//! While Docker does not answer, everything stays as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId};
use flocker_engine::docker::ambassadors::{DockerNetworks, Existing, Listing};
use flocker_network::Directory;
use flocker_network::neighbours::{Plan, Translation};
use tokio::sync::Notify;

use crate::context::Context;

/// The interval of surveys without an event, and of attempts to start an ambassador.
const POLL: Duration = Duration::from_secs(5);
const RECONNECT: Duration = Duration::from_millis(500);
/// The least time between surveys that events cause.
const PAUSE: Duration = Duration::from_millis(100);
const FIRST_SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// Shorter problems are part of a takeover or of a restart.
const REPORT_AFTER: Duration = Duration::from_secs(10);

async fn connect(cx: &Context) -> Result<DockerNetworks> {
    DockerNetworks::connect(&cx.docker.socket, cx.network.stem.clone()).await
}

/// A container's labels depend on Docker's networks, so they must be known before it starts.
pub(super) async fn first_survey(cx: &Context) {
    let listing = Box::pin(async { connect(cx).await?.list(&BTreeSet::new()).await });
    if cx.docker.answers()
        && let Ok(Ok(listing)) = tokio::time::timeout(FIRST_SURVEY_TIMEOUT, listing).await
    {
        *locked(&cx.network.survey) = listing.survey;
    }
}

pub(super) async fn run(cx: Arc<Context>) -> Result<()> {
    loop {
        if let Ok(docker) = connect(&cx).await {
            let (events, changed) = (docker.clone(), Notify::new());
            let (connected, failed) = Default::default();
            let mut driver = Driver { cx: &cx, docker, connected, failed };
            tokio::select! {
                () = events.watch(&changed) => {}
                () = Box::pin(driver.follow(&changed)) => {}
            }
        }
        cx.network.set_problem("neighbours", None);
        tokio::time::sleep(RECONNECT).await;
    }
}

struct Driver<'a> {
    cx: &'a Context,
    docker: DockerNetworks,
    /// Docker's id for each connected ambassador, its interface in the router, and its translation.
    connected: BTreeMap<ServiceId, (String, u32, Translation)>,
    /// When and why the last start of an ambassador failed.
    failed: BTreeMap<ServiceId, (BootTime, String)>,
}

impl Driver<'_> {
    async fn follow(&mut self, changed: &Notify) {
        let cx = self.cx;
        let (mut directories, mut since) = (cx.network.directory.subscribe(), None);
        loop {
            let directory = directories.borrow_and_update().clone();
            let problem = match self.pass(&directory, changed).await {
                Ok(problem) => problem,
                Err(error) => cx.docker.answers().then(|| format!("{error:#}")),
            };
            since = problem.as_ref().map(|_| since.unwrap_or_else(|| cx.now()));
            let lasts = since.is_some_and(|since: BootTime| cx.now() >= since + REPORT_AFTER);
            cx.network.set_problem("neighbours", problem.filter(|_| lasts));
            let plan = locked(&cx.network.survey).plan(&directory, cx.me);
            let replanned = async {
                while directories.changed().await.is_ok() {
                    let next = directories.borrow_and_update().clone();
                    if locked(&cx.network.survey).plan(&next, cx.me) != plan {
                        break;
                    }
                }
            };
            tokio::select! {
                () = changed.notified() => tokio::time::sleep(PAUSE).await,
                _changed = tokio::time::timeout(POLL, replanned) => {}
            }
        }
    }

    /// Returns what is still wrong.
    async fn pass(&mut self, directory: &Directory, changed: &Notify) -> Result<Option<String>> {
        let cx = self.cx;
        let ours = directory.services.values().filter(|service| service.may_join_docker());
        let used = ours.flat_map(|service| service.networks.keys().cloned()).collect();
        let listing = self.docker.list(&used).await.context("cannot list Docker's networks")?;
        locked(&cx.network.survey).clone_from(&listing.survey);
        // The controller has not built the first directory yet.
        if directory.services.is_empty() && cx.map_view().services().next().is_some() {
            return Ok(None);
        }
        let plan = listing.survey.plan(directory, cx.me);
        cx.network.set_neighbours(&plan);
        let mut problem = plan.problem.clone().or_else(|| advertised(cx, &listing, &plan));
        let mut kept = BTreeSet::new();
        for existing in &listing.ambassadors {
            let wanted = plan.ambassadors.get(&existing.service);
            let is_wanted = wanted.is_some_and(|wanted| existing.matches(wanted));
            let outcome = if is_wanted && kept.insert(existing.service) {
                self.translate(existing, &plan).await
            } else {
                self.docker.remove(existing).await
            };
            problem = outcome.err().map(|error| failure(cx, existing.service, &error)).or(problem);
        }
        self.connected.retain(|id, _| kept.contains(id));
        let links = self.connected.iter().map(|(id, (_, index, _))| (*id, *index)).collect();
        cx.network.local().ambassadors = links;
        cx.network.wake();

        self.failed.retain(|id, _| plan.ambassadors.contains_key(id) && !kept.contains(id));
        // One in each pass, so that each is connected as soon as Docker resolves its names.
        let missing = plan.ambassadors.iter().find(|(id, wanted)| {
            wanted.details.is_some()
                && !kept.contains(*id)
                && self.failed.get(*id).is_none_or(|(time, _)| cx.now() >= *time + POLL)
        });
        if let Some((id, wanted)) = missing {
            let outcome = self.docker.start(*id, wanted).await;
            // The next pass clears this, if it finds the ambassador running.
            let error = outcome.err().unwrap_or_else(|| anyhow::anyhow!("it has exited"));
            let earlier = self.failed.insert(*id, (cx.now(), failure(cx, *id, &error)));
            changed.notify_one();
            return Ok(problem.or(earlier.map(|(_, why)| why)));
        }
        Ok(problem.or_else(|| self.failed.values().next().map(|(_, why)| why.clone())))
    }

    async fn translate(&mut self, ambassador: &Existing, plan: &Plan) -> Result<()> {
        let (network, service) = (&self.cx.network, ambassador.service);
        let router = network.open_router().map_err(anyhow::Error::msg)?;
        let address = network.range().service_address(service);
        let wanted = plan.translation(address, &ambassador.addresses, &network.local().neighbours);
        let known = self.connected.get(&service).filter(|(id, ..)| *id == ambassador.id);
        let before = known.map(|(_, _, translation)| translation);
        if before != Some(&wanted) {
            let pid = self.docker.pid(ambassador).await?;
            let index = router.connect_ambassador(pid, &wanted, before).await?;
            self.connected.insert(service, (ambassador.id.clone(), index, wanted));
        }
        Ok(())
    }
}

fn name_of(cx: &Context, id: ServiceId) -> String {
    cx.map_view().service(&id).map_or_else(|| id.to_string(), |found| found.spec.name.to_string())
}

fn failure(cx: &Context, service: ServiceId, error: &anyhow::Error) -> String {
    format!(
        "the ambassador of service {} on Docker's networks fails: {error:#}",
        name_of(cx, service)
    )
}

/// A container's labels cannot change, so one that is older than its ambassador repeats them.
fn advertised(cx: &Context, listing: &Listing, plan: &Plan) -> Option<String> {
    let service = cx.network.local().containers.iter().find_map(|own| {
        let service = own.endpoint.service;
        (listing.advertised.contains(&own.instance) && plan.ambassadors.contains_key(&service))
            .then_some(service)
    })?;
    let name = name_of(cx, service);
    Some(format!(
        "service {name} started before it joined Docker's network, so a reverse proxy there also \
         routes to an address that it cannot reach; run 'flocker service restart {name}'"
    ))
}
