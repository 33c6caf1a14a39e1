//! Turns elections and lease changes into entries of the event log.

use std::time::Duration;

use flocker_base::{StoreId, VolumeId};
use flocker_gossip::lease::{CampaignFailure, Election, LeaseEvent};
use flocker_gossip::model::VolumeSpec;

use super::reconcile::CampaignReason;
use crate::context::Context;
use crate::state::events::About;

/// This node begins to ask for a volume.
pub(crate) fn campaign(cx: &Context, volume: &VolumeSpec, rank: u32, reason: CampaignReason) {
    let why = match reason {
        CampaignReason::Birth => "it is new",
        CampaignReason::MasterSilent => "its master is not responding",
        CampaignReason::Released => "its master released it",
        CampaignReason::Mine => "this node was its last master",
    };
    let damage = cx.volumes.verification.damage(volume.id).map_or_else(String::new, |damage| {
        format!("; its replica is damaged ({damage}), but no node with an intact one ran first")
    });
    let text = format!(
        "{} is a candidate for master of {}: {why} (rank {rank}){damage}",
        cx.name, volume.name
    );
    add(cx, "election.asked", volume.name.as_str(), text);
}

/// Tells what the lease core says; what it repeats each heartbeat is not told.
pub(crate) fn lease_event(cx: &Context, event: &LeaseEvent) {
    let Some((kind, text)) = line(cx, event) else { return };
    let volume = event.volume();
    add(cx, kind, &name(cx, volume), text);
}

fn add(cx: &Context, kind: &str, volume: &str, text: String) {
    cx.events.add_news(cx.clock.wall(), kind, About::Cluster(volume), text);
}

fn name(cx: &Context, volume: VolumeId) -> String {
    let view = cx.map_view();
    view.volume(&volume).map_or_else(|| volume.short(), |known| known.spec.name.to_string())
}

fn line(cx: &Context, event: &LeaseEvent) -> Option<(&'static str, String)> {
    let (me, of) = (&cx.name, |store: &StoreId| cx.name_of(*store));
    let volume = name(cx, event.volume());
    Some(match event {
        LeaseEvent::Won { epoch, election: Some(election), .. } => {
            let how = steps(election, |store| of(&store).to_string());
            ("election.won", format!("{me} is master of {volume} in epoch {epoch}: {how}"))
        }
        LeaseEvent::Won { epoch, election: None, .. } => (
            "lease.kept",
            format!("{me} remains master of {volume} in epoch {epoch} after restarting"),
        ),
        LeaseEvent::Freeze { .. } => (
            "lease.late",
            format!("volume {volume} is frozen on {me}: too few other nodes responded in time"),
        ),
        LeaseEvent::Lost { epoch, superseded_by: Some(by), .. } => {
            ("lease.lost", format!("{me} lost {volume}: epoch {by} superseded its epoch {epoch}"))
        }
        LeaseEvent::Lost { epoch, superseded_by: None, .. } => {
            ("lease.lost", format!("{me} lost {volume}: epoch {epoch} ended without a successor"))
        }
        LeaseEvent::HolderSilent { holder, epoch, .. } => (
            "promise.ended",
            format!(
                "{me} withdrew its vote on {volume}: {} is not responding (epoch {epoch})",
                of(holder)
            ),
        ),
        LeaseEvent::HolderReleased { successor: Some(to), .. } => {
            ("lease.released", format!("{volume} was released to {}", of(to)))
        }
        LeaseEvent::HolderReleased { successor: None, .. } => {
            ("lease.released", format!("{volume} was released without a successor"))
        }
        LeaseEvent::Behind { best, at, .. } => (
            "election.behind",
            format!(
                "{me} is fetching {volume} up to {best} from {} before becoming master",
                of(at)
            ),
        ),
        LeaseEvent::NeedsDecision { .. } => (
            "election.undecided",
            format!("{volume} needs a decision: every reachable replica is beyond its lag limit"),
        ),
        LeaseEvent::CampaignFailed { why: CampaignFailure::NoQuorum { missing }, .. } => {
            let missing: Vec<_> = missing.iter().map(|s| of(s).to_string()).collect();
            let text = format!(
                "{me} cannot become master of {volume}: missing voters: {}",
                missing.join(", ")
            );
            ("election.failed", text)
        }
        LeaseEvent::CampaignFailed { why: CampaignFailure::Held { holder, epoch }, .. } => (
            "election.failed",
            format!(
                "{me} cannot become master of {volume}: {} holds the lease in epoch {epoch}",
                of(holder)
            ),
        ),
        LeaseEvent::CampaignFailed { why, .. } => {
            ("election.failed", format!("{me} cannot become master of {volume}: {why}"))
        }
        LeaseEvent::VotersChanged { config, .. } => {
            let voters: Vec<_> = config.voters.iter().map(|s| of(s).to_string()).collect();
            ("voters.changed", format!("the voters of {volume} are {}", voters.join(", ")))
        }
        LeaseEvent::Renewed { .. } => return None,
    })
}

/// How long each step took, and whose grants it was.
fn steps(election: &Election, name: impl Fn(StoreId) -> String) -> String {
    let Election { asked, granted, confirmed, by, lost } = election;
    let total = *asked + *granted + *confirmed;
    let by: Vec<_> = by.iter().map(|store| name(*store)).collect();
    let again = match lost {
        0 => String::new(),
        lost => format!(" after {lost} failed round(s)"),
    };
    format!(
        "elected in {} ms{again} (asked {}, granted {}, confirmed {}), granted by {}",
        millis(total),
        millis(*asked),
        millis(*granted),
        millis(*confirmed),
        by.join(", ")
    )
}

fn millis(span: Duration) -> u128 {
    span.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_elections_steps_add_up() {
        let ms = Duration::from_millis;
        let by = vec![StoreId::from_bytes([1; 16]), StoreId::from_bytes([2; 16])];
        let election = Election { asked: ms(12), granted: ms(3), confirmed: ms(5), by, lost: 0 };
        let name = |store: StoreId| format!("n{}", store.as_bytes()[0]);
        assert_eq!(
            steps(&election, name),
            "elected in 20 ms (asked 12, granted 3, confirmed 5), granted by n1, n2"
        );
        let election = Election { lost: 2, ..election };
        assert!(steps(&election, name).contains("20 ms after 2 failed round(s)"));
    }
}
