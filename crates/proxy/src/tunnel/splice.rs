//! Copies bytes between two sockets: small amounts through the stack, bulk data through a kernel
//! pipe (`splice(2)`). An idle connection holds neither a buffer nor a pipe.

use std::future::{pending, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};
use std::time::Duration;

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::task::coop::consume_budget;

use crate::io::deadlines::Watch;
use crate::io::fd_budget::FdBudget;
use crate::tunnel::drain::{DrainTracker, Passing, Speaker};

/// What is copied at once; as much in one read is taken for a flood.
const SMALL_BYTES: usize = 16 * 1024;
/// What a pipe holds, as far as the system allows it.
const PIPE_BYTES: usize = 512 * 1024;
const FLAGS: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);
/// How long nothing comes before a flood counts as over and its pipe is closed.
const FLOOD_PAUSE: Duration = Duration::from_millis(20);

/// What one small step came to.
enum Passed<'a> {
    /// The sender has said all.
    End,
    /// So many bytes were read; these of them are still to be written.
    Some { read: usize, rest: Vec<u8>, passing: Passing<'a> },
}

/// Why bytes go no further.
pub(crate) enum Broke {
    Sender(io::Error),
    Receiver,
}

/// Moves so many bytes through a pipe. How many are left: all if there is no pipe, else none.
pub(crate) async fn exactly(
    from: &TcpStream,
    to: &TcpStream,
    mut left: u64,
    watch: &Watch,
) -> Result<u64, Broke> {
    let Some((out, into)) = pipe_or_none() else { return Ok(left) };
    let mut gone = pin!(gone(to));
    while left > 0 {
        // Splicing alone never gives way to other connections.
        consume_budget().await;
        tokio::select! {
            biased;
            more = from.readable() => more.map_err(Broke::Sender)?,
            () = &mut gone => return Err(Broke::Receiver),
        }
        let most = usize::try_from(left).unwrap_or(PIPE_BYTES).min(PIPE_BYTES);
        let taken = match take(from, &into, most) {
            Ok(0) => return Err(Broke::Sender(io::ErrorKind::UnexpectedEof.into())),
            Ok(taken) => taken,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(Broke::Sender(error)),
        };
        watch.progress();
        give(&out, to, taken, |blocked| watch.write_blocked(blocked))
            .await
            .map_err(|_gone| Broke::Receiver)?;
        left -= taken as u64;
    }
    Ok(left)
}

/// Ends once a client that has nothing to say has gone away.
async fn gone(client: &TcpStream) {
    match client.ready(Interest::READABLE).await {
        Ok(ready) if ready.is_read_closed() => {}
        // What it said ahead is read later, and hides its end until then.
        Ok(_) => pending().await,
        Err(_) => {}
    }
}

/// Carries bytes in one direction until the sender has said all, and says so to the receiver; or until the
/// conversation ends.
pub(crate) async fn one_way(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    speaker: Speaker,
    talk: &DrainTracker<'_>,
) -> io::Result<()> {
    loop {
        let copied = copy(&mut from, &mut to, speaker, talk).await?;
        let Passed::Some { read, rest, passing } = copied else {
            return to.shutdown().await;
        };
        to.write_all(&rest).await?;
        passing.done().await?;
        if read == SMALL_BYTES && !talk.is_followed() {
            flood(&from, &to, speaker, talk).await?;
        }
    }
}

/// Waits for some bytes and writes what the receiver takes at once.
async fn copy<'a>(
    from: &mut ReadHalf<'_>,
    to: &mut WriteHalf<'_>,
    speaker: Speaker,
    talk: &'a DrainTracker<'_>,
) -> io::Result<Passed<'a>> {
    poll_fn(|cx| {
        let mut space = [MaybeUninit::uninit(); SMALL_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer))?;
        let bytes = buffer.filled();
        if bytes.is_empty() {
            return Poll::Ready(Ok(Passed::End));
        }
        let Some(passing) = talk.pass(speaker, bytes) else { return Poll::Pending };
        let written = match Pin::new(&mut *to).poll_write(cx, bytes) {
            Poll::Ready(written) => written?,
            Poll::Pending => 0,
        };
        Poll::Ready(Ok(Passed::Some {
            read: bytes.len(),
            rest: bytes[written..].to_vec(),
            passing,
        }))
    })
    .await
}

/// Moves what comes through a pipe until nothing comes for a moment.
async fn flood(
    from: &ReadHalf<'_>,
    to: &WriteHalf<'_>,
    speaker: Speaker,
    talk: &DrainTracker<'_>,
) -> io::Result<()> {
    let Some((out, into)) = pipe_or_none() else { return Ok(()) };
    let (from, to) = (from.as_ref(), to.as_ref());
    loop {
        consume_budget().await;
        let taken = match take(from, &into, PIPE_BYTES) {
            // The end is found again by the next read.
            Ok(0) => return Ok(()),
            Ok(taken) => taken,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match tokio::time::timeout(FLOOD_PAUSE, from.readable()).await {
                    Ok(more) => more?,
                    Err(_) => return Ok(()),
                }
                continue;
            }
            Err(error) => return Err(error),
        };
        let Some(passing) = talk.pass_flood(speaker, taken) else { return pending().await };
        give(&out, to, taken, |_| {}).await?;
        passing.done().await?;
    }
}

/// Takes what is there into a pipe.
fn take(from: &TcpStream, into: &OwnedFd, most: usize) -> io::Result<usize> {
    from.try_io(Interest::READABLE, || Ok(splice(from, None, into, None, most, FLAGS)?))
}

/// Empties a pipe of so many bytes. `waits` hears whether the receiver has to be waited for.
async fn give(
    out: &OwnedFd,
    to: &TcpStream,
    mut left: usize,
    waits: impl Fn(bool),
) -> io::Result<()> {
    while left > 0 {
        match to.try_io(Interest::WRITABLE, || Ok(splice(out, None, to, None, left, FLAGS)?)) {
            Ok(given) => left -= given,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                waits(true);
                to.writable().await?;
                waits(false);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn pipe_or_none() -> Option<(OwnedFd, OwnedFd)> {
    // Out of file descriptors, say: copying needs none.
    pipe()
        .inspect_err(
            |error| tracing::debug!(%error, "cannot create a pipe for splice; copying instead"),
        )
        .ok()
}

fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (out, into) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC)?;
    if !FdBudget::of_this_process().has_room_for_client(&into) {
        return Err(io::Error::other("the open file limit is nearly reached"));
    }
    // Users other than root have a limit for all their pipes: a small one does as well.
    if let Err(error) = fcntl_setpipe_size(&into, PIPE_BYTES) {
        tracing::trace!(%error, "cannot enlarge a pipe");
    }
    Ok((out, into))
}
