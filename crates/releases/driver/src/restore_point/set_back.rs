//! Plans what becomes of each volume when data goes back to snapshots, and carries that plan out.

use std::collections::BTreeSet;
use std::sync::Arc;

use flocker_agent::catalog::browse::{self, Found};
use flocker_agent::catalog::{inventory, selector};
use flocker_agent::context::{Context, lookup};
use flocker_agent::service::gate;
use flocker_api::{ApiError, ErrorCode, VolumeChanged};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ProjectSpec, ServiceSpec, VolumeSpec};
use flocker_records::groups;
use flocker_releases_core::fates::{Fate, Saved, VolumeFate, fate};
use flocker_releases_core::restore_points::{self, PointVolume, RestorePoint};
use flocker_replicate::Guid;
use flocker_snapshots::context::SnapshotContext;
use flocker_snapshots::volumes::rollback_members;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::replication;

/// A plan exists only if all of it could be carried out when it was made.
#[derive(Default)]
pub struct DataPlan {
    targets: Vec<Target>,
    pub fates: Vec<VolumeFate>,
    pub warnings: Vec<String>,
}

/// A volume to set back.
struct Target {
    id: VolumeId,
    name: Name,
    /// Of a group, the members that go back.
    members: Vec<Name>,
    snapshot: String,
}

impl DataPlan {
    /// The plan for a project's point. `services` are those that will run on the data.
    pub async fn of_point(
        cx: &Arc<SnapshotContext>,
        project: &Name,
        point: &RestorePoint,
        services: &[ServiceSpec],
    ) -> Result<Self, ApiError> {
        let view = cx.map_view();
        let mut plan = Self::default();
        plan.warnings.extend(
            point
                .reason()
                .map(|why| format!("restore point {} is not from one instant: {why}", point.name)),
        );
        let each = point.volumes.iter().map(|it| Self::of_saved(cx, project, point, it, services));
        for part in join_all(each).await {
            let part = part?;
            plan.targets.extend(part.targets);
            plan.fates.extend(part.fates);
            plan.warnings.extend(part.warnings);
        }
        for id in restore_points::volumes_of(&view, project) {
            if let Some(volume) = present(&view, id).filter(|_| point.volume(id).is_none()) {
                plan.note(&volume.name, fate(Saved::Nothing, true, is_mounted(services, id)));
                plan.warnings.push(format!(
                    "volume {} is not in restore point {}, and keeps its data",
                    volume.name, point.name
                ));
            }
        }
        Ok(plan)
    }

    /// The plan for a plain volume, or for some members of a group.
    pub async fn of_snapshot(
        cx: &Arc<SnapshotContext>,
        volume: &Name,
        snapshot: Guid,
        members: &[Name],
    ) -> Result<Self, ApiError> {
        let found = browse::find(cx, volume, &selector::id(&snapshot)).await?;
        Self::of_found(cx, &found, |member| members.contains(member), &[]).await
    }

    async fn of_saved(
        cx: &Arc<SnapshotContext>,
        project: &Name,
        point: &RestorePoint,
        saved: &PointVolume,
        services: &[ServiceSpec],
    ) -> Result<Self, ApiError> {
        let view = cx.map_view();
        let volume = present(&view, saved.id);
        let error = match volume {
            Some(volume) if belongs_to_others(&view, project, volume) => return Ok(Self::default()),
            Some(volume) => match Self::of_own(cx, project, (point, saved), volume, services).await
            {
                Ok(plan) => return Ok(plan),
                // This says nothing about the data.
                Err(error) if error.code == ErrorCode::Busy => return Err(error),
                Err(error) => error,
            },
            None => removed(point, &saved.name),
        };
        let is_mounted = is_mounted(services, saved.id);
        let fate = fate(Saved::Lost, volume.is_some(), is_mounted);
        if fate == Some(Fate::Missing) && is_mounted {
            return Err(error);
        }
        let mut plan = Self::default();
        plan.note(&saved.name, fate);
        plan.warnings.push(format!(
            "volume {} is not set back, and no returning service mounts it: {}",
            saved.name, error.message
        ));
        Ok(plan)
    }

