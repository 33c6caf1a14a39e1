//! Chooses what a restore brings back. The data decides: a project gets the volumes of one restore point
//! if it can, and the definitions that ran when the oldest of them was backed up.

use std::collections::BTreeMap;

use flocker_agent::catalog::selector::format_time;
use flocker_api::ApiError;
use flocker_base::{Name, VolumeId, WallTime};
use flocker_gossip::model::PlacementRules;
use flocker_protocol::backup::{Backup, Origin, Restore, RestoredPoint, Selection};

use crate::archive::{Archive, Found};
use crate::diagnosis;
use crate::plan::selection::{self, Selected};
use crate::saved::Definitions;

/// The most states of a project that are tried, newest first, to find a whole one.
const MAX_ATTEMPTS: usize = 10;

/// By the saved ids of their volumes.
pub(crate) type Chosen = BTreeMap<VolumeId, Backup>;

#[derive(Default)]
pub(crate) struct Choice {
    pub(crate) selected: Selected,
    pub(crate) backups: Chosen,
    pub(crate) points: Vec<RestoredPoint>,
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

/// A project at one time.
struct State {
    definitions: Definitions,
    saved_at: WallTime,
    backups: Chosen,
    /// Whether it has every volume, and the definitions that ran then.
    is_whole: bool,
}

impl State {
    /// Definitions that are newer than the data may tell of a job whose work the data lacks.
    fn forget_later_jobs(&mut self) {
        if self.backups.values().any(|backup| backup.taken < self.saved_at) {
            let saved = &self.definitions;
            let awaited = saved.service_specs().filter(|service| saved.is_awaited(service));
            let awaited = Vec::from_iter(awaited.map(|job| job.id));
            self.definitions.exit_codes.retain(|task, _| !awaited.contains(task));
        }
    }
}

pub(crate) async fn choose(
    archive: &Archive,
    request: &Restore,
    is_cluster_empty: bool,
) -> Result<Choice, ApiError> {
    let catalog = archive.catalog().await?;
    if let Some(name) = &request.selection.volume {
        return choose_volume(archive, &catalog, request, name).await;
    }
    let mut choice = Choice::default();
    let only = request.selection.project.as_ref();
    let (mut all, saved_at) = archive.definitions(only).await?;
    let deployed = all
        .project_specs()
        .map(|project| project.name.clone())
        .filter(|name| only.is_none_or(|only| only == name) && all.services_digest(name).is_some());
    let deployed = Vec::from_iter(deployed);
    let mut later_volumes = Vec::new();
    for project in deployed {
        let selection = Selection { volume: None, project: Some(project.clone()) };
        let found = archive.find(&catalog, &selection).await?;
        // Backups from before an opt-out or a removal must not bring an old release back.
        if !names_backup_of(archive, &project)
            && all.volumes_of(&project).all(|volume| volume.backups.off)
        {
            if let Some((_, last)) = newest(&found) {
                choice.warnings.push(format!(
                    "project {project} no longer backs up a volume, and gets its latest definitions: for those of its last backup, add --at {}",
                    last.name()
                ));
            }
            continue;
        }
        let Some(mut state) =
            Box::pin(find_state(archive, &catalog, &project, found.clone())).await?
        else {
            continue;
        };
        state.forget_later_jobs();
        choice.add(&project, &state, &found);
        later_volumes.extend(choice.add_later_volumes(
            &project,
            &mut state.definitions,
            &all,
            &found,
        ));
        selection::add_later_routes(&mut state.definitions, &all);
        match only {
            Some(_) => all = state.definitions,
            None => selection::rewind(&mut all, &state.definitions, &project)?,
        }
    }
    if choice.notes.is_empty() {
        choice.notes.push(format!("the definitions are from {}", format_time(saved_at)));
    }
    choice.selected = match only {
        Some(project) => Selected::project(&all, project, is_cluster_empty),
        None => Selected::everything(all),
    };
    choice.selected.shared_volumes.extend(later_volumes);
    choice.add_remaining(archive, &catalog).await?;
    if let Some(name) = request.rename.as_ref().filter(|_| only.is_some()) {
        choice.selected = choice.selected.renamed(name)?;
    }
    for service in choice.selected.saved.services.iter_mut().filter(|_| request.ignores_placement) {
        service.rules = PlacementRules::default();
    }
    Ok(choice)
}

async fn choose_volume(
    archive: &Archive,
    catalog: &Definitions,
    request: &Restore,
    name: &Name,
) -> Result<Choice, ApiError> {
    let found = archive.find(catalog, &request.selection).await?;
    let (id, backup) =
        newest(&found).ok_or_else(|| archive.no_backup(&format!("volume {name}")))?;
    let selected = Selected::volume(catalog, id, request.rename.as_ref());
    Ok(Choice { selected, backups: [(id, backup)].into(), ..Choice::default() })
}

/// Whether `--at` names a backup of this project.
fn names_backup_of(archive: &Archive, project: &Name) -> bool {
    archive.named.as_ref().is_some_and(|(_, of)| of.as_ref() == Some(project))
}

/// The newest whole state, or else the newest. `found` has the backups of every volume that the project
/// has ever had, so one that was removed and deployed again finds its data.
async fn find_state(
    archive: &Archive,
    catalog: &Definitions,
    project: &Name,
    mut found: Found,
) -> Result<Option<State>, ApiError> {
    let is_named = names_backup_of(archive, project);
    let needed = |definitions: &Definitions| {
        let own = definitions.volumes_of(project).filter(|volume| definitions.needs_backup(volume));
        Vec::from_iter(own.map(|volume| volume.id))
    };
    let mut partial = None;
    for _ in 0..if is_named { 1 } else { MAX_ATTEMPTS } {
        let Some(mut anchor) = newest(&found) else { break };
        if let Some((latest, _)) = archive.definitions_of(anchor.0, &anchor.1).await? {
            // These have left the project since.
            let mut unlisted = needed(&latest);
            unlisted.retain(|volume| !found.contains_key(volume));
            found.extend(archive.of(catalog, &unlisted).await?);
            anchor =
                oldest_usable(archive, &found, needed(&latest), is_named).await?.unwrap_or(anchor);
        }
        let (volume, anchor) = anchor;
        if let Some((definitions, saved_at)) = archive.definitions_of(volume, &anchor).await? {
            let needed = needed(&definitions);
            let point =
                Some(anchor.name()).filter(|name| !is_named && has_all(&found, &needed, name));
            let backups =
                parts(&found, definitions.volumes_of(project).map(|volume| volume.id), point);
            let is_whole = definitions.ran_at(volume, &anchor)
                && needed.iter().all(|volume| backups.contains_key(volume));
            let state = State { definitions, saved_at, backups, is_whole };
            // Release 0.3 has no points to go back to, and restored the latest backup of each volume.
            if is_whole || anchor.origin == Origin::default() {
                return Ok(Some(state));
            }
            partial.get_or_insert(state);
        }
        for all in found.values_mut() {
            all.retain(|backup| backup.name() != anchor.name());
        }
    }
    Ok(partial)
}

/// The backup whose definitions suit the latest backups of these volumes: the oldest. Only a restore point may
/// be from before one of the volumes was added, unless a later backup was asked for.
async fn oldest_usable(
    archive: &Archive,
    found: &Found,
    mut volumes: Vec<VolumeId>,
    is_named: bool,
) -> Result<Option<(VolumeId, Backup)>, ApiError> {
    while let Some((volume, backup)) = oldest_of_latest(found, &volumes) {
        let definitions = archive.definitions_of(volume, &backup).await?;
        let saved = definitions.map(|(then, _)| then.volumes).unwrap_or_default();
        let lacks_volume = latest(found)
            .any(|(id, _)| volumes.contains(&id) && saved.iter().all(|own| own.id != id));
        if !lacks_volume || (backup.origin.point.is_some() && !is_named) {
            return Ok(Some((volume, backup)));
        }
        volumes.retain(|other| *other != volume);
    }
    Ok(None)
}

fn latest(found: &Found) -> impl Iterator<Item = (VolumeId, Backup)> {
    found.iter().filter_map(|(volume, all)| Some((*volume, all.last()?.clone())))
}

fn newest(found: &Found) -> Option<(VolumeId, Backup)> {
    latest(found).max_by_key(|(_, backup)| backup.taken)
}

/// No state that has all these volumes is newer than this backup.
fn oldest_of_latest(found: &Found, volumes: &[VolumeId]) -> Option<(VolumeId, Backup)> {
    latest(found)
        .filter(|(volume, _)| volumes.contains(volume))
        .min_by_key(|(_, backup)| backup.taken)
}

fn has_all(found: &Found, volumes: &[VolumeId], point: &str) -> bool {
    volumes
        .iter()
        .all(|volume| found.get(volume).into_iter().flatten().any(|backup| backup.name() == point))
}

/// Each volume's part of a point, or else its latest backup.
fn parts(found: &Found, volumes: impl Iterator<Item = VolumeId>, point: Option<&str>) -> Chosen {
    let part = |volume| {
        let all = found.get(&volume)?;
        let backup = all.iter().rfind(|backup| Some(backup.name()) == point).or(all.last())?;
        Some((volume, backup.clone()))
    };
    volumes.filter_map(part).collect()
}

/// Why these backups are not from one instant.
pub(crate) fn inconsistency(backups: &[&Backup]) -> Option<String> {
    let first = backups.iter().min_by_key(|backup| backup.taken).filter(|_| backups.len() > 1)?;
    if backups.iter().any(|backup| backup.name() != first.name()) {
        let last = backups.iter().map(|backup| backup.taken).max()?;
        return Some(format!(
            "its volumes were backed up one by one, from {} to {}",
            format_time(first.taken),
            format_time(last)
        ));
    }
    backups.iter().find_map(|backup| {
        Some(format!(
            "volume {}: {}",
            backup.volume.as_ref()?,
            backup.origin.inconsistency.as_ref()?
        ))
    })
}

impl Choice {
    /// Keeps a copy from taking its original's traffic, also while that is down.
    pub(crate) fn drop_addresses(&mut self) {
        let saved = &mut self.selected.saved;
        let mut addresses =
            Vec::from_iter(saved.routes.drain(..).map(|route| route.key.to_string()));
        for project in &mut saved.projects {
            for endpoints in project.spec.endpoints.values_mut() {
                addresses.extend(endpoints.ports.iter().map(ToString::to_string));
                endpoints.ports.clear();
            }
        }
        for address in addresses {
            self.warnings.push(format!(
                "{address} is not restored, because it is the original's: add a route with 'flocker route add'"
            ));
        }
    }

