//! Builds this node's status report and collects those of its peers. A peer that does not answer in
//! time is left out, and the status says so.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{DownReason, Liveness, NodeStatus, OperationStatus};
use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{ServiceId, StoreId, VolumeId};
use flocker_documents::finding::Finding;
use flocker_engine::Instance;
use flocker_gossip::membership::{self, Member};
use flocker_replicate::VolumeProgress;
use flocker_tasks::spawn_blocking;
use tokio::task::JoinSet;

use super::status::{Reported, Sources};
use crate::context::capabilities::{Capability, lacks, release};
use crate::context::routes::RouteProblems;
use crate::context::rpc_client::{call_peer, query_peer};
use crate::context::takeover::{own_condition, volume_condition};
use crate::context::{Context, lookup};
use crate::diagnosis::routes::{closed_route, failed_order};
use crate::rpc::{
    AddedRequest, CopyReport, InstanceReport, ReplicaReport, Reply, Report, Request, TakeoverReport,
};
use crate::service::stateless;
use crate::state::locks::Operation;
use crate::state::stateless::definition;

/// Time for a peer to report, beside two round trips. A status is to be there within 200 ms where all are near.
pub const REPORT_DEADLINE: Duration = Duration::from_millis(150);
/// Time for all peers together, however slow and many they are.
pub const GATHER_DEADLINE: Duration = Duration::from_secs(2);
/// Peers asked at the same time.
const ASKED_AT_ONCE: usize = 64;

/// Most volumes in one page of a report.
const PAGE: usize = 1_000;
/// Most bytes of one, so that it fits into an answer.
const PAGE_BYTES: usize = 768 * 1024;
/// Most services of which a report says why they don't run, and the characters of each reason.
const MAX_FAILING: usize = 100;
const MAX_REASON: usize = 400;
/// Most operations that a report names.
const MAX_OPERATIONS: usize = 64;
/// A failure explains a stalled update for this long. A missing image is retried every ten minutes.
const RECENT_FAILURE: Duration = Duration::from_secs(11 * 60);
/// Most branches of one volume that a report names.
const MAX_BRANCHES: usize = 256;

/// What this node holds and runs.
pub(super) async fn own_report(cx: &Arc<Context>) -> Report {
    let mut report = own_page(cx, None).await;
    while let Some(after) = report.more_after {
        add(&mut report, own_page(cx, Some(after)).await);
    }
    report
}

/// A page of it: from the volume after this one on, as much as fits into an answer.
pub async fn own_page(cx: &Arc<Context>, after: Option<VolumeId>) -> Report {
    cx.health.peers.begin_survey(cx.now());
    let view = cx.map_view();
    let progress = Arc::clone(&cx.replicator.progress().borrow());
    let volumes = view.volumes().map(|v| v.spec.id).filter(|id| after.is_none_or(|at| *id > at));
    let mut copies: Vec<CopyReport> =
        volumes.filter_map(|id| copy_report(cx, id, &progress)).take(PAGE + 1).collect();
    let mut more_after = None;
    if copies.len() > PAGE {
        copies.truncate(PAGE);
        more_after = copies.last().map(|copy| copy.volume);
    }
    add_branches(cx, &mut copies).await;
    while copies.len() > 1 && serde_json::to_vec(&copies).is_ok_and(|b| b.len() > PAGE_BYTES) {
        copies.truncate(copies.len() / 2);
        more_after = copies.last().map(|copy| copy.volume);
    }
    let is_here =
        |id: VolumeId| after.is_none_or(|at| id > at) && more_after.is_none_or(|end| id <= end);
    // All in the first page: they are of no volume.
    let mut spread = if after.is_none() { cx.services.stateless.reports() } else { Vec::new() };
    for instance in &mut spread {
        instance.frozen = stateless::singleton::is_frozen(cx, instance.service);
    }
    let instances = locked(&cx.services.instances)
        .iter()
        .filter(|i| is_here(i.volume))
        .map(|i| InstanceReport {
            service: i.service,
            pid: i.pid,
            address: i.address,
            epoch: i.epoch,
            ready: cx.services.readiness.condition(i.service, i.epoch).is_healthy(),
            frozen: i.frozen && cx.holds(i.volume).is_none(),
            held: cx.volumes.locks.is_paused(i.volume),
            unhealthy: i.unhealthy
                || cx.services.readiness.condition(i.service, i.epoch).is_unhealthy(),
        })
        .chain(spread)
        .collect();
    let (failing, failing_updates) = if after.is_none() { failing(cx) } else { Default::default() };
    let (no_control_link, no_data_link) = cx.health.peers.unreachable();
    let condition = own_condition(cx);
    let texts = |all: &[(String, String)]| all.iter().map(|(_, text)| text.clone()).collect();
    let routes = cx.routes.problems(&view);
    Report {
        copies,
        instances,
        disk_full: condition.disk_full,
        closed_ports: cx.routes.closed_ports(),
        closed_links: cx.network.problem(),
        closed_names: texts(&routes.certificates),
        acme_failures: texts(&routes.orders),
        failing,
        failing_updates,
        down_reasons: if after.is_none() { down_reasons(cx) } else { BTreeMap::new() },
        docker_lost: cx.docker.lost(),
        storage_trouble: cx.health.complaint().map(|why| cx.with_names(&why)),
        condemned: condition.restored,
        condition: Some(condition),
        no_control_link,
        no_data_link,
        detours: cx.dialer.detours(),
        pool: cx.health.space.pool(),
        operations: operations(cx).into_iter().take(MAX_OPERATIONS).collect(),
        more_after,
    }
}