    async fn of_own(
        cx: &Arc<SnapshotContext>,
        project: &Name,
        (point, saved): (&RestorePoint, &PointVolume),
        volume: &VolumeSpec,
        services: &[ServiceSpec],
    ) -> Result<Self, ApiError> {
        let view = cx.map_view();
        let master = lookup::master(cx, volume.id)?;
        let mut candidates = Vec::new();
        for snapshot in saved.snapshots() {
            match browse::find(cx, &volume.name, &selector::id(&snapshot)).await {
                Ok(found) => candidates.push(found),
                Err(error) if error.code == ErrorCode::NotFound => {}
                Err(error) => {
                    let listed = Box::pin(inventory::snapshots(cx, master, volume.id)).await;
                    let on_master = Vec::from_iter(listed.iter().flatten().map(|info| info.guid));
                    if !is_dispensable(snapshot, saved.snapshots(), &on_master) {
                        return Err(error);
                    }
                }
            }
        }
        let found = candidates.into_iter().min_by_key(|it| !it.snapshot.nodes.contains(&master));
        let found = found.ok_or_else(|| lost(point, &volume.name))?;
        let others = view.projects().filter(|listed| listed.spec.name != *project);
        let foreign = Vec::from_iter(
            others.flat_map(|listed| restore_points::keys_in(&view, &listed.spec, &volume.name)),
        );
        let is_own = |member: &Name| !foreign.contains(&(member, false));
        let mut plan = Self::of_found(cx, &found, is_own, services).await?;
        if saved.after_exit.is_some_and(|id| id != found.snapshot.info.guid) {
            let name = &volume.name;
            plan.warnings.push(format!("volume {name} lacks what its services saved on exit"));
        } else if saved.after_exit.is_some() && is_shared(services, volume.id) {
            plan.warnings.push(format!(
                "volume {} is not from one instant with the others: it has what a service saved on exit, \
                 and what its other services wrote meanwhile",
                volume.name
            ));
        }
        if !plan.targets.is_empty() {
            gate::ask_ahead(cx, volume.id, false).await?;
        }
        Ok(plan)
    }

    /// A member that the snapshot lacks keeps its data, and so does one that is not `is_chosen`.
    async fn of_found(
        cx: &Arc<SnapshotContext>,
        found: &Found,
        is_chosen: impl Fn(&Name) -> bool,
        services: &[ServiceSpec],
    ) -> Result<Self, ApiError> {
        let VolumeSpec { id, name, .. } = found.volume.spec.clone();
        let users = services.iter().filter(|service| service.volume_id() == Some(id));
        let mounted =
            BTreeSet::from_iter(users.flat_map(groups::mounted_by).map(|it| it.0.clone()));
        let recorded =
            BTreeSet::from_iter(groups::members(&cx.map_view(), id).into_keys().cloned());
        let all = &mounted | &recorded;
        let saved = members_in(cx, found, all.clone()).await?;
        let later = &all - &saved;
        let existing = if later.is_empty() {
            later
        } else {
            members_in(cx, &browse::find(cx, &name, "newest").await?, later).await?
        };
        let mut plan = Self::default();
        let mut members = Vec::new();
        let mut is_whole = true;
        for member in &all {
            let goes_back = saved.contains(member) && is_chosen(member);
            let source = if goes_back { Saved::Available } else { Saved::Nothing };
            plan.note(member, fate(source, recorded.contains(member), mounted.contains(member)));
            members.extend(goes_back.then(|| member.clone()));
            // A member without a directory has nothing to lose.
            is_whole &= is_chosen(member) && !existing.contains(member);
        }
        if all.is_empty() {
            plan.note(&name, Some(Fate::SetBack));
        } else if is_whole {
            members = all.into_iter().collect();
        } else if members.is_empty() {
            return Ok(plan);
        }
        let target =
            Target { id, name, members, snapshot: selector::id(&found.snapshot.info.guid) };
        target.check(cx, found).await?;
        plan.targets.push(target);
        Ok(plan)
    }

    /// The volumes that go back, wholly or in part.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.targets.iter().map(|target| target.id)
    }

    fn note(&mut self, volume: &Name, fate: Option<Fate>) {
        self.fates.extend(fate.map(|fate| VolumeFate { volume: volume.clone(), fate }));
    }

    /// Sets the volumes of stopped services back, and waits until a replica has each. Returns a sentence for each
    /// volume, whose previous state is kept as a branch. It can be repeated after a failure.
    pub async fn carry_out(&mut self, cx: &Arc<SnapshotContext>) -> Result<Vec<String>, ApiError> {
        let (mut done, mut masters) = (Vec::new(), Vec::new());
        for target in &self.targets {
            masters.push((target.id, lookup::master(cx, target.id)?));
            let changed = target.roll_back(cx, false).await?;
            done.push(changed.text);
            self.warnings.extend(changed.warnings);
        }
        let confirm = |(volume, master)| {
            Box::pin(replication::confirm(cx, volume, master, replication::CONFIRM_TIMEOUT))
        };
        for confirmed in join_all(masters.into_iter().map(confirm)).await {
            self.warnings.extend(confirmed?);
        }
        Ok(done)
    }
}

