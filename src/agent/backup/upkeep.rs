//! Applies a repository's retention policy, frees its space, and checks a part of its data.

use super::layout::{HOST, Snapshot, expired_definitions};
use super::locks::locking;
use crate::agent::context::Context;
use crate::agent::state::backups::{Record, Settings, Subject, volumes};
use crate::restic::{Call, Keep, Restic, ResticError};

/// This many checks read all stored data once.
const CHECK_PARTS: u32 = 8;
/// The most snapshots on one command line.
const MAX_OPERANDS: usize = 1000;

pub(super) async fn run(
    cx: &Context,
    restic: &Restic,
    settings: &Settings,
    subject: Subject,
    record: &Record,
) -> Result<(), ResticError> {
    // Nothing is deleted from a repository that is known to be damaged.
    let part = format!("{}/{CHECK_PARTS}", record.upkeep.successes % CHECK_PARTS + 1);
    locking(restic, || Call::new("check").option("read-data-subset", [&part])).await?;
    let view = cx.map_view();
    let keep = settings.policy_of(&view, subject).keep();
    if keep == Keep::ALL {
        return Ok(());
    }
    let all = super::snapshots(restic).await?;
    if subject.is_some() {
        // A partial snapshot must not take the place of a complete one.
        forget(restic, all.iter().filter(|snapshot| !snapshot.is_complete()).collect()).await?;
        // Nor must one that a wrong clock dated after the latest.
        let latest = all.last().map(Snapshot::taken).unwrap_or_default().min(cx.clock.wall());
        let keep = keep.plus(all.iter().filter(|snapshot| snapshot.taken() > latest).count());
        locking(restic, || {
            keep.apply(Call::new("forget").option("host", [HOST]).option("group-by", ["host"]))
        })
        .await?;
    } else {
        let subjects = volumes(&view).map(|volume| Some(volume.id)).chain([None]);
        let policies = subjects.map(|subject| settings.policy_of(&view, subject));
        let reach =
            policies.map(|policy| policy.keep().reach(policy.every())).max().unwrap_or_default();
        forget(restic, expired_definitions(&all, reach, cx.clock.wall())).await?;
    }
    prune(restic).await
}

pub(super) async fn forget(restic: &Restic, snapshots: Vec<&Snapshot>) -> Result<(), ResticError> {
    for some in snapshots.chunks(MAX_OPERANDS) {
        locking(restic, || Call::new("forget").operands(some.iter().map(|snapshot| &snapshot.id)))
            .await?;
    }
    Ok(())
}

pub(super) async fn prune(restic: &Restic) -> Result<(), ResticError> {
    locking(restic, || Call::new("prune")).await.map(drop)
}
