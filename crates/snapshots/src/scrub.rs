//! Scrubbing: the master has every replica read the same snapshot, compares the digests, and
//! repairs or recreates a damaged replica.
//!
//! A replica is recreated only if two others are intact. The master's own data is repaired where
//! each block can be verified, and is otherwise only reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::catalog::inventory;
use flocker_agent::context::Context;
use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::{Finding, Reply, Request, VerifyRequest};
use flocker_agent::state::events::About;
use flocker_api::{ApiError, CopyCheck, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{BootTime, Head, StoreId, VolumeId, WallTime};
use flocker_gossip::model::VolumeSpec;
use flocker_replicate::Guid;
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;
use rand::Rng as _;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod verdict;

use crate::verify;
use verdict::{Verdict, is_unmended, is_wrong, judge};

/// Time between two looks for a volume whose turn it is.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Each volume is read so often, and sooner while something is wrong with it.
const EVERY: Duration = Duration::from_secs(7 * 86_400);
const EVERY_DAMAGED: Duration = Duration::from_secs(86_400);
/// One that nothing could be said of waits so long, for it would be the first to be read for ever.
const AGAIN: Duration = Duration::from_secs(6 * 3600);
/// Time for a node to say how far it is.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between two such questions, the first and the longest.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(2)];
/// How many may fail one after the other.
const PATIENCE: u32 = 30;
/// Time for a node to remove its copy.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to make a copy anew.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);

/// Has each volume that this node leads read in its turn, for as long as the agent runs.
pub fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("scrub", move |stop| run(Arc::clone(&cx), stop));
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let scrubbing = async {
        let mut tried: BTreeMap<VolumeId, BootTime> = BTreeMap::new();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let now = cx.now();
            tried.retain(|_, at| now.saturating_since(*at) < AGAIN);
            let Some(spec) = due(&cx, &tried) else { continue };
            tried.insert(spec.id, now);
            if let Err(error) = volume(&cx, &spec).await {
                tracing::warn!(volume = %spec.name, %error, "cannot scrub the volume");
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = scrubbing => {}
    }
    // A thread that reads would keep the agent from ending.
    cx.volumes.verification.stop.cancel();
    Ok(())
}

/// The volume led here whose turn it is.
fn due(cx: &Context, tried: &BTreeMap<VolumeId, BootTime>) -> Option<VolumeSpec> {
    let view = cx.map_view();
    let led = view.volumes().map(|listed| listed.spec.id).filter(|id| leads(cx, *id));
    let known = led.map(|id| {
        (id, cx.volumes.verification.of(id), cx.volumes.verification.unmended.of(id).is_some())
    });
    let id = longest_unread(known, tried, cx.clock.wall())?;
    view.volume(&id).map(|listed| listed.spec.clone())
}

/// Of these volumes, each with what the copy here was last found to be and whether any is still to be mended,
/// the one that was not read for the longest time, if that is long enough, but for those that were tried lately.
/// Pure.
fn longest_unread(
    known: impl IntoIterator<Item = (VolumeId, Option<CopyCheck>, bool)>,
    tried: &BTreeMap<VolumeId, BootTime>,
    now: WallTime,
) -> Option<VolumeId> {
    let waiting = known.into_iter().filter_map(|(id, check, unmended)| {
        let is_damaged = unmended || check.as_ref().is_some_and(|check| check.damage.is_some());
        let every = if is_damaged { EVERY_DAMAGED } else { EVERY };
        let at = check.map_or_else(|| born(id), |check| check.at);
        (now.saturating_since(at) >= every && !tried.contains_key(&id)).then_some((at, id))
    });
    waiting.min().map(|(_, id)| id)
}

/// When the volume was made: its id begins with that.
fn born(volume: VolumeId) -> WallTime {
    let millis = volume.as_bytes()[..6].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    WallTime::from_millis(millis)
}

fn leads(cx: &Context, volume: VolumeId) -> bool {
    cx.writable_epoch(volume).is_some()
}

/// Compares the copies of a volume that this node leads, and sees to those that are damaged. Answers what
/// was found, a sentence each; the first sums it up.
pub(crate) async fn volume(cx: &Arc<Context>, spec: &VolumeSpec) -> Result<Vec<String>, ApiError> {
    let busy = |text: String| ApiError::new(ErrorCode::Busy, text).hint("try again later");
    if !leads(cx, spec.id) {
        let text = format!("{} is not currently the master of volume {}", cx.name, spec.name);
        return Err(ApiError::new(ErrorCode::Fenced, text).hint("see flocker status"));
    }
    let Some(_turn) = Turn::take(cx, spec.id) else {
        return Err(busy(format!("volume {} is already being scrubbed", spec.name)));
    };
    let (snapshot, head, nodes) = common(cx, spec)
        .await
        .ok_or_else(|| busy(format!("volume {} has no snapshot to compare yet", spec.name)))?;
    let scrub = Scrub { cx, spec, snapshot, head };
    let looks = nodes.iter().map(|node| (*node, Vec::new())).collect();
    let found = scrub.look(looks).await;
    let mut verdicts = judge(&found);
    let mut said = scrub.tell(&verdicts, &found);
    // Before anything is mended, for that may take long.
    scrub.note(&verdicts).await;
    let mended = scrub.mend(&mut verdicts, &found).await;
    if !mended.is_empty() {
        scrub.note(&verdicts).await;
        said.extend(mended);
    }
    let sound = verdicts.values().filter(|verdict| **verdict == Verdict::Sound).count();
    let text = format!(
        "{sound} of {} replicas of {} are intact (compared snapshot {head})",
        replica_nodes(spec, cx.placement(spec.id).as_ref()).len(),
        spec.name
    );
    tracing::info!(volume = %spec.name, "{text}");
    said.insert(0, text);
    Ok(said)
}

/// The newest snapshot that the most copies have, this node's own among them.
async fn common(cx: &Arc<Context>, spec: &VolumeSpec) -> Option<(Guid, Head, Vec<StoreId>)> {
    let (catalog, _) = inventory::gather(cx, spec.id).await;
    let placement = cx.placement(spec.id);
    let wanted = replica_nodes(spec, placement.as_ref());
    let shared = catalog.line.into_iter().filter_map(|known| {
        let nodes: Vec<_> = known.nodes.into_iter().filter(|node| wanted.contains(node)).collect();
        nodes.contains(&cx.me).then_some((known.info.guid, known.info.head, nodes))
    });
    // Of those that as many have the last one counts, and the line ends with the newest.
    shared.max_by_key(|(_, _, nodes)| nodes.len())
}

/// One comparison of a volume at a time.
struct Turn<'a>(&'a Context, VolumeId);

