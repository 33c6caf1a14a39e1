//! What the API does with placement rules: it plans deployments with them and stores them, rebalances on
//! request, and explains where services are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::Name;
use flocker_base::clock::millis;
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::{
    Availability, PlacementRules, RebalanceMode, Resources, ServiceProgress, ServiceSpec,
};
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::nodes::edit;
use super::{drain, move_service};
use crate::agent::context::Context;
use crate::agent::context::lookup::require_member;
use crate::agent::context::nodes::{is_old_release, old_node};
use crate::agent::context::placement::{
    self, attributes, check_no_suspect, cluster, hosts, last_move, mode, needs_of, ruled, rules_of,
};
use crate::agent::deploy::placing::Placer;
use crate::agent::deploy::project::unit;
use crate::agent::finding::{Finding, Kind};
use crate::agent::migration::relief;
use crate::agent::placement::eligibility::{refusals, standing};
use crate::agent::placement::moves::{Cluster, Relocation};
use crate::agent::rpc::BalanceRequest;
use crate::agent::service::stateless;
use crate::agent::state::local_data;
use crate::api::{
    ApiError, ChangeKind, ChangedRecord, DeployReply, Destination, ErrorCode, FieldChange,
    MoveRequest, PlacementReport, PlacementRequest, PlannedMove, Progress, StepState,
};
use crate::manifest::Deployment;

/// By the mesh's name for a service or a set.
pub(super) type Rules = BTreeMap<Name, PlacementRules>;

pub(super) async fn handle(
    cx: &Arc<Context>,
    request: PlacementRequest,
    progress: &mpsc::Sender<Progress>,
) -> Result<PlacementReport, ApiError> {
    require_member(cx)?;
    match request {
        PlacementRequest::Mark(request) => drain::mark(cx, &request, progress).await,
        PlacementRequest::Rebalance { dry_run } => {
            require_upgraded(cx, "placement rules")?;
            Ok(rebalance(cx, dry_run, progress).await)
        }
        PlacementRequest::SetMode(new) => set_mode(cx, new),
    }
}

/// Release 0.1 ignores marks and rules, and would place services against them.
pub(super) fn require_upgraded(cx: &Context, what: &str) -> Result<(), ApiError> {
    old_node(cx).map_or(Ok(()), |node| {
        Err(ApiError::new(
            ErrorCode::CannotPlace,
            format!("node {node} runs release 0.1, which ignores {what}"),
        )
        .hint(format!("upgrade {node} first; 'flocker node ls' shows versions")))
    })
}

/// Whether services can run in several regions, and every node honours a preference for one.
pub(super) fn has_regions(cx: &Context) -> bool {
    let view = cx.map_view();
    let full = view.nodes().filter(|it| !it.removed && !it.witness);
    full.map(|it| &it.region).collect::<BTreeSet<_>>().len() > 1 && require_upgraded(cx, "").is_ok()
}

fn set_mode(cx: &Context, new: RebalanceMode) -> Result<PlacementReport, ApiError> {
    let counter = mode(&cx.map_view()).0.saturating_add(1);
    edit(cx, vec![Edit::ChangeNode(cx.me, NodeChange::Rebalance(counter, new))])?;
    Ok(PlacementReport { summary: format!("the rebalancing mode is {new}"), ..Default::default() })
}

pub(super) fn shown(cx: &Context, cluster: &Cluster, found: Relocation) -> PlannedMove {
    let Relocation { unit, from, to, has_replica, reason } = found;
    let name = cluster.units[unit].name.clone();
    PlannedMove { name, from: cx.name_of(from), to: cx.name_of(to), has_replica, reason }
}

