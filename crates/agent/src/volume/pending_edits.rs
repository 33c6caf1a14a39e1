//! Sends edits of a volume or its service to the volume's master, which orders them. An edit that
//! cannot be delivered is stored and retried; a refused one is kept until the operator drops it. An
//! edit never overwrites another that its author did not see, and never waits for a node that was removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{ServiceId, StoreId, VolumeId, WallTime};
use flocker_gossip::map::pending::Pending;
use flocker_gossip::map::typed::Typed as _;
use flocker_gossip::map::{Amendment, Edit, Kind, MapError, MapView};
use flocker_gossip::model::{Failover, ServiceSpec, Trash, VolumeSpec};
use flocker_records::nodes::is_removed;
use tokio_util::sync::CancellationToken;

pub mod starts;

use crate::context::capabilities::{Capability, lacks};
use crate::context::error::of_map;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, barrier};
use crate::rpc::{AddedRequest, Reply, Request};
use crate::service::updates;

/// Time for a master to take in an edit.
const EDIT_DEADLINE: Duration = Duration::from_secs(5);
/// The time between two attempts while an edit is pending. Only its master's answer shows that it can be made.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Clocks of nodes may differ by less.
const WAITED_MILLIS: u64 = 60_000;

/// What to do after a refusal.
const SEE_FIRST: &str = "check the current state with 'flocker status', then repeat the command";

/// What became of an edit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is made.
    Made,
    /// It waits under this number, because of this.
    Waits {
        /// Its number.
        number: u64,
        /// Why.
        why: String,
    },
}

/// Where an edit of a volume belongs.
enum Place {
    Here,
    There(StoreId),
    /// Nowhere at the moment, and why.
    Nowhere(String),
}

/// Why an edit was not made.
pub enum NotMade {
    /// It can be made later.
    Later(String),
    /// It never will.
    Refused(String),
}

/// Has the master of the service's volume make the edit, or keeps it until that can be. A service without a
/// volume has no master: the edit is made here.
pub async fn amend_service(
    cx: &Context,
    service: &ServiceSpec,
    amendment: Amendment,
) -> Result<Outcome, ApiError> {
    amend_or_queue(cx, service.volume_id(), amendment).await
}

/// As [`amend_now`], but an edit that cannot reach the master is queued.
pub async fn amend_or_queue(
    cx: &Context,
    volume: Option<VolumeId>,
    amendment: Amendment,
) -> Result<Outcome, ApiError> {
    if let Some(volume) = volume {
        return amend(cx, volume, amendment).await;
    }
    match make(cx, amendment) {
        Ok(()) => Ok(Outcome::Made),
        Err(NotMade::Refused(why)) => Err(refusal(why)),
        Err(NotMade::Later(why)) => Err(ApiError::internal(why)),
    }
}

/// Has the volume's master make the edit, or keeps it until that can be.
pub async fn amend(
    cx: &Context,
    volume: VolumeId,
    amendment: Amendment,
) -> Result<Outcome, ApiError> {
    let before = cx.map_view();
    match send(cx, volume, &amendment, None).await {
        Ok(()) => Ok(Outcome::Made),
        Err(NotMade::Refused(why)) => Err(refusal(why)),
        Err(NotMade::Later(why)) => {
            let number = starts::queue(cx, &before, amendment).map_err(|e| of_map(&e))?;
            tracing::info!(
                %volume,
                number,
                why,
                "an edit is pending until the volume's master applies it"
            );
            Ok(Outcome::Waits { number, why })
        }
    }
}

/// Makes an edit now, through the volume's master if there is a volume, or returns why not. Nothing is queued.
pub async fn amend_now(
    cx: &Context,
    volume: Option<VolumeId>,
    amendment: Amendment,
) -> Result<(), String> {
    let made = amend_without_queue(cx, volume, amendment).await;
    made.map_err(|(NotMade::Later(why) | NotMade::Refused(why))| why)
}

/// As [`amend_now`], for a caller that tells a refusal from a delay.
pub async fn amend_without_queue(
    cx: &Context,
    volume: Option<VolumeId>,
    amendment: Amendment,
) -> Result<(), NotMade> {
    match volume {
        Some(volume) => send(cx, volume, &amendment, None).await,
        None => make(cx, amendment),
    }
}