impl<'a> Turn<'a> {
    fn take(cx: &'a Context, volume: VolumeId) -> Option<Self> {
        let free = locked(&cx.volumes.verification.compared).insert(volume);
        // Made only then: its end would free what is another's.
        if free { Some(Self(cx, volume)) } else { None }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        locked(&self.0.volumes.verification.compared).remove(&self.1);
    }
}

struct Scrub<'a> {
    cx: &'a Arc<Context>,
    spec: &'a VolumeSpec,
    snapshot: Guid,
    head: Head,
}

impl Scrub<'_> {
    /// Has these nodes read their copies, all at the same time, and mend them first from the nodes given.
    async fn look(&self, nodes: BTreeMap<StoreId, Vec<StoreId>>) -> BTreeMap<StoreId, Finding> {
        let mut looking = JoinSet::new();
        for (node, mend_from) in nodes {
            let number = locked(&self.cx.random).next_u64();
            let (volume, snapshot) = (self.spec.id, self.snapshot);
            let look = VerifyRequest { volume, snapshot, number, mend_from };
            let cx = Arc::clone(self.cx);
            looking.spawn(async move { (node, found_by(&cx, node, look).await) });
        }
        let mut found = BTreeMap::new();
        while let Some(ended) = looking.join_next().await {
            match ended {
                Ok((node, finding)) => drop(found.insert(node, finding)),
                Err(error) => tracing::warn!(%error, "a replica check was interrupted"),
            }
        }
        found
    }

    /// Mends what is damaged, as far as others are sound. Says what was done.
    async fn mend(
        &self,
        verdicts: &mut BTreeMap<StoreId, Verdict>,
        found: &BTreeMap<StoreId, Finding>,
    ) -> Vec<String> {
        let is_sound = |(_, verdict): &(&StoreId, &Verdict)| **verdict == Verdict::Sound;
        let sound: Vec<StoreId> = verdicts.iter().filter(is_sound).map(|(node, _)| *node).collect();
        let Some(right) = sound.first().and_then(|node| found.get(node)).and_then(print) else {
            return Vec::new();
        };
        let damaged = verdicts.iter().filter(|(_, it)| matches!(it, Verdict::Damaged(_)));
        let damaged: Vec<StoreId> = damaged.map(|(node, _)| *node).collect();
        let looks = damaged.iter().map(|node| (*node, sound.clone())).collect();
        let again = self.look(looks).await;
        let mut said = Vec::new();
        for node in damaged {
            // Two others are sound, one of them here, from where the new one comes.
            let spare = node != self.cx.me && sound.len() > 1 && sound.contains(&self.cx.me);
            let spare = spare && again.get(&node).is_some_and(|found| is_wrong(found, right));
            let how = if again.get(&node).and_then(print) == Some(right) {
                "repaired from another replica"
            } else if spare && self.make_anew(node).await {
                "recreated"
            } else {
                continue;
            };
            verdicts.insert(node, Verdict::Sound);
            let text =
                format!("the replica of {} on {} was {how}", self.spec.name, self.cx.name_of(node));
            self.event("copy.mended", &text);
            said.push(text);
        }
        said
    }

    fn event(&self, kind: &str, text: &str) {
        let (cx, volume) = (self.cx, self.spec.name.as_str());
        tracing::warn!(volume, "{text}");
        cx.events.add_news(cx.clock.wall(), kind, About::Volume(volume), text.to_owned());
    }

    /// Has a replica give its copy up, and sends it a new one.
    async fn make_anew(&self, node: StoreId) -> bool {
        let (cx, volume) = (self.cx, self.spec.id);
        // The looks took their time: whoever leads it now, or is about to, may need that copy.
        let text = format!("recreate the replica of {} on {}", self.spec.name, cx.name_of(node));
        let Ok(lock) = cx.volumes.locks.acquire(volume, text, cx.now()) else { return false };
        if !leads(cx, volume) {
            return false;
        }
        let given_up = call_peer(cx, node, &Request::GiveUpCopy { volume }, DISCARD_TIMEOUT).await;
        drop(lock);
        if !matches!(given_up, Ok(Reply::Done)) {
            tracing::warn!(
                volume = %self.spec.name,
                node = %cx.name_of(node),
                ?given_up,
                "cannot discard a damaged replica"
            );
            return false;
        }
        let sent = Box::pin(cx.replicator.bring_up_to_date(volume, node, RECREATE_TIMEOUT)).await;
        if let Err(error) = &sent {
            tracing::warn!(%volume, %error, "cannot recreate a replica yet");
            // What it acknowledged it has no more: the schedule is to find that out.
            cx.replicator.returned(node);
        }
        sent.is_ok()
    }

    /// Says what is thought of each copy, as events and to whoever asked.
    fn tell(
        &self,
        verdicts: &BTreeMap<StoreId, Verdict>,
        found: &BTreeMap<StoreId, Finding>,
    ) -> Vec<String> {
        let (cx, volume) = (self.cx, &self.spec.name);
        let mut said = Vec::new();
        for (node, verdict) in verdicts {
            let of = format!("the replica of {volume} on {}", cx.name_of(*node));
            let (kind, text) = match (verdict, found.get(node)) {
                (Verdict::Sound, Some(Finding::Sound { mended: 1.., .. })) => {
                    ("copy.mended", format!("{of} had damaged files, which were repaired"))
                }
                (Verdict::Sound, _) => continue,
                (Verdict::Damaged(why), _) => ("copy.damaged", format!("{of} is damaged: {why}")),
                (Verdict::Differs(why), _) => ("copy.differs", format!("{of}: {why}")),
                (Verdict::Unknown(why), _) => {
                    said.push(format!("{of} was not read: {why}"));
                    continue;
                }
            };
            self.event(kind, &text);
            said.push(text);
        }
        said
    }

    /// Has each node remember what is thought of its copy: it is what it goes by in an election.
    async fn note(&self, verdicts: &BTreeMap<StoreId, Verdict>) {
        let (cx, volume) = (self.cx, self.spec.id);
        if let Err(error) = self.note_unmended(verdicts).await {
            tracing::warn!(%volume, %error, "cannot record whether a replica still needs repair");
        }
        for (node, verdict) in verdicts {
            let damage = match verdict {
                Verdict::Sound => None,
                Verdict::Damaged(why) | Verdict::Differs(why) => Some(why.clone()),
                Verdict::Unknown(_) => continue,
            };
            let check = CopyCheck { at: cx.clock.wall(), snapshot: self.head, damage };
            let noted = if *node == cx.me {
                note(cx, volume, check).await
            } else {
                call_peer(cx, *node, &Request::NoteCheck { volume, check }, RPC_TIMEOUT).await
            };
            if let Err(error) = noted {
                tracing::warn!(%volume, %error, "cannot send the scrub result to a node");
            }
        }
    }

    /// Remembers here whether any copy is still to be mended: the volume's next turn comes sooner then.
    async fn note_unmended(&self, verdicts: &BTreeMap<StoreId, Verdict>) -> Result<bool> {
        let (cx, volume) = (Arc::clone(self.cx), self.spec.id);
        let was = cx.volumes.verification.unmended.of(volume).is_some();
        let wanted = replica_nodes(self.spec, cx.placement(volume).as_ref()).len();
        let snapshot = is_unmended(was, verdicts, wanted).then_some(self.snapshot);
        spawn_blocking(move || cx.volumes.verification.unmended.note(volume, snapshot)).await?
    }
}

