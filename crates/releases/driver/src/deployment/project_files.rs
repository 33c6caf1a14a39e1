//! Keeps the files of a writable bind mount that another checkout of the project lacks.
//!
//! A volume follows the changes of the local directory. A file that is missing there
//! was deleted only if it was deployed from that same checkout.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::service::bundles;
use flocker_api::{ApiError, ProjectRequest};
use flocker_engine::bundle_union::Comparison;
use flocker_gossip::model::BundleId;
use flocker_manifest::project::VolumeSource;
use flocker_plan::deploy::project::Mesh;
use flocker_plan::deploy::project::history::History;
use flocker_plan::deploy::project::mounts::relative;
use flocker_tasks::spawn_blocking;

/// The paths whose volumes keep files that the local directory lacks.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// As [`History::checkouts`].
    pub(super) checkouts: BTreeMap<String, Option<String>>,
    pub(super) warnings: Vec<String>,
}

/// Adds such files to the bundles of the request, unless it says to start from the local files.
pub(super) async fn keep_missing(
    cx: &Context,
    request: &mut ProjectRequest,
    directory: Option<&str>,
    mesh: &Mesh,
    history: Option<&History>,
) -> Result<Kept, ApiError> {
    let (mut kept, project) = (Kept::default(), &mut request.project);
    let record = mesh.projects.iter().find(|record| record.name == project.name);
    let Some(record) = record.filter(|_| request.adopt != Some(false)) else { return Ok(kept) };
    for (key, path) in &project.storage.local_paths {
        let Some(VolumeSource::Local(files)) = project.storage.volumes.get_mut(key) else {
            continue;
        };
        let exists = |key| {
            record.volumes.get(key).is_some_and(|name| mesh.existing.volumes.contains_key(name))
        };
        let mut recorded =
            record.volume_details.iter().filter(|(key, _)| exists(*key)).map(|(_, own)| own);
        let old =
            recorded.find(|own| own.path.as_ref() == Some(path)).and_then(|own| own.seed.clone());
        let Some(old) = old.filter(|old| files.bundle.as_ref() != Some(old)) else { continue };
        let checkout =
            history.and_then(|last| last.checkouts.get(path).unwrap_or(&last.directory).clone());
        let is_same_checkout = directory.is_some() && checkout.as_deref() == directory;
        let shown = relative(path);
        let (bundle, lacks) = match files.bundle.clone() {
            // The volume stays as it is.
            None => (None, None),
            // A plan uploads nothing, so there is nothing to compare.
            Some(new) if !cx.bundles.has(&new) => continue,
            Some(_) if bundles::have(cx, &old).await.is_err() && !is_same_checkout => (
                None,
                Some(format!(
                    "{shown} cannot be compared with the files that were deployed before"
                )),
            ),
            Some(new) => match union(cx, old, new, is_same_checkout).await? {
                Some((union, missing)) => (Some(union), Some(format!("{shown} lacks {missing}"))),
                None => continue,
            },
        };
        files.bundle = bundle;
        kept.warnings.extend(lacks.map(|lacks| {
            format!(
                "{lacks}: its volume keeps them. To deploy exactly the local files, add --no-adopt"
            )
        }));
        kept.checkouts.insert(path.clone(), checkout);
    }
    Ok(kept)
}

/// The new bundle with the old one's missing files, and a description of those, if it is to get them.
async fn union(
    cx: &Context,
    old: BundleId,
    new: BundleId,
    is_same_checkout: bool,
) -> Result<Option<(BundleId, String)>, ApiError> {
    let store = Arc::clone(&cx.bundles);
    let turn = store.turn(&new).await;
    let made = spawn_blocking(move || {
        let _turn = turn;
        if !store.has(&old) {
            return Ok(None);
        }
        let (older, newer) = (store.archive(&old), store.archive(&new));
        let comparison = Comparison::of(&older, &newer)?;
        // A directory with only placeholders is a fresh checkout, wherever it is.
        let is_deliberate = is_same_checkout && comparison.has_data();
        let Some(first) = comparison.deleted().first().filter(|_| !is_deliberate) else {
            return Ok(None);
        };
        let count = comparison.deleted().len();
        let missing =
            format!("{count} file(s) that were deployed before, such as {}", first.display());
        Ok(Some((store.create(&new, |to| comparison.write_union(&older, &newer, to))?, missing)))
    });
    made.await.map_err(io::Error::other).flatten().map_err(|error| {
        ApiError::internal(format!(
            "{} cannot keep the files that were deployed before: {error}",
            cx.name
        ))
        .hint("nothing was deployed; to deploy exactly the local files, add --no-adopt")
    })
}
