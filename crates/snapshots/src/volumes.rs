//! Requests about volumes, snapshots and branches. Reads are served from any node; changes are sent
//! to the volume's master or to a node that holds the snapshot.

use std::path::PathBuf;
use std::sync::Arc;

use flocker_agent::catalog::browse::{Found, find, with_tree};
use flocker_agent::catalog::inventory;
use flocker_agent::catalog::selector::{self, Catalog, Known, id};
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::lookup::{find_volume, master};
use flocker_agent::context::master_loss::MasterWatch;
use flocker_agent::prediction;
use flocker_agent::rpc::{Inventory, SnapshotCommand};
use flocker_api::{
    ApiError, BranchEntry, BranchList, ErrorCode, FilePath, Progress, SnapshotEntry, SnapshotList,
    VolumeChanged, VolumeCopy, VolumeDetails,
};
use flocker_base::clock::millis;
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::Listed;
use flocker_gossip::model::{VolumePolicy, VolumeSpec};
use flocker_manifest::{PolicyDraft, policy};
use flocker_records::groups;
use flocker_releases_core::restore_points::is_generated;
use flocker_replicate::retention::superseded;
use flocker_replicate::{Guid, tree};
use tokio::sync::mpsc;

use crate::context::SnapshotContext;
use crate::{changed, members, operations, trash};

/// Most volumes made of one snapshot at a time.
const MAX_CLONES: usize = 100;

/// Rolls these members of a group back: the whole volume, if it has no others.
pub async fn rollback_members(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    members: Vec<Name>,
    snapshot: &str,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let found = find(cx, volume, snapshot).await?;
    let id = found.volume.spec.id;
    if groups::members(&cx.map_view(), id).keys().all(|member| members.contains(member)) {
        return rollback_whole(cx, volume, &found, dry_run, progress).await;
    }
    members::roll_back(cx, &found, members, dry_run, progress).await
}

/// Adds the containers to the plan or the result of `work`, which sets the data of a volume back.
pub async fn with_containers(
    cx: &Context,
    volume: VolumeId,
    work: impl Future<Output = Result<VolumeChanged, ApiError>>,
) -> Result<VolumeChanged, ApiError> {
    let containers = Box::pin(prediction::of_replaced_data(cx, volume)).await;
    Ok(VolumeChanged { containers, ..work.await? })
}

pub fn fits(wanted: &VolumePolicy) -> Result<(), ApiError> {
    policy::check(wanted).map_err(|(what, hint)| ApiError::new(ErrorCode::Usage, what).hint(hint))
}

pub async fn set(
    cx: &Arc<Context>,
    name: &Name,
    draft: PolicyDraft,
    dry_run: bool,
) -> Result<VolumeChanged, ApiError> {
    let volume = find_volume(cx, name)?;
    let wanted = VolumeSpec { policy: draft.onto(&volume.spec.policy), ..volume.spec.clone() };
    fits(&wanted.policy)?;
    if wanted == volume.spec {
        return Ok(changed(name, format!("volume {name} already has these settings")));
    }
    let mut change = flocker_gossip::map::Amendment::to(&volume, &wanted).describe();
    let paths = flocker_records::host_paths::of_volume(&cx.map_view(), volume.id).join(", ");
    if !paths.is_empty() && wanted.policy.failover != flocker_gossip::model::Failover::Manual {
        change += "; a failover starts its services on whatever the other node has in ";
        change += &paths;
    }
    if dry_run {
        let text = format!("volume {name} would be changed: {change}");
        return Ok(VolumeChanged { dry_run, ..changed(name, text) });
    }
    trash::amend(cx, &volume, &wanted, format!("volume {name} was changed: {change}")).await
}

