//! Deletes a snapshot or a branch on every node that has it. A node that does not answer is named in the
//! result, and completes the deletion when it is back.

use std::sync::Arc;

use flocker_agent::catalog::inventory;
use flocker_agent::catalog::selector::{self, Catalog, Known, Timing, choose};
use flocker_agent::context::lookup::{find_volume, master};
use flocker_agent::history::record_deletion;
use flocker_agent::rpc::SnapshotCommand;
use flocker_agent::state::snapshot_names;
use flocker_api::{ApiError, ErrorCode, Progress, VolumeChanged};
use flocker_base::{Name, StoreId, WallTime};
use flocker_releases_core::restore_points;
use flocker_replicate::{PREVIOUS_STORAGE, tree};
use tokio::sync::mpsc;

use crate::context::SnapshotContext;
use crate::{changed, naming, operations};

pub async fn drop_branch(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    branch: &str,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let spec = find_volume(cx, volume)?;
    let (catalog, _) = inventory::gather(cx, spec.spec.id).await;
    let named = catalog.branches.iter().any(|(_, it)| it.name == branch);
    // A replica that was behind in a change of storage has an older tip, which the master has too.
    let master = master(cx, spec.spec.id).ok();
    let of_master = |known: &&Known| master.is_some_and(|it| known.nodes.contains(&it));
    let is_previous = |name: &str, tip| {
        [name, branch] == [PREVIOUS_STORAGE; 2]
            && catalog.line.iter().filter(of_master).any(|it| it.info.guid == tip)
    };
    let has_previous = catalog.branches.iter().any(|(_, it)| is_previous(&it.name, it.tip.guid));
    // By its name, or by the id of its newest snapshot where several nodes use the name.
    let chosen = choose(branch, volume, &catalog, cx.clock.wall());
    let tip = match chosen {
        Ok((known, _)) => known.info.guid,
        Err(error) if named && !has_previous => return Err(error),
        Err(_) => [0; 16],
    };
    let all: Vec<_> = catalog
        .branches
        .iter()
        .filter(|(_, it)| it.tip.guid == tip || is_previous(&it.name, it.tip.guid))
        .collect();
    if all.is_empty() {
        let text = format!("volume {volume} has no branch {}", tree::shown(branch.as_bytes()));
        return Err(
            ApiError::not_found(text).hint(format!("list them: flocker volume branch ls {volume}"))
        );
    }
    let mut warnings = may_stay(&catalog, |node| cx.name_of(node));
    let until =
        all.iter().filter(|(_, it)| it.name == PREVIOUS_STORAGE).map(|(_, it)| it.tip.head).max();
    for (name, guid) in &catalog.names {
        if catalog.line.iter().any(|it| it.info.guid == *guid && Some(it.info.head) <= until) {
            warnings.push(format!("snapshot {name} goes with it, if it was taken on that storage"));
        }
    }
    let nodes: Vec<String> = all.iter().map(|(node, _)| cx.name_of(*node).to_string()).collect();
    if dry_run {
        let text = format!("branch {branch} of {volume} would be dropped on {}", nodes.join(", "));
        return Ok(VolumeChanged { dry_run, warnings, ..changed(volume, text) });
    }
    for (node, it) in &all {
        let order = SnapshotCommand::DropBranch {
            volume: spec.spec.id,
            branch: it.name.clone(),
            tip: it.tip.guid,
        };
        operations::run_on(cx, *node, order, progress).await?;
    }
    if let Some((_, newest)) = all.iter().max_by_key(|(_, it)| it.tip.head) {
        record_deletion(cx, spec.spec.id, newest.tip.guid, until);
    }
    let text = format!("branch {branch} of {volume} was dropped on {}", nodes.join(", "));
    Ok(VolumeChanged { warnings, ..changed(volume, text) })
}

