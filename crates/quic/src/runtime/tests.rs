//! What reaches the kernel: the same datagrams in the same order, by fewer calls, also through a socket that is full.

use std::sync::Mutex;
use std::task::Waker;

use proptest::prelude::*;

use super::*;

const MAX_SEGMENTS: usize = 64;

/// Where a datagram went, and what it held.
type Datagram = (SocketAddr, Vec<u8>);

/// A socket that notes what it is given.
#[derive(Debug, Default)]
struct Kernel(Mutex<Noted>);

#[derive(Debug, Default)]
struct Noted {
    calls: Vec<Vec<Datagram>>,
    is_full: bool,
    waiting: Option<Waker>,
}

#[derive(Debug)]
struct Room(Arc<Kernel>);

impl Kernel {
    fn noted(&self) -> std::sync::MutexGuard<'_, Noted> {
        self.0.lock().expect("no test has died with it")
    }

    fn call_lengths(&self) -> Vec<usize> {
        self.noted().calls.iter().map(Vec::len).collect()
    }
}

impl UdpPoller for Room {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut noted = self.0.noted();
        noted.waiting = Some(cx.waker().clone());
        if noted.is_full { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl AsyncUdpSocket for Kernel {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let (mut noted, datagrams) = (self.noted(), datagrams(transmit));
        if noted.is_full {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        assert!(transmit.contents.len() <= 65_507 && datagrams.len() <= MAX_SEGMENTS);
        noted.calls.push(datagrams);
        Ok(())
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Room(self))
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(port(0))
    }

    fn max_transmit_segments(&self) -> usize {
        MAX_SEGMENTS
    }
}

fn port(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], number).into()
}

/// As quinn gives it.
fn transmit(to: u16, contents: &[u8], size: usize) -> Transmit<'_> {
    let segment_size = (contents.len() > size).then_some(size);
    Transmit { destination: port(to), ecn: None, contents, segment_size, src_ip: None }
}

fn datagrams(transmit: &Transmit<'_>) -> Vec<Datagram> {
    let size = transmit.segment_size.unwrap_or(transmit.contents.len());
    transmit.contents.chunks(size).map(|bytes| (transmit.destination, bytes.to_vec())).collect()
}

/// A task that sends as quinn's do: twenty datagrams each time that it is polled, so many times, and then ends.
fn sender(kernel: &Arc<Kernel>, size: usize, mut rounds: usize) -> Task {
    let (socket, ten) = (Socket(kernel.clone()), vec![7; 10 * size]);
    Box::pin(in_batches(Box::pin(poll_fn(move |_| {
        for _ in 0..2 {
            socket.try_send(&transmit(1, &ten, size)).expect("taken");
        }
        rounds -= 1;
        if rounds == 0 { Poll::Ready(()) } else { Poll::Pending }
    }))))
}

fn poll(task: &mut Task) -> Poll<()> {
    task.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn a_fast_stream_takes_a_quarter_of_the_calls_and_nothing_waits_for_the_next_turn() {
    let kernel = Arc::new(Kernel::default());
    let mut task = sender(&kernel, 1472, 5);
    assert_eq!((poll(&mut task), kernel.call_lengths()), (Poll::Pending, vec![40, 40]));
    assert_eq!((poll(&mut task), kernel.call_lengths()), (Poll::Ready(()), vec![40, 40, 20]));
}

#[test]
fn large_datagrams_go_as_they_come() {
    let kernel = Arc::new(Kernel::default());
    let mut task = sender(&kernel, 6500, 5);
    assert_eq!((poll(&mut task), kernel.call_lengths()), (Poll::Pending, vec![10, 10]));
}

#[test]
fn a_task_does_not_end_before_a_full_socket_has_taken_its_last_batch() {
    let kernel = Arc::new(Kernel::default());
    kernel.noted().is_full = true;
    let mut task = sender(&kernel, 1472, 1);
    assert_eq!((poll(&mut task), kernel.call_lengths()), (Poll::Pending, vec![]));
    assert!(kernel.noted().waiting.is_some(), "it is woken when there is room");
    kernel.noted().is_full = false;
    assert_eq!((poll(&mut task), kernel.call_lengths()), (Poll::Ready(()), vec![20]));
}

#[test]
fn what_is_sent_outside_a_task_goes_at_once() {
    let kernel = Arc::new(Kernel::default());
    Socket(kernel.clone()).try_send(&transmit(1, &[7; 2400], 1200)).expect("sent");
    assert_eq!(kernel.call_lengths(), [2]);
}

proptest! {
    #[test]
    fn just_what_was_taken_arrives_and_in_its_order(
        offers in prop::collection::vec(
            (
                prop_oneof![9 => Just(1_u16), 1 => Just(2)],
                prop_oneof![8 => Just(1472_usize), 1 => Just(900), 1 => Just(6500)],
                1..=10_usize,
                prop_oneof![4 => Just(0_usize), 1 => 1..900_usize],
                prop::bool::weighted(0.2),
            ),
            0..40,
        ),
    ) {
        let kernel = Arc::new(Kernel::default());
        let socket: Arc<dyn AsyncUdpSocket> = kernel.clone();
        let (mut outbox, mut taken) = (Outbox::default(), Vec::new());
        for (number, (to, size, count, short_by, is_full)) in (0..).zip(offers) {
            kernel.noted().is_full = is_full;
            let contents = vec![number; size * count - short_by];
            let offer = transmit(to, &contents, size);
            match outbox.take(&offer, &socket) {
                Ok(()) => taken.extend(datagrams(&offer)),
                Err(error) => prop_assert!(is_full, "{error}"),
            }
        }
        kernel.noted().is_full = false;
        outbox.flush().expect("there is room");
        prop_assert!(kernel.noted().calls.concat() == taken);
    }
}
