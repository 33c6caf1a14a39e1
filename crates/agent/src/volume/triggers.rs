//! Detects which volumes were affected since the last pass by changes to the map, leases,
//! snapshots, membership or running services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::sync::locked;
use flocker_base::{Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::membership::Liveness;
use flocker_records::annotations::{ISOLATION_LIFTED, LOST_COPY, MIRROR};
use flocker_replicate::{Heads, VolumeProgress};

use super::diff;
use super::queue::WorkQueue;
use crate::context::Context;

/// What the last pass saw.
#[derive(Debug, Default)]
pub(crate) struct Triggers {
    map: Arc<MapView>,
    heads: Arc<Heads>,
    progress: Arc<BTreeMap<VolumeId, VolumeProgress>>,
    live: BTreeSet<(StoreId, bool)>,
    running: BTreeSet<(VolumeId, ServiceId, Epoch, u32)>,
    has_room: bool,
}

impl Triggers {
    /// Puts what is new since the last call on the agenda. Says whether the map is another: where requests go
    /// follows from more of it than the volumes.
    pub(crate) fn look(&mut self, cx: &Context, queue: &mut WorkQueue) -> bool {
        let map = cx.map_view();
        let other_map = !Arc::ptr_eq(&map, &self.map);
        if other_map {
            queue.know(map.volumes().map(|v| v.spec.id).collect());
            match diff::of_maps(&self.map, &map) {
                Some(volumes) => volumes.into_iter().for_each(|v| queue.concern(v)),
                None => queue.concern_all(),
            }
            if ISOLATION_LIFTED.all(&self.map).ne(ISOLATION_LIFTED.all(&map))
                || MIRROR.digest(&self.map) != MIRROR.digest(&map)
                || LOST_COPY.digest(&self.map) != LOST_COPY.digest(&map)
            {
                queue.concern_all();
            }
            self.map = map;
        }
        let heads = cx.replicator.local_heads();
        let progress = Arc::clone(&cx.replicator.progress().borrow());
        let copied = diff::of_tables(&self.heads, &heads);
        let acked = diff::of_tables(&self.progress, &progress);
        (self.heads, self.progress) = (heads, progress);
        let running: BTreeSet<_> = locked(&cx.services.instances)
            .iter()
            .map(|i| (i.volume, i.service, i.epoch, i.pid))
            .collect();
        let ended: Vec<_> = self.running.symmetric_difference(&running).map(|r| r.0).collect();
        self.running = running;
        let woken = cx.wake.take();
        let leases = cx.leases.take_changed();
        for volume in
            copied.into_iter().chain(acked).chain(ended).chain(woken.volumes).chain(leases)
        {
            queue.concern(volume);
        }
        let (live, has_room) = (live(cx), cx.map.has_room());
        if woken.all || live != self.live || has_room != self.has_room {
            queue.concern_all();
        }
        for (store, docker) in live.difference(&self.live) {
            if !self.live.contains(&(*store, !docker)) {
                cx.replicator.returned(*store);
            }
        }
        (self.live, self.has_room) = (live, has_room);
        other_map
    }

    /// Whether the disk has room.
    pub(crate) const fn has_room(&self) -> bool {
        self.has_room
    }
}

/// The nodes that live, and whether each can run containers.
fn live(cx: &Context) -> BTreeSet<(StoreId, bool)> {
    let members = cx.members.borrow();
    let live = members.nodes.iter().filter(|(_, m)| m.liveness == Liveness::Live);
    let told = live.map(|(store, member)| (*store, member.facts.docker));
    told.chain([(cx.me, cx.docker.answers())]).collect()
}