pub async fn clone(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    snapshot: Option<String>,
    names: Vec<Name>,
    draft: PolicyDraft,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    if names.is_empty() || names.len() > MAX_CLONES {
        let text = format!("specify 1 to {MAX_CLONES} clones");
        return Err(ApiError::new(ErrorCode::Usage, text));
    }
    let distinct: std::collections::BTreeSet<&Name> = names.iter().collect();
    let view = cx.map_view();
    let taken = names.iter().find(|name| view.volume_named(name).is_some());
    if let Some(name) = taken.or_else(|| names.first().filter(|_| distinct.len() < names.len())) {
        let text = format!("the name {name} is already in use");
        return Err(ApiError::new(ErrorCode::Usage, text).hint("choose another name"));
    }
    let source = find_volume(cx, volume)?;
    let policy = draft.onto(&source.spec.policy);
    fits(&policy)?;
    let mut warnings = Vec::new();
    if snapshot.is_none()
        && let Err(error) = snapshot_now(cx, volume, progress).await
    {
        warnings.push(format!("the clone may lack the latest writes: {}", error.message));
    }
    let found = find(cx, volume, snapshot.as_deref().unwrap_or("newest")).await?;
    let nodes = &found.snapshot.nodes;
    let here = nodes.contains(&cx.me).then_some(cx.me);
    let node = here.or_else(|| nodes.iter().copied().find(|node| cx.is_live(*node)));
    let node =
        node.ok_or_else(|| ApiError::new(ErrorCode::CannotPlace, "no live node has the snapshot"))?;
    let (volume, snapshot) = (found.volume.spec.id, found.snapshot.info.guid);
    let new = names.clone();
    let order = SnapshotCommand::Clone { volume, snapshot, names, policy: Box::new(policy) };
    let done = operations::run_on(cx, node, order, progress).await?;
    cx.until_map(|map| new.iter().all(|name| map.volume_named(name).is_some())).await;
    Ok(report(&found, VolumeChanged { snapshot: Some(found.snapshot.name()), warnings, ..done }))
}

pub async fn snapshot_now(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let volume = find_volume(cx, volume)?.spec.id;
    operations::run_on(cx, master(cx, volume)?, SnapshotCommand::Snapshot { volume }, progress)
        .await
}

pub async fn restore(
    cx: &Arc<SnapshotContext>,
    found: Found,
    path: FilePath,
    into: Option<PathBuf>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let masters = MasterWatch::new(cx, vec![found.volume.spec.id]);
    let advice = format!("repeat the command with snapshot {}", id(&found.snapshot.info.guid));
    match Box::pin(restore_path(cx, found, path, into, dry_run, progress)).await {
        Err(error) => Err(masters.advise(cx, error, &advice).await),
        done => done,
    }
}

async fn restore_path(
    cx: &Arc<SnapshotContext>,
    found: Found,
    path: FilePath,
    into: Option<PathBuf>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let (name, volume) = (found.volume.spec.name.clone(), found.volume.spec.id);
    let path = path.as_bytes().to_vec();
    let asked = path.clone();
    let there = with_tree(cx, &found, move |tree| tree.look(&asked)).await?;
    let shown = tree::shown(&path);
    let Some(info) = there else {
        let snapshot = found.snapshot.name();
        let text = format!("snapshot {snapshot} of {name} does not contain '{shown}'");
        return Err(ApiError::not_found(text)
            .hint(format!("list its files: flocker snapshot browse {name} {snapshot}")));
    };
    let member = Name::new(shown.as_str()).ok().filter(|_| into.is_none());
    if let Some(member) =
        member.filter(|own| groups::members(&cx.map_view(), volume).contains_key(own))
    {
        let work = Box::pin(members::roll_back(cx, &found, vec![member], dry_run, progress));
        return with_containers(cx, volume, work).await;
    }
    let snapshot = found.snapshot.info.guid;
    let holders = found.snapshot.nodes.clone();
    if dry_run {
        let mut containers = Vec::new();
        if into.is_none() && !lacks(cx, master(cx, volume)?, Capability::Keeping) {
            let order = SnapshotCommand::PlanRestore { volume, snapshot, holders, path };
            let planning = operations::run_on(cx, master(cx, volume)?, order, progress);
            containers = planning.await?.containers;
        }
        let what = if info.is_folder() { "the directory" } else { "the file" };
        let text = match into {
            Some(into) => format!(
                "{what} {shown} of snapshot {} would be written to {}",
                found.describe(),
                into.display()
            ),
            None => format!(
                "{what} {shown} of snapshot {} would be restored; the current version would be \
                 kept next to it",
                found.describe()
            ),
        };
        return Ok(found.annotate(VolumeChanged { dry_run, containers, ..changed(&name, text) }));
    }
    if path.is_empty() {
        let text = "to restore a whole volume, roll it back";
        let snapshot = found.snapshot.name();
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("flocker snapshot rollback {name} {snapshot}")));
    }
    let order = SnapshotCommand::Restore { volume, snapshot, holders, path };
    let done = operations::run_on(cx, master(cx, volume)?, order, progress).await?;
    Ok(report(&found, VolumeChanged { snapshot: Some(found.snapshot.name()), ..done }))
}