/// What is wrong with this node, and has no typed field in its report.
pub async fn own_findings(cx: &Context) -> Vec<Finding> {
    let logs = super::log_directories::own_findings(cx).await;
    let view = cx.map_view();
    let node = cx.name_of(cx.me);
    let mut found = cx.health.findings(&node);
    for finding in &mut found {
        finding.text = cx.with_names(&finding.text);
        finding.summary = cx.with_names(&finding.summary);
    }
    let RouteProblems { certificates, rules, orders } = cx.routes.problems(&view);
    let routes = certificates.iter().chain(&rules);
    found.extend(routes.take(MAX_FAILING).map(|(route, text)| closed_route(&node, route, text)));
    found.extend(orders.iter().map(|(host, text)| failed_order(&node, host, text)));
    let crashing = cx.health.crashes.findings(&view, &node, cx.now(), |spec| cx.is_active(spec));
    found.extend(crashing.into_iter().take(MAX_FAILING));
    found.extend(logs.into_iter().take(MAX_FAILING));
    found.extend(crate::service::work::findings(cx, &view).into_iter().take(MAX_FAILING));
    found
}

/// What is wrong with a service on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    Down,
    /// A previous version runs, and the current one does not.
    Update,
}

/// Why services that are to run here do not, and which of them still run in a previous version.
fn failing(cx: &Context) -> (BTreeMap<ServiceId, String>, BTreeSet<ServiceId>) {
    let (view, serving) = (cx.map_view(), cx.services.stateless.serving());
    let instances: HashMap<_, _> =
        locked(&cx.services.instances).iter().map(|it| (it.service, it.clone())).collect();
    let trouble = |service: ServiceId| {
        let spec = view.service(&service).map(|it| &it.spec).filter(|it| cx.is_active(it))?;
        let newest = cx.events.failures_of(service).into_iter().next()?;
        let is_recent = cx.clock.wall().saturating_since(newest.at) < RECENT_FAILURE;
        let (is_down, is_outdated) = if let Some(volume) = spec.volume_id() {
            cx.holds(volume)?;
            let is_healthy =
                |it: &Instance| cx.services.readiness.condition(service, it.epoch).is_healthy();
            let is_down = !instances.get(&service).is_some_and(is_healthy);
            (is_down, !is_down && !cx.is_current(spec))
        } else {
            let count = stateless::count(cx, service, definition(&view, spec));
            let is_down =
                !serving.contains(&service) && (is_recent || cx.services.stateless.wants(service));
            (is_down, count.serving < spec.instances && count.others > 0)
        };
        // A failure from which the service has recovered explains neither an outage nor a restart that waits.
        if !cx.events.has_unresolved_failure(service) {
            None
        } else if is_outdated && is_recent {
            Some(Trouble::Update)
        } else {
            is_down.then_some(Trouble::Down)
        }
    };
    let failures = cx.events.newest_failures().into_iter();
    let troubled = failures.filter_map(|(service, why)| Some((service, why, trouble(service)?)));
    let (mut reasons, mut updates) = (BTreeMap::new(), BTreeSet::new());
    for (service, why, trouble) in troubled.take(MAX_FAILING) {
        reasons.insert(service, why.chars().take(MAX_REASON).collect());
        updates.extend((trouble == Trouble::Update).then_some(service));
    }
    (reasons, updates)
}

