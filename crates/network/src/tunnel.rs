//! Carries packets between routers. Each container has a stream and a queue for each node that it sends
//! to, so one that floods loses only its own packets. A packet follows its length (4 bytes, big-endian).

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flocker_base::StoreId;
use flocker_base::sync::locked;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt as _, Interest};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::kernel::tun::HEADER_BYTES;
use crate::packet;

const MAX_PACKET_BYTES: usize = HEADER_BYTES + (1 << 16);
const MAX_QUEUED_BYTES: usize = 2 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Where a packet goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NextHop {
    /// To this node.
    Node(StoreId),
    /// Nowhere for now; its sender will repeat it.
    Unknown,
    /// Its container is gone, so a TCP connection is reset.
    Gone,
}

/// The packets that wait for one stream.
#[derive(Debug, Default)]
pub struct Outbox {
    frames: Mutex<BytesMut>,
    filled: Notify,
}

impl Outbox {
    fn push(&self, packet: &[u8]) {
        let mut frames = locked(&self.frames);
        if let (true, Ok(length)) = (frames.len() < MAX_QUEUED_BYTES, u32::try_from(packet.len())) {
            frames.reserve(4 + packet.len());
            frames.put_u32(length);
            frames.put_slice(packet);
        }
        self.filled.notify_one();
    }

    /// What to write next; `None` once the stream has been idle for long.
    pub async fn take(&self) -> Option<Bytes> {
        tokio::time::timeout(IDLE_TIMEOUT, self.filled.notified()).await.ok()?;
        Some(std::mem::take(&mut *locked(&self.frames)).freeze())
    }
}

/// A router's TUN device.
#[derive(Debug)]
pub struct Tunnel(AsyncFd<OwnedFd>);

impl Tunnel {
    pub(crate) fn new(device: OwnedFd) -> io::Result<Self> {
        crate::kernel::readable(device).map(Self)
    }

    /// Sends the router's packets for ever. `carry` writes an outbox to a new stream until either ends.
    ///
    /// # Errors
    /// If the device cannot be read.
    pub async fn send<F>(
        &self,
        next_hop: impl Fn(Ipv4Addr) -> NextHop,
        carry: impl Fn(StoreId, Arc<Outbox>) -> F,
    ) -> io::Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (mut outboxes, mut streams) = (HashMap::<_, Arc<Outbox>>::new(), JoinSet::new());
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        loop {
            let read = |device: &OwnedFd| Ok(rustix::io::read(device, &mut buffer[..])?);
            let length = self.0.async_io(Interest::READABLE, read).await?;
            while let Some(ended) = streams.try_join_next() {
                outboxes.remove(&ended?);
            }
            let packet = &buffer[..length];
            let Some([from, to]) = packet.get(HEADER_BYTES..).and_then(packet::addresses) else {
                continue;
            };
            match next_hop(to) {
                NextHop::Node(node) => {
                    let open = || {
                        let outbox = Arc::<Outbox>::default();
                        let carrying = carry(node, Arc::clone(&outbox));
                        streams.spawn(async move {
                            carrying.await;
                            (from, node)
                        });
                        outbox
                    };
                    outboxes.entry((from, node)).or_insert_with(open).push(packet);
                }
                // The router's rules reject what would enter the tunnel again.
                NextHop::Gone => self.deliver(packet),
                NextHop::Unknown => {}
            }
        }
    }

    /// Delivers a peer's packets until its stream ends.
    ///
    /// # Errors
    /// If the stream fails or is malformed.
    pub async fn receive(&self, stream: &mut (dyn AsyncRead + Send + Unpin)) -> io::Result<()> {
        self.receive_from(stream, |_| true).await
    }

    /// The same, but drops each packet whose source address `is_allowed` refuses.
    ///
    /// # Errors
    /// If the stream fails or is malformed.
    pub async fn receive_from(
        &self,
        stream: &mut (dyn AsyncRead + Send + Unpin),
        is_allowed: impl Fn(Ipv4Addr) -> bool,
    ) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(MAX_PACKET_BYTES);
            if stream.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
            while let Some(packet) = next_frame(&mut buffer)? {
                let addresses = packet.get(HEADER_BYTES..).and_then(packet::addresses);
                if addresses.is_none_or(|[from, _]| is_allowed(from)) {
                    self.deliver(&packet);
                }
            }
        }
    }

    /// The kernel validates the packet, and drops a malformed one.
    fn deliver(&self, packet: &[u8]) {
        rustix::io::write(&self.0, packet).ok();
    }
}

pub(crate) fn next_frame(buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    match buffer.first_chunk().map(|length| u32::from_be_bytes(*length) as usize) {
        Some(length) if length > MAX_PACKET_BYTES => Err(io::ErrorKind::InvalidData.into()),
        Some(length) if buffer.len() >= 4 + length => {
            buffer.advance(4);
            Ok(Some(buffer.split_to(length)))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_outbox_drops_whole_packets() {
        let outbox = Outbox::default();
        (0..100).for_each(|byte| outbox.push(&vec![byte; 1 << 16]));
        let mut frames = BytesMut::from(outbox.take().await.expect("frames"));
        let firsts =
            std::iter::from_fn(|| next_frame(&mut frames).expect("well-formed")).map(|it| it[0]);
        assert!(firsts.eq(0..32) && frames.is_empty());
    }
}