/// Makes the moves one at a time. One that fails leaves its service where it was. A node that comes
/// under suspicion meanwhile stops the rest in its region.
async fn rebalance(
    cx: &Arc<Context>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> PlacementReport {
    let (began, mut cluster) = (cx.now(), cluster(cx, |_| true));
    let (moves, mut report) = (cluster.level(), PlacementReport::default());
    let (total, mut held) = (moves.len(), BTreeMap::<String, usize>::new());
    for (done, found) in (1..).zip(moves) {
        if let Err(why) = check_no_suspect(cx, &cluster, &[found.from, found.to]) {
            *held.entry(why).or_default() += 1;
            continue;
        }
        let planned = shown(cx, &cluster, found);
        let view = cx.map_view();
        let lost =
            local_data::listed(&view).filter(|(.., data)| data.group.contains(&planned.name));
        report.notes.extend(lost.map(|(.., data)| data.to_string()));
        if dry_run {
            report.moves.push(planned);
            continue;
        }
        let PlannedMove { name, from, to, reason, .. } = &planned;
        let request = MoveRequest { service: name.clone(), to: Destination::Node(to.clone()) };
        let moved = move_service(cx, request, (false, Some(reason)), &mpsc::channel(1).0).await;
        let (text, elapsed_ms) =
            (format!("{name} from {from} to {to} ({done}/{total})"), millis(cx.now() - began));
        let state = if moved.is_ok() { StepState::Done } else { StepState::Failed };
        drop(progress.try_send(Progress { step: "move".to_owned(), text, state, elapsed_ms }));
        match moved {
            Ok(_) => report.moves.push(planned),
            Err(error) => {
                report.obstacles.push(format!("{name} did not move to {to}: {}", error.message));
            }
        }
    }
    report.obstacles.extend(held.into_iter().map(|(why, count)| {
        format!("{count} move(s) cannot be made while {why}; wait for it, or remove it")
    }));
    report.summary = match report.moves.len() {
        0 if report.obstacles.is_empty() => "no move would improve the placement".to_owned(),
        count if dry_run => format!("{count} move(s) would be made; nothing was changed"),
        count => format!("{count} move(s) were made"),
    };
    let mut full: Vec<_> = cluster.hosts.iter().filter(|it| !it.candidate.witness).collect();
    full.sort_by_key(|it| (&it.candidate.region, &it.name));
    let loads: Vec<String> =
        full.iter().map(|it| format!("{} {}", it.name, it.candidate.load)).collect();
    report.notes.push(format!("planned volumes with services per node: {}", loads.join(", ")));
    report.notes.push(format!("the rebalancing mode under pressure is {}", mode(&cx.map_view()).1));
    let asked =
        full.iter().map(|it| it.store()).filter(|it| cx.is_live(*it) && !is_old_release(cx, *it));
    let reports = join_all(asked.map(|it| relief::ask(cx, it, BalanceRequest::Report))).await;
    report.notes.extend(reports.into_iter().filter_map(|it| it.ok()?.advice));
    report
}

/// Checks a deployment's rules, and collects what its plan needs to apply them.
pub(super) fn placer(
    cx: &Context,
    deployment: &Deployment,
    rules: &Rules,
) -> Result<Placer, ApiError> {
    for (name, rules) in rules {
        rules
            .check()
            .map_err(|it| ApiError::new(ErrorCode::BadManifest, format!("service {name}: {it}")))?;
        require_upgraded(cx, &format!("the placement rules of service {name}"))?;
        super::image_copies::check_architecture_rules(cx, rules)?;
    }
    let view = cx.map_view();
    let known: BTreeMap<&Name, &ServiceSpec> =
        view.services().map(|it| (unit(it), &it.spec)).collect();
    let changed = deployment.services.iter().filter(|draft| {
        known.get(&draft.name).is_none_or(|old| {
            let is_scaled =
                old.volume.is_none() && draft.instances.is_some_and(|it| it != old.instances);
            is_scaled || rules_of(&view, old) != rules.get(&draft.name)
        })
    });
    let changed: BTreeSet<Name> = changed.map(|it| it.name.clone()).collect();
    let counts = |service: &ServiceSpec| {
        let mut group = service.volume_id().into_iter().flat_map(|it| view.services_with(it));
        !changed.contains(unit(service)) && !group.any(|it| changed.contains(unit(it)))
    };
    let masters = view.placements().map(|it| (it.volume, it.holder)).collect();
    let related = rules.iter().flat_map(|(name, it)| {
        it.near.iter().chain(&it.apart).chain(&it.region_of).flat_map(move |other| [name, other])
    });
    let nodes = related.map(|it| (it.clone(), placement::nodes_of(&view, it))).collect();
    Ok(Placer { hosts: hosts(cx, counts), rules: rules.clone(), changed, masters, nodes })
}

/// A service whose rules a deployment changes.
pub(super) struct RuleChange {
    name: Name,
    record: ServiceProgress,
    pub(super) field: FieldChange,
}

/// `planned` are the services that the deployment creates or changes.
pub(super) fn rule_changes(
    cx: &Context,
    (deployment, rules): (&Deployment, &Rules),
    planned: &[ServiceSpec],
) -> Vec<RuleChange> {
    let view = cx.map_view();
    let new = planned.iter().filter(|it| view.service(&it.id).is_none());
    let deployed: BTreeSet<&Name> = deployment.services.iter().map(|it| &it.name).collect();
    let services =
        view.services().map(|it| &it.spec).chain(new).filter(|it| deployed.contains(unit(it)));
    let change = |service: &ServiceSpec| {
        let (before, after) = (rules_of(&view, service), rules.get(unit(service)));
        let text = |it: Option<&PlacementRules>| it.map(|it| describe(it).join("; "));
        (before != after).then(|| RuleChange {
            name: service.name.clone(),
            record: ServiceProgress {
                rules: Some(after.cloned().unwrap_or_default()),
                ..ServiceProgress::new(service.id)
            },
            field: FieldChange {
                field: "placement".to_owned(),
                before: text(before),
                after: text(after),
            },
        })
    };
    services.filter_map(change).collect()
}

impl RuleChange {
    /// Whether a line of the plan is this service's. If so, it no longer says `Unchanged`.
    pub(super) fn amend(
        &self,
        (record, name): (ChangedRecord, &str),
        kind: &mut ChangeKind,
    ) -> bool {
        let is_own = record == ChangedRecord::Service && name == self.name.as_str();
        if is_own && *kind == ChangeKind::Unchanged {
            *kind = ChangeKind::Changed;
        }
        is_own
    }
}

/// Shows services as changed whose rules alone have changed.
pub(super) fn report(changes: &[RuleChange], reply: &mut DeployReply) {
    for line in &mut reply.changes {
        for change in changes {
            change.amend((line.record, &line.name), &mut line.change);
        }
    }
}

pub(super) fn store(cx: &Context, changes: &[RuleChange]) -> Result<(), ApiError> {
    let edits: Vec<Edit> =
        changes.iter().map(|it| Edit::PutProgress(Box::new(it.record.clone()))).collect();
    if edits.is_empty() { Ok(()) } else { edit(cx, edits) }
}

fn describe(rules: &PlacementRules) -> Vec<String> {
    let Resources { cpu_milli, memory } = rules.reserves;
    let anchors: Vec<&str> = rules.region_of.iter().map(Name::as_str).collect();
    let lines = rules.constraints.iter().map(|it| format!("requires {it}"));
    lines
        .chain(rules.prefer.iter().map(|it| format!("prefers {it}")))
        .chain(rules.near.iter().map(|it| format!("near {it}")))
        .chain(rules.apart.iter().map(|it| format!("apart from {it}")))
        .chain(
            (!anchors.is_empty()).then(|| format!("prefers the region of {}", anchors.join(", "))),
        )
        .chain(rules.spread.iter().map(|it| format!("spreads over {it}")))
        .chain(rules.max_per_node.map(|it| format!("at most {it} per node")))
        .chain(
            (cpu_milli > 0)
                .then(|| format!("reserves {}.{:03} CPUs", cpu_milli / 1000, cpu_milli % 1000)),
        )
        .chain((memory > 0).then(|| format!("reserves {} MiB", memory.div_ceil(1 << 20))))
        .chain(rules.rebalance.map(|it| format!("rebalancing mode {it}")))
        .collect()
}

/// A service's rules, its latest planned move, how its node compares, and the nodes that cannot take it.
pub(super) fn explain(cx: &Context, service: &ServiceSpec) -> Vec<String> {
    let (view, cluster) = (cx.map_view(), cluster(cx, |_| false));
    let mut lines = rules_of(&view, service).map(describe).unwrap_or_default();
    let volume = service.volume_id().and_then(|it| view.volume(&it));
    let unit = volume.map(|it| placement::unit(&view, it));
    if let Some(last) = unit.as_ref().and_then(|it| last_move(&view, it.volume)) {
        let minutes = cx.clock.wall().saturating_since(last.at).as_secs() / 60;
        lines.push(format!("last planned move: {} ({minutes} min ago)", last.text));
        lines.extend(
            last.home.map(|it| format!("returns to {} when that node is active", cx.name_of(it))),
        );
    }
    let needs = unit.as_ref().map_or_else(|| needs_of(&view, service), |it| cluster.needs(it));
    if let Some(master) = unit.as_ref().and_then(|it| cluster.host(it.master)) {
        lines.push(standing(master, &cluster.hosts, &needs));
    }
    let others = cluster
        .hosts
        .iter()
        .filter(|it| unit.as_ref().is_none_or(|unit| unit.master != it.store()));
    let refused = refusals(others.filter(|it| !it.candidate.witness), &needs);
    lines.extend((!refused.is_empty()).then(|| format!("not eligible: {refused}")));
    lines
}

/// Warns of services on drained nodes, and of services and replicas on nodes that their constraints exclude.
pub(super) fn examine(cx: &Context, found: &mut Vec<Finding>) {
    let view = cx.map_view();
    let mark_of = |store| view.node_marks(&store).availability;
    for node in view.nodes().filter(|it| mark_of(it.store) >= Availability::Drained && !it.removed)
    {
        let own = view.placements().filter(|it| it.holder == node.store);
        let count = own
            .filter(|it| view.volume(&it.volume).is_some_and(|it| it.policy.trash.is_none()))
            .count();
        let (name, mark) = (&node.spec.name, mark_of(node.store));
        if count > 0 {
            let text = format!("node {name} is {mark}, and is still master of {count} volume(s)");
            let incomplete = Finding::warning(Kind::DrainIncomplete.of_node(name), text);
            found.push(incomplete.command(format!("flocker node drain {name} --dry-run")));
        }
    }
    for (service, rules) in ruled(&view).filter(|(_, it)| !it.constraints.is_empty()) {
        let placed = service.volume_id().and_then(|it| view.placement(&it));
        let running = || stateless::nodes_of(cx, service.id);
        let nodes = placed.map_or_else(running, |it| it.replicas.clone());
        for host in nodes.into_iter().filter_map(|it| attributes(cx, &view, it)) {
            let Err(refusal) = host.meets(rules) else { continue };
            let is_replica = placed.is_some_and(|it| it.holder != host.store());
            let (what, name) =
                (if is_replica { "a replica of service" } else { "service" }, &service.name);
            let text = format!(
                "{what} {name} stays on {} until another node can take it: its current node \
                 {refusal}",
                host.name
            );
            let id = Kind::Misplaced.of_service(name).on(&cx.name_of(host.store()));
            found.push(Finding::warning(id, text).command(format!("flocker service show {name}")));
        }
    }
}

#[cfg(test)]
mod tests;
