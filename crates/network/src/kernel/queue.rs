//! The netfilter queues in which packets wait for a verdict.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netlink::{self, ACK, Socket, attribute, find};
use crate::admission::Verdict;
use crate::packet;

// From linux/netfilter/nfnetlink_queue.h.
const MSG_PACKET: u16 = 3 << 8;
const MSG_VERDICT: u16 = MSG_PACKET | 1;
const MSG_CONFIG: u16 = MSG_PACKET | 2;
const CFG_CMD: u16 = 1;
const CFG_PARAMS: u16 = 2;
const CFG_QUEUE_MAXLEN: u16 = 3;
const CFG_MASK: u16 = 4;
const CFG_FLAGS: u16 = 5;
const CFG_F_GSO: u32 = 4;
const PACKET_HDR: u16 = 1;
const VERDICT_HDR: u16 = 2;
const MARK: u16 = 3;
const PAYLOAD: u16 = 10;
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NF_REPEAT: u32 = 4;
/// The size of `struct nfgenmsg`.
const HEADER_BYTES: usize = 4;
const MAX_QUEUED: u32 = 1 << 16;
const BUFFER_BYTES: usize = 8 << 20;

/// A queue of a namespace.
#[derive(Debug)]
pub struct Queue {
    socket: Socket,
    header: [u8; HEADER_BYTES],
    incoming: AsyncFd<OwnedFd>,
}

impl Queue {
    pub(crate) fn bind(mut socket: Socket, number: u8) -> io::Result<Self> {
        let header = [0, 0, 0, number];
        // It may fail in a user namespace; a burst then loses SYNs, which clients repeat.
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket.0, BUFFER_BYTES).ok();
        let settings = [
            header.to_vec(),
            attribute(CFG_CMD, &[1, 0, 0, 0]),
            // The first 64 bytes of each packet.
            attribute(CFG_PARAMS, &[0, 0, 0, 64, 2]),
            attribute(CFG_QUEUE_MAXLEN, &MAX_QUEUED.to_be_bytes()),
        ];
        socket.request(MSG_CONFIG, ACK, &settings.concat())?;
        Ok(Self { incoming: super::readable(socket.0.try_clone()?)?, socket, header })
    }

    /// Keeps a burst of segments as one packet.
    pub(crate) fn with_bursts(mut self) -> io::Result<Self> {
        let [mask, flags] = [CFG_MASK, CFG_FLAGS].map(|it| attribute(it, &CFG_F_GSO.to_be_bytes()));
        self.socket.request(MSG_CONFIG, ACK, &[self.header.to_vec(), mask, flags].concat())?;
        Ok(self)
    }

    /// The id, source and destination of the next TCP segment. Cancel safe.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn next(&self) -> io::Result<(u32, [SocketAddrV4; 2])> {
        self.receive(packet::tcp_addresses).await
    }

    /// The same for a packet of any protocol.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn next_packet(&self) -> io::Result<(u32, [Ipv4Addr; 2])> {
        self.receive(packet::addresses).await
    }

    async fn receive<T>(&self, ends: fn(&[u8]) -> Option<T>) -> io::Result<(u32, T)> {
        loop {
            let mut buffer = [0; 512];
            let read = |socket: &OwnedFd| loop {
                match rustix::io::read(socket, &mut buffer) {
                    Err(rustix::io::Errno::NOBUFS) => {}
                    outcome => return Ok(outcome?),
                }
            };
            let length = self.incoming.async_io(Interest::READABLE, read).await?;
            match parse(&buffer[..length]).map(|(id, packet)| (id, ends(packet))) {
                Some((id, Some(ends))) => return Ok((id, ends)),
                Some((id, None)) => self.release(id, None),
                None => {}
            }
        }
    }

    /// Sends the packet through the rules again with its verdict's mark, or drops it.
    pub fn release(&self, id: u32, verdict: Option<Verdict>) {
        let (action, mark) = verdict.map_or((NF_DROP, 0), |verdict| (NF_REPEAT, verdict as u32));
        self.decide(id, action, attribute(MARK, &mark.to_be_bytes()));
    }

    /// Sends the packet through the rules again without its mark.
    pub(crate) fn repeat(&self, id: u32) {
        self.decide(id, NF_REPEAT, attribute(MARK, &[0; 4]));
    }

    /// Lets the packet go on unchanged.
    pub fn accept(&self, id: u32) {
        self.decide(id, NF_ACCEPT, Vec::new());
    }

    fn decide(&self, id: u32, action: u32, mark: Vec<u8>) {
        let action = attribute(VERDICT_HDR, &[action.to_be_bytes(), id.to_be_bytes()].concat());
        // If this fails, the sender repeats its packet.
        drop(self.socket.send(MSG_VERDICT, 0, &[self.header.to_vec(), action, mark].concat()));
    }
}

pub(crate) fn parse(datagram: &[u8]) -> Option<(u32, &[u8])> {
    let (_, body) = netlink::messages(datagram).find(|(kind, _)| *kind == MSG_PACKET)?;
    let attributes = body.get(HEADER_BYTES..)?;
    let id = u32::from_be_bytes(*find(attributes, &[PACKET_HDR])?.first_chunk()?);
    Some((id, find(attributes, &[PAYLOAD]).unwrap_or_default()))
}
