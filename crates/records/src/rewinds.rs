//! The last time that a volume's data went back, or may have: in a failover, a rollback or a restore. Services that
//! depend on its servers may remember writes that it no longer has. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Epoch, StoreId, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_model::ServiceSpec;
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;
use serde::{Deserialize, Serialize};

use crate::lifecycle::tasks;

/// A master has been silent for at least this long when another takes over.
const SILENCE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub at: WallTime,
    pub epoch: Epoch,
    /// `None` if a command has replaced the data.
    pub failover: Option<Failover>,
    /// Whether its dependants have yet to be restarted.
    pub is_pending: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub from: StoreId,
    pub to: StoreId,
    /// When the snapshot was taken with which the new master has continued.
    pub snapshot: WallTime,
}

impl Rewind {
    /// Whether an instance of this age has seen the data from before.
    pub fn was_seen_by(&self, age: Duration, now: WallTime) -> bool {
        let silence = if self.failover.is_some() { SILENCE } else { Duration::ZERO };
        age > now.saturating_since(self.at) + silence
    }
}

/// The services that serve a volume's data. The data of a database cluster does not go back with one member.
pub fn servers(view: &MapView, volume: VolumeId) -> Vec<&ServiceSpec> {
    let all = view.services_with(volume).map(|listed| &listed.spec);
    all.filter(|own| !own.options().job && own.options().ensemble().is_none()).collect()
}

/// The services that depend on those, directly or through others, and are to be restarted.
pub fn dependants(view: &MapView, volume: VolumeId) -> Vec<&ServiceSpec> {
    let mut reached = BTreeSet::from_iter(servers(view, volume).into_iter().map(unit));
    let (mut others, mut found) = (Vec::from_iter(view.services().map(|it| &it.spec)), Vec::new());
    loop {
        let depends = |own: &mut &ServiceSpec| {
            own.options().depends_on.iter().any(|on| reached.contains(&on.service))
        };
        let next = Vec::from_iter(others.extract_if(.., depends));
        if next.is_empty() {
            break;
        }
        reached.extend(next.iter().copied().map(unit));
        found.extend(next);
    }
    // Those on the volume itself start anew with its data.
    found.retain(|own| {
        own.volume_id() != Some(volume)
            && !own.options().job
            && !tasks::is_declared(view, own)
            && own.options().restarts_on_data_loss()
    });
    found
}
