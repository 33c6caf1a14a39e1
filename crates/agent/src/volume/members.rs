//! Prepares the members of a group's volume before a service mounts them: the layout, and what is populated
//! from deployed files. [`flocker_engine::layout`] does the work on the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_base::{Name, ServiceId, VolumeId};
use flocker_engine::layout::{self, Seed, Seeded};
use flocker_gossip::model::{BundleId, InitialContent, ServiceSpec, VolumePart, VolumeSpec};
use flocker_records::annotations::FILES_KEPT;
use flocker_records::ensembles;
use flocker_tasks::spawn_blocking;

use super::{log_directory, services};
use crate::context::Context;
use crate::context::error::StepError;
use crate::service::{bundles, gate};
use crate::state::events::About;
use crate::state::gate::{Obstacle, Permit};

/// The most conflicting files that a message names.
const MAX_NAMED: usize = 5;

fn parts(service: &ServiceSpec) -> impl Iterator<Item = &VolumePart> {
    service.options().mounts.iter().filter_map(|mount| mount.part())
}

fn mounts_root(service: &ServiceSpec) -> bool {
    service.volume.as_ref().is_some_and(|it| !it.path.is_empty())
        || parts(service).any(|it| it.member.is_none())
}

/// If a member of an ensemble is in the way, it restarts in its turn and then makes the change itself.
pub(super) fn permit_or_restart(
    cx: &Context,
    volume: VolumeId,
    disrupts: impl Fn(ServiceId) -> bool,
) -> Result<Permit, Obstacle> {
    gate::permit_for_start(cx, volume, disrupts).inspect_err(|obstacle| {
        if !obstacle.is_work()
            && let Some(member) = ensembles::member_with(&cx.map_view(), volume)
        {
            cx.services.readiness.restart(member.id);
        }
    })
}

/// Makes the volume at `root` fit for this service to start.
pub(super) async fn prepare(
    cx: &Context,
    volume: &VolumeSpec,
    service: &ServiceSpec,
    root: &Path,
) -> Result<(), StepError> {
    let unfit = |why: String| StepError::Unfit(format!("volume {}: {why}", volume.name));
    let path = root.to_owned();
    let (is_group, is_complete) =
        spawn_blocking(move || (layout::is_group(&path), layout::is_complete(&path))).await?;
    if mounts_root(service) && is_group {
        return Err(unfit("it holds a group of volumes, and cannot be mounted as one".to_owned()));
    }
    if !is_complete && parts(service).any(|it| it.member.is_some()) {
        if let Some(other) = cx.services_of(volume.id).into_iter().find(mounts_root) {
            return Err(unfit(format!(
                "it cannot become a group while {} mounts all of it",
                other.name
            )));
        }
        let permit = permit_or_restart(cx, volume.id, |_| true)?;
        services::stop_all(cx, volume.id, &permit).await?;
        log_directory::join(cx, volume.id).await?;
        let (gate, id, path) = (Arc::clone(&cx.volumes.layout_gate), volume.id, root.to_owned());
        let member = service.options().root_member.clone();
        let made =
            spawn_blocking(move || gate.with(id, || layout::make_group(&path, member.as_ref())));
        made.await?.map_err(|error| unfit(error.to_string()))?;
    }
    if let Some(member) = service
        .options()
        .root_member
        .as_ref()
        .filter(|it| is_complete && !root.join(it.as_str()).exists())
    {
        return Err(unfit(format!("it holds another group of volumes, without {member}")));
    }
    let seeds = parts(service).filter_map(|part| match (&part.member, &part.initial) {
        (Some(member), InitialContent::Bundle(id)) => {
            Some(Seeded { root: root.to_owned(), member: member.clone(), bundle: id.clone() })
        }
        _ => None,
    });
    for seeded in seeds.collect::<Vec<_>>() {
        populate(cx, volume, seeded).await?;
    }
    Ok(())
}

/// Populates a new member, and brings edits to an existing one.
async fn populate(cx: &Context, volume: &VolumeSpec, seeded: Seeded) -> Result<(), StepError> {
    let member: Name = seeded.member.clone();
    let failed = |error| {
        StepError::Unfit(format!("cannot populate {member} in volume {}: {error}", volume.name))
    };
    let mut users = cx.services_of(volume.id);
    users.retain(|service| parts(service).any(|it| it.member.as_ref() == Some(&member)));
    let (asked, wanted) = (seeded.clone(), InitialContent::Bundle(seeded.bundle.clone()));
    // A deployment changes its services one by one. The last of them brings the new files.
    let all_agree = users
        .iter()
        .flat_map(parts)
        .all(|it| it.member.as_ref() != Some(&member) || it.initial == wanted);
    let state = spawn_blocking(move || asked.state()).await?.map_err(failed)?;
    match state {
        Seed::Missing => bundles::have(cx, &seeded.bundle).await?,
        Seed::Outdated | Seed::Modified
            if all_agree && bundles::have(cx, &seeded.bundle).await.is_ok() =>
        {
            let is_user = |id| users.iter().any(|user| user.id == id);
            let permit = permit_or_restart(cx, volume.id, is_user)?;
            for user in users.iter().rev() {
                services::stop(cx, user.id, &permit).await?;
            }
        }
        Seed::Current | Seed::Outdated | Seed::Modified => return Ok(()),
    }
    let archive = cx.bundles.archive(&seeded.bundle);
    if state == Seed::Missing {
        return spawn_blocking(move || seeded.populate(&archive)).await?.map_err(failed);
    }
    let (bundle, store) = (seeded.bundle.clone(), Arc::clone(&cx.bundles));
    let merged = spawn_blocking(move || {
        let previous = seeded.previous().filter(|id| store.has(id)).map(|id| store.archive(&id));
        seeded.merge(&archive, previous.as_deref())
    });
    let conflicts = merged.await?.map_err(failed)?;
    report_conflicts(cx, volume, member, bundle, &conflicts);
    Ok(())
}

/// Records the files that both a user and a service have changed, for the command that waits.
fn report_conflicts(
    cx: &Context,
    volume: &VolumeSpec,
    member: Name,
    bundle: BundleId,
    conflicts: &[PathBuf],
) {
    let shown = |path: &PathBuf| match path.to_string_lossy() {
        name if name.is_empty() => "the file".to_owned(),
        name => format!("{name:.200}"),
    };
    let mut paths = Vec::from_iter(conflicts.iter().take(MAX_NAMED).map(shown));
    if conflicts.len() > MAX_NAMED {
        paths.push(format!("and {} more", conflicts.len() - MAX_NAMED));
    }
    let key = (volume.id, member);
    let change = if paths.is_empty() {
        FILES_KEPT.contains(&cx.map_view(), &key).then(|| FILES_KEPT.remove(&key))
    } else {
        let text = format!(
            "the changed local files were not applied to {} in volume {}: its services have also changed {}",
            key.1,
            volume.name,
            paths.join(", ")
        );
        tracing::warn!("{text}");
        cx.events.add(
            cx.clock.wall(),
            "volume.files-kept",
            About::Volume(volume.name.as_str()),
            text,
        );
        Some(FILES_KEPT.set(&key, &(bundle, paths)))
    };
    if let Some(Err(error)) = change.map(|change| cx.map.edit_annotated(&[], &[change])) {
        tracing::warn!(%error, "cannot record which deployed files were not applied");
    }
}
