//! Lets the kernel carry a proxied connection between two local containers, and gives it back to the proxy
//! ([why](../../../docs/adr/0085-spliced-sessions.md)). The containers' sockets are never touched.
//!
//! ```text
//!   Splicer::divert ──▶ Diversion ── splice ──▶ Splice ── take_back ──▶ the proxy, with new sockets
//!                       packets reach the       the kernel forwards segments and copies them to a ring;
//!                       proxy through a queue   any other packet waits in the queue
//! ```
//!
//! Invariants:
//! - No segment is forwarded without a record, so the proxy learns of exactly the bytes that an end may have.
//! - The proxy's sockets are read and replaced only while all their packets wait in the queue.
//! - Nothing outlives this process. During a splice, closing the proxy's sockets resets both ends.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use rustix::net::netdevice::index_to_name;
use rustix::thread::{MembarrierCommand, membarrier};
use socket2::{Socket, Type};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use self::program::{HOLD, KEY_WORDS, RULE_WORDS, Record};
use self::streams::{Streams, wrapped};
use crate::admission::Verdict;
use crate::kernel::bpf::{self, Ring, Table, Words};
use crate::kernel::links::LOOPBACK;
use crate::kernel::queue::Queue;
use crate::kernel::repair::{self, Snapshot, Successor};
use crate::kernel::{Namespace, netlink, sockets};
use crate::router::{Interface, transparent};
use crate::rules::HELD_QUEUE;

#[cfg(any(test, feature = "testing"))]
pub mod lab;
mod program;
mod streams;
#[cfg(test)]
mod tests;

/// Further connections stay in the proxy.
const MAX_SPLICES: u32 = 1024;
/// Each needs a thread for some milliseconds.
const MAX_DIVERSIONS: usize = 16;
const RING_BYTES: usize = 4 << 20;
/// The request with which a splice begins has to leave in one burst.
const MAX_FIRST_REQUEST_BYTES: usize = 4096;
/// The proxy's socket sends that request after its clock was read, and no later segment may seem older.
const CLOCK_MARGIN_MILLIS: u32 = 200;

/// One of the two containers. Pairs have the client first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It has opened the connection.
    Client,
    /// The proxy has connected to it.
    Server,
}

impl End {
    const BOTH: [Self; 2] = [Self::Client, Self::Server];

    const fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// The splices of one router.
#[derive(Debug)]
pub struct Splicer {
    router: Namespace,
    /// Any socket in the router, to ask about its interfaces.
    anchor: Socket,
    queue: Queue,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Loaded for the first splice, so that an idle node has no ring.
    filter: Option<Arc<Filter>>,
    /// By id, which is even and not 0. A stream's tag is the id plus its sender.
    entries: HashMap<u32, Entry>,
    /// By the source and destination of its packets.
    tags: HashMap<[SocketAddrV4; 2], u32>,
    last_id: u32,
}

#[derive(Debug, Default)]
struct Entry {
    /// The first of its two positions.
    slot: u32,
    /// Whether each end's packets have been seen in the queue, which proves that the filter and the rules apply.
    is_diverted: [bool; 2],
    /// The packets that wait. Without it, they pass at once.
    held: Option<Vec<u32>>,
    streams: Streams,
    /// The sequence number at which each stream was stopped.
    stopped_at: Option<[u32; 2]>,
    interrupted: Arc<Notify>,
}

/// The program and its maps.
#[derive(Debug)]
struct Filter {
    program: OwnedFd,
    rules: Table<KEY_WORDS, RULE_WORDS>,
    positions: Words,
    ring: Mutex<Ring>,
    /// By interface.
    links: Mutex<HashMap<u32, OwnedFd>>,
}

impl Filter {
    fn load() -> io::Result<Self> {
        let rules = Table::new(2 * MAX_SPLICES as usize)?;
        let positions = Words::new(2 * MAX_SPLICES as usize)?;
        let ring = Ring::new(RING_BYTES)?;
        let program = bpf::load_filter(&program::assemble(&rules.map, &positions.map, &ring.map))?;
        Ok(Self { program, rules, positions, ring: Mutex::new(ring), links: Mutex::default() })
    }

    /// No further segment is forwarded.
    #[expect(clippy::cast_possible_truncation, reason = "the lower half is the sequence number")]
    fn stop(&self, entry: &mut Entry) -> [u32; 2] {
        let stop = |end| self.positions.get(entry.slot + end as u32).swap(0, SeqCst) as u32;
        *entry.stopped_at.get_or_insert_with(|| End::BOTH.map(stop))
    }

