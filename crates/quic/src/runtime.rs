//! How quinn's tasks are run, so that a fast stream costs few calls of the kernel. quinn gives its socket ten datagrams
//! at a time and yields after twenty, where the kernel takes 64 KiB at once. Here a task that has more to send goes on
//! for a few rounds, and what it sends in them is joined to [`Batch`]es.
//!
//! Nothing is held back for more to come: a task's batch is sent before the task yields.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

use crate::batch::Batch;
use crate::udp::Udp;

/// After so many datagrams quinn yields though it has more.
const ROUND_DATAGRAMS: usize = 20;
/// So many rounds make a turn, after which other tasks have theirs.
const ROUNDS: usize = 4;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

tokio::task_local! {
    static OUTBOX: RefCell<Outbox>;
}

/// What one task sends.
#[derive(Default)]
struct Outbox {
    /// What was taken and is not sent yet, with the socket that it is for.
    unsent: Option<(Batch, Arc<dyn AsyncUdpSocket>)>,
    /// Wakes the task when a full socket has room for it.
    room: Option<Pin<Box<dyn UdpPoller>>>,
    /// Datagrams taken in this round.
    datagrams: usize,
}

/// Tokio, with tasks that send in batches.
#[derive(Debug)]
pub(crate) struct Batching;

impl Runtime for Batching {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Task) {
        TokioRuntime.spawn(Box::pin(in_batches(task)));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(Socket(Arc::new(Udp::new(socket)?))))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// Runs a task to its end, and until all that it gave to a [`Socket`] is sent.
async fn in_batches(mut task: Task) {
    let run = async {
        poll_fn(|cx| {
            let ended = turn(&mut task, cx);
            // The task goes on while the socket is full: it has timers, and its peer to listen to.
            let _sent_or_woken = OUTBOX.with(|outbox| outbox.borrow_mut().poll_flush(cx));
            ended
        })
        .await;
        poll_fn(|cx| OUTBOX.with(|outbox| outbox.borrow_mut().poll_flush(cx))).await;
    };
    OUTBOX.scope(RefCell::default(), run).await;
}

fn turn(task: &mut Task, cx: &mut Context<'_>) -> Poll<()> {
    for _ in 0..ROUNDS {
        if task.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        if !OUTBOX.with(|outbox| outbox.borrow_mut().end_round()) {
            break;
        }
    }
    Poll::Pending
}

impl Outbox {
    /// Takes all of `transmit`, or with an error nothing of it.
    fn take(
        &mut self,
        transmit: &Transmit<'_>,
        socket: &Arc<dyn AsyncUdpSocket>,
    ) -> io::Result<()> {
        let joins =
            |(batch, its): &mut (Batch, _)| Arc::ptr_eq(its, socket) && batch.append(transmit);
        if !self.unsent.as_mut().is_some_and(joins) {
            self.flush()?;
            match Batch::begin(transmit, socket.max_transmit_segments()) {
                Some(batch) => self.unsent = Some((batch, Arc::clone(socket))),
                None => socket.try_send(transmit)?,
            }
        }
        let length = transmit.contents.len();
        self.datagrams += transmit.segment_size.map_or(1, |size| length.div_ceil(size));
        Ok(())
    }

    /// Whether another round may add to the batch.
    fn end_round(&mut self) -> bool {
        std::mem::take(&mut self.datagrams) >= ROUND_DATAGRAMS && self.unsent.is_some()
    }

    /// Sends the batch. It stays if the socket is full; after any other error it is lost, as datagrams may be.
    fn flush(&mut self) -> io::Result<()> {
        let Some((batch, socket)) = &self.unsent else { return Ok(()) };
        let sent = socket.try_send(&batch.transmit());
        if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            (self.unsent, self.room) = (None, None);
        }
        sent
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let _gone_or_tried_again = self.flush();
            let Some((_, socket)) = &self.unsent else { return Poll::Ready(()) };
            let room = self.room.get_or_insert_with(|| Arc::clone(socket).create_io_poller());
            if ready!(room.as_mut().poll_writable(cx)).is_err() {
                (self.unsent, self.room) = (None, None);
            }
        }
    }
}

/// A socket that gives what is sent to the outbox of the task, if that has one.
#[derive(Debug)]
struct Socket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for Socket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        OUTBOX
            .try_with(|outbox| outbox.borrow_mut().take(transmit, &self.0))
            .unwrap_or_else(|_none| self.0.try_send(transmit))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

#[cfg(test)]
mod tests;
