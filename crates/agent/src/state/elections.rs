//! Hints for each volume's election: a fresher replica to fetch, a pending operator decision, an
//! invitation to take over. The reconcile function decides what follows.

use std::collections::HashMap;
use std::time::Duration;

use flocker_base::{Epoch, Head, Name, StoreId, VolumeId};
use flocker_gossip::lease::{CampaignFailure, LeaseEvent};

/// The levels of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hints {
    /// A fresher copy that a campaign needs first, and who has it.
    pub(crate) behind: Option<(Head, StoreId)>,
    /// Why no election can go on without a person.
    pub(crate) needs_decision: Option<String>,
    /// The master released the volume to this node and said so itself.
    pub invited: bool,
    /// This node's own release was not taken up: it may claim the volume again.
    pub(crate) reopened: bool,
}

/// The levels of all volumes.
#[derive(Debug, Default)]
pub struct ElectionHints {
    volumes: HashMap<VolumeId, Hints>,
    /// For each volume that this node has last campaigned for because it was handed it, the epoch of its last master.
    handovers: HashMap<VolumeId, Epoch>,
}

impl ElectionHints {
    pub fn of(&self, volume: VolumeId) -> Hints {
        self.volumes.get(&volume).cloned().unwrap_or_default()
    }

    /// Takes in one event. What people read names nodes by these names.
    pub(crate) fn hear(&mut self, event: &LeaseEvent, name: impl Fn(StoreId) -> Name) {
        match event {
            LeaseEvent::Won { volume, .. } => self.settled(*volume),
            LeaseEvent::Behind { volume, best, at } => {
                self.entry(*volume).behind = Some((*best, *at));
            }
            LeaseEvent::NeedsDecision { volume, candidates, newest } => {
                let listed: Vec<String> = candidates
                    .iter()
                    .map(|(store, stamp)| {
                        let behind = newest.taken_at.saturating_since(stamp.taken_at);
                        let behind = Duration::from_secs(behind.as_secs());
                        let behind = humantime::format_duration(behind);
                        format!(
                            "{} has snapshot {}, {behind} before the last write",
                            name(*store),
                            stamp.head
                        )
                    })
                    .collect();
                self.entry(*volume).needs_decision = Some(format!(
                    "every reachable replica is further behind than the lag limit allows: {}",
                    listed.join("; ")
                ));
            }
            // Its voters hear from that one all the while: the release was taken up after all.
            LeaseEvent::CampaignFailed {
                volume,
                why: CampaignFailure::Held { .. },
                ended: true,
            } => self.entry(*volume).reopened = false,
            LeaseEvent::Renewed { .. }
            | LeaseEvent::Freeze { .. }
            | LeaseEvent::Lost { .. }
            | LeaseEvent::HolderSilent { .. }
            | LeaseEvent::HolderReleased { .. }
            | LeaseEvent::CampaignFailed { .. }
            | LeaseEvent::VotersChanged { .. } => {}
        }
    }

    /// Notes a campaign. `handed_over` is the last master's epoch, if that has released the volume to this node.
    pub(crate) fn campaigned(&mut self, volume: VolumeId, handed_over: Option<Epoch>) {
        match handed_over {
            Some(epoch) => self.handovers.insert(volume, epoch),
            None => self.handovers.remove(&volume),
        };
    }

    /// Whether the master of this epoch, or a later one, has released the volume to this node.
    pub(crate) fn was_handed_over(&self, volume: VolumeId, last: Epoch) -> bool {
        self.handovers.get(&volume).is_some_and(|epoch| *epoch >= last)
    }

    /// A master is known again: what was said of the time without one is past.
    pub fn settled(&mut self, volume: VolumeId) {
        self.volumes.remove(&volume);
    }

    /// The fresher copy was fetched, or could not be.
    pub(crate) fn fetched(&mut self, volume: VolumeId) {
        self.entry(volume).behind = None;
    }

    /// The master asks this node to take the volume over.
    pub fn invited(&mut self, volume: VolumeId) {
        self.entry(volume).invited = true;
    }

    /// The invitation ran out, or was followed.
    pub fn uninvited(&mut self, volume: VolumeId) {
        self.entry(volume).invited = false;
    }

    /// This node's release was not taken up.
    pub(crate) fn reopened(&mut self, volume: VolumeId) {
        self.entry(volume).reopened = true;
    }

    fn entry(&mut self, volume: VolumeId) -> &mut Hints {
        self.volumes.entry(volume).or_default()
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;
    use flocker_gossip::lease::Stamp;

    use super::*;

    #[test]
    fn a_decision_is_asked_for_with_names_and_ages() {
        let stamp = |seq, taken_at| Stamp {
            head: Head::new(Epoch::new(0, 3), seq),
            taken_at: WallTime::from_millis(taken_at),
        };
        let volume = VolumeId::from_bytes([1; 16]);
        let candidates = vec![(StoreId::from_bytes([2; 16]), stamp(4, 100_000))];
        let newest = stamp(9, 290_400);
        let mut elections = ElectionHints::default();
        let event = LeaseEvent::NeedsDecision { volume, candidates, newest };
        elections.hear(&event, |_| Name::new("db-2").expect("a name"));
        let asked = elections.of(volume).needs_decision.expect("asked");
        assert!(
            asked.contains(&format!("db-2 has snapshot {}, 3m 10s before", stamp(4, 0).head)),
            "{asked}"
        );
        elections.settled(volume);
        assert_eq!(elections.of(volume), Hints::default());
    }

    #[test]
    fn what_another_turns_out_to_lead_is_not_claimed_for_ever() {
        let volume = VolumeId::from_bytes([1; 16]);
        let mut elections = ElectionHints::default();
        elections.reopened(volume);
        let why =
            CampaignFailure::Held { holder: StoreId::from_bytes([2; 16]), epoch: Epoch::new(0, 3) };
        let mut hear = |ended| {
            let event = LeaseEvent::CampaignFailed { volume, why: why.clone(), ended };
            elections.hear(&event, |_| Name::new("db-2").expect("a name"));
            elections.of(volume).reopened
        };
        assert!(hear(false), "the campaign goes on");
        assert!(!hear(true));
    }
}
