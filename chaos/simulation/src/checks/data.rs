//! Judges what the services wrote, and what they found again.

use std::time::Duration;

use flocker_base::VolumeId;
use flocker_replicate::backend::memory::MemoryBackend;
use flocker_replicate::{Backend as _, SnapshotInfo};

use super::Check;
use crate::cluster;
use crate::history::{Effect, History, Loss, Write, history};
use crate::projects::Service;

/// The age up to which a write may be unreplicated in a healthy cluster: the interval of snapshots, and a margin.
const REPLICATION_LAG: Duration = Duration::from_secs(8);
/// The time that a cluster has to catch up after a fault.
const RECOVERY: Duration = Duration::from_secs(15);

/// Returns the write's number. `own` is the same container's previous write.
pub(crate) fn record(write: Write, own: Option<usize>) -> usize {
    let mut history = history();
    let next = history.writes.len();
    // A forced promotion or a replacement begins a new generation, and its user vouches that the old master is gone.
    let is_rival = |other: &&Write| {
        other.volume == write.volume && other.epoch.generation == write.epoch.generation
    };
    if let Some(other) = history.writes.iter().rfind(is_rival)
        && other.node != write.node
        && other.epoch >= write.epoch
    {
        let text = format!(
            "n{} wrote to the volume of {} after n{} had",
            write.node + 1,
            write.service,
            other.node + 1
        );
        history.violate(Check::OneWriter, write.service.project, text);
    }
    if own.is_some() && own != write.previous {
        let text = format!("the files of {} were replaced while it ran", write.service);
        history.violate(Check::OneWriter, write.service.project, text);
    }
    if own.is_none()
        && let Some(last) = history.writes.iter().rposition(|other| other.service == write.service)
        && write.previous != Some(last)
    {
        let found = write.previous.map_or("no data".to_owned(), |found| {
            format!("the data of {:.1?}", history.writes[found].at)
        });
        history.note(
            write.service.project,
            &format!("  n{}: {} finds {found}", write.node + 1, write.service),
        );
        history.losses.push(Loss { last, next });
    }
    history.writes.push(write);
    next
}

/// The start of the unbroken series of faults that reaches up to this time, or else the time itself.
pub(super) fn disturbed_since(history: &History, mut time: Duration) -> Duration {
    loop {
        let faults = history.causes(Effect::Fault, "", time.saturating_sub(RECOVERY), time);
        match faults.map(|fault| fault.began).min() {
            Some(began) if began < time => time = began,
            _ => return time,
        }
    }
}

/// Judges the losses so far. All commands must have ended. Branches are looked for on behalf of these nodes.
pub(crate) fn verify(members: &[usize]) {
    let mut history = history();
    for loss in std::mem::take(&mut history.losses) {
        if let Err((check, why)) = judge(&history, loss, members) {
            let Write { service, at, .. } = history.writes[loss.next];
            history.violate_at(at, check, service.project, format!("{service} {why}"));
        }
    }
    for (project, release) in std::mem::take(&mut history.refused_releases) {
        if let Some(at) = history.releases.get(&release).copied() {
            history.violate_at(
                at,
                Check::RefusedReleaseNeverRuns,
                project,
                format!("release {release} runs"),
            );
        }
    }
}

fn judge(history: &History, loss: Loss, members: &[usize]) -> Result<(), (Check, String)> {
    let last = &history.writes[loss.last];
    let next = &history.writes[loss.next];
    let project = last.service.project;
    let has_cause =
        |effect, since| history.causes(effect, project, since, next.at).next().is_some();
    let disturbed = disturbed_since(history, last.at);
    if has_cause(Effect::SetBack, disturbed.saturating_sub(REPLICATION_LAG))
        || has_cause(Effect::Override, Duration::ZERO)
    {
        return Ok(());
    }
    let kept: Vec<_> = ancestors(history, loss.next).collect();
    let oldest = ancestors(history, loss.last)
        .take_while(|write| !kept.contains(write))
        .last()
        .unwrap_or(loss.last);
    let since = history.writes[oldest].at;
    let may_have_failed_over = !last.service.is_member()
        && last.epoch != next.epoch
        && has_cause(Effect::Fault, disturbed);
    if !may_have_failed_over || since + REPLICATION_LAG < disturbed {
        return Err((
            Check::NoDataLost,
            format!("lost its writes from {since:.1?} to {:.1?}", last.at),
        ));
    }
    let is_removed = !members.contains(&last.node)
        || [Effect::SetBack, Effect::Override]
            .iter()
            .any(|effect| history.has_cause(*effect, project, last.at));
    if !is_removed && branched_writes(last.volume, last.service).all(|kept| kept != loss.last) {
        return Err((
            Check::LostWritesKept,
            format!("has no branch with its write of {:.1?}", last.at),
        ));
    }
    Ok(())
}

/// A write, and those that it builds on.
pub(super) fn ancestors(history: &History, write: usize) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(write), |write| history.writes[*write].previous)
}

/// The writes of a service in all snapshots of a volume, on any machine.
pub(super) fn stored_writes(volume: VolumeId, service: Service) -> impl Iterator<Item = usize> {
    let line =
        read_snapshots(volume, service, move |backend| backend.list(volume).unwrap_or_default());
    line.chain(branched_writes(volume, service))
}

fn branched_writes(volume: VolumeId, service: Service) -> impl Iterator<Item = usize> {
    read_snapshots(volume, service, move |backend| {
        let branches = backend.branches(volume).unwrap_or_default();
        branches.into_iter().flat_map(|branch| branch.snapshots).collect()
    })
}

fn read_snapshots(
    volume: VolumeId,
    service: Service,
    list: impl Fn(&MemoryBackend) -> Vec<SnapshotInfo>,
) -> impl Iterator<Item = usize> {
    let name = service.name;
    let paths = [name.to_owned(), format!("{}/{name}", service.volume().unwrap_or_default())];
    let backends = cluster::machines().into_iter().flat_map(|machine| &machine.storage);
    let trees = backends.flat_map(move |backend| {
        list(backend)
            .into_iter()
            .filter_map(move |snapshot| backend.open(volume, snapshot.guid).ok())
    });
    trees.filter_map(move |tree| {
        let mut content = Vec::new();
        paths.iter().find(|path| tree.read(path.as_bytes(), 0, &mut content).is_ok())?;
        String::from_utf8(content).ok()?.parse().ok()
    })
}