    /// Gives all splices their records.
    fn collect(&self, entries: &mut HashMap<u32, Entry>) {
        locked(&self.ring).read(|bytes| {
            let Some(record) = Record::parse(bytes) else { return };
            let Some(entry) = entries.get_mut(&(record.tag & !1)) else { return };
            entry.streams.note_segment(End::BOTH[record.tag as usize & 1], &record);
            if entry.streams.is_over_limit() {
                self.stop(entry);
                entry.interrupted.notify_one();
            }
        });
    }
}

impl Splicer {
    /// Tries out what a splice needs of the kernel. It blocks for a moment, and has to be called within a runtime.
    ///
    /// # Errors
    /// If the kernel is older than Linux 6.6 or lacks a feature, or the process a privilege.
    pub fn open(router: &Namespace) -> io::Result<Arc<Self>> {
        // A container's last packets may be dropped from the queue, and its sessions have to end without them.
        sockets::check_aborts(router)?;
        let splicer = Self {
            router: router.try_clone()?,
            anchor: transparent(router, Type::DGRAM)?,
            queue: Queue::bind(router.enter(netlink::Socket::netfilter)?, HELD_QUEUE)?
                .with_bursts()?,
            state: Mutex::default(),
        };
        splicer.attach(&Filter::load()?, &[LOOPBACK])?;
        Ok(Arc::new(splicer))
    }

    /// Releases or holds the packets in the queue. It has to run as long as connections are diverted.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn serve(&self) -> io::Result<()> {
        loop {
            let (packet, flow) = self.queue.next().await?;
            // A packet reaches its socket before `repeat` returns, so none is on its way once the lock is free.
            let state = &mut *locked(&self.state);
            let found = state.tags.get(&flow).and_then(|tag| {
                let entry = state.entries.get_mut(&(tag & !1))?;
                entry.is_diverted[*tag as usize & 1] = true;
                Some((entry.held.as_mut()?, &entry.interrupted))
            });
            match found {
                Some((held, interrupted)) => {
                    held.push(packet);
                    interrupted.notify_one();
                }
                None => self.queue.repeat(packet),
            }
        }
    }

    /// How many connections the kernel carries.
    #[must_use]
    pub fn count(&self) -> usize {
        locked(&self.state).entries.values().filter(|entry| entry.held.is_some()).count()
    }

    /// Has the packets for the proxy's two sockets pass through the queue. The proxy goes on relaying meanwhile.
    ///
    /// # Errors
    /// If the sockets are not in this router, or there are too many splices.
    pub fn divert(
        self: &Arc<Self>,
        sockets: [&TcpStream; 2],
        interfaces: [&Interface; 2],
    ) -> impl Future<Output = io::Result<Diversion>> + Send + use<> {
        let diversion = self.register(sockets, interfaces.map(|it| it.index));
        async move {
            let diversion = diversion?;
            let splicer = Arc::clone(&diversion.splicer);
            let filter = Arc::clone(&diversion.filter);
            let interfaces = diversion.interfaces;
            diversion.keys().iter().try_for_each(|key| filter.rules.insert(key, &HOLD))?;
            tokio::task::spawn_blocking(move || splicer.attach(&filter, &interfaces)).await??;
            Ok(diversion)
        }
    }

    fn register(
        self: &Arc<Self>,
        sockets: [&TcpStream; 2],
        interfaces: [u32; 2],
    ) -> io::Result<Diversion> {
        let [client, server] = sockets.map(|socket| {
            if repair::namespace_of(socket)? != repair::namespace_of(&self.anchor)? {
                return Err(io::Error::other("the socket is not in the router"));
            }
            repair::addresses(socket).map(|[local, peer]| [peer, local])
        });
        let flows = [client?, server?];
        let state = &mut *locked(&self.state);
        let filter = state.filter.clone().map_or_else(|| Filter::load().map(Arc::new), Ok)?;
        state.filter = Some(Arc::clone(&filter));
        let mut is_taken = [false; MAX_SPLICES as usize];
        state.entries.values().for_each(|entry| is_taken[entry.slot as usize / 2] = true);
        let free = (0..MAX_SPLICES).find(|index| !is_taken[*index as usize]);
        let diversions = state.entries.values().filter(|entry| entry.held.is_none()).count();
        let id = state.last_id.checked_add(2).unwrap_or(2);
        state.last_id = id;
        let is_new =
            !state.entries.contains_key(&id) && flows.iter().all(|it| !state.tags.contains_key(it));
        let free = free.filter(|_| is_new && diversions < MAX_DIVERSIONS);
        let slot = 2 * free.ok_or(io::ErrorKind::ResourceBusy)?;
        state.entries.insert(id, Entry { slot, ..Entry::default() });
        state.tags.extend(flows.into_iter().zip([id, id + 1]));
        Ok(Diversion { splicer: Arc::clone(self), filter, id, flows, interfaces })
    }