/// The error of a command whose edit was refused.
pub fn refusal(why: String) -> ApiError {
    ApiError::new(ErrorCode::Busy, why).hint(SEE_FIRST)
}

/// Answers a node that asks this one, as the volume's master, to make an edit.
pub fn answer(cx: &Context, amendment: Amendment) -> Result<Reply, ApiError> {
    let Some(volume) = volume_of(cx, &amendment) else {
        return Ok(Reply::Outdated { why: format!("{} is unknown to this node", amendment.key()) });
    };
    if cx.holds(volume).is_none() {
        let text = format!("{} is not currently the master of this volume", cx.name);
        return Err(ApiError::new(ErrorCode::Fenced, text).hint("try again in a moment"));
    }
    match make(cx, amendment) {
        Ok(()) => Ok(Reply::Done),
        Err(NotMade::Refused(why)) => Ok(Reply::Outdated { why }),
        Err(NotMade::Later(why)) => Err(ApiError::internal(why)),
    }
}

/// Sends what waits whenever its master can be reached, until the shutdown.
pub async fn run(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let has_pending = |view: &MapView| view.pending().any(|(_, edit)| edit.refused.is_none());
    while !stop.is_cancelled() {
        look(&cx).await?;
        stop.run_until_cancelled(cx.next_round(LOOK_EVERY, has_pending)).await;
    }
    Ok(())
}

/// One look: the edits of one volume in their order, up to the first that has to wait on.
pub async fn look(cx: &Context) -> Result<(), MapError> {
    let view = cx.map_view();
    let mut waits = BTreeSet::new();
    for (number, edit) in view.pending().filter(|(_, edit)| edit.refused.is_none()) {
        let Some(volume) = volume_of(cx, &edit.amendment) else {
            cx.map.refuse_pending(number, "the record no longer exists".to_owned())?;
            continue;
        };
        let is_orphan = !waits.contains(&volume) && is_orphaned(cx, volume).await;
        let seen = starts::seen_by(cx, number, &edit.amendment);
        let rest =
            starts::remainder(&cx.map_view(), edit.amendment.clone(), seen.unwrap_or(u64::MAX));
        let Some(amendment) = rest else {
            tracing::info!(number, "a start has cancelled a pending stop");
            unless_replaced(cx.map.remove_pending(number))?;
            continue;
        };
        if waits.contains(&volume) {
            continue;
        }
        let sent =
            if is_orphan { make(cx, amendment) } else { send(cx, volume, &amendment, seen).await };
        match sent {
            Ok(()) => made(cx, number, edit)?,
            Err(NotMade::Later(_)) => drop(waits.insert(volume)),
            Err(NotMade::Refused(why)) => {
                tracing::warn!(number, why, "the volume's master rejected a pending edit");
                unless_replaced(cx.map.refuse_pending(number, why))?;
            }
        }
    }
    Ok(())
}

/// Whether the volume's master was removed, and the other nodes know of no successor either. It may never have one.
async fn is_orphaned(cx: &Context, volume: VolumeId) -> bool {
    let has_lost_master = || matches!(place_of(cx, volume), Place::There(master) if is_removed(&cx.map_view(), master));
    has_lost_master() && Box::pin(barrier::reaches_half(cx)).await && has_lost_master()
}

fn made(cx: &Context, number: u64, edit: &Pending) -> Result<(), MapError> {
    tracing::info!(number, record = %edit.amendment.key(), "applied a pending edit");
    if edit.amendment.deletes()
        && let Some(service) = service_of(&edit.amendment)
    {
        // The routes went with the service when its removal was asked for.
        let view = cx.map_view();
        let routes = view.routes().chain(view.dangling_routes());
        let routes = routes.filter(|route| route.spec.service == service);
        let edits: Vec<Edit> = routes.map(|r| Edit::DeleteRoute(r.spec.key.clone())).collect();
        if !edits.is_empty() {
            cx.map.edit(edits)?;
        }
    }
    unless_replaced(cx.map.remove_pending(number))?;
    cx.wake.for_all();
    Ok(())
}

