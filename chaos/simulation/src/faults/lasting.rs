//! Faults that do not end: a node loses what it has stored, or comes back with another address.

use std::net::Ipv4Addr;
use std::sync::Mutex;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_replicate::Backend as _;
use flocker_replicate::backend::memory::{DiskImage, MemoryBackend};

use super::{Fault, keep_down};
use crate::cluster::machines;
use crate::effects::Effect;
use crate::history::history;
use crate::machine::Machine;
use crate::machine::containers::KILLED;
use crate::random::try_pick;

/// Each machine's storage as it was when the faults began.
static EARLIER: Mutex<Vec<[DiskImage; 2]>> = Mutex::new(Vec::new());

/// Ends the text of a loss in one storage, if the node has the volume in its other storage too.
const OTHER_COPY: &str = ", beside a copy in its other storage";

const fn loss(name: &'static str, inject: super::Inject) -> Fault {
    Fault { name, effects: &[Effect::Fault, Effect::Outage, Effect::LoseStorage], inject }
}

pub(crate) const LOST_VOLUME: Fault =
    loss("lost volume", |machine| lose(machine, |_| true, MemoryBackend::lose_volume));

pub(crate) const LOST_LOG: Fault = loss("lost log", |machine| {
    lose(machine, |volume| is_split(machine, volume), MemoryBackend::lose_log)
});

pub(crate) const ALL: [Fault; 7] = [
    loss("lost live directory", |machine| {
        lose(machine, |_| true, MemoryBackend::lose_live_directory)
    }),
    LOST_LOG,
    LOST_VOLUME,
    loss("lost pool", |machine| replace_storage(machine, Default::default())),
    loss("older pool", |machine| {
        let images = locked(&EARLIER).get_mut(machine.index).map(std::mem::take);
        replace_storage(machine, images.unwrap_or_default())
    }),
    super::fault("new address", |machine| {
        let [a, b, c, d] = machine.address().octets();
        readdress(vec![(machine, Ipv4Addr::new(a, b, c, d + 20))])
    }),
    super::fault("traded addresses", |_| {
        let all = machines();
        let next = all.iter().cycle().skip(1).map(|machine| machine.address());
        readdress(all.iter().copied().zip(next).collect())
    }),
];

pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ALL.into_iter().map(|fault| fault.name)
}

/// Whether the fault would do anything to this machine.
pub(crate) fn can_hit(fault: Fault, machine: &Machine) -> bool {
    let volumes =
        Vec::from_iter(machine.containers().running.values().map(|own| own.launch.volume));
    fault.name != LOST_LOG.name || volumes.into_iter().any(|volume| is_split(machine, volume))
}

fn is_split(machine: &Machine, volume: VolumeId) -> bool {
    machine.storage.iter().any(|backend| matches!(backend.log_directory(volume), Ok(Some(_))))
}

/// Remembers the state to which a pool can return.
pub(crate) fn remember_storage() {
    let images = |machine: &Machine| {
        machine.storage.each_ref().map(|backend| backend.disk_image().expect("it is readable"))
    };
    *locked(&EARLIER) = machines().into_iter().map(images).collect();
}

/// Deletes something of a volume in use, in the storage that has its live data. Its services crash.
fn lose(
    machine: &'static Machine,
    can_lose: impl Fn(VolumeId) -> bool,
    delete: fn(&MemoryBackend, VolumeId),
) -> Box<dyn FnOnce()> {
    let mut containers = machine.containers();
    let writers = containers
        .running
        .values()
        .filter(|own| own.service.volume().is_some() && can_lose(own.launch.volume));
    if let Some((volume, folder)) =
        try_pick(writers.map(|own| (own.launch.volume, own.launch.folder.clone())))
    {
        let is_live = |backend: &&_| matches!(MemoryBackend::live(backend, volume), Ok(Some(live)) if live == folder);
        let all = machine.storage.each_ref().map(|backend| &**backend);
        all.into_iter().filter(is_live).for_each(|backend| delete(backend, volume));
        if all.iter().any(|backend| backend.list(volume).is_ok()) && !all.iter().any(is_live) {
            let mut history = history();
            history.actions.last_mut().expect("the fault has begun").text.push_str(OTHER_COPY);
        }
        let users = containers.running.values().filter(|own| own.launch.volume == volume);
        for service in Vec::from_iter(users.map(|own| own.group.service)) {
            containers.end(service, KILLED);
        }
    }
    Box::new(|| ())
}

/// The state directory stays as it is.
fn replace_storage(machine: &'static Machine, images: [DiskImage; 2]) -> Box<dyn FnOnce()> {
    machine.reboot();
    for (backend, image) in machine.storage.iter().zip(images) {
        backend.replace_disk(image).expect("it is written");
    }
    keep_down(machine)
}

fn readdress(changes: Vec<(&'static Machine, Ipv4Addr)>) -> Box<dyn FnOnce()> {
    let restart = |(machine, address): (&'static Machine, Ipv4Addr)| {
        machine.reboot();
        machine.state().address = Some(address);
        machine.forget_seeds();
        keep_down(machine)
    };
    let starts: Vec<_> = changes.into_iter().map(restart).collect();
    Box::new(|| starts.into_iter().for_each(|start| start()))
}
