//! Relays SSH messages unchanged after the login. Flow control stays between client and server, and
//! the proxy's own buffers are bounded.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf,
};

use super::FAREWELL;
use super::login::Server;
use crate::codec::ssh::extensions;
use crate::codec::ssh::transport::Transport;
use crate::codec::ssh::wire::{Reason, disconnect, message, wrong};
use crate::protocol::{Backend, Client, Side};
use crate::service::activity::{Activity, SSH_GREETING};

/// What may wait for one side before no more is taken from the other.
const MAX_WAITING: usize = 512 * 1024;
/// The same while keys are renewed, when messages about them have to pass what waits.
const MAX_WAITING_EVER: usize = 32 * 1024 * 1024;
/// How long the last of it may take, once one side has left.
const LAST_WORDS: Duration = Duration::from_secs(10);
/// How often a drain checks whether a file transfer has ended.
const TRANSFER_CHECK: Duration = Duration::from_millis(10);
/// Room to read into: several of the usual packets.
const ROOM: usize = 128 * 1024;

/// One side, of which can be read and written at a time.
struct End<S> {
    reader: ReadHalf<S>,
    writer: WriteHalf<S>,
    read: BytesMut,
    transport: Transport,
}

/// Carries what both say until one ends, or the service goes.
pub(super) async fn run(caller: Client<'_>, client: Transport, server: Server) -> io::Result<()> {
    let Backend { side, mut slot, route, .. } = server.reached;
    slot.wait_for();
    slot.activity.note_greeting(SSH_GREETING);
    let (mut near, mut far) = (End::new(caller.side, client), End::new(side, server.transport));
    let idle = caller.shared.config.tunnel_idle;
    let drained = async {
        slot.asked.cancelled().await;
        while slot.activity.is_transfer() && !slot.cut.is_cancelled() {
            tokio::time::sleep(TRANSFER_CHECK).await;
        }
    };
    let why = tokio::select! {
        ended = carry(&mut near, &mut far, idle, &slot.activity) => match ended? {
            Some(why) => why,
            None => return Ok(()),
        },
        () = drained => "the service is moving or stopping, connect again",
        () = route.until_lost() => "the service's node is not responding, connect again",
        () = caller.shutdown.cancelled() => "this node is shutting down, connect again through another node",
    };
    tracing::info!(why, "closed an SSH connection");
    near.transport.say_last(&disconnect(Reason::Application, &format!("flocker: {why}")))?;
    let told = tokio::time::timeout(FAREWELL, near.flush()).await;
    tracing::debug!(?told, "sent the disconnect message to the client");
    Ok(())
}

/// Carries until one of them has left. What the client has to be told, if it does not know.
async fn carry<A, B>(
    near: &mut End<A>,
    far: &mut End<B>,
    idle: Duration,
    activity: &Activity,
) -> io::Result<Option<&'static str>>
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    near.transport.trust();
    far.transport.trust();
    let server = far.transport.server_version().to_vec();
    let (mut is_active, quiet) = (true, tokio::time::sleep(idle));
    tokio::pin!(quiet);
    loop {
        if near.pass(far, |payload| extensions::is_withheld_from(&server, payload))? {
            return far.end().await.map(|()| None);
        }
        if far.pass(near, extensions::lists_host_keys)? {
            return near.end().await.map(|()| None);
        }
        near.read.reserve(ROOM);
        far.read.reserve(ROOM);
        let _unwritten =
            (near.has_to_write() || far.has_to_write()).then(|| activity.piece(false, 0));
        tokio::select! {
            read = near.reader.read_buf(&mut near.read), if near.may_speak(&far.transport) => {
                match read? {
                    0 => return Ok(None),
                    read => drop(activity.piece(true, read)),
                }
                is_active = true;
            }
            read = far.reader.read_buf(&mut far.read), if far.may_speak(&near.transport) => {
                match read? {
                    0 => return Ok(Some("the service closed the connection, connect again")),
                    read => drop(activity.piece(false, read)),
                }
                is_active = true;
            }
            wrote = near.writer.write_buf(&mut near.transport.out), if near.has_to_write() => drop(wrote?),
            wrote = far.writer.write_buf(&mut far.transport.out), if far.has_to_write() => drop(wrote?),
            () = &mut quiet => {
                if !std::mem::take(&mut is_active) {
                    return Ok(Some("idle timeout"));
                }
                quiet.set(tokio::time::sleep(idle));
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite> End<S> {
    fn new(side: Side<S>, transport: Transport) -> Self {
        let (reader, writer) = tokio::io::split(side.io);
        Self { reader, writer, read: side.read, transport }
    }

    fn has_to_write(&self) -> bool {
        !self.transport.out.is_empty()
    }

    /// Whether what this side says can be taken.
    fn may_speak(&self, to: &Transport) -> bool {
        to.load() < MAX_WAITING || self.transport.is_renewing()
    }

    /// Relays this side's messages, except those to drop. Returns whether it has disconnected.
    fn pass<T>(&mut self, to: &mut End<T>, is_dropped: impl Fn(&[u8]) -> bool) -> io::Result<bool> {
        while self.may_speak(&to.transport) {
            let Some(said) = self.transport.hear(&mut self.read)? else { return Ok(false) };
            match said[0] {
                _ if is_dropped(&said) => {}
                message::GLOBAL_REQUEST..=message::LAST_OF_CONNECTION => to.transport.say(&said)?,
                message::DISCONNECT => {
                    to.transport.say_last(&said)?;
                    return Ok(true);
                }
                _ => self.transport.say_unknown()?,
            }
            if to.transport.load() > MAX_WAITING_EVER {
                return Err(wrong("the peer sent too much data during rekeying"));
            }
        }
        Ok(false)
    }

    /// Says what there is still to say, which is the other side's farewell.
    async fn end(&mut self) -> io::Result<()> {
        tokio::time::timeout(LAST_WORDS, self.flush()).await?
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.writer.write_all_buf(&mut self.transport.out).await?;
        self.writer.flush().await
    }
}