    fn add(&mut self, project: &Name, state: &State, found: &Found) {
        let backups = Vec::from_iter(state.backups.values());
        let Some(first) = backups.iter().min_by_key(|backup| backup.taken) else { return };
        self.notes.push(format!(
            "the definitions of project {project} are from {}",
            format_time(state.saved_at)
        ));
        if !state.definitions.is_what_ran {
            self.notes.push(format!(
                "the backup of project {project} does not say what ran, so this assumes the recorded release"
            ));
        }
        let why = inconsistency(&backups);
        self.points.push(RestoredPoint {
            project: project.clone(),
            name: first
                .origin
                .point
                .clone()
                .filter(|name| backups.iter().all(|backup| backup.name() == name)),
            release: first.origin.release,
            consistent: why.is_none() && state.is_whole,
        });
        self.warnings.extend(
            why.map(|why| {
                format!("the backup of project {project} is not from one instant: {why}")
            }),
        );
        let is_newer = |newest: &Backup| backups.iter().all(|backup| backup.taken < newest.taken);
        if let Some((_, newer)) = newest(found).filter(|(_, newest)| is_newer(newest)) {
            self.warnings.push(format!(
                "a part of project {project} has a newer backup, from {}: to use it, add --at {}",
                format_time(newer.taken),
                newer.name()
            ));
        }
        self.backups.extend(state.backups.clone());
    }