    /// Returns once every packet that has passed these interfaces without meeting the current rules has arrived.
    fn attach(&self, filter: &Filter, interfaces: &[u32]) -> io::Result<()> {
        let mut links = locked(&filter.links);
        links.retain(|interface, _| self.has_interface(*interface));
        for &interface in interfaces {
            if let std::collections::hash_map::Entry::Vacant(link) = links.entry(interface) {
                let attach = || bpf::attach_to_ingress(&filter.program, interface);
                link.insert(self.router.enter(attach)?);
            }
        }
        drop(links);
        // It waits for an RCU grace period, and a packet travels from the filter to its socket within one.
        Ok(membarrier(MembarrierCommand::Global)?)
    }

    fn has_interface(&self, index: u32) -> bool {
        index_to_name(&self.anchor, index).is_ok()
    }

    fn release(&self, entry: &mut Entry) {
        entry.held.take().into_iter().flatten().for_each(|packet| self.queue.repeat(packet));
    }
}

/// A connection whose packets reach the proxy only through the queue, until this is dropped.
#[derive(Debug)]
pub struct Diversion {
    splicer: Arc<Splicer>,
    filter: Arc<Filter>,
    id: u32,
    flows: [[SocketAddrV4; 2]; 2],
    interfaces: [u32; 2],
}

impl Diversion {
    /// Sends `request`, which was read from the client, and has the kernel carry all that follows. The proxy must have
    /// written everything else, and must not use the sockets until it takes them back. Nothing happens if bytes are on
    /// their way, or if the connections differ in their options.
    ///
    /// # Errors
    /// The kernel's. The sockets have to be closed.
    pub fn splice(
        self,
        sockets: [&mut TcpStream; 2],
        request: &[u8],
    ) -> io::Result<Result<Splice, Self>> {
        let is_diverted = self.with_entry(|entry| entry.is_diverted == [true; 2]);
        if !is_diverted || !(1..=MAX_FIRST_REQUEST_BYTES).contains(&request.len()) {
            return Ok(Err(self));
        }
        self.with_entry(|entry| entry.held = Some(Vec::new()));
        let [client, server] = sockets;
        let Some(ends) = self.snapshots([client, server], request)? else {
            return Ok(Err(self.give_up()));
        };
        let mut streams = Streams::new(ends.map(|end| (end.sent, end.window)));
        streams.note_data(End::Client, request);
        let Ok([near, far]) = self.prepare(&ends, [client, server], &streams) else {
            return Ok(Err(self.give_up()));
        };
        self.with_entry(|entry| {
            for end in End::BOTH {
                let next = ends[end as usize].received.wrapping_add(streams.length(end));
                let position = program::position(self.id + end as u32, next);
                self.filter.positions.get(entry.slot + end as u32).store(position, SeqCst);
            }
            entry.streams = streams;
        });
        // If it is lost, it stays unacknowledged, and is sent again when the proxy takes the connection back.
        rustix::net::send(&*server, request, rustix::net::SendFlags::NOSIGNAL).ok();
        // The FIN of such a socket is out of date. Its peer answers, and the router refuses that with a reset.
        near.stand_by(client, Verdict::Refuse as u32)?;
        far.stand_by(server, Verdict::Refuse as u32)?;
        Ok(Ok(Splice { diversion: self, ends }))
    }

    /// Both connections as they were before the request.
    fn snapshots(
        &self,
        sockets: [&TcpStream; 2],
        request: &[u8],
    ) -> io::Result<Option<[Snapshot; 2]>> {
        let take = |end| Snapshot::take(sockets[end as usize], self.interfaces[end as usize]);
        let Some(mut client) = take(End::Client)? else { return Ok(None) };
        let Some(server) = take(End::Server)? else { return Ok(None) };
        let length = wrapped(request.len());
        client.received = client.received.wrapping_sub(length);
        let ends = [client, server].map(|mut end| {
            end.timestamp = end.timestamp.wrapping_add(CLOCK_MARGIN_MILLIS);
            end
        });
        let has_room = ends.iter().all(|end| end.window >= length);
        Ok((has_room && client.segment_size == server.segment_size).then_some(ends))
    }

