//! Judges what the services wrote, and what they found again.

use std::time::Duration;

use flocker_base::VolumeId;
use flocker_replicate::backend::memory::MemoryBackend;
use flocker_replicate::model::short_guid;
use flocker_replicate::{Backend as _, SnapshotInfo};
use flocker_simulator::now;

use super::{Check, STOPPING, memory};
use crate::cluster;
use crate::effects::Effect;
use crate::history::{Action, History, Loss, Outcome, Write, history};
use crate::projects::{STORE, Service, servers};

#[cfg(test)]
mod tests;

/// The age up to which a write may be unreplicated in a healthy cluster: the interval of snapshots, and a margin.
const REPLICATION_LAG: Duration = Duration::from_secs(8);
/// The time that a cluster has to catch up after an outage.
const RECOVERY: Duration = Duration::from_secs(15);
/// A master may still write for so long after an outage that costs it its lease.
const LEASE: Duration = Duration::from_secs(4);

/// Why a container may find other data than its service's last write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Explanation {
    /// A failover has lost no more than it may.
    Failover,
    /// A failover has lost more, which the outage of a third node explains if that had the volume's replica.
    ThirdNode,
    /// The command with this number has given exactly the data that it names.
    Exact(usize),
    /// The command with this number has given some state from before it.
    Earlier(usize),
    /// A failed update has gone back with its data, before it could have had clients.
    FailedUpdate,
    /// The same after it had been ready for a while, during which a fault kept it from passing, or after a failover.
    LateFailedUpdate,
    /// The two sides of a partition have each created the volume.
    RivalVolume,
    /// One of the two containers ran on a node that was declared gone.
    GoneNode,
}

/// Returns the write's number. `own` is the same container's previous write.
pub(crate) fn record(write: Write, own: Option<usize>) -> usize {
    let mut history = history();
    let next = history.writes.len();
    let service = write.service;
    // A forced promotion or a replacement begins a new generation, and its user vouches that the old master is gone.
    let is_rival = |other: &&Write| {
        other.volume == write.volume && other.epoch.generation == write.epoch.generation
    };
    if let Some(other) = history.writes.iter().rfind(is_rival).filter(|it| it.node != write.node) {
        let text = format!(
            "n{} wrote to the volume of {service} after n{} had",
            write.node + 1,
            other.node + 1
        );
        let outcome = if other.epoch < write.epoch { Ok(()) } else { Err(text) };
        history.judge(Check::OneWriter, service.project, outcome);
    }
    if own.is_some() && own != write.previous {
        let text = format!("the files of {service} were replaced while it ran");
        history.violate(Check::OneWriter, service.project, text);
    }
    if own.is_none()
        && let Some(last) = last_write(&history, &write)
    {
        if write.previous == Some(last) {
            history.hold(Check::NoDataLost);
        } else {
            let found = describe(&history, write.previous);
            history
                .note(service.project, &format!("  n{}: {service} finds {found}", write.node + 1));
            history.losses.push(Loss { last, next });
        }
    }
    history.writes.push(write);
    next
}

/// The write that a new container must find. What a former master writes after its replacement does not count.
fn last_write(history: &History, next: &Write) -> Option<usize> {
    let own = || history.writes.iter().enumerate().filter(|(_, it)| it.service == next.service);
    let (_, newest) = own().next_back()?;
    let same_generation = own()
        .rfind(|(_, it)| it.volume == next.volume && it.epoch.generation == next.epoch.generation);
    let last = same_generation.filter(|_| newest.volume == next.volume);
    last.or_else(|| own().next_back()).map(|(number, _)| number)
}

fn describe(history: &History, write: Option<usize>) -> String {
    write.map_or("no data".to_owned(), |it| format!("the data of {:.1?}", history.writes[it].at))
}

/// Records what the snapshot that a command names holds, before that can be pruned.
pub(crate) fn on_command(number: usize) {
    let Action { project, effects, .. } = history().actions[number].clone();
    let Some(id) = &effects.snapshot else { return };
    for service in servers(project).filter(|own| effects.reaches(Effect::SetBack, *own)) {
        let volume = history().writes.iter().rfind(|it| it.service == service).map(|it| it.volume);
        let Some(volume) = volume else { continue };
        let named = |backend: &MemoryBackend| {
            let mut all = backend.list(volume).unwrap_or_default();
            all.retain(|snapshot| id.starts_with(&short_guid(&snapshot.guid)));
            all
        };
        if let Some(content) = read_snapshots(volume, service, service.name, named).next() {
            history().targets.insert((number, service), content);
        }
    }
}