    /// A project keeps the volumes that it has gained since a point, so they come back if they are lost.
    fn add_later_volumes(
        &mut self,
        project: &Name,
        earlier: &mut Definitions,
        later: &Definitions,
        found: &Found,
    ) -> Vec<VolumeId> {
        let mut added = Vec::new();
        for volume in later.volumes_of(project) {
            if found.get(&volume.id).is_some_and(|all| !all.is_empty())
                && earlier.volumes.iter().all(|old| old.id != volume.id && old.name != volume.name)
            {
                selection::add_later_volume(earlier, later, project, volume);
                added.push(volume.id);
                self.warnings.push(format!(
                    "volume {} is newer than the restored release, which does not use it: it keeps its data, or else gets its latest backup",
                    volume.name
                ));
            }
        }
        added
    }

    /// Gives the volumes outside any restore point their latest backups.
    async fn add_remaining(
        &mut self,
        archive: &Archive,
        catalog: &Definitions,
    ) -> Result<(), ApiError> {
        let saved = &self.selected.saved;
        let mut remaining = Vec::from_iter(saved.volumes.iter().map(|volume| volume.id));
        remaining.retain(|volume| !self.backups.contains_key(volume));
        self.backups.extend(latest(&archive.of(catalog, &remaining).await?));
        let absent =
            saved.service_specs().flat_map(diagnosis::host_paths).chain(saved.gaps.clone());
        self.warnings.extend(absent.map(|what| format!("not in the backup: {what}")));
        for volume in &saved.volumes {
            let Some(backup) = self.backups.get_mut(&volume.id) else { continue };
            backup.is_outside_pool |= saved.is_outside_pool(volume.id);
            if !saved.ran_at(volume.id, backup)
                && !self.selected.shared_volumes.contains(&volume.id)
            {
                self.warnings.push(format!("volume {} was backed up under other images or mounts, at {}: choose another backup with --at, or add --no-start", volume.name, format_time(backup.taken)));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// `p2` is a part of the restore point at time 2, and `s3` a single volume's backup at time 3.
    pub(crate) fn backups(names: &str) -> Vec<Backup> {
        let backup = |name: &str| {
            let taken = WallTime::from_millis(name[1..].parse().unwrap());
            let mut backup = Backup { id: name.to_owned(), taken, ..Backup::default() };
            backup.origin.point = name.starts_with('p').then(|| name.to_owned());
            backup
        };
        names.split(' ').map(backup).collect()
    }

    #[test]
    fn a_whole_point_is_chosen_unless_every_volume_has_something_newer() {
        let ids = [1, 2].map(|id| VolumeId::new(WallTime::default(), [id; 10]));
        for (stored, expected) in [
            (["p1 p2", "p1 p2"], ["p2", "p2"]),
            (["p1 p2 s3", "p1"], ["p1", "p1"]),
            (["p9 p2", "p9 p2"], ["p2", "p2"]),
            (["p1 s2", "p1 s3"], ["s2", "s3"]),
        ] {
            let found: Found = ids.into_iter().zip(stored.map(backups)).collect();
            let (_, anchor) = oldest_of_latest(&found, &ids).unwrap();
            let point = Some(anchor.name()).filter(|name| has_all(&found, &ids, name));
            let chosen = parts(&found, ids.into_iter(), point);
            assert_eq!(ids.map(|id| chosen[&id].name()), expected);
            assert_eq!(
                inconsistency(&Vec::from_iter(chosen.values())).is_none(),
                expected[0] == expected[1]
            );
        }
    }
}
