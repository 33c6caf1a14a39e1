//! Plans deployments with placement rules, stores the rules, and explains where services are.

use std::collections::{BTreeMap, BTreeSet};

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::require_upgraded;
use flocker_agent::context::colocation::{self, Deploying};
use flocker_agent::context::error::of_map;
use flocker_agent::context::placement::{self, cluster, last_move, needs_of, rules_of};
use flocker_api::{ApiError, ChangeKind, ChangedRecord, DeployReply, ErrorCode, FieldChange};
use flocker_base::Name;
use flocker_base::sync::locked;
use flocker_gossip::map::Edit;
use flocker_gossip::model::{PlacementRules, Resources, ServiceProgress, ServiceSpec};
use flocker_manifest::Deployment;
use flocker_placement::eligibility::{refusals, standing};
use flocker_plan::deploy::placing::Placer;
use flocker_plan::deploy::project::unit;
use flocker_records::annotations::TOGETHER;

use crate::context::ReleaseContext;

/// By the mesh's name for a service or a set.
pub type Rules = BTreeMap<Name, PlacementRules>;

/// Whether services can run in several regions, and every node honours a preference for one.
pub fn has_regions(cx: &Context) -> bool {
    let view = cx.map_view();
    let full = view.nodes().filter(|it| !it.removed && !it.witness);
    full.map(|it| &it.region).collect::<BTreeSet<_>>().len() > 1 && require_upgraded(cx, "").is_ok()
}

/// Checks a deployment's rules, and collects what its plan needs to apply them.
pub fn placer(
    cx: &ReleaseContext,
    deployment: &Deployment,
    rules: &Rules,
    projects: &[Deploying<'_>],
) -> Result<Placer, ApiError> {
    for (name, rules) in rules {
        rules
            .check()
            .map_err(|it| ApiError::new(ErrorCode::BadManifest, format!("service {name}: {it}")))?;
        require_upgraded(cx, &format!("the placement rules of service {name}"))?;
        flocker_agent::diagnosis::image_copies::check_architecture_rules(cx, rules)?;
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
    let hosts = placement::hosts_for_volumes(cx, counts);
    let lacking_storage = locked(&cx.fetches.lacking_storage).clone();
    let mut placer = Placer {
        hosts,
        rules: rules.clone(),
        changed,
        masters,
        nodes,
        projects: Vec::new(),
        lacking_storage,
        host_paths: super::host_paths::known(cx),
    };
    for (record, _) in projects.iter().filter(|project| colocation::is_wanted(cx, **project)) {
        placer.keep_together(colocation::read(&view, record), record, deployment);
    }
    Ok(placer)
}

/// A note if the deployment changes whether an existing project is kept together.
pub(crate) fn colocation_change(cx: &Context, project: Deploying<'_>) -> Option<String> {
    let view = cx.map_view();
    let name = &view.project(&project.0.name)?.name;
    let is_wanted = colocation::is_wanted(cx, project);
    let how = if is_wanted { "kept together" } else { "spread" };
    (is_wanted != TOGETHER.contains(&view, name)).then(|| {
        format!(
            "project {name} is {how} from now on; its volumes move at the next 'flocker rebalance'"
        )
    })
}

/// A service whose rules a deployment changes.
pub(crate) struct RuleChange {
    name: Name,
    record: ServiceProgress,
    pub(crate) field: FieldChange,
}

/// `planned` are the services that the deployment creates or changes.
pub(crate) fn rule_changes(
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
    pub(crate) fn amend(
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
pub(crate) fn report(changes: &[RuleChange], reply: &mut DeployReply) {
    for line in &mut reply.changes {
        for change in changes {
            change.amend((line.record, &line.name), &mut line.change);
        }
    }
}

pub(crate) fn store(cx: &Context, changes: &[RuleChange]) -> Result<(), ApiError> {
    let edits: Vec<Edit> =
        changes.iter().map(|it| Edit::PutProgress(Box::new(it.record.clone()))).collect();
    if edits.is_empty() { Ok(()) } else { cx.map.edit(edits).map_err(|error| of_map(&error)) }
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
pub fn explain(cx: &Context, service: &ServiceSpec) -> Vec<String> {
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
    if let Some(project) = colocation::all(cx).of_service(service.id) {
        lines.push(format!("shares a node with project {} where it can", project.name));
    }
    let others = cluster
        .hosts
        .iter()
        .filter(|it| unit.as_ref().is_none_or(|unit| unit.master != it.store()));
    let refused = refusals(others.filter(|it| !it.candidate.witness), &needs);
    lines.extend((!refused.is_empty()).then(|| format!("not eligible: {refused}")));
    lines
}