/// The start of the unbroken series of outages on these nodes that reaches up to this time, or else the time itself.
pub(super) fn disturbed_since(history: &History, nodes: &[usize], mut time: Duration) -> Duration {
    loop {
        let outages = history.causes(Effect::Outage, "", time.saturating_sub(RECOVERY), time);
        let own = outages.filter(|fault| fault.effects.nodes.iter().any(|it| nodes.contains(it)));
        match own.map(|fault| fault.began).min() {
            Some(began) if began < time => time = began,
            _ => return time,
        }
    }
}

/// Judges the losses so far. All commands must have ended. Branches are looked for on behalf of these nodes.
pub(crate) fn verify(members: &[usize]) {
    let mut history = history();
    for loss in std::mem::take(&mut history.losses) {
        let Write { service, at, .. } = history.writes[loss.next];
        match explain(&history, loss) {
            Ok(explanation) => {
                match explanation {
                    Explanation::Failover | Explanation::Exact(_) | Explanation::FailedUpdate => {
                        history.hold(Check::NoDataLost);
                    }
                    _ => history.excuse(Check::NoDataLost),
                }
                if let Explanation::Exact(command) | Explanation::Earlier(command) = explanation {
                    history.spent.insert((command, service));
                }
                if explanation == Explanation::Failover {
                    memory::verify_failover(&mut history, loss);
                }
                verify_kept(&mut history, loss, explanation, members);
            }
            Err(why) => history.violate_at(at, Check::NoDataLost, service.project, why),
        }
    }
    for (project, release) in std::mem::take(&mut history.refused_releases) {
        let check = Check::RefusedReleaseNeverRuns;
        match history.releases.get(&release).copied() {
            Some(at) => history.violate_at(at, check, project, format!("release {release} runs")),
            None => history.hold(check),
        }
    }
}

fn explain(history: &History, loss: Loss) -> Result<Explanation, String> {
    let last = &history.writes[loss.last];
    let next = &history.writes[loss.next];
    let kept: Vec<_> = ancestors(history, loss.next).collect();
    let lost = ancestors(history, loss.last).take_while(|write| !kept.contains(write));
    let since = history.writes[lost.last().unwrap_or(loss.last)].at;
    let outages = || history.causes(Effect::Outage, "", last.at.saturating_sub(LEASE), next.at);
    let lost_storage = outages().find(|fault| {
        fault.effects.has(Effect::LoseStorage) && fault.effects.nodes.contains(&last.node)
    });
    let has_failed_over = !last.service.is_member()
        && (last.epoch != next.epoch || lost_storage.is_some())
        && outages().next().is_some();
    let request = request_for(history, last, next, has_failed_over);
    if let Some(exact @ Explanation::Exact(_)) = request {
        return Ok(exact);
    }
    let is_failover = |nodes: &[usize]| {
        has_failed_over && since + REPLICATION_LAG >= disturbed_since(history, nodes, last.at)
    };
    let all_nodes =
        Vec::from_iter(history.actions.iter().flat_map(|action| action.effects.nodes.clone()));
    let is_gone = history.is_gone(last.node, next.at) || history.is_gone(next.node, next.at);
    let update = failed_update(history, loss);
    is_failover(&[last.node, next.node])
        .then_some(Explanation::Failover)
        .or(update.filter(|it| *it == Explanation::FailedUpdate))
        .or(request)
        .or(update)
        .or(is_failover(&all_nodes).then_some(Explanation::ThirdNode))
        .or(is_on_rival_volume(history, loss).then_some(Explanation::RivalVolume))
        .or(is_gone.then_some(Explanation::GoneNode))
        .ok_or_else(|| {
            let kind = if last.service.is_member() { "the member " } else { "" };
            let cause = lost_storage.map(|fault| format!(", after '{}'", fault.text));
            format!(
                "{kind}{} lost its writes from {since:.1?} to {:.1?}, and found {}{}",
                last.service,
                last.at,
                describe(history, next.previous),
                cause.unwrap_or_default()
            )
        })
}

