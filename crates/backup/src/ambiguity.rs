//! Refuses a restore whose choice of backups may not be the data that the user means.
//!
//! A volume that is removed and deployed again has the same name and other data, often none. Its
//! *namesakes* are the other volumes that have had its name in its project.

use flocker_agent::catalog::selector::format_time;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{VolumeId, WallTime};
use flocker_protocol::backup::{Backup, Selection};

use crate::archive::Archive;
use crate::choice::Choice;
use crate::saved::{Definitions, Repository};

pub(crate) async fn require_clear(
    archive: &Archive,
    selection: &Selection,
    choice: &Choice,
) -> Result<(), ApiError> {
    if archive.named.is_some() {
        return Ok(());
    }
    let catalog = archive.catalog().await?;
    match archive.at {
        Some(at) => require_kept(archive, &catalog, choice, at).await,
        None => require_one_lineage(archive, &catalog, selection, choice).await,
    }
}

/// The latest backup of a name may be that of a volume which was deployed empty after a loss.
async fn require_one_lineage(
    archive: &Archive,
    catalog: &Definitions,
    selection: &Selection,
    choice: &Choice,
) -> Result<(), ApiError> {
    for (volume, chosen) in &choice.backups {
        let Some(repository) = catalog.repositories.get(volume) else { continue };
        if repository.restored.is_some_and(|restored| restored <= chosen.taken) {
            continue;
        }
        let mut older = namesakes(catalog, *volume);
        if selection.volume.is_some() && selection.project.is_none() {
            // The project may have come back under another name, such as that of a new checkout.
            let all = catalog.repositories.iter();
            older.extend(all.filter(|(_, it)| it.volume == repository.volume).map(|(id, _)| *id));
            older.sort();
        }
        older.retain(|other| other < volume);
        for earlier in older.into_iter().rev() {
            if let Some(last) = archive.history(catalog, earlier).await?.last() {
                return Err(two_volumes(repository, last, chosen));
            }
        }
    }
    Ok(())
}

fn two_volumes(repository: &Repository, earlier: &Backup, later: &Backup) -> ApiError {
    let describe = |backup: &Backup| {
        let time = format_time(backup.taken);
        let project = backup.project.as_ref().filter(|_| earlier.project != later.project);
        let project = project.map(|name| format!("-p {name} ")).unwrap_or_default();
        format!("{project}--at {} ({time}, {} file(s))", backup.name(), backup.files)
    };
    let text = format!(
        "volume {} was removed and created again, so its latest backup may lack the earlier data",
        repository.volume
    );
    ApiError::new(ErrorCode::Usage, text).hint(format!(
        "choose the removed volume with {}, or the new one with {}",
        describe(earlier),
        describe(later)
    ))
}

/// A volume that existed at that time must not come back empty, or as an earlier namesake, because its
/// backups do not reach so far back.
async fn require_kept(
    archive: &Archive,
    catalog: &Definitions,
    choice: &Choice,
    at: WallTime,
) -> Result<(), ApiError> {
    let saved = &choice.selected.saved;
    let needed = saved.volumes.iter().filter(|volume| saved.needs_backup(volume));
    let wanted =
        Vec::from_iter(needed.map(|volume| volume.id).chain(choice.backups.keys().copied()));
    for volume in wanted {
        let mut candidates = namesakes(catalog, volume);
        candidates.retain(|other| *other >= volume && created(*other) <= at);
        for existing in candidates {
            let history = archive.history(catalog, existing).await?;
            let oldest = history.iter().min_by_key(|backup| backup.taken);
            if let Some(oldest) = oldest.filter(|oldest| oldest.taken > at) {
                let name = &catalog.repositories[&existing].volume;
                return Err(archive.no_backup(&format!("volume {name}")).hint(format!(
                    "its oldest is from {}; list them all with 'flocker backup ls'",
                    archive.zone.show(oldest.taken)
                )));
            }
        }
    }
    Ok(())
}

/// Oldest first, and with the volume itself.
fn namesakes(catalog: &Definitions, volume: VolumeId) -> Vec<VolumeId> {
    let Some(own) = catalog.repositories.get(&volume) else { return Vec::new() };
    let all = catalog.repositories.iter();
    all.filter(|(_, other)| is_namesake(own, other)).map(|(id, _)| *id).collect()
}

fn is_namesake(one: &Repository, other: &Repository) -> bool {
    one.project == other.project && short_name(one) == short_name(other)
}

/// A volume gets its project's name as a prefix if another project has taken the plain name meanwhile.
fn short_name(repository: &Repository) -> &str {
    let name = repository.volume.as_str();
    let project = repository.project.as_ref();
    project
        .and_then(|project| name.strip_prefix(project.as_str())?.strip_prefix('-'))
        .unwrap_or(name)
}

/// An id begins with its creation time.
fn created(volume: VolumeId) -> WallTime {
    let millis = u128::from_be_bytes(*volume.as_bytes()) >> 80;
    WallTime::from_millis(u64::try_from(millis).unwrap_or(0))
}
