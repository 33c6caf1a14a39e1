//! Carries a data stream through a third node while the direct link is broken.
//!
//! ```text
//!   origin ── Detour, target, kind ─▶ third node ── Detoured, origin, kind ─▶ target
//!          ◀──────────────────── one byte: accepted ─────────────────────────
//! ```
//!
//! The origin sends nothing more until that byte comes, so a request is never half delivered by a
//! detour that does not work. The third node only uses a direct link, so there are no loops.

use std::io;
use std::time::Duration;

use flocker_base::StoreId;
use flocker_quic::{CloseCode, RecvStream, SendStream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::data_dialer::{DataStream, StreamKind};

/// Time for a header to arrive, and for the target to accept the stream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPTED: u8 = 1;
/// In place of a kind: the stream only tests the detour.
const PROBE: u8 = 0;
const BUFFER_BYTES: usize = 64 << 10;

/// The far end of a detour, and what the stream carries. A probe carries nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub node: StoreId,
    pub kind: Option<StreamKind>,
}

impl Header {
    pub async fn write(self, stream: &mut DataStream) -> io::Result<()> {
        let kind = self.kind.map_or(PROBE, |kind| kind as u8);
        stream.write_all(&[&self.node.as_bytes()[..], &[kind]].concat()).await
    }

    pub async fn read(stream: &mut DataStream) -> io::Result<Self> {
        let mut bytes = [0; 17];
        tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut bytes)).await??;
        Self::parse(bytes)
    }

    fn parse([node @ .., byte]: [u8; 17]) -> io::Result<Self> {
        let kind = match StreamKind::of(byte) {
            None if byte == PROBE => None,
            None | Some(StreamKind::Detour | StreamKind::Detoured) => {
                return Err(io::Error::other(format!("a detour cannot carry stream kind {byte}")));
            }
            kind => kind,
        };
        Ok(Self { node: StoreId::from_bytes(node), kind })
    }
}

/// The target's answer.
pub async fn accept(stream: &mut DataStream) -> io::Result<()> {
    stream.write_u8(ACCEPTED).await
}

/// The origin's wait for it.
pub(crate) async fn until_accepted(stream: &mut DataStream) -> io::Result<()> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.read_u8()).await?? {
        ACCEPTED => Ok(()),
        other => {
            Err(io::Error::other(format!("unexpected response to a detour request: byte {other}")))
        }
    }
}

/// Copies in both directions until both have ended.
pub async fn splice(one: DataStream, other: DataStream) {
    tokio::join!(copy(one.recv, other.send), copy(other.recv, one.send));
}

async fn copy(from: RecvStream, to: SendStream) {
    let mut to = ResetOnDrop(Some(to));
    let Some(send) = &mut to.0 else { return };
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    if tokio::io::copy_buf(&mut from, send).await.is_ok() {
        send.finish();
        to.0 = None;
    }
}

/// A stream that is dropped ends cleanly, and its reader would take a broken one for complete.
struct ResetOnDrop(Option<SendStream>);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if let Some(send) = &mut self.0 {
            send.reset(CloseCode::Done);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detour_carries_no_detour_and_nothing_unknown() {
        let kind = |byte| Header::parse([byte; 17]).map(|header| header.kind).ok();
        assert_eq!(kind(PROBE), Some(None));
        assert_eq!(kind(StreamKind::Forward as u8), Some(Some(StreamKind::Forward)));
        for refused in [StreamKind::Detour as u8, StreamKind::Detoured as u8, 200] {
            assert_eq!(kind(refused), None);
        }
    }
}