/// Explains a container that finds exactly the data from before an update to other code than its own.
///
/// Neither a member's data nor a client's writes ever go back by themselves.
fn failed_update(history: &History, loss: Loss) -> Option<Explanation> {
    let next = &history.writes[loss.next];
    let found = next.previous?;
    let lost = ancestors(history, loss.last).take_while(|write| *write != found);
    let lost = Vec::from_iter(lost.map(|write| &history.writes[write]));
    let first = lost.last()?;
    let is_whole_update = first.previous == Some(found)
        && first.release != history.writes[found].release
        && lost.iter().all(|write| write.release != next.release);
    if !is_whole_update || next.service.is_member() {
        return None;
    }
    if let Some(served) = lost.iter().rfind(|write| write.has_client) {
        // A failover may have lost those first, and the new master has then set back the rest.
        let has_failed_over = served.epoch != next.epoch
            && history
                .causes(Effect::Outage, "", served.at.saturating_sub(LEASE), next.at)
                .next()
                .is_some();
        return has_failed_over.then_some(Explanation::LateFailedUpdate);
    }
    let has_fault = |write: &&Write| {
        history.causes(Effect::Fault, "", write.started, write.at).next().is_some()
    };
    // A fault must have begun before the update would have passed.
    match lost.iter().rfind(|write| write.is_proven) {
        None => Some(Explanation::FailedUpdate),
        Some(proven) => has_fault(proven).then_some(Explanation::LateFailedUpdate),
    }
}

/// Whether the two writes are on volumes that were created during one outage, and the later finds all of its own.
fn is_on_rival_volume(history: &History, loss: Loss) -> bool {
    let (last, next) = (&history.writes[loss.last], &history.writes[loss.next]);
    let mut created = [last, next].map(|write| {
        history.writes.iter().find(|it| it.volume == write.volume).unwrap_or(write).started
    });
    created.sort();
    let earlier = &history.writes[..loss.next];
    let own = earlier.iter().rposition(|it| it.volume == next.volume && it.service == next.service);
    next.volume != last.volume
        && next.previous == own
        && history
            .causes(Effect::Outage, "", created[0], created[0])
            .any(|outage| outage.ended + STOPPING >= created[1])
}

/// The command that has replaced the data between two writes. One with an unknown outcome has done so once or never.
fn request_for(
    history: &History,
    last: &Write,
    next: &Write,
    has_failed_over: bool,
) -> Option<Explanation> {
    let service = last.service;
    let unspent = |effect| {
        // A container that starts after the command has ended writes to the data that it gave.
        let commands = history.numbered_causes(effect, service.project, last.started, next.at);
        commands.filter(move |(number, action)| {
            action.effects.reaches(effect, service) && !history.spent.contains(&(*number, service))
        })
    };
    let target = |number| history.targets.get(&(number, service));
    // A volume has an empty state to return to if a command has emptied it, or an outage has delayed its first snapshot.
    let first = history.writes.iter().find(|it| it.volume == last.volume).unwrap_or(last);
    let is_first_snapshot_late = if service.project == STORE {
        // Its members take snapshots only every five minutes, and a replica may have none but the first.
        history.causes(Effect::Outage, "", first.at, next.at).next().is_some()
    } else {
        let mut outages = history.causes(Effect::Outage, "", first.at, first.at + REPLICATION_LAG);
        outages.any(|fault| fault.effects.nodes.contains(&first.node))
    };
    let was_emptied = |action: &Action| {
        [Effect::Overwrite, Effect::Delete].into_iter().any(|effect| {
            let mut commands =
                history.causes(effect, service.project, Duration::ZERO, action.ended);
            commands.any(|other| other.effects.reaches(Effect::SetBack, service))
        })
    };
    let is_earlier = |action: &Action| match next.previous {
        Some(found) => history.writes[found].at <= action.ended,
        None => {
            is_first_snapshot_late
                || was_emptied(action)
                || may_restore_empty(history, action, first)
        }
    };
    // A deleted volume is replaced by another, even if a container that was starting has still written to it.
    let deletion = history
        .numbered_causes(
            Effect::Delete,
            service.project,
            first.started.saturating_sub(STOPPING),
            next.at,
        )
        .find(|_| next.previous.is_none() && next.volume != last.volume);
    let exact =
        unspent(Effect::SetBack).find(|(number, _)| target(*number) == Some(&next.previous));
    let earlier = unspent(Effect::SetBack).filter(|(number, action)| {
        is_earlier(action) && (target(*number).is_none() || has_failed_over)
    });
    // An import is the likelier cause of an empty volume, which leaves a restore for a later loss.
    let earlier = earlier.min_by_key(|(_, action)| {
        next.previous.is_none() && !action.effects.has(Effect::Overwrite)
    });
    let exact = deletion.or(exact).map(|(number, _)| Explanation::Exact(number));
    exact.or(earlier.map(|(number, _)| Explanation::Earlier(number)))
}

