//! Lookups and precondition checks that several request handlers share. Failures are API errors
//! with a hint.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_api::{ApiError, ErrorCode, TrashStatus};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::{Listed, MapView};
use flocker_gossip::model::{ProjectSpec, ServiceSpec, Trash, VolumeSpec};
use flocker_manifest::did_you_mean;
use flocker_records::nodes::is_removed;

pub mod id_prefix;
pub mod nodes;

use super::Context;

pub fn require_master(cx: &Context, volume: VolumeId) -> Result<(), ApiError> {
    if cx.holds(volume).is_some() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Fenced,
        format!("{} is no longer the master of this volume", cx.name),
    )
    .hint("try again in a moment"))
}

/// Selects a project's services or its volumes.
type Table = fn(&ProjectSpec) -> &BTreeMap<Name, Name>;

/// The mesh's name for `PROJECT-NAME`, if exactly one project has such a record.
fn qualified<'a>(view: &'a MapView, name: &Name, table: Table) -> Option<&'a Name> {
    let mut found = view.projects().filter_map(|project| {
        let key = name.as_str().strip_prefix(project.spec.name.as_str())?.strip_prefix('-')?;
        table(&project.spec).get(&Name::new(key).ok()?)
    });
    found.next().filter(|_| found.next().is_none())
}

/// The volume with this name in the mesh, or else the one that `PROJECT-NAME` refers to.
pub fn volume_named<'a>(view: &'a MapView, name: &Name) -> Option<&'a Arc<Listed<VolumeSpec>>> {
    // The name of a group's member must not stand for the whole group.
    let is_member = |it: &ProjectSpec| {
        it.volume_details.iter().any(|(key, details)| {
            details.is_member
                && it.volumes.get(key) != Some(key)
                && name.as_str() == format!("{}-{key}", it.name)
        })
    };
    let qualified = || {
        qualified(view, name, |it| &it.volumes)
            .filter(|_| !view.projects().any(|it| is_member(&it.spec)))
    };
    view.volume_named(name).or_else(|| view.volume_named(qualified()?))
}

pub fn find_volume(cx: &Context, name: &Name) -> Result<Arc<Listed<VolumeSpec>>, ApiError> {
    volume_named(&cx.map_view(), name).cloned().ok_or_else(|| {
        let error = ApiError::not_found(format!("there is no volume {name}"));
        let view = cx.map_view();
        let member_of = |project: &ProjectSpec| {
            project
                .volume_details
                .get(name)
                .filter(|it| it.is_member)
                .and(project.volumes.get(name))
                .cloned()
        };
        if let Some(group) =
            view.projects().find_map(|it| member_of(&it.spec)).filter(|it| it != name)
        {
            return error.hint(format!(
                "it is the directory {name} of the group {group}: specify the group"
            ));
        }
        let in_trash = trashed_volumes(&cx.map_view()).iter().any(|it| it.name == *name);
        error.hint(if in_trash {
            format!("a volume of that name is in the trash: flocker volume undelete {name}")
        } else {
            "list them: flocker volume ls".to_owned()
        })
    })
}

pub fn master(cx: &Context, volume: VolumeId) -> Result<StoreId, ApiError> {
    if cx.holds(volume).is_some() {
        return Ok(cx.me);
    }
    remote_master(cx, volume).filter(|master| cx.is_live(*master)).ok_or_else(|| {
        ApiError::new(ErrorCode::Fenced, "the volume currently has no master")
            .hint("see what it is waiting for: flocker status")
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

pub fn find_service(cx: &Context, name: &Name) -> Result<ServiceSpec, ApiError> {
    let view = cx.map_view();
    let qualified = || view.service_named(qualified(&view, name, |it| &it.services)?);
    view.service_named(name).or_else(qualified).map(|s| s.spec.clone()).ok_or_else(|| {
        let near = did_you_mean(name.as_str(), view.services().map(|s| s.spec.name.as_str()));
        let hint = near.map_or_else(String::new, |near| format!("{near} "));
        ApiError::not_found(format!("there is no service {name}"))
            .hint(format!("{hint}list them: flocker service ls"))
    })
}

/// The volume's master, if it is another node.
pub fn remote_master(cx: &Context, volume: VolumeId) -> Option<StoreId> {
    if cx.holds(volume).is_some() {
        return None;
    }
    cx.volumes.masters.of(volume).map(|(_, store)| store).filter(|s| *s != cx.me)
}

/// Refuses what only a member may do.
pub fn require_member(cx: &Context) -> Result<(), ApiError> {
    if !is_removed(&cx.map_view(), cx.me) {
        return Ok(());
    }
    let text = format!("{} was removed from the cluster and cannot make changes", cx.name);
    Err(ApiError::new(ErrorCode::NotPermitted, text).hint(
        "run this on another node; to reuse this machine, move its state directory away and \
             join as a new node",
    ))
}
