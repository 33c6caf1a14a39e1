//! `flocker upgrade`: takes each node in turn through check, drain, install, verify and undrain. It never
//! stops an agent while another node is down. Its progress is kept on the machines, so any client can resume it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{
    ApiError, Availability, ErrorCode, MarkRequest, PlacementReport, PlacementRequest, Schema,
};
use flocker_base::clock::millis;
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_protocol::upgrade::ProjectFile;
use serde::Serialize;

mod actions;
mod containers;
pub(crate) mod effects;
mod health;
mod machine;
mod observation;
mod own_files;
mod plan;
mod record;

use super::node_add::install;
use super::{Context, NOTHING_CHANGED, READING, confirm, unless_interrupted};
use crate::args::remote::Upgrade;
use crate::output::{self, Ended};
use crate::remote::ssh::{Prompts, Session};
use crate::remote::target::Target;
use crate::remote::{self, Host};
use crate::render::values::clean;
use actions::Action;
use containers::Change;
use health::Requirement;
use machine::Journal;
use observation::Watch;
use plan::{Fleet, Pending};

/// Time for a drain, for an agent's start and for the cluster to recover, each.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for a cluster that the upgrade has not touched to show that it is healthy.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a long wait says what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// A requirement must hold in so many polls in a row.
const STABLE_POLLS: u32 = 5;
const RESUME: &str = "run 'flocker upgrade' again to continue";

#[derive(Debug, Default, Serialize)]
struct Upgraded {
    /// The nodes that were upgraded or, in a dry run, would be.
    nodes: Vec<Name>,
    dry_run: bool,
    /// The changes that need action in this cluster, if they were looked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    actions: Option<Vec<Action>>,
    /// The containers that the upgrade has stopped or started or, in a dry run, would.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    containers: Vec<Change>,
}

impl Schema for Upgraded {
    const SCHEMA: &'static str = "flocker.upgraded/1";
}

pub(crate) async fn run(context: &Context, args: &Upgrade) -> Result<(), Ended> {
    let upgraded = Box::pin(upgrade(context, args)).await?;
    if context.json() {
        return output::document(upgraded);
    }
    let nodes = upgraded.nodes;
    let containers = crate::render::containers(&upgraded.containers);
    output::result(&match listed(&nodes) {
        _ if context.quiet() => super::names(nodes.iter()),
        _ if nodes.is_empty() => "nothing to upgrade: the nodes run this binary\n".to_owned(),
        names if args.dry_run => format!("{containers}would upgrade {names}; {NOTHING_CHANGED}\n"),
        names => format!("{containers}upgraded {names}\n"),
    })
}

fn listed(nodes: &[Name]) -> String {
    nodes.iter().map(Name::as_str).collect::<Vec<_>>().join(", ")
}