fn print(finding: &Finding) -> Option<&str> {
    match finding {
        Finding::Sound { print, .. } => Some(print),
        _ => None,
    }
}

/// Remembers what a volume's master thinks of the copy here.
pub async fn note(
    cx: &Arc<Context>,
    volume: VolumeId,
    check: CopyCheck,
) -> Result<Reply, ApiError> {
    let noting = Arc::clone(cx);
    let noted = spawn_blocking(move || noting.volumes.verification.note(volume, Some(check))).await;
    noted
        .map_err(|error| ApiError::internal(error.to_string()))?
        .map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Reply::Done)
}

/// Asks a node until it has read its copy.
async fn found_by(cx: &Arc<Context>, node: StoreId, look: VerifyRequest) -> Finding {
    let [mut pause, longest] = PAUSES;
    let mut failures = 0;
    loop {
        let told = if node == cx.me {
            Ok(verify::poll(cx, &look))
        } else {
            match call_peer(cx, node, &Request::Look(look.clone()), RPC_TIMEOUT).await {
                Ok(Reply::Looked(found)) => Ok(found),
                Ok(other) => Err(format!("unexpected response: {other:?}")),
                Err(error) => Err(error.to_string()),
            }
        };
        match told {
            Ok(Some(found)) => return found,
            Ok(None) => failures = 0,
            Err(why) if failures >= PATIENCE || !cx.is_live(node) => {
                return Finding::Unread { why };
            }
            Err(_) => failures += 1,
        }
        if !leads(cx, look.volume) {
            return Finding::Unread { why: "another node is now master of the volume".to_owned() };
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(longest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u64) -> WallTime {
        WallTime::from_millis(1_800_000_000_000 + number * 86_400_000)
    }

    fn made_on(number: u64) -> VolumeId {
        VolumeId::new(day(number), [1; 10])
    }

    fn read_on(number: u64, damage: Option<&str>) -> CopyCheck {
        CopyCheck { at: day(number), snapshot: Head::NONE, damage: damage.map(str::to_owned) }
    }

    #[test]
    fn a_volume_is_due_a_week_after_it_was_made_or_read_and_a_damaged_one_after_a_day() {
        let is_due = |check: Option<CopyCheck>, today| {
            longest_unread([(made_on(0), check, false)], &BTreeMap::new(), day(today)).is_some()
        };
        assert!(!is_due(None, 6) && is_due(None, 7));
        let sound = || Some(read_on(10, None));
        assert!(!is_due(sound(), 16) && is_due(sound(), 17));
        let damaged = || Some(read_on(10, Some("a chunk")));
        assert!(!is_due(damaged(), 10) && is_due(damaged(), 11));
        assert!(!is_due(damaged(), 8), "the clock was set back");
    }

    #[test]
    fn a_volume_with_an_unmended_replica_is_due_after_a_day_though_the_copy_here_is_sound() {
        let is_due = |today| {
            let known = [(made_on(0), Some(read_on(10, None)), true)];
            longest_unread(known, &BTreeMap::new(), day(today)).is_some()
        };
        assert!(!is_due(10) && is_due(11));
    }

    #[test]
    fn what_waits_longest_is_first_and_what_was_tried_keeps_no_other_waiting() {
        let [old, unread, fresh] = [0, 3, 1].map(made_on);
        let known = [
            (old, Some(read_on(5, None)), false),
            (unread, None, false),
            (fresh, Some(read_on(19, None)), false),
        ];
        let next = |tried: &[VolumeId]| {
            let tried = tried.iter().map(|id| (*id, BootTime::from_millis(0))).collect();
            longest_unread(known.clone(), &tried, day(20))
        };
        assert_eq!(next(&[]), Some(unread));
        assert_eq!(next(&[unread]), Some(old));
        assert_eq!(next(&[unread, old]), None);
    }
}
