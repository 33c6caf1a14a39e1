//! Sends seeded sequences of commands from several clients to a real server, once through moves and once directly.
//! Replies and final data must be equal. A connection may be closed only by a move, between transactions, and if it
//! has state that cannot be carried. The direct run then skips the requests that got no reply: the data shows whether
//! that is the truth.
//!
//! `FLOCKER_SEQUENCES` is the number of sequences for each protocol, and `FLOCKER_SEED` the first seed.

mod mariadb;
mod postgres;
mod redis;

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio::sync::Barrier;

use super::{Cluster, PATIENCE, Recipe};

/// So many sequences run at a time, and share their moves.
const BATCH: u64 = 20;
const MOVES: usize = 2;
const STEPS: usize = 40;
/// A younger session is given time to finish, and would not be paused among its commands.
const YOUNG: Duration = Duration::from_millis(500);

type Socket = BufReader<TcpStream>;

/// `SplitMix64`.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ mixed >> 31) % limit as u64).expect("below a usize")
    }

    fn pick<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.below(all.len())]
    }
}

/// Round trips of one client, between which no other client of the sequence acts.
struct Step<R> {
    client: usize,
    requests: Vec<R>,
    /// From here on a move may close these clients' connections.
    pins: Vec<usize>,
    /// It needs what only this client's node has seen. On another node it may close a connection that has moved.
    relies_on: Option<usize>,
    /// Its connection may be closed before any of so many first requests. The rest are inside a transaction.
    closable: usize,
}

impl<R> Step<R> {
    fn new(client: usize, requests: impl IntoIterator<Item = R>) -> Self {
        Self {
            client,
            requests: requests.into_iter().collect(),
            pins: Vec::new(),
            relies_on: None,
            closable: 1,
        }
    }

    /// A move may come before each of so many first requests.
    fn closable(self, closable: usize) -> Self {
        Self { closable, ..self }
    }

    fn pinning(self) -> Self {
        Self { pins: vec![self.client], ..self }
    }
}

/// A client of one protocol.
trait Client: Sized {
    type Request: std::fmt::Debug;
    const RECIPE: &'static Recipe;
    const CLIENTS: usize;

    /// It begins by resetting its data, and ends by reading all of it.
    fn sequence(seed: u64, random: &mut Random) -> Vec<Step<Self::Request>>;

    async fn log_in(socket: Socket) -> Self;

    /// The reply without what differs between any two runs. `None` if the connection is closed.
    async fn call(&mut self, request: &Self::Request) -> Option<String>;
}

/// The replies to each step. One that has fewer replies than requests found its connection closed.
type Transcript = Vec<Vec<String>>;