fn names(pending: &[Pending<'_>]) -> Vec<Name> {
    pending.iter().map(|next| next.node.name.clone()).collect()
}

async fn upgrade(context: &Context, args: &Upgrade) -> Result<Upgraded, ApiError> {
    let (name, known, cluster) = match context.target()? {
        Target::Remote(nodes) => (nodes.context, nodes.hosts, nodes.cluster),
        Target::Default | Target::Local => (None, Vec::<Host>::new(), None),
    };
    let files = effects::load_files(&args.project_directory)?;
    let mut logins = Vec::new();
    for host in known.iter().chain(args.hosts.iter().filter(|host| !known.contains(host))) {
        logins.push(Session::open(host, Prompts::Allowed).await.map(Arc::new));
    }
    let id = format!("{}-{}", SystemClock.wall().as_millis(), std::process::id());
    let fleet = Fleet::inspect(&logins, cluster, &id).await?;
    let pending = fleet.pending(args).await?;
    if pending.is_empty() {
        if let Some(client) = fleet.observer(None).filter(|_| !args.dry_run) {
            record::clear(&client).await;
        }
        return Ok(Upgraded { dry_run: args.dry_run, ..Upgraded::default() });
    }
    let journal = pending.iter().find_map(|next| next.machine.journal.as_ref());
    let requirement = match (args.ignore_problems, journal, fleet.observer(None)) {
        (true, Some(journal), _) => Requirement::NoWorseThan(journal.unready.clone()),
        (true, None, Some(client)) => {
            Requirement::NoWorseThan(health::unready(&client.status().await?))
        }
        _ => Requirement::Healthy,
    };
    let rollout = Rollout { context, args, fleet: &fleet, requirement, watch: None };
    let actions = Box::pin(rollout.report_actions(&pending, &files)).await;
    rollout.preflight(&pending).await?;
    let containers = Box::pin(containers::find(&pending)).await;
    if args.dry_run {
        return Ok(Upgraded { nodes: names(&pending), dry_run: true, actions, containers });
    }
    if !args.yes {
        crate::render::containers(&containers).lines().for_each(output::note);
        let cluster = format!(
            "{} ({})",
            clean(name.as_deref().unwrap_or("at these hosts")),
            fleet.cluster.short()
        );
        confirm(
            context,
            &format!("On cluster {cluster}: Upgrade {}, one at a time?", listed(&names(&pending))),
        )?;
    }
    let work = async {
        for machine in &fleet.machines {
            machine.step("claim").await?;
        }
        // An earlier run may have gone on until the claim.
        let fleet = Fleet::inspect(&logins, Some(fleet.cluster), &id).await?;
        let pending = fleet.pending(args).await?;
        let watch = Box::pin(Watch::begin(&fleet)).await;
        let rollout = Rollout { fleet: &fleet, watch: watch.as_ref(), ..rollout };
        rollout.upgrade_each(&pending).await?;
        let containers = watch.as_ref().map_or(containers, Watch::changes);
        Ok(Upgraded { nodes: names(&pending), dry_run: false, actions, containers })
    };
    unless_interrupted(Box::pin(work), RESUME).await
}

struct Rollout<'a> {
    context: &'a Context,
    args: &'a Upgrade,
    fleet: &'a Fleet,
    /// What must hold between two nodes.
    requirement: Requirement,
    /// `None` until the work begins, and if the containers cannot be watched.
    watch: Option<&'a Watch>,
}