/// A newer edit of the same record may have taken its place meanwhile.
fn unless_replaced(done: Result<(), MapError>) -> Result<(), MapError> {
    match done {
        Err(MapError::NotPending { .. }) => Ok(()),
        done => done,
    }
}

/// `starts` is the count of starts that a pending stop has seen.
pub async fn send(
    cx: &Context,
    volume: VolumeId,
    amendment: &Amendment,
    starts: Option<u64>,
) -> Result<(), NotMade> {
    match place_of(cx, volume) {
        Place::Here => make(cx, amendment.clone()),
        Place::Nowhere(why) => Err(NotMade::Later(why)),
        // The volume may have no replica left, and then never has a master again.
        Place::There(master) if is_removed(&cx.map_view(), master) && needs_no_data(amendment) => {
            make(cx, amendment.clone())
        }
        Place::There(master) if !cx.is_live(master) => {
            let why = format!("its master {} is not responding", cx.name_of(master));
            Err(NotMade::Later(why))
        }
        Place::There(master) => {
            let edit = amendment.clone();
            let reply = match starts.filter(|_| !lacks(cx, master, Capability::Operations)) {
                Some(starts) => {
                    call_peer(cx, master, &AddedRequest::PendingStop(edit, starts), EDIT_DEADLINE)
                        .await
                }
                None => call_peer(cx, master, &Request::Amend(edit), EDIT_DEADLINE).await,
            };
            match reply {
                Ok(Reply::Done) => Ok(()),
                Ok(Reply::Outdated { why }) => Err(NotMade::Refused(why)),
                Ok(other) => Err(NotMade::Later(format!("unexpected response: {other:?}"))),
                Err(error) => Err(NotMade::Later(error.message)),
            }
        }
    }
}

/// Whether it deletes a service, gives one another volume, or changes the record of a volume.
fn needs_no_data(amendment: &Amendment) -> bool {
    let services = amendment.seen::<ServiceSpec>().zip(amendment.wanted::<ServiceSpec>());
    amendment.deletes()
        || services.is_some_and(|(old, new)| old.volume_id() != new.volume_id())
        || amendment.key().kind() == Kind::VOLUME
}

fn place_of(cx: &Context, volume: VolumeId) -> Place {
    if cx.holds(volume).is_some() {
        return Place::Here;
    }
    match master_of(cx, volume) {
        Some(master) if master != cx.me => Place::There(master),
        Some(_) => Place::Nowhere(format!("{} does not currently hold its lease", cx.name)),
        None => Place::Nowhere("it has no known master".to_owned()),
    }
}

/// The master that an edit of the volume waits for: the newest known, else who was to be first.
pub fn master_of(cx: &Context, volume: VolumeId) -> Option<StoreId> {
    let known = cx.volumes.masters.of(volume).map(|(_, store)| store);
    known
        .or_else(|| cx.placement(volume).map(|placement| placement.holder))
        .or_else(|| cx.map_view().volume(&volume).map(|v| v.spec.birth.master))
}

fn make(cx: &Context, mut amendment: Amendment) -> Result<(), NotMade> {
    let is_trashed = |volume: VolumeSpec| {
        cx.map_view().volume(&volume.id).and_then(|listed| listed.spec.policy.trash)
    };
    let trashed = amendment.wanted::<VolumeSpec>().and_then(is_trashed);
    if let Some(later) = trashed_now(&amendment, trashed, cx.clock.wall()) {
        amendment = later;
    }
    if let Some(volume) = amendment.wanted::<VolumeSpec>() {
        let is_trashed = volume.policy.trash.is_some();
        if is_trashed && let Some(service) = cx.service_of(volume.id) {
            return Err(NotMade::Refused(format!("service {} uses {}", service.name, volume.name)));
        }
        // Nobody ends Docker's containers when another node takes their volume over.
        let seen = amendment.seen::<VolumeSpec>().map(|seen| seen.policy.failover);
        let failover = volume.policy.failover;
        let fails_over = failover != Failover::Manual && seen != Some(failover);
        if (is_trashed || fails_over)
            && let Err(used) = cx.docker_volumes.unused(&cx.name, &volume)
        {
            return Err(NotMade::Refused(format!("{}; {}", used.message, used.hint)));
        }
    }
    let update = updates::record_for(cx, &amendment);
    match cx.map.edit([Edit::Amend(amendment)].into_iter().chain(update).collect::<Vec<_>>()) {
        Ok(()) => {
            cx.wake.for_all();
            Ok(())
        }
        Err(error @ MapError::NoRoom { .. }) => Err(NotMade::Later(error.to_string())),
        Err(error) if error.is_fatal() => Err(NotMade::Later(error.to_string())),
        Err(error) => Err(NotMade::Refused(error.to_string())),
    }
}