/// What a run is compared with, or how it meets its moves.
enum Run<'a> {
    Moved { barrier: &'a Barrier, points: Vec<usize> },
    Direct(&'a Transcript),
}

async fn connect<C: Client>(address: SocketAddr) -> C {
    let socket = TcpStream::connect(address).await.expect("connect");
    socket.set_nodelay(true).expect("an option");
    C::log_in(BufReader::new(socket)).await
}

async fn play<C: Client>(
    seed: u64,
    steps: &[Step<C::Request>],
    ways: &[SocketAddr],
    run: Run<'_>,
) -> Transcript {
    let (mut clients, mut transcript) = (Vec::<C>::new(), Transcript::new());
    for address in ways {
        clients.push(connect(*address).await);
    }
    let (mut is_pinned, mut has_moved) = (vec![false; clients.len()], false);
    if matches!(run, Run::Moved { .. }) {
        tokio::time::sleep(YOUNG).await;
    }
    for (number, Step { client, requests, pins, relies_on, closable }) in steps.iter().enumerate() {
        if let Run::Moved { barrier, points } = &run {
            for _ in points.iter().filter(|point| **point == number) {
                barrier.wait().await;
                has_moved = true;
            }
        }
        pins.iter().for_each(|pinned| is_pinned[*pinned] = true);
        let count = match run {
            Run::Direct(moved) => moved[number].len(),
            Run::Moved { .. } => requests.len(),
        };
        let is_apart = relies_on.is_some_and(|other| ways[other] != ways[*client]);
        let may_close = has_moved && (is_pinned[*client] || is_apart);
        let mut replies = Vec::new();
        for request in &requests[..count] {
            match tokio::time::timeout(PATIENCE, clients[*client].call(request)).await {
                Ok(Some(reply)) => replies.push(reply),
                Ok(None) if may_close && replies.len() < *closable => break,
                other => panic!(
                    "FLOCKER_SEED={seed}, step {number}, {request:?}: closed or late: {other:?}"
                ),
            }
        }
        if replies.len() < requests.len() {
            clients[*client] = connect(ways[*client]).await;
            is_pinned[*client] = false;
        }
        transcript.push(replies);
    }
    transcript
}

/// Returns how many steps there were, and how many of them found their connection closed.
async fn check_batch<C: Client>(cluster: &mut Cluster, seeds: std::ops::Range<u64>) -> [usize; 2] {
    let sequences: Vec<_> =
        seeds.map(|seed| (seed, C::sequence(seed, &mut Random(seed)))).collect();
    let (barrier, links) = (Barrier::new(sequences.len() + 1), cluster.ports[..3].to_vec());
    let moved = join_all(sequences.iter().map(async |(seed, steps)| {
        let mut random = Random(!seed);
        let points = (0..MOVES).map(|_| 1 + random.below(steps.len() - 1)).collect();
        let ways: Vec<_> =
            (0..C::CLIENTS).map(|_| ([127, 0, 0, 1], links[random.below(3)]).into()).collect();
        play::<C>(*seed, steps, &ways, Run::Moved { barrier: &barrier, points }).await
    }));
    let moves = async {
        for _ in 0..MOVES {
            // The sequences go on at once, so the inspection and the drain meet them at work.
            barrier.wait().await;
            let inspected =
                cluster.master().inspect_sessions(crate::harness::SERVICE, Duration::ZERO);
            drop(inspected.await);
            assert_eq!(cluster.drain_and_stop().await.tunnels_cut, 0);
            cluster.take_over(false).await;
            cluster.inspect().await;
        }
    };
    let moved = tokio::join!(moved, moves).0;
    let ways = vec![cluster.address; C::CLIENTS];
    join_all(sequences.iter().zip(&moved).map(async |((seed, steps), moved)| {
        let direct = play::<C>(*seed, steps, &ways, Run::Direct(moved)).await;
        for (number, step) in steps.iter().enumerate() {
            assert_eq!(
                moved[number], direct[number],
                "FLOCKER_SEED={seed}, step {number}: {:?}",
                step.requests
            );
        }
    }))
    .await;
    let steps = sequences.iter().flat_map(|(_, steps)| steps).zip(moved.iter().flatten());
    let closed = steps.clone().filter(|(step, replies)| replies.len() < step.requests.len());
    [steps.count(), closed.count()]
}

#[expect(clippy::print_stdout, reason = "a long run says what it has covered")]
async fn check<C: Client>() {
    let number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (first, count): (u64, u64) =
        (number("FLOCKER_SEED", 0), number("FLOCKER_SEQUENCES", BATCH));
    let (mut cluster, mut totals) = (Cluster::start(C::RECIPE).await, [0, 0]);
    for start in (0..count.div_ceil(BATCH)).map(|batch| first + batch * BATCH) {
        let [steps, closed] =
            check_batch::<C>(&mut cluster, start..(start + BATCH).min(first + count)).await;
        totals = [totals[0] + steps, totals[1] + closed];
    }
    let carried: usize =
        cluster.nodes.iter().map(|node| node.proxy.sessions_carried(crate::harness::SERVICE)).sum();
    println!(
        "{count} sequences: {} steps, {carried} sessions carried, {} closed",
        totals[0], totals[1]
    );
    assert!(carried > 0, "no move met a session");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_replies_as_without_moves() {
    check::<redis::Redis>().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_replies_as_without_moves() {
    check::<postgres::Postgres>().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_replies_as_without_moves() {
    check::<mariadb::MariaDb>().await;
}
