//! Streams over a long, fast path with a drop-tail queue, in virtual time and without sockets.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use quinn::congestion::CubicConfig;
use quinn_proto::{ConnectionError, ConnectionHandle, DatagramEvent, Dir, Event, StreamId};

use super::*;

const TICK: Duration = Duration::from_micros(50);
const ETHERNET_PAYLOAD: usize = 1472;
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

#[derive(Clone, Copy, Debug)]
struct Path {
    bytes_per_second: u64,
    round_trip: Duration,
    /// A datagram that would wait longer is dropped.
    queue: Duration,
    /// So many datagrams of a million are lost at random.
    loss: u64,
}

#[derive(Debug)]
struct Outcome {
    took: Duration,
    /// The share of the sender's datagrams that found the queue full, in per cent.
    overflow: u64,
}

/// One end of the connection, and its direction of the path.
struct Host {
    endpoint: quinn_proto::Endpoint,
    connection: Option<(ConnectionHandle, quinn_proto::Connection)>,
    /// When the queue will be empty.
    free_at: Instant,
    /// Datagrams that it has sent, with the times of their arrival.
    in_flight: VecDeque<(Instant, BytesMut)>,
    sent: u64,
    overflowed: u64,
}

impl Host {
    fn new(now: Instant, server: Option<ServerConfig>) -> Self {
        let endpoint =
            quinn_proto::Endpoint::new(Arc::default(), server.map(Arc::new), true, Some([1; 32]));
        Self {
            endpoint,
            connection: None,
            free_at: now,
            in_flight: VecDeque::new(),
            sent: 0,
            overflowed: 0,
        }
    }

    fn receive(&mut self, now: Instant, from: &mut Self) {
        while from.in_flight.front().is_some_and(|(at, _)| *at <= now) {
            let (_, datagram) = from.in_flight.pop_front().expect("a datagram");
            match self.endpoint.handle(now, ADDRESS, None, None, datagram, &mut Vec::new()) {
                Some(DatagramEvent::NewConnection(incoming)) => {
                    let accepted = self.endpoint.accept(incoming, now, &mut Vec::new(), None);
                    self.connection = Some(accepted.expect("accepted"));
                }
                Some(DatagramEvent::ConnectionEvent(_, event)) => {
                    self.connection.as_mut().expect("a connection").1.handle_event(event);
                }
                Some(DatagramEvent::Response(_)) | None => {}
            }
        }
    }

    fn send(&mut self, now: Instant, path: Path) -> Result<(), ConnectionError> {
        let Some((handle, connection)) = &mut self.connection else { return Ok(()) };
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(*handle, event) {
                connection.handle_event(event);
            }
        }
        let mut buffer = Vec::new();
        while let Some(transmit) = connection.poll_transmit(now, 1, &mut buffer) {
            self.sent += 1;
            let is_lost = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.sent)
                % 1_000_000
                < path.loss;
            if self.free_at > now + path.queue {
                self.overflowed += 1;
            } else if transmit.size <= ETHERNET_PAYLOAD && !is_lost {
                let nanos = transmit.size as u64 * 1_000_000_000 / path.bytes_per_second;
                self.free_at = self.free_at.max(now) + Duration::from_nanos(nanos);
                let arrival = self.free_at + path.round_trip / 2;
                self.in_flight.push_back((arrival, BytesMut::from(&buffer[..transmit.size])));
            }
            buffer.clear();
        }
        while let Some(event) = connection.poll() {
            if let Event::ConnectionLost { reason } = event {
                return Err(reason);
            }
        }
        Ok(())
    }

    /// Writes as much as the connection takes.
    fn write(&mut self, stream: &mut Option<StreamId>, data: &mut Bytes) {
        let (_, connection) = self.connection.as_mut().expect("a connection");
        *stream = stream.or_else(|| connection.streams().open(Dir::Uni));
        if let Some(stream) = stream.filter(|_| !data.is_empty()) {
            let _written_or_blocked =
                connection.send_stream(stream).write_chunks(std::slice::from_mut(data));
        }
    }

    /// Reads what has arrived in order, and returns its length.
    fn read(&mut self, stream: Option<StreamId>) -> usize {
        let (Some((_, connection)), Some(stream)) = (&mut self.connection, stream) else {
            return 0;
        };
        let mut stream = connection.recv_stream(stream);
        let mut chunks = stream.read(true).expect("readable");
        let all = std::iter::from_fn(|| chunks.next(usize::MAX).ok().flatten());
        all.map(|chunk| chunk.bytes.len()).sum()
    }
}

/// A sender that has dialled a receiver.
fn hosts(start: Instant, [sending, receiving]: [Arc<TransportConfig>; 2]) -> (Host, Host) {
    let (ca, config) = (cluster(), EndpointConfig::data(loopback()));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let mut server = server_side(&config, &ca.identity(store(2)), &clock).expect("valid");
    server.transport_config(receiving);
    let crypto = tls::client(&ca.identity(store(1)), config.purpose, &clock).expect("valid");
    let mut client = ClientConfig::new(crypto);
    client.transport_config(sending);
    let mut sender = Host::new(start, None);
    let dialled = sender.endpoint.connect(start, client, ADDRESS, &server_name(store(2)));
    sender.connection = Some(dialled.expect("dialled"));
    (sender, Host::new(start, Some(server)))
}

