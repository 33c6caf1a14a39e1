//! Moves volumes to the trash and back. A volume in the trash keeps its replicas and its master,
//! and frees its name. A volume that a service uses is never put there.

use std::time::Duration;

use flocker_access::annotations::TRASHED_FROM;
use flocker_access::owners::Owners;
use flocker_agent::catalog::selector::format_time;
use flocker_agent::context::Context;
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::find_volume;
use flocker_agent::volume::pending_edits::{self, waits};
use flocker_api::{ApiError, ErrorCode, VolumeChanged};
use flocker_base::{Name, VolumeId};
use flocker_gossip::map::{Amendment, Listed, MapView};
use flocker_gossip::model::{Trash, VolumePolicy, VolumeSpec};

use crate::changed;

/// Refuses what a volume with a service is not for.
pub(crate) fn unused(cx: &Context, volume: &VolumeSpec) -> Result<(), ApiError> {
    let Some(service) = cx.service_of(volume.id) else { return Ok(()) };
    let text = format!("volume {} belongs to the service {}", volume.name, service.name);
    Err(ApiError::new(ErrorCode::Busy, text)
        .hint(format!("remove the service first: flocker service rm {}", service.name)))
}

/// Puts a volume into the trash.
pub async fn remove(
    cx: &Context,
    name: &Name,
    keep: Duration,
    dry_run: bool,
) -> Result<VolumeChanged, ApiError> {
    let volume = find_volume(cx, name)?;
    let name = &volume.spec.name;
    unused(cx, &volume.spec)?;
    let since = cx.clock.wall();
    let until = since + keep;
    let text = format!(
        "volume {name} is in the trash until {}; to restore it: flocker volume undelete {name}",
        format_time(until)
    );
    if dry_run {
        let text = format!("volume {name} would be in the trash until {}", format_time(until));
        return Ok(VolumeChanged { dry_run, ..changed(name, text) });
    }
    note_project(cx, &volume.spec)?;
    let policy = VolumePolicy { trash: Some(Trash { since, until }), ..volume.spec.policy.clone() };
    let wanted = VolumeSpec { policy, ..volume.spec.clone() };
    amend(cx, &volume, &wanted, text).await
}

/// Records whose volume this is, because another project may take its name while it is in the trash.
fn note_project(cx: &Context, volume: &VolumeSpec) -> Result<(), ApiError> {
    let view = cx.map_view();
    let change = match Owners::of(&view).volumes.remove(&volume.name) {
        Some(project) => TRASHED_FROM.set(&volume.id, &(project, volume.name.clone())),
        None if TRASHED_FROM.contains(&view, &volume.id) => TRASHED_FROM.remove(&volume.id),
        None => return Ok(()),
    };
    cx.map.edit_annotated(&[], &[change]).map_err(|error| of_map(&error))
}

/// Takes a volume out of the trash.
pub async fn undelete(
    cx: &Context,
    which: &str,
    new_name: Option<Name>,
) -> Result<VolumeChanged, ApiError> {
    let view = cx.map_view();
    let volume = find_trashed(&view, which, |_| true)?;
    let name = new_name.unwrap_or_else(|| volume.spec.name.clone());
    if view.volume_named(&name).is_some() {
        let text = format!("another volume named {name} already exists");
        return Err(ApiError::new(ErrorCode::Busy, text)
            .hint(format!("give it a new name: flocker volume undelete {which} --as NAME")));
    }
    let policy = VolumePolicy { trash: None, ..volume.spec.policy.clone() };
    let text = format!("volume {name} was restored");
    let wanted = VolumeSpec { policy, name, ..volume.spec.clone() };
    amend(cx, volume, &wanted, text).await
}

/// The volume in the trash with this name, or with an id that begins or ends so, among those that the caller may see.
pub fn find_trashed<'a>(
    view: &'a MapView,
    which: &str,
    is_visible: impl Fn(VolumeId) -> bool,
) -> Result<&'a Listed<VolumeSpec>, ApiError> {
    let trashed =
        || view.volumes().filter(|v| v.spec.policy.trash.is_some() && is_visible(v.spec.id));
    let by_id = |id: VolumeId| {
        let id = id.to_string();
        which.len() >= 4 && (id.starts_with(which) || id.ends_with(which))
    };
    let named: Vec<_> = trashed().filter(|v| v.spec.name.as_str() == which).collect();
    let found =
        if named.is_empty() { trashed().filter(|v| by_id(v.spec.id)).collect() } else { named };
    match found.as_slice() {
        [one] => Ok(one),
        [] => {
            let shown: String = which.chars().filter(|c| !c.is_control()).take(70).collect();
            Err(ApiError::not_found(format!("no volume {shown} is in the trash"))
                .hint("list them: flocker volume ls --trash"))
        }
        many => {
            let ids: Vec<String> = many.iter().map(|v| v.spec.id.to_string()).collect();
            let text = format!("{} volumes in the trash are named {which}", many.len());
            Err(ApiError::new(ErrorCode::Usage, text)
                .hint(format!("specify one by id: {}", ids.join(", "))))
        }
    }
}

/// Has the volume's master make the change, or lets it wait and says so.
pub async fn amend(
    cx: &Context,
    seen: &Listed<VolumeSpec>,
    wanted: &VolumeSpec,
    text: String,
) -> Result<VolumeChanged, ApiError> {
    let name = &wanted.name;
    let outcome = pending_edits::amend(cx, wanted.id, Amendment::to(seen, wanted)).await?;
    match waits(outcome, &format!("volume {name}")) {
        None => {
            let is = |v: &VolumeSpec| v.name == *name && v.policy == wanted.policy;
            cx.until_map(|map| map.volume(&wanted.id).is_some_and(|v| is(&v.spec))).await;
            Ok(changed(name, text))
        }
        Some(waits) => {
            let text = format!("volume {name} is unchanged for now");
            Ok(VolumeChanged { warnings: vec![waits], ..changed(name, text) })
        }
    }
}