pub async fn rollback(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    snapshot: &str,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let found = find(cx, volume, snapshot).await?;
    let masters = MasterWatch::new(cx, vec![found.volume.spec.id]);
    let snapshot = id(&found.snapshot.info.guid);
    let advice =
        format!("to continue: flocker snapshot rollback /{} {snapshot}", found.volume.name);
    let work = Box::pin(rollback_whole(cx, volume, &found, dry_run, progress));
    match with_containers(cx, found.volume.id, work).await {
        Err(error) => Err(masters.advise(cx, error, &advice).await),
        done => done,
    }
}

async fn rollback_whole(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    found: &Found,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let id = found.volume.spec.id;
    let master = master(cx, id)?;
    let name = found.snapshot.name();
    if let Some(master) = &found.unheard {
        return Err(selector::not_listed(master, volume));
    }
    if !found.snapshot.nodes.contains(&master) {
        let text =
            format!("{}, the master of {volume}, has no snapshot {name}", cx.name_of(master));
        return Err(ApiError::new(ErrorCode::CannotPlace, text)
            .hint(format!("clone it instead: flocker volume clone {volume}@{name} NEWNAME")));
    }
    if dry_run {
        let text = format!("volume {volume} would be rolled back to {}", found.describe());
        let snapshot = Some(selector::id(&found.snapshot.info.guid));
        return Ok(found.annotate(VolumeChanged { dry_run, snapshot, ..changed(volume, text) }));
    }
    let order = SnapshotCommand::Rollback { volume: id, to: found.snapshot.info.guid };
    Ok(report(found, operations::run_on(cx, master, order, progress).await?))
}

/// Adds the snapshot that was chosen to the result of a command, which may have run without a plan.
pub fn report(found: &Found, done: VolumeChanged) -> VolumeChanged {
    let text = format!("{} (snapshot {})", done.text, found.describe());
    found.annotate(VolumeChanged { text, ..done })
}

pub async fn details(cx: &Arc<Context>, name: &Name) -> Result<VolumeDetails, ApiError> {
    let volume = find_volume(cx, name)?;
    let (spec, policy) = (&volume.spec, &volume.spec.policy);
    let (catalog, holders) = inventory::gather(cx, spec.id).await;
    let branches_on = |node: StoreId| {
        let here = catalog.branches.iter().filter(move |(holder, _)| *holder == node);
        here.map(|(_, branch)| branch.name.clone()).collect()
    };
    let snapshot_error = holders.iter().find_map(|(_, held)| held.snapshot_error.clone());
    let not_replicated: std::collections::BTreeSet<String> =
        holders.iter().flat_map(|(_, held)| held.not_replicated.clone()).collect();
    let copy = |(node, Inventory { usage, check, space, .. }): (StoreId, Inventory)| VolumeCopy {
        node: cx.name_of(node),
        bytes: usage.referenced_bytes,
        stored_bytes: usage.stored_bytes,
        space: space.map(flocker_agent::diagnosis::status::space_used),
        snapshots: usage.snapshots,
        branches: branches_on(node),
        check,
    };
    Ok(VolumeDetails {
        name: spec.name.clone(),
        id: spec.id,
        service: cx.service_of(spec.id).map(|service| service.name),
        master: master(cx, spec.id).ok().map(|store| cx.name_of(store)),
        replicas: policy.local_replicas,
        remote_replicas: policy.remote_replicas,
        snapshot_every_ms: millis(policy.snapshot_interval),
        lag_limit_ms: millis(policy.lag_limit),
        failover: policy.failover,
        keep_all_ms: millis(policy.keep.all),
        keep_hourly_ms: millis(policy.keep.hourly),
        keep_daily_ms: millis(policy.keep.daily),
        size_limit: policy.size_limit,
        before_snapshot: policy.hooks.before.expose().clone(),
        after_snapshot: policy.hooks.after.expose().clone(),
        hook_timeout_ms: millis(policy.hooks.timeout),
        snapshot_anyway: policy.hooks.snapshot_anyway,
        snapshot_error,
        not_replicated: not_replicated.into_iter().collect(),
        copies: holders.into_iter().map(copy).collect(),
    })
}