pub async fn remove_snapshot(
    cx: &Arc<SnapshotContext>,
    volume: &Name,
    snapshot: &str,
    dry_run: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<VolumeChanged, ApiError> {
    let spec = find_volume(cx, volume)?;
    let (catalog, _) = inventory::gather(cx, spec.spec.id).await;
    let (id, known) = (spec.spec.id, on_the_line(snapshot, volume, &catalog, cx.clock.wall()));
    let given = snapshot_names::given(&cx.map_view(), id);
    let is_name = given.iter().any(|(name, _)| name == snapshot);
    let is_shared =
        |known: &Known| catalog.names.iter().filter(|(_, own)| *own == known.info.guid).count() > 1;
    let is_newest = |known: &Known| catalog.line.last() == Some(known);
    // The name goes even if its snapshot is lost, or has to stay.
    if is_name && !known.as_ref().is_ok_and(|(known, _)| !is_shared(known) && !is_newest(known)) {
        if !dry_run {
            naming::store(cx, vec![snapshot_names::remove(id, snapshot)])?;
        }
        let done = if dry_run { "would be" } else { "was" };
        let text = format!(
            "the name {snapshot} {done} removed; a snapshot of {volume} without a name expires"
        );
        return Ok(VolumeChanged { dry_run, ..changed(volume, text) });
    }
    let (known, timing) = known?;
    let own_names: Vec<_> =
        given.iter().filter(|(_, own)| *own == known.info.guid).map(|(name, _)| name).collect();
    let mut warnings = may_stay(&catalog, |node| cx.name_of(node));
    warnings.extend(timing.warning);
    let points = restore_points::snapshots(&cx.map_view(), id);
    for (point, _) in points.iter().filter(|(_, own)| *own == known.info.guid) {
        warnings.push(format!("restore point {point} cannot be used without it"));
    }
    let name = own_names.iter().fold(known.name(), |text, name| format!("{text} ({name})"));
    let names = |stores: &[StoreId]| {
        let names: Vec<_> = stores.iter().map(|s| cx.name_of(*s).to_string()).collect();
        names.join(", ")
    };
    if dry_run {
        let nodes = names(&known.nodes);
        let taken = timing.zone.show(known.info.taken_at);
        let text = format!("snapshot {name} of {volume} from {taken} would be removed on {nodes}");
        let snapshot = Some(selector::id(&known.info.guid));
        return Ok(VolumeChanged { dry_run, snapshot, warnings, ..changed(volume, text) });
    }
    let mut gone = Vec::new();
    for node in &known.nodes {
        let order = SnapshotCommand::Forget { volume: spec.spec.id, snapshot: known.info.guid };
        match operations::run_on(cx, *node, order, progress).await {
            Ok(_) => gone.push(*node),
            Err(error) => warnings.push(error.message),
        }
    }
    if gone.is_empty() {
        let text = format!("snapshot {name} of {volume} was not removed: {}", warnings.join("; "));
        return Err(ApiError::new(ErrorCode::Busy, text).hint("try again after the next snapshot"));
    }
    record_deletion(cx, id, known.info.guid, None);
    if !own_names.is_empty() {
        naming::store(cx, own_names.iter().map(|name| snapshot_names::remove(id, name)).collect())?;
    }
    let text = format!("snapshot {name} of {volume} was removed on {}", names(&gone));
    Ok(VolumeChanged { warnings, ..changed(volume, text) })
}

/// The snapshot of the main line that is meant. One of a branch goes with its branch alone.
fn on_the_line(
    text: &str,
    volume: &Name,
    catalog: &Catalog,
    now: WallTime,
) -> Result<(Known, Timing), ApiError> {
    let (known, timing) = choose(text, volume, catalog, now)?;
    match &known.branch {
        None => Ok((known, timing)),
        Some(branch) => {
            let shown = tree::shown(branch.as_bytes());
            let text =
                format!("{shown} is a branch of {volume} and can only be removed as a whole");
            let hint = format!("drop it: flocker volume branch drop {volume} {shown}");
            Err(ApiError::new(ErrorCode::Usage, text).hint(hint))
        }
    }
}

/// Names the nodes that may still have what is gone elsewhere.
fn may_stay(catalog: &Catalog, name_of: impl Fn(StoreId) -> Name) -> Vec<String> {
    let warn = |node: &StoreId| {
        let node = name_of(*node);
        format!("{node} is not responding and keeps its copy until it is back")
    };
    catalog.silent.iter().map(warn).collect()
}

#[cfg(test)]
mod tests {
    use flocker_agent::rpc::BranchInventory;
    use flocker_base::{Epoch, Head, VolumeId};
    use flocker_replicate::SnapshotInfo;

    use super::*;

    const fn store(number: u8) -> StoreId {
        StoreId::from_bytes([number; 16])
    }

    fn catalog() -> Catalog {
        let info = |number: u8| SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(Epoch::new(0, 3), u64::from(number)),
            guid: [number; 16],
            parent: None,
            taken_at: WallTime::default(),
            bytes: 0,
            files: 0,
        };
        let branch = BranchInventory {
            name: "tail-eu-1-2".to_owned(),
            kept_at: WallTime::default(),
            snapshots: 1,
            tip: info(0xab),
        };
        Catalog {
            line: vec![Known { info: info(2), nodes: vec![store(1)], branch: None }],
            branches: vec![(store(1), branch)],
            silent: inventory::silent(&[store(1), store(2)], &[store(1)].into()),
            ..Catalog::default()
        }
    }

    #[test]
    fn a_node_that_does_not_answer_is_named() {
        let warnings = may_stay(&catalog(), |node| {
            Name::new(format!("eu-{}", node.as_bytes()[0])).expect("a name")
        });
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(warning.starts_with("eu-2 is not responding"), "{warning}");
    }

    #[test]
    fn a_branch_is_not_removed_as_a_snapshot() {
        let volume = Name::new("data").expect("a name");
        let find = |text| on_the_line(text, &volume, &catalog(), WallTime::default());
        assert_eq!(find("3/2").map(|(known, _)| known.info.guid), Ok([2; 16]));
        for text in ["tail-eu-1-2", "abab"] {
            let error = find(text).expect_err("a branch");
            assert_eq!(error.code, ErrorCode::Usage);
            assert_eq!(error.hint, "drop it: flocker volume branch drop data tail-eu-1-2");
        }
    }
}