    /// The steps that may fail without harm. Returns the sockets that are to stand by.
    fn prepare(
        &self,
        ends: &[Snapshot; 2],
        sockets: [&TcpStream; 2],
        streams: &Streams,
    ) -> io::Result<[Successor; 2]> {
        let slot = self.with_entry(|entry| entry.slot);
        let [client, server] = End::BOTH.map(|end| {
            let (own, other) = (&ends[end as usize], &ends[end.other() as usize]);
            let rule = program::rule(self.id + end as u32, slot + end as u32, own, other);
            self.filter.rules.insert(&self.keys()[end as usize], &rule)?;
            let progress = repair::Progress {
                received: streams.length(end),
                acknowledged: streams.length(end.other()),
                unacknowledged: &[],
                peer_window: own.window,
                own_window: other.window,
            };
            own.restore(self.socket()?, sockets[end as usize], progress)
        });
        // After a stall the server would drop the segments behind the request, because they would seem older.
        let clock = repair::clock(sockets[End::Server as usize])?;
        let margin = ends[End::Server as usize].timestamp.wrapping_sub(clock);
        if !(CLOCK_MARGIN_MILLIS / 2..=CLOCK_MARGIN_MILLIS).contains(&margin) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok([client?, server?])
    }

    fn give_up(self) -> Self {
        self.with_entry(|entry| {
            self.splicer.release(entry);
            entry.interrupted = Arc::default();
        });
        self
    }

    fn socket(&self) -> io::Result<Socket> {
        transparent(&self.splicer.router, Type::STREAM)
    }

    fn keys(&self) -> [[u32; KEY_WORDS]; 2] {
        [0, 1].map(|end| program::key(self.interfaces[end], self.flows[end]))
    }

    fn with_entry<T>(&self, act: impl FnOnce(&mut Entry) -> T) -> T {
        act(locked(&self.splicer.state).entries.entry(self.id).or_default())
    }
}

impl Drop for Diversion {
    fn drop(&mut self) {
        let state = &mut *locked(&self.splicer.state);
        if let Some(mut entry) = state.entries.remove(&self.id) {
            self.filter.stop(&mut entry);
            // The packets that wait go first, so that few are overtaken.
            self.splicer.release(&mut entry);
        }
        self.keys().iter().for_each(|key| self.filter.rules.remove(key));
        self.flows.iter().for_each(|flow| _ = state.tags.remove(flow));
    }
}

/// A connection that the kernel carries. Dropping it and the proxy's sockets resets both ends.
#[derive(Debug)]
pub struct Splice {
    diversion: Diversion,
    ends: [Snapshot; 2],
}

impl Splice {
    /// Ends when a packet waits for [`Self::take_back`]. Cancel safe.
    pub async fn interrupted(&self) {
        self.diversion.with_entry(|entry| Arc::clone(&entry.interrupted)).notified().await;
    }

    /// What each end has sent since the last call, in order, beginning with the first request.
    #[must_use]
    pub fn read(&self) -> Vec<(End, Vec<u8>)> {
        self.collect();
        self.diversion.with_entry(|entry| entry.streams.take_unread())
    }

    /// Replaces the proxy's sockets by ones that go on behind the forwarded bytes. Returns the last of those.
    ///
    /// # Errors
    /// The kernel's, or if a container is gone. The sockets have to be closed.
    pub fn take_back(self, sockets: [&mut TcpStream; 2]) -> io::Result<Vec<(End, Vec<u8>)>> {
        let mut streams = self.stop();
        let Self { diversion, ends } = self;
        for (end, socket) in End::BOTH.into_iter().zip(sockets) {
            let progress = streams.progress(end);
            ends[end as usize].restore(diversion.socket()?, socket, progress)?.take_over(socket)?;
        }
        let splicer = Arc::clone(&diversion.splicer);
        let interfaces = diversion.interfaces;
        drop(diversion);
        // The queue drops the packets of an interface that is removed, perhaps with the end of its stream.
        if !interfaces.iter().all(|interface| splicer.has_interface(*interface)) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(streams.take_unread())
    }

    fn collect(&self) {
        self.diversion.filter.collect(&mut locked(&self.diversion.splicer.state).entries);
    }

    /// Stops both streams, and returns all that was forwarded.
    fn stop(&self) -> Streams {
        let stopped_at = self.diversion.with_entry(|entry| self.diversion.filter.stop(entry));
        let lengths = [0, 1].map(|end| stopped_at[end].wrapping_sub(self.ends[end].received));
        loop {
            self.collect();
            let complete = self.diversion.with_entry(|entry| {
                let is_complete = End::BOTH.map(|end| entry.streams.length(end)) == lengths;
                is_complete.then(|| std::mem::take(&mut entry.streams))
            });
            if let Some(streams) = complete {
                return streams;
            }
            // Another processor is in the program, which never waits.
            std::thread::yield_now();
        }
    }
}