fn snapshot_entry(cx: &Context, known: &Known, named: &[(String, Guid)]) -> SnapshotEntry {
    let mut nodes: Vec<Name> = known.nodes.iter().map(|node| cx.name_of(*node)).collect();
    nodes.sort();
    SnapshotEntry {
        name: known.name(),
        head: known.info.head,
        id: id(&known.info.guid),
        taken: known.info.taken_at,
        bytes: known.info.bytes,
        files: known.info.files,
        labels: named
            .iter()
            .filter(|(name, id)| *id == known.info.guid && !is_generated(name))
            .map(|(name, _)| name.clone())
            .collect(),
        nodes,
    }
}

pub async fn snapshots(
    cx: &Arc<Context>,
    volume: Name,
    most: u32,
) -> Result<SnapshotList, ApiError> {
    let spec = find_volume(cx, &volume)?;
    let (catalog, _) = inventory::gather(cx, spec.spec.id).await;
    // A superseded snapshot may be pruned at any moment, unless it has a name.
    let superseded = superseded(catalog.line.iter().map(|known| &known.info));
    let is_named = |known: &Known| catalog.names.iter().any(|(_, guid)| *guid == known.info.guid);
    let kept = catalog.line.iter().zip(superseded).filter(|(known, goes)| !goes || is_named(known));
    let kept: Vec<&Known> = kept.map(|(known, _)| known).collect();
    let all = kept.len();
    let most = usize::try_from(most).unwrap_or(usize::MAX).min(all);
    let newest = kept.into_iter().rev().take(most);
    let snapshots = newest.map(|known| snapshot_entry(cx, known, &catalog.names)).collect();
    Ok(SnapshotList { volume, snapshots, more: (all - most) as u64 })
}

pub async fn branches(cx: &Arc<Context>, volume: Option<Name>) -> Result<BranchList, ApiError> {
    let view = cx.map_view();
    let volumes: Vec<Arc<Listed<VolumeSpec>>> = match &volume {
        Some(volume) => vec![find_volume(cx, volume)?],
        None => view.volumes().filter(|v| v.spec.policy.trash.is_none()).cloned().collect(),
    };
    let mut list = BranchList::default();
    for volume in volumes {
        let (catalog, _) = inventory::gather(cx, volume.spec.id).await;
        list.branches.extend(entries(cx, &volume.spec.name, &catalog));
    }
    list.branches.sort_by(|a, b| (&a.volume, &a.name).cmp(&(&b.volume, &b.name)));
    Ok(list)
}

/// The branches, each once however many nodes keep it.
fn entries(cx: &Context, volume: &Name, catalog: &Catalog) -> Vec<BranchEntry> {
    let mut all: Vec<BranchEntry> = Vec::new();
    for (node, branch) in &catalog.branches {
        let known = Known { info: branch.tip.clone(), nodes: vec![*node], branch: None };
        let tip = snapshot_entry(cx, &known, &[]);
        match all.iter_mut().find(|it| it.name == branch.name && it.tip.id == tip.id) {
            Some(same) => same.tip.nodes.extend(tip.nodes),
            None => all.push(BranchEntry {
                volume: volume.clone(),
                name: branch.name.clone(),
                why: why(&branch.name).to_owned(),
                kept: branch.kept_at,
                tip,
                snapshots: branch.snapshots,
            }),
        }
    }
    all
}

/// Why a branch of this name was kept. Whoever sets one aside names it so.
pub(crate) fn why(branch: &str) -> &'static str {
    if branch.starts_with("before-import-") {
        "the state before an import"
    } else if branch.starts_with(flocker_replicate::PREVIOUS_STORAGE) {
        "the data on its previous storage"
    } else if branch.starts_with("before-") {
        "the state before a rollback or a removal"
    } else if branch.starts_with("by-hand-") {
        "manual writes to a replica"
    } else {
        "writes that were not replicated when another node took over"
    }
}