impl Target {
    async fn roll_back(
        &self,
        cx: &Arc<SnapshotContext>,
        dry_run: bool,
    ) -> Result<VolumeChanged, ApiError> {
        let (progress, _) = mpsc::channel(1);
        let members = self.members.clone();
        Box::pin(rollback_members(cx, &self.name, members, &self.snapshot, dry_run, &progress))
            .await
    }

    async fn check(&self, cx: &Arc<SnapshotContext>, found: &Found) -> Result<(), ApiError> {
        let (master, holders) = (lookup::master(cx, self.id)?, &found.snapshot.nodes);
        self.roll_back(cx, true).await.map(drop).map_err(|error| {
            let is_elsewhere = found.unheard.is_none() && !holders.contains(&master);
            match cx.service_of(self.id).zip(holders.first()) {
                Some((service, holder)) if is_elsewhere => error.hint(format!(
                    "first move {} to {}, which has it",
                    service.name,
                    cx.name_of(*holder)
                )),
                _ => error,
            }
        })
    }
}

/// Those of a group's members that a snapshot has.
pub(crate) async fn members_in(
    cx: &Arc<Context>,
    found: &Found,
    members: BTreeSet<Name>,
) -> Result<BTreeSet<Name>, ApiError> {
    if members.is_empty() {
        return Ok(members);
    }
    browse::with_tree(cx, found, move |tree| {
        let mut there = BTreeSet::new();
        for member in members {
            if tree.look(member.as_str().as_bytes())?.is_some() {
                there.insert(member);
            }
        }
        Ok(there)
    })
    .await
}

/// Whether the master lacks this candidate and has another, which is then chosen whatever the replicas have.
fn is_dispensable(
    snapshot: Guid,
    mut candidates: impl Iterator<Item = Guid>,
    on_master: &[Guid],
) -> bool {
    !on_master.contains(&snapshot) && candidates.any(|other| on_master.contains(&other))
}

fn is_mounted(services: &[ServiceSpec], volume: VolumeId) -> bool {
    services.iter().any(|service| service.volume_id() == Some(volume))
}

/// Whether another service may have written to the volume while one was stopping.
fn is_shared(services: &[ServiceSpec], volume: VolumeId) -> bool {
    services.iter().filter(|service| service.volume_id() == Some(volume)).count() > 1
}

/// The volume, unless it was removed.
pub(crate) fn present(view: &MapView, volume: VolumeId) -> Option<&VolumeSpec> {
    view.volume(&volume).map(|listed| &listed.spec).filter(|spec| spec.policy.trash.is_none())
}

/// Whether the project only uses the volume, or it has become another's.
fn belongs_to_others(view: &MapView, project: &Name, volume: &VolumeSpec) -> bool {
    let is_user =
        |record: &ProjectSpec| !restore_points::keys_in(view, record, &volume.name).is_empty();
    !restore_points::volumes_of(view, project).contains(&volume.id)
        && view.projects().any(|listed| is_user(&listed.spec))
}

fn removed(point: &RestorePoint, volume: &Name) -> ApiError {
    ApiError::not_found(format!("volume {volume} of restore point {} was removed", point.name))
        .hint(format!("if it is still in the trash: flocker volume undelete {volume}"))
}

fn lost(point: &RestorePoint, volume: &Name) -> ApiError {
    let text = format!("no live node has volume {volume} as of restore point {}", point.name);
    ApiError::not_found(text).hint("choose another one: flocker history")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_replica_matters_unless_the_master_has_only_the_other_candidate() {
        let after_exit: Guid = [1; 16];
        let before_exit: Guid = [2; 16];
        for (on_master, expected) in [
            (vec![before_exit], true),
            (vec![before_exit, after_exit], false),
            (vec![[3; 16]], false),
            (vec![], false),
        ] {
            let candidates = [after_exit, before_exit].into_iter();
            assert_eq!(is_dispensable(after_exit, candidates, &on_master), expected);
        }
    }
}