/// Sends so many bytes with the settings of a data endpoint, changed for the sender.
fn transfer(
    path: Path,
    length: usize,
    change: impl FnOnce(&mut TransportConfig),
) -> Result<Outcome, ConnectionError> {
    let transport =
        || EndpointConfig::data(loopback()).transport(false, Lane::Bulk).expect("valid");
    let mut changed = transport();
    change(&mut changed);
    let start = tokio::time::Instant::now().into_std();
    let (mut sender, mut receiver) = hosts(start, [changed, transport()].map(Arc::new));
    let (mut data, mut stream, mut received) = (Bytes::from(vec![0; length]), None, 0);
    let mut elapsed = Duration::ZERO;
    while received < length {
        elapsed += TICK;
        assert!(elapsed < Duration::from_secs(30), "stalled after {received} bytes");
        let now = start + elapsed;
        sender.receive(now, &mut receiver);
        sender.write(&mut stream, &mut data);
        sender.send(now, path)?;
        receiver.receive(now, &mut sender);
        received += receiver.read(stream);
        receiver.send(now, path)?;
    }
    Ok(Outcome { took: elapsed, overflow: sender.overflowed * 100 / sender.sent })
}

fn plain_cubic(transport: &mut TransportConfig) {
    transport.congestion_controller_factory(Arc::new(CubicConfig::default()));
}

#[test]
fn slow_start_leaves_fewer_gaps_than_quinn_allows() {
    let ms = Duration::from_millis;
    for (bytes_per_second, queue, length) in
        [(25_000_000, 80, 24 << 20), (50_000_000, 20, 40 << 20)]
    {
        let path = Path { bytes_per_second, round_trip: ms(80), queue: ms(queue), loss: 0 };
        let error = transfer(path, length, plain_cubic).expect_err("doubling loses too much");
        assert!(error.to_string().contains("too many gaps"), "{path:?}: {error}");
        let took = transfer(path, length, |_| {}).expect("it arrives").took;
        assert!(took < Duration::from_secs(3), "{path:?}: {took:?}");
    }
}

#[test]
fn a_path_with_random_loss_is_filled_without_flooding_its_queue() {
    let ms = Duration::from_millis;
    // Six seconds at the path's rate.
    let (bytes_per_second, length) = (4_000_000, 24_000_000);
    for (queue, loss) in [(80, 1000), (20, 1000), (80, 5000), (20, 0)] {
        let path = Path { bytes_per_second, round_trip: ms(80), queue: ms(queue), loss };
        let outcome = transfer(path, length, |_| {}).expect("it arrives");
        assert!(outcome.took < ms(8000) && outcome.overflow < 7, "{path:?}: {outcome:?}");
    }
    let path = Path { bytes_per_second, round_trip: ms(80), queue: ms(80), loss: 1000 };
    let cubic = transfer(path, length, plain_cubic).expect("it arrives");
    assert!(cubic.took > ms(12_000), "{cubic:?}");
}

#[tokio::test]
async fn the_losses_of_a_bulk_stream_do_not_stall_requests_on_another() {
    let ms = Duration::from_millis;
    let path = Path { bytes_per_second: 12_500_000, round_trip: ms(20), queue: ms(20), loss: 1000 };
    let lane = RequestLane { ack_threshold: 8, ..RequestLane::on(Handle::current()) };
    let transport = lane.transport(&EndpointConfig::data(loopback()), false).expect("valid");
    let start = tokio::time::Instant::now().into_std();
    let (mut sender, mut receiver) = hosts(start, [Arc::clone(&transport), transport]);
    let mut data = Bytes::from(vec![0; 64 << 20]);
    let [mut bulk, mut requests] = [None; 2];
    let mut sent = VecDeque::new();
    let mut delays = Vec::new();
    let mut progress = Vec::new();
    for tick in 0..80_000 {
        let now = start + TICK * tick;
        sender.receive(now, &mut receiver);
        // One byte every 10 ms, after slow start.
        if tick >= 20_000 && tick % 200 == 0 {
            sender.write(&mut requests, &mut Bytes::from_static(b"?"));
            sent.push_back(now);
        }
        sender.write(&mut bulk, &mut data);
        sender.send(now, path).expect("connected");
        receiver.receive(now, &mut sender);
        progress.extend((receiver.read(bulk) > 0).then_some(now));
        delays.extend(sent.drain(..receiver.read(requests)).map(|at| now - at));
        receiver.send(now, path).expect("connected");
    }
    let stalls = progress.windows(2).filter(|pair| pair[1] - pair[0] >= path.round_trip).count();
    assert!(stalls >= 10, "the bulk stream stalled only {stalls} times");
    // A retransmission arrives after one and a half round trips at best.
    let late = delays.iter().filter(|delay| **delay >= ms(30)).count();
    assert!(delays.len() > 290 && late <= 6, "{late} of {} requests were late", delays.len());
}
