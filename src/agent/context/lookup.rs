//! Lookups and precondition checks that several request handlers share. Failures are API errors
//! with a hint.

use std::sync::Arc;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::{Listed, MapView};
use flocker_gossip::model::{ServiceSpec, Trash, VolumeSpec};

use super::Parts;
use crate::agent::node::removed::is_removed;
use crate::api::{ApiError, ErrorCode, TrashStatus};
use crate::manifest::did_you_mean;

pub(crate) fn still_master(parts: &Parts, volume: VolumeId) -> Result<(), ApiError> {
    if parts.holds(volume).is_some() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Fenced,
        format!("{} is not the master of this volume any more", parts.name),
    )
    .hint("try again in a moment"))
}

pub(crate) fn find_volume(parts: &Parts, name: &Name) -> Result<Arc<Listed<VolumeSpec>>, ApiError> {
    parts.map_view().volume_named(name).cloned().ok_or_else(|| {
        let error = ApiError::not_found(format!("there is no volume {name}"));
        let in_trash = listed(&parts.map_view()).iter().any(|it| it.name == *name);
        error.hint(if in_trash {
            format!("one of that name is in the trash: flocker volume undelete {name}")
        } else {
            "list them: flocker volume ls".to_owned()
        })
    })
}

pub(crate) fn master(parts: &Parts, volume: VolumeId) -> Result<StoreId, ApiError> {
    if parts.holds(volume).is_some() {
        return Ok(parts.me);
    }
    remote_master(parts, volume).filter(|master| parts.lives(*master)).ok_or_else(|| {
        ApiError::new(ErrorCode::Fenced, "the volume has no master at the moment")
            .hint("see what it waits for: flocker status")
    })
}

/// What lies in the trash, by name.
pub(crate) fn listed(view: &MapView) -> Vec<TrashStatus> {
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

pub(crate) fn find_service(parts: &Parts, name: &Name) -> Result<ServiceSpec, ApiError> {
    let view = parts.map_view();
    view.service_named(name).map(|s| s.spec.clone()).ok_or_else(|| {
        let near = did_you_mean(name.as_str(), view.services().map(|s| s.spec.name.as_str()));
        let hint = near.map_or_else(String::new, |near| format!("{near} "));
        ApiError::not_found(format!("there is no service {name}"))
            .hint(format!("{hint}list them: flocker service ls"))
    })
}

/// The volume's master, if it is another node.
pub(crate) fn remote_master(parts: &Parts, volume: VolumeId) -> Option<StoreId> {
    if parts.holds(volume).is_some() {
        return None;
    }
    parts.masters.of(volume).map(|(_, store)| store).filter(|s| *s != parts.me)
}

/// Refuses what only a member may do.
pub(crate) fn member(parts: &Parts) -> Result<(), ApiError> {
    if !is_removed(&parts.map_view(), parts.me) {
        return Ok(());
    }
    let text = format!("{} was removed from the cluster and changes nothing in it", parts.name);
    Err(ApiError::new(ErrorCode::NotPermitted, text)
        .hint("run this on another node; to use this machine again, move its state folder away and join as a new node"))
}
