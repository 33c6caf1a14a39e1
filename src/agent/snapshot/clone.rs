//! Makes new volumes of a snapshot, on the node that holds it.

use std::sync::Arc;

use flocker_base::{Name, VolumeId};
use flocker_gossip::map::Edit;
use flocker_gossip::model::{Birth, VolumePolicy, VolumeSpec};
use flocker_replicate::{BackendError, Destroy, Guid};

use super::changed;
use super::operations::{blocking, spec};
use crate::agent::context::Parts;
use crate::agent::context::error::of_map;
use crate::api::{ApiError, VolumeChanged};

pub(crate) async fn clone(
    parts: &Arc<Parts>,
    volume: VolumeId,
    snapshot: Guid,
    names: Vec<Name>,
    policy: &VolumePolicy,
) -> Result<VolumeChanged, ApiError> {
    let from = spec(parts, volume)?;
    for name in &names {
        let id = VolumeId::new(parts.clock.wall(), parts.random10());
        let (now, guid) = (parts.clock.wall(), parts.guid());
        // Cut short before the map has it, nobody would know of it.
        note(parts, id, Some(snapshot)).await?;
        blocking(parts, move |backend| backend.clone_volume(volume, snapshot, id, now, guid))
            .await?;
        parts.replicator.refresh(id).await.map_err(|e| ApiError::internal(e.to_string()))?;
        // Born on this node alone, so that nobody who has not got the content yet can lead it. The
        // copies and votes that its policy asks for are added by its master at once.
        let me = parts.me;
        let birth = Birth { master: me, replicas: vec![me], voters: [me].into() };
        let spec = VolumeSpec { id, name: name.clone(), policy: policy.clone(), birth };
        let born = parts.map.edit([Edit::PutVolume(spec)]);
        if born.is_err() {
            blocking(parts, move |backend| backend.destroy(id, &Destroy::Everything)).await?;
            drop(parts.replicator.refresh(id).await);
        }
        note(parts, id, None).await?;
        born.map_err(|error| of_map(&error))?;
    }
    parts.wake.for_all();
    let listed: Vec<&str> = names.iter().map(Name::as_str).collect();
    let text = format!("{} cloned from {} on {}", listed.join(", "), from.name, parts.name);
    let mut done = changed(&from.name, text);
    done.volume = listed.join(" ");
    Ok(done)
}

/// Notes of a volume that it is being made, or that it is no more.
async fn note(parts: &Arc<Parts>, id: VolumeId, of: Option<Guid>) -> Result<(), ApiError> {
    let noting = Arc::clone(parts);
    let noted = tokio::task::spawn_blocking(move || noting.checks.clones.note(id, of)).await;
    let noted = noted.map_err(|error| ApiError::internal(error.to_string()))?;
    noted.map(drop).map_err(|error| ApiError::internal(format!("a clone is not noted: {error:#}")))
}

/// Gives the room of clones back that an earlier agent did not get to name: nobody ever used them.
pub(crate) async fn clear_unborn(parts: &Arc<Parts>) {
    for id in parts.checks.clones.found.iter().copied() {
        let view = parts.map_view();
        let is_known = view.volume(&id).is_some()
            || view.is_volume_deleted(&id)
            || view.placement(&id).is_some()
            || parts.promoted.epoch(id).is_some();
        let cleared = async {
            if !is_known {
                let destroyed = blocking(parts, move |backend| {
                    match backend.destroy(id, &Destroy::Everything) {
                        Err(BackendError::NoVolume(_)) => Ok(()),
                        other => other,
                    }
                });
                destroyed.await?;
                drop(parts.replicator.refresh(id).await);
                tracing::info!(volume = %id, "a clone that was being made is removed: it had no name yet");
            }
            note(parts, id, None).await
        };
        if let Err(error) = cleared.await {
            tracing::warn!(volume = %id, %error, "what is left of a clone stays");
        }
    }
}
