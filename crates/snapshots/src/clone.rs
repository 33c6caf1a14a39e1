//! Creates volumes from a snapshot, on a node that holds it.

use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_api::{ApiError, VolumeChanged};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::Edit;
use flocker_gossip::model::{Birth, VolumePolicy, VolumeSpec};
use flocker_replicate::{BackendError, Destroy, Guid};
use flocker_tasks::spawn_blocking;

use crate::changed;
use crate::operations::{blocking, spec};

pub(crate) async fn clone(
    cx: &Arc<Context>,
    volume: VolumeId,
    snapshot: Guid,
    names: Vec<Name>,
    policy: &VolumePolicy,
) -> Result<VolumeChanged, ApiError> {
    let from = spec(cx, volume)?;
    for name in &names {
        let id = VolumeId::new(cx.clock.wall(), cx.random10());
        let (now, guid) = (cx.clock.wall(), cx.guid());
        // Cut short before the map has it, nobody would know of it.
        note(cx, id, Some(snapshot)).await?;
        blocking(cx, move |backend| backend.clone_volume(volume, snapshot, id, now, guid)).await?;
        cx.replicator.refresh(id).await.map_err(|e| ApiError::internal(e.to_string()))?;
        // Born on this node alone, so that nobody who has not got the content yet can lead it. The
        // copies and votes that its policy asks for are added by its master at once.
        let me = cx.me;
        let birth = Birth { master: me, replicas: vec![me], voters: [me].into() };
        let spec = VolumeSpec { id, name: name.clone(), policy: policy.clone(), birth };
        let born = cx.map.edit([Edit::PutVolume(spec)]);
        if born.is_err() {
            blocking(cx, move |backend| backend.destroy(id, &Destroy::Everything)).await?;
            drop(cx.replicator.refresh(id).await);
        }
        note(cx, id, None).await?;
        born.map_err(|error| of_map(&error))?;
    }
    cx.wake.for_all();
    let listed: Vec<&str> = names.iter().map(Name::as_str).collect();
    let text = format!("{} cloned from {} on {}", listed.join(", "), from.name, cx.name);
    let mut done = changed(&from.name, text);
    done.volume = listed.join(" ");
    Ok(done)
}

/// Notes of a volume that it is being made, or that it is no more.
pub async fn note(cx: &Arc<Context>, id: VolumeId, of: Option<Guid>) -> Result<(), ApiError> {
    let noting = Arc::clone(cx);
    let noted = spawn_blocking(move || noting.volumes.verification.clones.note(id, of)).await;
    let noted = noted.map_err(|error| ApiError::internal(error.to_string()))?;
    noted
        .map(drop)
        .map_err(|error| ApiError::internal(format!("cannot record the clone: {error:#}")))
}

/// Gives the room of clones back that an earlier agent did not get to name: nobody ever used them.
pub async fn clear_unborn(cx: &Arc<Context>) {
    for id in cx.volumes.verification.clones.found.iter().copied() {
        let view = cx.map_view();
        let is_known = view.volume(&id).is_some()
            || view.is_volume_deleted(&id)
            || view.placement(&id).is_some()
            || cx.volumes.promoted.epoch(id).is_some();
        let cleared = async {
            if !is_known {
                let destroyed =
                    blocking(cx, move |backend| match backend.destroy(id, &Destroy::Everything) {
                        Err(BackendError::NoVolume(_)) => Ok(()),
                        other => other,
                    });
                destroyed.await?;
                drop(cx.replicator.refresh(id).await);
                tracing::info!(volume = %id, "removed an incomplete clone");
            }
            note(cx, id, None).await
        };
        if let Err(error) = cleared.await {
            tracing::warn!(volume = %id, %error, "cannot remove an incomplete clone");
        }
    }
}