/// What keeps services from starting here. The status uses it only for those without any instance.
fn down_reasons(cx: &Context) -> BTreeMap<ServiceId, DownReason> {
    let view = cx.map_view();
    let exited = cx.health.crashes.just_exited(&view, cx.now());
    let mut reasons = BTreeMap::new();
    for spec in view.services().map(|listed| &listed.spec) {
        let is_wanted_here = match spec.volume_id() {
            Some(volume) => cx.holds(volume).is_some(),
            None => cx.services.stateless.wants(spec.id),
        };
        let reason = if is_wanted_here && cx.docker.answers() && !cx.images.suffice_for(spec) {
            DownReason::WaitingForImage
        } else if exited.contains(&spec.id) && (is_wanted_here || spec.volume.is_none()) {
            DownReason::Restarting
        } else {
            continue;
        };
        if cx.is_active(spec) && reasons.len() < MAX_FAILING {
            reasons.insert(spec.id, reason);
        }
    }
    reasons
}

/// Puts the next page behind what is there.
fn add(report: &mut Report, next: Report) {
    report.copies.extend(next.copies);
    report.instances.extend(next.instances);
    // A page that leads back would lead round for ever.
    report.more_after = next.more_after.filter(|after| Some(*after) > report.more_after);
}

fn copy_report(
    cx: &Context,
    volume: VolumeId,
    progress: &BTreeMap<VolumeId, VolumeProgress>,
) -> Option<CopyReport> {
    let lease = cx.lease(volume);
    let held = lease.as_ref().and_then(|l| l.held);
    let head = cx.replicator.head(volume);
    let signals = cx.elections().of(volume);
    if head.is_none() && held.is_none() && signals.needs_decision.is_none() {
        return None;
    }
    let now = cx.now();
    let replicas = progress.get(&volume).filter(|_| held.is_some()).map_or_else(Vec::new, |p| {
        p.replicas
            .iter()
            .map(|(store, r)| ReplicaReport {
                store: *store,
                acked: r.acked,
                lag_ms: p.lag(r, now).map(millis),
                error: r.error.as_deref().map(|why| cx.with_names(why)),
            })
            .collect()
    });
    Some(CopyReport {
        volume,
        head: head.map(|(head, _)| head),
        lease: held.map(|h| (h.epoch, millis(h.until.saturating_since(now)))),
        frozen: held.is_some_and(|h| h.frozen),
        replicas,
        branches: Vec::new(),
        needs_decision: signals.needs_decision,
        damage: cx.volumes.verification.damage(volume).map(|why| cx.with_names(&why)),
        space: cx.health.space.volume(volume),
        unsaved: cx.services.runs.unsaved.report(volume, now),
        snapshot_error: progress
            .get(&volume)
            .and_then(|p| p.snapshot_error.as_deref())
            .map(|why| cx.with_names(why)),
        takeover: Some(TakeoverReport {
            taken_at: head.map(|(_, taken_at)| taken_at).unwrap_or_default(),
            hint: cx.leases.lag_hint(volume),
            condition: volume_condition(cx, volume),
        }),
    })
}

