//! The ids of one-off containers, and the sessions that own them on this node. An id names its service, so that
//! peers and a restarted agent need no record of it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};

/// Such ids sort before those of services, which therefore keep an address that both would have.
const PREFIX: &[u8; 5] = b"\0\0run";
/// The slot of a service's scheduled runs, which share a log.
pub const SCHEDULED: u8 = 0;
/// The most runs and copies of one service on one node.
pub const MAX_SESSIONS: u8 = 32;

pub fn id_of(service: ServiceId, slot: u8) -> ServiceId {
    let mut bytes = [slot; 16];
    bytes[..5].copy_from_slice(PREFIX);
    bytes[5..15].copy_from_slice(&service.as_bytes()[6..]);
    ServiceId::from_bytes(bytes)
}

pub fn is_one_off(id: ServiceId) -> bool {
    id.as_bytes().starts_with(PREFIX)
}

/// The slots above those of sessions are for `compose run -d`, whose containers outlast their client and agent.
pub(crate) fn is_detached(id: ServiceId) -> bool {
    is_one_off(id) && id.as_bytes()[15] > MAX_SESSIONS
}

pub fn belongs_to(id: ServiceId, service: ServiceId) -> bool {
    id == id_of(service, id.as_bytes()[15])
}

/// The volume and a description of each session, by its id.
#[derive(Debug, Default)]
pub struct Sessions(pub Mutex<BTreeMap<ServiceId, (Option<VolumeId>, String)>>);

impl Sessions {
    /// The description of a session that uses this volume.
    pub fn on(&self, volume: VolumeId) -> Option<String> {
        locked(&self.0).values().find(|(own, _)| *own == Some(volume)).map(|(_, what)| what.clone())
    }
}
