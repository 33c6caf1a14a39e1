//! Tells a planned move from a failover. The data of a volume has a history with a random id, which
//! a master passes on only with a complete copy, and only for the very next epoch. Any other epoch
//! starts a new history, and so does whatever takes data back. A session
//! never resumes in another history than its own.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, OnceLock};

use flocker_base::sync::locked;
use flocker_base::{Epoch, Protocol, ServiceId, VolumeId};
use futures_util::future::BoxFuture;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Which services' database sessions are carried through a drain, and with which passwords.
pub trait SessionPolicy: Debug + Send + Sync {
    /// The volume that holds the service's data. `None` if its sessions are not to be carried.
    fn volume(&self, service: ServiceId) -> Option<VolumeId>;

    /// The password of a database user. It is asked for only if the server has accepted that user, or
    /// [`Self::users`] names it.
    fn password(
        &self,
        service: ServiceId,
        protocol: Protocol,
        user: &str,
    ) -> Option<Zeroizing<Vec<u8>>>;

    /// The users as whom a node may ask the server about encrypted sessions, the most privileged first.
    /// Without any, a drain ends such sessions as it ends other connections.
    fn users(&self, _service: ServiceId, _protocol: Protocol) -> Vec<String> {
        Vec::new()
    }

    /// The `server-key.pem` that the service's MySQL server has generated in this data directory.
    fn mysql_key(
        &self,
        _service: ServiceId,
        _directory: String,
    ) -> BoxFuture<'static, Option<Zeroizing<Vec<u8>>>> {
        Box::pin(std::future::ready(None))
    }
}

/// States that a volume under one epoch has every write of the earlier epochs with the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    epoch: Epoch,
    id: u64,
}

/// The policy, and the histories of the volumes that this node has served.
#[derive(Debug, Default)]
pub(crate) struct Continuity {
    policy: OnceLock<Arc<dyn SessionPolicy>>,
    histories: Mutex<HashMap<VolumeId, History>>,
    /// The volumes whose services are being stopped so that their files can be replaced.
    discontinued: Mutex<HashSet<VolumeId>>,
}

fn random_id() -> Option<u64> {
    Some(u64::from_ne_bytes(generate(&SystemRandom::new()).ok()?.expose()))
}

impl Continuity {
    pub(crate) fn set_policy(&self, policy: Arc<dyn SessionPolicy>) {
        self.policy.get_or_init(|| policy);
    }

    pub(crate) fn is_enabled(&self, service: ServiceId) -> bool {
        self.policy.get().is_some_and(|policy| policy.volume(service).is_some())
    }

    pub(crate) fn password(
        &self,
        service: ServiceId,
        protocol: Protocol,
        user: &str,
    ) -> Option<Zeroizing<Vec<u8>>> {
        self.policy.get()?.password(service, protocol, user)
    }

    pub(crate) fn users(&self, service: ServiceId, protocol: Protocol) -> Vec<String> {
        self.policy.get().map(|it| it.users(service, protocol)).unwrap_or_default()
    }

    pub(crate) async fn mysql_key(
        &self,
        service: ServiceId,
        directory: &str,
    ) -> Option<Zeroizing<Vec<u8>>> {
        self.policy.get()?.mysql_key(service, directory.to_owned()).await
    }

    /// The id of the history that a local instance under this epoch works on.
    pub(crate) fn history(&self, service: ServiceId, epoch: Epoch) -> Option<u64> {
        self.of_volume(self.policy.get()?.volume(service)?, epoch)
    }

    fn of_volume(&self, volume: VolumeId, epoch: Epoch) -> Option<u64> {
        let mut histories = locked(&self.histories);
        if let Some(known) = histories.get(&volume).filter(|known| known.epoch >= epoch) {
            return (known.epoch == epoch).then_some(known.id);
        }
        let id = random_id()?;
        histories.insert(volume, History { epoch, id });
        Some(id)
    }

    /// Starts a new history for the service's volume: no session of the old one resumes.
    pub(crate) fn interrupt(&self, service: ServiceId) {
        self.policy.get().and_then(|policy| policy.volume(service)).inspect(|it| self.renew(*it));
    }

    fn renew(&self, volume: VolumeId) {
        if let Some(history) = locked(&self.histories).get_mut(&volume) {
            history.id = random_id().unwrap_or(history.id.wrapping_add(1));
        }
    }

    /// Until [`Self::end_discontinuity`], drains of the volume's services carry no session.
    pub(crate) fn begin_discontinuity(&self, volume: VolumeId) {
        locked(&self.discontinued).insert(volume);
    }

    /// Also ends the sessions that were suspended earlier, or by a node that takes no orders.
    pub(crate) fn end_discontinuity(&self, volume: VolumeId) {
        self.renew(volume);
        locked(&self.discontinued).remove(&volume);
    }

    pub(crate) fn is_discontinued(&self, service: ServiceId) -> bool {
        let volume = self.policy.get().and_then(|policy| policy.volume(service));
        volume.is_some_and(|volume| locked(&self.discontinued).contains(&volume))
    }

    /// This node keeps the history too: it may get the next epoch itself if the move fails.
    pub(crate) fn hand_over(&self, volume: VolumeId) -> Option<History> {
        let mut histories = locked(&self.histories);
        let history = histories.get_mut(&volume)?;
        history.epoch.counter = history.epoch.counter.checked_add(1)?;
        Some(*history)
    }

    pub(crate) fn inherit(&self, volume: VolumeId, history: History) {
        locked(&self.histories).insert(volume, history);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);

    #[test]
    fn a_history_continues_only_in_the_next_epoch_of_a_handover() {
        let cases = [((1, 5), true), ((1, 6), false), ((2, 5), false), ((1, 4), false)];
        for ((generation, counter), continues) in cases {
            let [old, new, third] = [(); 3].map(|()| Continuity::default());
            let id = old.of_volume(VOLUME, Epoch::new(1, 4));
            assert_eq!(old.of_volume(VOLUME, Epoch::new(1, 4)), id, "a restart");
            new.inherit(VOLUME, old.hand_over(VOLUME).expect("a history"));
            let epoch = Epoch::new(generation, counter);
            assert_eq!(new.of_volume(VOLUME, epoch) == id, continues, "{epoch}");
            assert_eq!(old.of_volume(VOLUME, epoch) == id, continues, "a failed move, {epoch}");
            assert_ne!(third.of_volume(VOLUME, epoch), id, "a failover");
        }
    }
}