async fn add_branches(cx: &Arc<Context>, copies: &mut [CopyReport]) {
    let backend = Arc::clone(&cx.backend);
    let volumes: Vec<_> = copies.iter().filter(|c| c.head.is_some()).map(|c| c.volume).collect();
    let read = spawn_blocking(move || {
        let list = |volume: VolumeId| {
            let branches = backend.branches(volume)?;
            let heads = branches
                .into_iter()
                .filter_map(|b| b.snapshots.last().map(|s| (b.name.clone(), s.head)));
            Ok::<_, flocker_replicate::BackendError>(heads.take(MAX_BRANCHES).collect::<Vec<_>>())
        };
        volumes.into_iter().map(|volume| (volume, list(volume))).collect::<HashMap<_, _>>()
    });
    let mut listed = match read.await {
        Ok(listed) => listed,
        Err(error) => {
            tracing::warn!(%error, "cannot list branches");
            return;
        }
    };
    for copy in copies {
        match listed.remove(&copy.volume) {
            Some(Ok(branches)) => copy.branches = branches,
            Some(Err(error)) => {
                tracing::warn!(volume = %copy.volume, %error, "cannot list the volume's branches");
            }
            None => {}
        }
    }
}

/// All that a status is made of, within its deadline.
pub async fn gather(cx: &Arc<Context>, per_peer: Duration) -> (Sources, Reported) {
    let view = cx.map_view();
    let ((mut reports, mut reported), own) =
        tokio::join!(peer_reports(cx, per_peer), own_report(cx));
    let mut operations = operations(cx);
    for (peer, report) in &mut reports {
        let with_node = |it: OperationStatus| OperationStatus {
            id: format!("{}/{}", cx.name_of(*peer), it.id),
            ..it
        };
        operations.extend(report.operations.drain(..).map(with_node));
    }
    reports.insert(cx.me, own);
    reported.insert(cx.me, own_findings(cx).await);
    let sources = Sources {
        me: cx.me,
        at: cx.clock.wall(),
        cluster: cx.node.cluster,
        nodes: nodes(cx),
        volumes: view
            .volumes()
            .filter(|v| v.spec.policy.trash.is_none())
            .map(|v| (v.spec.clone(), cx.placement(v.spec.id)))
            .collect(),
        trash: lookup::trashed_volumes(&view),
        services: view.services().map(|s| super::lifecycle::as_expected(cx, &s.spec)).collect(),
        routes: view.routes().map(|r| r.spec.clone()).collect(),
        conflicts: Vec::new(),
        certificate: Vec::new(),
        reports,
        operations,
    };
    (sources, reported)
}

/// What is under way on this node.
pub fn operations(cx: &Context) -> Vec<OperationStatus> {
    let status = |it: Operation| OperationStatus {
        id: it.number.to_string(),
        text: it.text,
        step: it.step,
        elapsed_ms: millis(cx.now() - it.began),
    };
    cx.volumes.locks.all().into_iter().map(status).collect()
}

/// How long to wait for a peer that is asked this long after the first; `None` if it is too late to ask.
fn report_timeout(per_peer: Duration, rtt: Duration, elapsed: Duration) -> Option<Duration> {
    let left = GATHER_DEADLINE.checked_sub(elapsed).filter(|it| !it.is_zero())?;
    Some(left.min(per_peer + rtt * 2))
}

async fn peer_reports(
    cx: &Arc<Context>,
    per_peer: Duration,
) -> (BTreeMap<StoreId, Report>, Reported) {
    let began = cx.now();
    let mut waiting = cx.live_peers().into_iter();
    let mut asked = JoinSet::new();
    let mut reports = BTreeMap::new();
    let mut reported = Reported::new();
    loop {
        while asked.len() < ASKED_AT_ONCE
            && let Some(peer) = waiting.next()
            && let Some(within) =
                report_timeout(per_peer, cx.control_rtt(peer).unwrap_or_default(), cx.now() - began)
        {
            let cx = Arc::clone(cx);
            asked.spawn(async move { (peer, report_of(&cx, peer, within).await) });
        }
        match asked.join_next().await {
            None => return (reports, reported),
            Some(Ok((_, None))) => {}
            Some(Ok((peer, Some((report, findings))))) => {
                reports.insert(peer, report);
                reported.extend(findings.map(|findings| (peer, findings)));
            }
            Some(Err(error)) => tracing::warn!(%error, "a report request was interrupted"),
        }
    }
}