/// Whether this command restores a backup that ran while a volume's service first started, and so may lack its
/// `first` write. A later backup takes that one's place, unless it may have found the volume restored.
fn may_restore_empty(history: &History, command: &Action, first: &Write) -> bool {
    let named = |words: &'static str| {
        history.actions.iter().filter(move |action| {
            action.text.contains(words)
                && action.concerns(first.service.project)
                && action.outcome != Outcome::Refused
        })
    };
    let is_later = |backup: &Action| {
        backup.outcome == Outcome::Done
            && backup.began > first.at
            && backup.ended < command.began
            && !named("backup restore").any(|restore| restore.overlaps(backup.began, backup.ended))
    };
    command.text.contains("backup restore")
        && named("backup create").any(|backup| backup.overlaps(first.started, first.at))
        && !named("backup create").any(is_later)
}

/// What a failover or a command has replaced is in a snapshot or a branch.
fn verify_kept(history: &mut History, loss: Loss, explanation: Explanation, members: &[usize]) {
    let last = history.writes[loss.last].clone();
    let is_deletion = |command: usize| history.actions[command].effects.has(Effect::Delete);
    if members.is_empty()
        || explanation == Explanation::RivalVolume
        || matches!(explanation, Explanation::Exact(it) if is_deletion(it))
    {
        return;
    }
    let is_lost_with_disk = history
        .causes(Effect::LoseStorage, "", last.at, now())
        .any(|fault| fault.effects.nodes.contains(&last.node));
    if is_lost_with_disk {
        return;
    }
    if is_stored(history, last.volume, last.service, loss.last) {
        history.hold(Check::LostWritesKept);
        if members.contains(&last.node) && !may_be_dropped(history, &last) {
            memory::verify_kept(history, loss.last);
        }
    } else if !members.contains(&last.node) || may_be_dropped(history, &last) {
        history.excuse(Check::LostWritesKept);
    } else {
        let text = format!("{} has no branch with its write of {:.1?}", last.service, last.at);
        let at = history.writes[loss.next].at;
        history.violate_at(at, Check::LostWritesKept, last.service.project, text);
    }
}

/// Whether a later command has deleted the volume of this write, or one of its branches.
pub(super) fn may_be_dropped(history: &History, write: &Write) -> bool {
    let has_cause =
        |effect, since| history.causes_on(effect, write.service, since).next().is_some();
    // A container may still write when the command that deletes its volume has returned.
    has_cause(Effect::DropBranch, write.at)
        || has_cause(Effect::Delete, write.at.saturating_sub(STOPPING))
}

/// A write, and those that it builds on.
pub(super) fn ancestors(history: &History, write: usize) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(write), |write| history.writes[*write].previous)
}

/// Whether a snapshot or a branch of a volume, on any machine, has this write or one that builds on it.
pub(super) fn is_stored(
    history: &History,
    volume: VolumeId,
    service: Service,
    write: usize,
) -> bool {
    is_stored_in(history, volume, service, service.name, write)
}

/// The same for another of the service's files.
pub(super) fn is_stored_in(
    history: &History,
    volume: VolumeId,
    service: Service,
    file: &str,
    write: usize,
) -> bool {
    let all = |backend: &MemoryBackend| {
        let branches = backend.branches(volume).unwrap_or_default();
        let mut snapshots = backend.list(volume).unwrap_or_default();
        snapshots.extend(branches.into_iter().flat_map(|branch| branch.snapshots));
        snapshots
    };
    let mut stored = read_snapshots(volume, service, file, all).flatten();
    stored.any(|stored| ancestors(history, stored).any(|ancestor| ancestor == write))
}

/// The content of a service's file in each of these snapshots.
fn read_snapshots(
    volume: VolumeId,
    service: Service,
    name: &str,
    list: impl Fn(&MemoryBackend) -> Vec<SnapshotInfo>,
) -> impl Iterator<Item = Option<usize>> {
    let paths = [name.to_owned(), format!("{}/{name}", service.volume().unwrap_or_default())];
    let backends = cluster::machines().into_iter().flat_map(|machine| &machine.storage);
    let trees = backends.flat_map(move |backend| {
        list(backend)
            .into_iter()
            .filter_map(move |snapshot| backend.open(volume, snapshot.guid).ok())
    });
    trees.map(move |tree| {
        let mut content = Vec::new();
        paths.iter().find(|path| tree.read(path.as_bytes(), 0, &mut content).is_ok())?;
        String::from_utf8(content).ok()?.parse().ok()
    })
}
