//! Gives a snapshot a name. Retention and thinning keep it until it is removed.

use std::sync::Arc;

use flocker_agent::catalog::inventory;
use flocker_agent::catalog::selector::{self, Catalog, choose};
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::{find_volume, master};
use flocker_agent::rpc::SnapshotCommand;
use flocker_agent::service::updates::keep_snapshots;
use flocker_agent::state::snapshot_names;
use flocker_api::{ApiError, ErrorCode, Progress, VolumeChanged};
use flocker_base::Name;
use flocker_gossip::map::Annotation;
use tokio::sync::mpsc;

use crate::context::SnapshotContext;
use crate::{changed, operations};

const MAX_NAME_BYTES: usize = 64;
/// The most names for one volume.
const MAX_NAMES: usize = 100;

/// Names a snapshot, or one that is taken now.
pub async fn name(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    snapshot: Option<String>,
    name: &str,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    capabilities::require(cx, Capability::NamedSnapshots)?;
    let found = find_volume(cx, volume)?;
    let (id, volume) = (found.spec.id, &found.spec.name);
    let (mut catalog, _) = inventory::gather(cx, id).await;
    check(name, volume, &catalog)?;
    if snapshot_names::given(&cx.map_view(), id).len() >= MAX_NAMES {
        let text = format!("volume {volume} has {MAX_NAMES} named snapshots, which is the limit");
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint(format!("remove one: flocker snapshot rm {volume} NAME")));
    }
    let snapshot = match snapshot {
        Some(snapshot) => snapshot,
        None => {
            let command = SnapshotCommand::Snapshot { volume: id };
            let taken = operations::run_on(cx, master(cx, id)?, command, progress).await?;
            (catalog, _) = inventory::gather(cx, id).await;
            taken.snapshot.ok_or_else(|| ApiError::not_found(taken.text))?
        }
    };
    let (known, timing) = choose(&snapshot, volume, &catalog, cx.clock.wall())?;
    if let Some(branch) = known.branch {
        let text =
            format!("{} is a branch, and is kept until it is dropped", branch.escape_debug());
        return Err(ApiError::new(ErrorCode::Usage, text));
    }
    store(cx, vec![snapshot_names::set(id, name, known.info.guid)])?;
    let text = format!(
        "snapshot {} of {volume} from {} is named {name}, and kept until it is removed",
        known.name(),
        timing.zone.show(known.info.taken_at)
    );
    let warnings = Vec::from_iter(timing.warning);
    Ok(VolumeChanged { snapshot: Some(known.name()), warnings, ..changed(volume, text) })
}

/// Writes changes of names, and drops those of volumes that were purged.
pub fn store(cx: &Context, mut changes: Vec<Annotation>) -> Result<(), ApiError> {
    let view = cx.map_view();
    let stale =
        snapshot_names::all_given(&view).filter(|(volume, ..)| view.is_volume_deleted(volume));
    changes.extend(stale.map(|(volume, name, _)| snapshot_names::remove(volume, &name)));
    cx.map.edit_annotated(&[], &changes).map_err(|error| of_map(&error))?;
    keep_snapshots(cx, &cx.map_view());
    Ok(())
}

/// Fails unless the name is valid, and free in this volume.
pub fn check(name: &str, volume: &Name, catalog: &Catalog) -> Result<(), ApiError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(is_plain);
    let is_revision =
        name.rsplit_once("-revision-").is_some_and(|(_, end)| end.parse::<u32>().is_ok());
    let (text, hint) = if !is_valid {
        let rule = "letters, digits, '.', '_' and '-', and begin with a letter or digit";
        (format!("a snapshot's name must be 1 to {MAX_NAME_BYTES} {rule}"), String::new())
    } else if selector::is_time(name) || is_revision {
        (
            format!("'{name}' already has a meaning in place of a snapshot"),
            format!("use one such as saved-{name}-1"),
        )
    } else if catalog.names.iter().any(|(taken, _)| taken == name)
        || catalog.branches.iter().any(|(_, branch)| branch.name == name)
    {
        (
            format!("volume {volume} already has a snapshot or branch {name}"),
            "choose another name".to_owned(),
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
}
