//! Checks against the leases whether replication may write or accept a stream (invariant I5). It
//! refuses when in doubt.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use flocker_base::{Clock, Epoch, StoreId, VolumeId};
use flocker_gossip::lease::Leases;
use flocker_gossip::map::Map;
use flocker_replicate::{Fence, FenceRefusal};

use crate::node::control_plane::ControlPlane;
use crate::state::masters::Masters;
use crate::state::promoted::Promoted;
use crate::state::wakeups::Wake;

/// The fence. It is handed to the replication before the other parts exist.
#[derive(Debug)]
pub struct LeaseFence {
    leases: Leases,
    map: Map,
    promoted: Arc<Promoted>,
    masters: Arc<Masters>,
    clock: Arc<dyn Clock>,
    wake: Arc<Wake>,
    /// Who was admitted under each epoch: one epoch has one master.
    admitted: Mutex<HashMap<VolumeId, (Epoch, StoreId)>>,
}

impl LeaseFence {
    pub fn new(
        plane: &ControlPlane,
        promoted: &Arc<Promoted>,
        masters: &Arc<Masters>,
        clock: &Arc<dyn Clock>,
        wake: &Arc<Wake>,
    ) -> Self {
        Self {
            leases: plane.leases.clone(),
            map: plane.map.clone(),
            promoted: Arc::clone(promoted),
            masters: Arc::clone(masters),
            clock: Arc::clone(clock),
            wake: Arc::clone(wake),
            admitted: Mutex::default(),
        }
    }
}

impl Fence for LeaseFence {
    fn may_write(&self, volume: VolumeId) -> Option<Epoch> {
        let epoch = self.leases.view(volume)?.held?.epoch;
        self.leases.holds(volume, epoch, self.clock.boot())?;
        (self.promoted.epoch(volume) == Some(epoch)).then_some(epoch)
    }

    fn admit(&self, volume: VolumeId, from: StoreId, epoch: Epoch) -> Result<(), FenceRefusal> {
        if self.map.view().volume(&volume).is_none() {
            return Err(FenceRefusal::UnknownVolume(volume));
        }
        let floor = self.leases.floor(volume);
        if epoch < floor {
            return Err(FenceRefusal::LowerEpoch { volume, offered: epoch, highest: floor });
        }
        {
            let mut admitted = locked(&self.admitted);
            match admitted.get(&volume) {
                Some((known, master)) if *known == epoch && *master != from => {
                    return Err(FenceRefusal::OtherMaster { volume, epoch, master: *master });
                }
                Some((known, _)) if *known > epoch => {
                    return Err(FenceRefusal::LowerEpoch {
                        volume,
                        offered: epoch,
                        highest: *known,
                    });
                }
                _ => admitted.insert(volume, (epoch, from)),
            };
        }
        self.leases.follow(volume, epoch);
        if self.masters.learn(volume, epoch, from) {
            self.wake.for_volume(volume);
        }
        if self.promoted.epoch(volume).is_some() {
            // The tail has to be kept first; the sender comes again.
            return Err(FenceRefusal::NotYet(volume));
        }
        Ok(())
    }
}