/// The same edit with the time in the trash begun anew, if it puts a volume there and has waited for that: it may be over
/// already, and somebody is to have it to think again. If it is `trashed` already, the edit was made before, and nobody
/// heard of it.
fn trashed_now(amendment: &Amendment, trashed: Option<Trash>, now: WallTime) -> Option<Amendment> {
    let (seen, mut wanted) = (amendment.seen::<VolumeSpec>()?, amendment.wanted::<VolumeSpec>()?);
    let trash = wanted.policy.trash.filter(|trash| seen.policy.trash != Some(*trash))?;
    if now.as_millis().abs_diff(trash.since.as_millis()) < WAITED_MILLIS {
        return None;
    }
    let until = now + trash.until.saturating_since(trash.since);
    wanted.policy.trash = trashed.or(Some(Trash { since: now, until }));
    Some(Amendment::change(&seen, &wanted))
}

/// The volume whose master decides on this edit, if the record is known.
pub fn volume_of(cx: &Context, amendment: &Amendment) -> Option<VolumeId> {
    match amendment.key().kind() {
        Kind::VOLUME => VolumeSpec::id_of(amendment.key()),
        Kind::SERVICE => {
            let service = service_of(amendment)?;
            cx.map_view().service(&service)?.spec.volume_id()
        }
        _ => None,
    }
}

fn service_of(amendment: &Amendment) -> Option<ServiceId> {
    let key = amendment.key();
    ServiceSpec::id_of(key).filter(|_| key.kind() == Kind::SERVICE)
}

/// What to tell of an edit that waits.
pub fn waits(outcome: Outcome, what: &str) -> Option<String> {
    match outcome {
        Outcome::Made => None,
        Outcome::Waits { number, why } => Some(format!(
            "{what}: the change is pending as edit {number}, because {why}; see 'flocker pending \
             ls'"
        )),
    }
}

#[cfg(test)]
mod tests {
    use flocker_gossip::model::{Birth, VolumePolicy};

    use super::*;

    #[test]
    fn the_time_in_the_trash_begins_when_a_volume_is_put_there() {
        let at = |hours: u64| WallTime::from_millis(hours * 3_600_000);
        let store = StoreId::from_bytes([1; 16]);
        let seen = VolumeSpec {
            id: VolumeId::from_bytes([1; 16]),
            name: flocker_base::Name::new("data").expect("a name"),
            birth: Birth {
                master: store,
                replicas: vec![store],
                voters: std::iter::once(store).collect(),
            },
            policy: VolumePolicy::default(),
        };
        let mut wanted = seen.clone();
        wanted.policy.trash = Some(Trash { since: at(100), until: at(124) });
        let amendment = Amendment::change(&seen, &wanted);
        assert_eq!(trashed_now(&amendment, None, at(100)), None, "it was asked for just now");
        let late = trashed_now(&amendment, None, at(150)).expect("it has waited");
        let of = |made: &Amendment| made.wanted::<VolumeSpec>().and_then(|it| it.policy.trash);
        let trash = of(&late);
        assert_eq!(trash, Some(Trash { since: at(150), until: at(174) }));
        let again = trashed_now(&amendment, trash, at(160)).expect("it waited on");
        assert_eq!(of(&again), trash, "it was made, though nobody heard of it");
        // Other changes of what is in the trash leave its time alone, and so does taking it out.
        assert_eq!(trashed_now(&Amendment::change(&wanted, &wanted), None, at(150)), None);
        assert_eq!(trashed_now(&Amendment::change(&wanted, &seen), None, at(150)), None);
    }
}