impl Rollout<'_> {
    fn say(&self, next: &Pending<'_>, text: &str) {
        if !self.context.quiet() && !self.context.json() {
            output::note(&format!("{}: {}", next.node.name, clean(text)));
        }
    }

    fn limit(&self) -> Duration {
        self.context.timeout().unwrap_or(STEP_TIMEOUT)
    }

    /// Names the changes that need action, while the operator can still decide to take it first.
    async fn report_actions(
        &self,
        pending: &[Pending<'_>],
        files: &[ProjectFile],
    ) -> Option<Vec<Action>> {
        if self.args.yes && !self.args.dry_run {
            return None;
        }
        let found = actions::find(self.fleet, pending, files).await?;
        if !self.context.quiet() && !self.context.json() {
            output::note(&actions::describe(&found));
        }
        Some(found)
    }

    /// Finds what would stop the upgrade halfway. That cannot be judged while a node is unfinished.
    async fn preflight(&self, pending: &[Pending<'_>]) -> Result<(), ApiError> {
        let Some(first) = pending.first().filter(|first| first.machine.journal.is_none()) else {
            return Ok(());
        };
        let limit = self.context.timeout().unwrap_or(FIRST_CHECK_TIMEOUT);
        self.wait(first, &self.requirement, 1, limit).await?;
        for next in pending {
            let preview = self.preview(next).await?;
            preview.notes.iter().chain(&preview.obstacles).for_each(|note| self.say(next, note));
        }
        Ok(())
    }

    async fn preview(&self, next: &Pending<'_>) -> Result<PlacementReport, ApiError> {
        if !self.args.discard_files {
            own_files::check(next).await?;
        }
        let report = self.mark(next, Availability::Drained, true).await?;
        if report.obstacles.is_empty() || self.args.allow_downtime {
            return Ok(report);
        }
        let text = format!("{} cannot be drained: {}", next.node.name, report.obstacles.join("; "));
        Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint("add --allow-downtime to stop these services while the agent restarts"))
    }

    async fn upgrade_each(&self, pending: &[Pending<'_>]) -> Result<(), ApiError> {
        if let Some(first) = pending.first().filter(|_| self.watch.is_none()) {
            self.say(
                first,
                "a node does not list its containers, so the result names the planned ones",
            );
        }
        for next in pending {
            Box::pin(self.upgrade_with_record(next)).await.map_err(|error| ApiError {
                message: format!("the upgrade stopped at {}: {}", next.node.name, error.message),
                hint: if error.hint.is_empty() { RESUME.to_owned() } else { error.hint },
                ..error
            })?;
        }
        Ok(())
    }

    async fn upgrade_with_record(&self, next: &Pending<'_>) -> Result<(), ApiError> {
        let client =
            self.fleet.observer(Some(next.machine)).unwrap_or_else(|| next.machine.client());
        let work = Box::pin(record::during(&client, &next.node.name, Box::pin(self.upgrade(next))));
        match self.watch {
            Some(watch) => Box::pin(watch.during(&client, work)).await,
            None => work.await,
        }
    }

    async fn upgrade(&self, next: &Pending<'_>) -> Result<(), ApiError> {
        let machine = next.machine;
        let mut node = machine.journal.as_ref().map_or(&next.node, |journal| &journal.node).clone();
        if machine.journal.is_none() {
            // The operator may have cordoned it since the upgrade began.
            node.availability = remote::own_node(&machine.session).await?.availability;
        }
        node.labels.clear();
        let before = node.availability;
        if !machine.runs(&next.binary) {
            self.say(next, "checking");
            let checked = self.check(next).await;
            if checked.is_err() {
                drop(machine.step("unstage").await);
            }
            let version = checked?;
            let release = self.args.binary.as_deref();
            if let Err(note) =
                Box::pin(install::restic(&machine.session, release, machine.arch())).await
            {
                self.say(next, &note);
            }
            if machine.journal.is_none() {
                let unready = match &self.requirement {
                    Requirement::NoWorseThan(unready) => unready.clone(),
                    Requirement::Live | Requirement::Healthy => BTreeSet::new(),
                };
                machine.begin(&Journal { cluster: self.fleet.cluster, node, unready }).await?;
            }
            if machine.agent.is_ok() || remote::own_node(&machine.session).await.is_ok() {
                self.say(next, "draining");
                self.mark(next, before.max(Availability::Drained), false).await?;
                self.wait(next, &Requirement::Live, 2, self.limit()).await?;
            }
            self.say(next, &format!("installing {version}"));
            machine.install(&next.binary).await?;
            self.say(next, "verifying");
            if let Err(cause) = self.verify(next).await {
                return Err(Box::pin(self.revert(next, before, &cause)).await);
            }
        }
        self.restore(next, before).await
    }

    async fn verify(&self, next: &Pending<'_>) -> Result<(), ApiError> {
        install::started(&next.machine.session, self.limit()).await?;
        tokio::time::sleep(POLL_INTERVAL * STABLE_POLLS).await;
        if install::has_failed(&next.machine.session).await {
            return Err(ApiError::new(ErrorCode::NoAgent, "it exited after a few seconds"));
        }
        Ok(())
    }

    /// Returns the version of the new binary.
    async fn check(&self, next: &Pending<'_>) -> Result<String, ApiError> {
        let version = next.machine.stage(&next.binary).await?;
        if next.machine.agent.is_ok() {
            if next.machine.journal.is_none() || next.node.availability < Availability::Drained {
                self.wait(next, &self.requirement, 1, self.limit()).await?;
            }
            self.preview(next).await?;
        }
        Ok(version)
    }

    /// Puts a restarted node back into service, and waits until the cluster has recovered.
    async fn restore(&self, next: &Pending<'_>, before: Availability) -> Result<(), ApiError> {
        let incarnation =
            async || remote::own_node(&next.machine.session).await.map(|node| node.incarnation);
        let first = incarnation().await?;
        let require_same_agent = async || {
            if incarnation().await? == first {
                return Ok(());
            }
            Err(ApiError::new(ErrorCode::NoAgent, "its agent has exited and restarted")
                .hint("see 'journalctl -u flocker' there"))
        };
        self.wait(next, &Requirement::Live, 2, self.limit()).await?;
        require_same_agent().await?;
        if before < Availability::Drained {
            self.say(next, "undraining");
            let earlier = self.watch.map(Watch::seen).unwrap_or_default();
            let report = self.mark(next, before, false).await?;
            if let Some(watch) = self.watch {
                watch.announce(earlier, report.containers);
            }
        }
        self.wait(next, &self.requirement, STABLE_POLLS, self.limit()).await?;
        require_same_agent().await?;
        next.machine.step("finish").await.map(drop)
    }

    /// Returns to the previous binary after the new one did not start, and describes the outcome.
    async fn revert(&self, next: &Pending<'_>, before: Availability, cause: &ApiError) -> ApiError {
        self.say(next, "returning to the previous binary");
        let reverted = async {
            next.machine.revert().await?;
            self.restore(next, before).await
        };
        let outcome = match reverted.await {
            Ok(()) => "The node runs its previous binary again".to_owned(),
            Err(error) => {
                format!("It has not recovered with its previous binary: {}", error.message)
            }
        };
        ApiError::new(
            ErrorCode::NoAgent,
            format!("the new agent did not start: {}. {outcome}", cause.message),
        )
        .hint(format!("see 'journalctl -u flocker' there, and {RESUME}"))
    }

    async fn mark(
        &self,
        next: &Pending<'_>,
        availability: Availability,
        dry_run: bool,
    ) -> Result<PlacementReport, ApiError> {
        if !dry_run {
            next.machine.step("confirm-claim").await?;
        }
        let request = PlacementRequest::Mark(MarkRequest {
            nodes: vec![next.node.store.to_string()],
            availability,
            dry_run,
            partial: self.args.allow_downtime,
            within_ms: millis(self.limit()),
        });
        // The agent gives up first, so that it can say what is left.
        let client = remote::client(&next.machine.session, self.limit().saturating_add(READING));
        client.placement(&request, |step| self.say(next, &step.text)).await
    }

    /// Waits until the requirement holds in so many polls in a row, as this node and another see it.
    async fn wait(
        &self,
        next: &Pending<'_>,
        requirement: &Requirement,
        polls: u32,
        limit: Duration,
    ) -> Result<(), ApiError> {
        let clients = [Some(next.machine.client()), self.fleet.observer(Some(next.machine))];
        let began = SystemClock.boot();
        let (mut next_report, mut passed) = (began + REPORT_INTERVAL, 0);
        loop {
            passed += 1;
            for client in clients.iter().flatten() {
                let status = client.status_report().await.map(record::without_own_problem);
                let obstacle = status.map_or_else(
                    |error| Some(error.message),
                    |status| requirement.obstacle(&status),
                );
                let Some(obstacle) = obstacle else { continue };
                if SystemClock.boot() - began >= limit {
                    let flag = if matches!(requirement, Requirement::Healthy) {
                        ", or add --ignore-problems"
                    } else {
                        ""
                    };
                    return Err(ApiError::new(
                        ErrorCode::Degraded,
                        format!("the cluster is not ready: {obstacle}"),
                    )
                    .hint(format!("resolve that and run the command again{flag}")));
                }
                if SystemClock.boot() >= next_report {
                    next_report = SystemClock.boot() + REPORT_INTERVAL;
                    self.say(next, &format!("waiting: {obstacle}"));
                }
                passed = 0;
            }
            if passed >= polls {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