/// What a peer reports, as much of it as comes in time. Older releases send no findings.
pub(super) async fn report_of(
    cx: &Context,
    peer: StoreId,
    within: Duration,
) -> Option<(Report, Option<Vec<Finding>>)> {
    let began = cx.now();
    let (mut whole, findings): (Option<Report>, _) = if lacks(cx, peer, Capability::Findings) {
        (None, None)
    } else {
        query_peer(cx, peer, &AddedRequest::ReportWithFindings, within).await?
    };
    loop {
        let request = match whole.as_ref().map(|report| report.more_after) {
            None => Request::Report,
            Some(Some(after)) => Request::ReportAfter(after),
            Some(None) => break,
        };
        let left = within.saturating_sub(cx.now().saturating_since(began));
        match (call_peer(cx, peer, &request, left).await, &mut whole) {
            (Ok(Reply::Report(first)), None) => whole = Some(first),
            (Ok(Reply::Report(next)), Some(report)) => add(report, next),
            (other, _) => {
                tracing::debug!(
                    %peer,
                    ?other,
                    "missing or incomplete report from a peer"
                );
                break;
            }
        }
    }
    let mut report = whole?;
    report.copies.sort_by_key(|copy| copy.volume);
    Some((report, findings))
}

fn nodes(cx: &Context) -> Vec<NodeStatus> {
    let members = cx.members.borrow().clone();
    let view = cx.map_view();
    let mut nodes: BTreeMap<StoreId, NodeStatus> = BTreeMap::new();
    for listed in view.nodes() {
        let spec = &listed.spec;
        let mut node = blank(cx, spec.store, &spec.name, &spec.region);
        if spec.removed {
            node.liveness = Liveness::Removed;
        }
        node.witness = spec.witness;
        node.availability = view.node_marks(&spec.store).availability;
        nodes.insert(spec.store, node);
    }
    for (store, member) in &members.nodes {
        let node = nodes
            .entry(*store)
            .or_insert_with(|| blank(cx, *store, &member.facts.name, &member.facts.region));
        fill(cx, node, member);
    }
    let mut nodes: Vec<NodeStatus> = nodes.into_values().collect();
    nodes.sort_by(|a, b| (&a.region, &a.name).cmp(&(&b.region, &b.name)));
    nodes
}

fn blank(
    cx: &Context,
    store: StoreId,
    name: &flocker_base::Name,
    region: &flocker_base::Name,
) -> NodeStatus {
    NodeStatus {
        store,
        name: name.clone(),
        region: region.clone(),
        witness: false,
        availability: Default::default(),
        liveness: if store == cx.me { Liveness::Live } else { Liveness::Unknown },
        suspected_for_ms: None,
        control: None,
        data: None,
        http: None,
        version: None,
        storage: None,
        pool: None,
        is_self: store == cx.me,
        rtt_ms: cx.control_rtt(store).map(millis),
    }
}

fn fill(cx: &Context, node: &mut NodeStatus, member: &Member) {
    if node.liveness != Liveness::Removed {
        let live = node.is_self || member.liveness == membership::Liveness::Live;
        node.liveness = if live { Liveness::Live } else { Liveness::Suspected };
        if !live {
            node.suspected_for_ms = Some(millis(cx.now().saturating_since(member.since)));
        }
    }
    node.control = Some(member.facts.control);
    node.data = Some(member.facts.data);
    node.http = member.facts.http;
    node.version = Some(release(&member.facts.version).to_owned());
    node.storage.clone_from(&member.facts.storage);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_peers_cannot_delay_a_status_beyond_its_deadline() {
        let ms = Duration::from_millis;
        assert_eq!(report_timeout(REPORT_DEADLINE, ms(80), ms(0)), Some(ms(310)));
        assert_eq!(report_timeout(REPORT_DEADLINE, ms(9_000), ms(0)), Some(GATHER_DEADLINE));
        assert_eq!(
            report_timeout(REPORT_DEADLINE, ms(9_000), GATHER_DEADLINE - ms(5)),
            Some(ms(5))
        );
        assert_eq!(report_timeout(REPORT_DEADLINE, ms(0), GATHER_DEADLINE), None);
    }
}
