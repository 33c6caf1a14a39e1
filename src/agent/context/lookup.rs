//! Lookups and precondition checks that several request handlers share. Failures are API errors
//! with a hint.

use std::sync::Arc;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::{Listed, MapView};
use flocker_gossip::model::{ServiceSpec, Trash, VolumeSpec};

use super::Context;
use crate::agent::node::removed::is_removed;
use crate::api::{ApiError, ErrorCode, TrashStatus};
use crate::manifest::did_you_mean;

pub(crate) fn require_master(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    if cx.holds(volume).is_some() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Fenced,
        format!("{} is not the master of this volume any more", cx.name),
    )
    .hint("try again in a moment"))
}

pub(crate) fn find_volume(cx: &Context, name: &Name) -> Result<Arc<Listed<VolumeSpec>>, ApiError> {
    cx.map_view().volume_named(name).cloned().ok_or_else(|| {
        let error = ApiError::not_found(format!("there is no volume {name}"));
        let in_trash = trashed_volumes(&cx.map_view()).iter().any(|it| it.name == *name);
        error.hint(if in_trash {
            format!("one of that name is in the trash: flocker volume undelete {name}")
        } else {
            "list them: flocker volume ls".to_owned()
        })
    })
}

pub(crate) fn master(cx: &Context, volume: VolumeId) -> Result<StoreId, ApiError> {
    if cx.holds(volume).is_some() {
        return Ok(cx.me);
    }
    remote_master(cx, volume).filter(|master| cx.is_live(*master)).ok_or_else(|| {
        ApiError::new(ErrorCode::Fenced, "the volume has no master at the moment")
            .hint("see what it waits for: flocker status")
    })
}

/// What lies in the trash, by name.
pub(crate) fn trashed_volumes(view: &MapView) -> Vec<TrashStatus> {
    let mut all: Vec<TrashStatus> = view
        .volumes()
        .filter_map(|volume| {
            let Trash { since, until } = volume.spec.policy.trash?;
            let (name, id) = (volume.spec.name.clone(), volume.spec.id);
            Some(TrashStatus { name, id, since, until })
        })
        .collect();
    all.sort_by(|a, b| (&a.name, a.since).cmp(&(&b.name, b.since)));
    all
}

pub(crate) fn find_service(cx: &Context, name: &Name) -> Result<ServiceSpec, ApiError> {
    let view = cx.map_view();
    view.service_named(name).map(|s| s.spec.clone()).ok_or_else(|| {
        let near = did_you_mean(name.as_str(), view.services().map(|s| s.spec.name.as_str()));
        let hint = near.map_or_else(String::new, |near| format!("{near} "));
        ApiError::not_found(format!("there is no service {name}"))
            .hint(format!("{hint}list them: flocker service ls"))
    })
}

/// The volume's master, if it is another node.
pub(crate) fn remote_master(cx: &Context, volume: VolumeId) -> Option<StoreId> {
    if cx.holds(volume).is_some() {
        return None;
    }
    cx.masters.of(volume).map(|(_, store)| store).filter(|s| *s != cx.me)
}

/// Refuses what only a member may do.
pub(crate) fn require_member(cx: &Context) -> Result<(), ApiError> {
    if !is_removed(&cx.map_view(), cx.me) {
        return Ok(());
    }
    let text = format!("{} was removed from the cluster and changes nothing in it", cx.name);
    Err(ApiError::new(ErrorCode::NotPermitted, text)
        .hint("run this on another node; to use this machine again, move its state folder away and join as a new node"))
}
