//! Empties the volume of a replaced member before it starts. Its snapshots keep the previous data.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use flocker_base::{Name, ServiceId, VolumeId};
use flocker_engine::layout;
use flocker_gossip::map::{MapError, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::START_EMPTY;
use flocker_records::groups;
use flocker_tasks::spawn_blocking;

use crate::context::Context;
use crate::context::error::StepError;
use crate::state::gate::{Permit, Unconditional};

/// The member of this volume that is to start empty on this node.
fn requested(cx: &Context, volume: VolumeId) -> Option<ServiceId> {
    let view = cx.map_view();
    let mut services = view.services_with(volume).map(|service| service.id);
    services.find(|service| START_EMPTY.readable(&view, service) == Some(*cx.me.as_bytes()))
}

/// A volume in the member's group that `--empty` keeps, because the member does not write to it.
pub fn kept_part<'a>(view: &'a MapView, member: &ServiceSpec) -> Option<&'a Name> {
    let is_own = |part: &Name| groups::mounted_by(member).any(|mount| mount == (part, false));
    let all =
        view.services_with(member.volume_id()?).flat_map(|service| groups::mounted_by(service));
    all.map(|(part, _)| part).find(|part| !is_own(part))
}

/// Whether all of the volume is to start empty on this node.
pub fn keeps_nothing(cx: &Context, volume: VolumeId) -> bool {
    let view = cx.map_view();
    let member = requested(cx, volume).and_then(|id| view.service(&id));
    member.is_some_and(|listed| kept_part(&view, &listed.spec).is_none())
}

/// Whether the volume may be created anew here: it is to start empty, or only holds the lease of pinned services.
pub fn needs_no_data(cx: &Context, volume: VolumeId) -> bool {
    let view = cx.map_view();
    let mounts = |service: &ServiceSpec| {
        service.volume.as_ref().is_some_and(|mount| !mount.path.is_empty())
            || service.options().mounts.iter().any(|mount| mount.part().is_some())
    };
    let is_unused =
        cx.pinned_by(volume).is_some() && !view.services_with(volume).any(|it| mounts(it));
    is_unused || keeps_nothing(cx, volume)
}

/// Withdraws the request of a replacement that has failed or was interrupted.
pub fn cancel(cx: &Context, volume: VolumeId) -> Result<(), MapError> {
    let Some(service) = requested(cx, volume) else { return Ok(()) };
    cx.map.edit_annotated(&[], &[START_EMPTY.remove(&service)])
}

/// A request for another node is stale, because the member has started elsewhere since.
pub(super) async fn if_requested(
    cx: &Context,
    volume: VolumeId,
    service: &ServiceSpec,
    root: &Path,
) -> Result<(), StepError> {
    let Some(node) = START_EMPTY.get(&cx.map_view(), &service.id)? else {
        return Ok(());
    };
    if node == *cx.me.as_bytes() {
        super::services::stop_all(cx, volume, &Permit::always(Unconditional::Empty)).await?;
        super::log_directory::join(cx, volume).await?;
        let writable = groups::mounted_by(service).filter(|(_, read_only)| !read_only);
        let parts: Vec<Name> = writable.map(|(name, _)| name.clone()).collect();
        let (gate, root, root_member) = (
            Arc::clone(&cx.volumes.layout_gate),
            root.to_owned(),
            service.options().root_member.clone(),
        );
        spawn_blocking(move || gate.with(volume, || empty(&root, &parts, root_member.as_ref())))
            .await??;
    }
    Ok(cx.map.edit_annotated(&[], &[START_EMPTY.remove(&service.id)])?)
}

fn empty(root: &Path, parts: &[Name], root_member: Option<&Name>) -> io::Result<()> {
    if layout::is_group(root) {
        return parts
            .iter()
            .try_for_each(|it| layout::remove_member(root, it, Some(it) == root_member));
    }
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())
        } else {
            fs::remove_file(entry.path())
        }?;
    }
    fs::File::open(root)?.sync_all()
}
