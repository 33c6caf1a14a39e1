//! Rolls back or removes some members of a volume group, and leaves the others as they are. The
//! group's previous state is kept as a branch.

use std::sync::Arc;

use flocker_agent::catalog::browse::{Found, open, with_tree};
use flocker_agent::catalog::selector;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::{Context, lookup};
use flocker_agent::rpc::{AddedRequest, ResetMembers};
use flocker_agent::state::events::About;
use flocker_agent::state::gate::Permit;
use flocker_agent::volume::set_back::{self, backup_name};
use flocker_api::{ApiError, ErrorCode, Progress, VolumeChanged};
use flocker_base::Name;
use flocker_engine::layout;
use flocker_gossip::model::VolumeSpec;
use flocker_records::groups;
use flocker_replicate::BackendError;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::changed;
use crate::context::SnapshotContext;
use crate::operations::{self, StepReporter, blocking, leads, spec};
use crate::restore::{of_step, skipped, while_stopped};
use crate::volumes::report;

fn listed(members: &[Name], group: &Name) -> String {
    let names: Vec<&str> = members.iter().map(Name::as_str).collect();
    format!("volume {} of group {group}", names.join(", "))
}

/// Returns members to their state in a snapshot.
pub(crate) async fn roll_back(
    cx: &Arc<SnapshotContext>,
    found: &Found,
    members: Vec<Name>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    capabilities::require(cx, Capability::MemberChanges)?;
    let (volume, known) = (&found.volume.spec, &found.snapshot);
    for member in members.clone() {
        let text = format!("snapshot {} of {} has no volume {member}", known.name(), volume.name);
        let there = with_tree(cx, found, move |tree| tree.look(member.as_str().as_bytes())).await?;
        there.ok_or_else(|| ApiError::not_found(text).hint("choose a later snapshot"))?;
    }
    if dry_run {
        let what = listed(&members, &volume.name);
        let text = format!("{what} would be rolled back to {}", found.describe());
        let snapshot = Some(selector::id(&known.info.guid));
        return Ok(found.annotate(VolumeChanged {
            dry_run,
            snapshot,
            ..changed(&volume.name, text)
        }));
    }
    let from = Some((known.info.guid, known.nodes.clone()));
    let done = run(cx, ResetMembers { volume: volume.id, members, from }, progress).await?;
    Ok(report(found, VolumeChanged { snapshot: Some(known.name()), ..done }))
}

/// Removes members that no service mounts. The caller takes them out of the project's record.
pub async fn remove(
    cx: &Arc<SnapshotContext>,
    volume: &VolumeSpec,
    members: Vec<Name>,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    capabilities::require(cx, Capability::MemberChanges)?;
    check_unmounted(cx, volume, &members)?;
    if dry_run {
        let text =
            format!("{} would be removed, and kept in a branch", listed(&members, &volume.name));
        return Ok(VolumeChanged { dry_run, ..changed(&volume.name, text) });
    }
    run(cx, ResetMembers { volume: volume.id, members, from: None }, progress).await
}

fn check_unmounted(cx: &Context, volume: &VolumeSpec, members: &[Name]) -> Result<(), ApiError> {
    for service in cx.services_of(volume.id) {
        let service = groups::restorable(&cx.map_view(), &service, &service).unwrap_or(service);
        if let Some((member, _)) =
            groups::mounted_by(&service).find(|(own, _)| members.contains(own))
        {
            let text = format!("volume {member} belongs to the service {}", service.name);
            return Err(ApiError::new(ErrorCode::Busy, text)
                .hint(format!("deploy {} without it first", service.name)));
        }
    }
    Ok(())
}

async fn run(
    cx: &Arc<SnapshotContext>,
    reset: ResetMembers,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let master = lookup::master(cx, reset.volume)?;
    let operation = if master == cx.me {
        start(cx, reset)
    } else {
        operations::start_on(cx, master, &AddedRequest::ResetMembers(reset)).await?
    };
    operations::follow(cx, master, operation, progress).await
}

/// Starts the operation on this node, the volume's master.
pub fn start(cx: &Arc<SnapshotContext>, reset: ResetMembers) -> u64 {
    let (all, cx) = (&cx.snapshot_operations, Arc::clone(cx));
    all.start(move |progress| async move {
        let (told, volume) = (StepReporter::new(&cx, progress), spec(&cx, reset.volume)?);
        let (what, kind) = match reset.from {
            Some(_) => ("roll back", "volume.rolled-back"),
            None => ("remove", "volume.member-removed"),
        };
        let what = format!("{what} {}", listed(&reset.members, &volume.name));
        let is_rewind = reset.from.is_some();
        let change = |permit| Box::pin(replace(&cx, &volume, reset, permit));
        let done = Box::pin(while_stopped(&cx, &volume, what, is_rewind, &told, change)).await?;
        cx.events.add(
            cx.clock.wall(),
            kind,
            About::Volume(volume.name.as_str()),
            done.text.clone(),
        );
        Ok(done)
    })
}

/// No service of the volume runs.
async fn replace(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    ResetMembers { members, from, .. }: ResetMembers,
    permit: Permit,
) -> Result<VolumeChanged, ApiError> {
    let (id, name) = (volume.id, &volume.name);
    leads(cx, volume)?;
    let kept = Box::pin(set_back::branch(cx, id, &permit)).await.map_err(of_step)?;
    let Some(kept) = kept else { return Ok(changed(name, format!("volume {name} is empty"))) };
    let done = if from.is_some() { "rolled back" } else { "removed" };
    let text = format!(
        "{} was {done}; its previous state is kept as branch {kept}",
        listed(&members, name)
    );
    let (all, runtime, aside) = (Arc::clone(cx), Handle::current(), backup_name(cx));
    let left_out = blocking(cx, move |backend| {
        let live = backend.live(id)?.ok_or(BackendError::NotWritable(id))?;
        let failed = |error| BackendError::io("change", &live, error);
        let root_member = groups::root_member(&all.map_view(), id);
        all.volumes
            .layout_gate
            .with(id, || layout::make_group(&live, root_member.as_ref()))
            .map_err(failed)?;
        let Some((snapshot, holders)) = from else {
            for member in &members {
                layout::remove_member(&live, member, Some(member) == root_member.as_ref())
                    .map_err(failed)?;
            }
            return Ok(0);
        };
        let tree = open(&all, &runtime, id, snapshot, &holders)?;
        let may = || all.holds(id).map(drop).ok_or(BackendError::NotWritable(id));
        set_back::restore_members(&*tree, &members, &live, &aside, &may)
    });
    let warnings = skipped(left_out.await.map_err(|error| {
        error.hint(format!("the previous state is kept as branch {kept}; repeat the command"))
    })?);
    leads(cx, volume)?;
    Ok(VolumeChanged { kept: Some(kept), warnings, ..changed(name, text) })
}
