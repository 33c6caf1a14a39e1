//! A move under load: nothing fails, and every POST is counted once.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_proxy::Place;
use futures_util::FutureExt as _;
use hyper::StatusCode;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::harness::{
    Backend, Client, Mesh, Node, SERVICE, Seen, config, eventually, post, raw_backend, read_head,
};

const CLIENTS: usize = 16;

#[derive(Default)]
struct Load {
    stop: AtomicBool,
    sent: AtomicUsize,
    failed: Mutex<Vec<String>>,
}

impl Load {
    /// One client: POSTs as fast as it can, each with a text of its own, on one connection.
    async fn client(self: Arc<Self>, node: Node, name: usize) {
        let mut client = Client::connect(node.address).await;
        let mut number = 0;
        while !self.stop.load(SeqCst) {
            number += 1;
            let failed = match client.send(post(format!("{name}/{number}"))).await {
                Ok(answer) if answer.status == StatusCode::OK => None,
                Ok(answer) => Some(format!("{} {}", answer.status, answer.text)),
                Err(error) => Some(error.to_string()),
            };
            self.sent.fetch_add(1, SeqCst);
            if let Some(failed) = failed {
                self.failed.lock().expect("lock").push(failed);
                return;
            }
        }
    }

    async fn reaches(&self, more: usize) {
        let target = self.sent.load(SeqCst) + more;
        eventually("the load goes on", || {
            self.sent.load(SeqCst) >= target || !self.failed.lock().expect("lock").is_empty()
        })
        .await;
    }
}

/// What the agents do in a move, the data aside.
async fn carry(
    mesh: &Mesh,
    from: &Node,
    to: &Node,
    nodes: &[Node],
    backend: &Backend,
    epoch: u64,
) -> Backend {
    from.proxy.hold(SERVICE);
    let drained = from.proxy.drain(SERVICE, Duration::from_secs(5)).await;
    assert_eq!(drained.in_flight_left, 0);
    backend.stop().await;
    let moved =
        Backend::start_on(mesh, Duration::ZERO, Arc::clone(&backend.seen), "127.0.0.1:0").await;
    to.local(&moved, epoch);
    from.remote(to.id);
    from.proxy.release(SERVICE);
    // The others learn of it later: until then they go by way of the old host.
    tokio::time::sleep(Duration::from_millis(20)).await;
    for node in nodes.iter().filter(|node| node.id != to.id && node.id != from.id) {
        node.remote(to.id);
    }
    moved
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_moves_to_and_fro_under_load_and_no_request_fails() {
    let mesh = Mesh::new();
    let mut backend = Backend::start(&mesh, Duration::ZERO).await;
    let mut nodes = Vec::new();
    for number in 1..=3 {
        nodes.push(mesh.node(number, config()).await);
    }
    nodes[0].local(&backend, 1);
    nodes[1].remote(nodes[0].id);
    nodes[2].remote(nodes[0].id);
    let load = Arc::new(Load::default());
    let mut clients = JoinSet::new();
    for name in 0..CLIENTS {
        clients.spawn(Arc::clone(&load).client(nodes[name % 3].clone(), name));
    }
    let path = [(0, 1), (1, 0), (0, 2), (2, 1), (1, 0)];
    for (epoch, (from, to)) in path.into_iter().enumerate() {
        load.reaches(200).await;
        let (from, to) = (&nodes[from], &nodes[to]);
        backend = carry(&mesh, from, to, &nodes, &backend, epoch as u64 + 2).await;
    }
    load.reaches(200).await;
    load.stop.store(true, SeqCst);
    clients.join_all().await;
    assert_eq!(*load.failed.lock().expect("lock"), Vec::<String>::new());
    let seen: Vec<Seen> = backend.seen.lock().expect("lock").clone();
    assert_eq!(seen.len(), load.sent.load(SeqCst), "each POST once");
    let mut bodies: Vec<_> = seen.into_iter().map(|seen| seen.body).collect();
    bodies.sort();
    bodies.dedup();
    assert_eq!(bodies.len(), load.sent.load(SeqCst), "and none twice");
    let longest = nodes.iter().map(|node| node.proxy.stats(SERVICE).longest_hold).max();
    assert!(longest > Some(Duration::ZERO), "the moves did hold requests");
    assert!(longest < Some(Duration::from_secs(2)), "{longest:?}");
}

#[tokio::test]
async fn a_keep_alive_connection_to_a_plain_port_continues_on_the_new_server() {
    let mesh = Mesh::new();
    let mut backend = Backend::start(&mesh, Duration::ZERO).await;
    let (mut nodes, mut clients) = (Vec::new(), Vec::new());
    for number in 1..=3 {
        let node = mesh.node(number, config()).await;
        node.proxy.set_session_policy(Arc::new(crate::sessions::Policy));
        if number == 1 {
            node.local(&backend, 1);
        } else {
            node.remote(crate::harness::store(1));
        }
        clients.push(Client::connect(node.open_port(&mesh).await).await);
        nodes.push(node);
    }
    for round in 0..3 {
        for client in &mut clients {
            assert_eq!(client.post(vec![b'x'; 300_000]).await.status, StatusCode::OK);
        }
        let (from, to) = (&nodes[round], &nodes[(round + 1) % 3]);
        backend = carry(&mesh, from, to, &nodes, &backend, round as u64 + 2).await;
        assert_eq!(from.proxy.sessions_carried(SERVICE), 3);
    }
    assert_eq!(backend.count(), 9);
}

#[tokio::test]
async fn overlapping_long_polls_are_held_while_other_requests_are_served() {
    let mesh = Mesh::new();
    // The first two polls end when the test says so, and so does the repetition of the first.
    let ends = Arc::new([(); 3].map(|()| Semaphore::new(0)));
    let (polls, waiting) = (Arc::new(AtomicUsize::new(0)), Arc::clone(&ends));
    let counted = Arc::clone(&polls);
    let address = raw_backend(&mesh, move |_, mut stream| {
        let (polls, ends) = (Arc::clone(&counted), Arc::clone(&waiting));
        async move {
            if read_head(&mut stream).await.starts_with("GET /poll") {
                ends[polls.fetch_add(1, SeqCst)].acquire().await.expect("open").forget();
            }
            let answer = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\nold";
            stream.write_all(answer).await.expect("write");
        }
    });
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    nodes[0].route(Place::Local { address: address.await, epoch: crate::harness::epoch(1) });
    nodes[1].remote(nodes[0].id);
    let (proxy, mut clients) = (&nodes[0].proxy, JoinSet::new());
    for (number, node) in nodes.iter().enumerate() {
        let mut client = node.client().await;
        clients.spawn(async move {
            let mut answers = Vec::new();
            while answers.last().is_none_or(|it| it == "old") {
                answers.push(client.get(&format!("/poll?after={}", answers.len())).await.text);
            }
            answers.len()
        });
        eventually("it polls", || polls.load(SeqCst) > number).await;
    }
    skip(Duration::from_secs(6)).await;
    let mut wait = Box::pin(proxy.await_long_requests(SERVICE, Duration::from_secs(60)));
    assert!((&mut wait).now_or_never().is_none());
    ends[0].add_permits(1);
    eventually("the first polls again", || polls.load(SeqCst) == 3).await;
    // The wait sees the second poll end before its client polls again.
    nodes[1].proxy.hold(SERVICE);
    ends[1].add_permits(1);
    eventually("the second has ended", || nodes[1].proxy.stats(SERVICE).held == 1).await;
    skip(Duration::from_millis(100)).await;
    assert!((&mut wait).now_or_never().is_none());
    nodes[1].proxy.release(SERVICE);
    assert_eq!(nodes[1].client().await.get("/").await.text, "old");
    ends[2].add_permits(1);
    let settled = wait.await.expect("they end");
    eventually("both poll again", || proxy.stats(SERVICE).requests == 6).await;
    assert_eq!(proxy.work(SERVICE), []);
    let new = Backend::start(&mesh, Duration::ZERO).await;
    nodes[1].local(&new, 2);
    nodes[0].remote(nodes[1].id);
    drop(settled);
    let answered: usize = clients.join_all().await.into_iter().sum();
    assert_eq!((answered, polls.load(SeqCst), new.count()), (5, 3, 2), "each is sent once");
}

#[tokio::test]
async fn long_polls_outside_a_route_are_held_on_old_and_new_connections() {
    let mesh = Mesh::new();
    let (end, polls) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
    let (ending, counted) = (Arc::clone(&end), Arc::clone(&polls));
    let address = raw_backend(&mesh, move |_, mut stream| {
        let (end, polls) = (Arc::clone(&ending), Arc::clone(&counted));
        async move {
            while let Some(target) = read_head(&mut stream).await.strip_prefix("GET ") {
                if target.starts_with("/poll") {
                    polls.fetch_add(1, SeqCst);
                    end.acquire().await.expect("open").forget();
                }
                let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nold";
                stream.write_all(answer).await.expect("write");
            }
        }
    });
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    nodes[0].route(Place::Local { address: address.await, epoch: crate::harness::epoch(1) });
    nodes[1].remote(nodes[0].id);
    let (proxy, mut ports, mut clients) = (&nodes[0].proxy, Vec::new(), Vec::new());
    for node in &nodes {
        node.proxy.set_session_policy(Arc::new(crate::sessions::Policy));
        let port = node.open_port(&mesh).await;
        let mut client = Client::connect(port).await;
        assert_eq!(client.get("/").await.text, "old");
        ports.push(port);
        clients.push(client);
    }
    let mut first = Client::connect(ports[1]).await;
    let wait = async {
        eventually("it polls", || proxy.work(SERVICE).iter().any(|it| it.detail == "GET /poll/1"))
            .await;
        skip(Duration::from_secs(6)).await;
        let mut wait = Box::pin(proxy.await_long_requests(SERVICE, Duration::from_secs(60)));
        assert!((&mut wait).now_or_never().is_none());
        end.add_permits(1);
        wait.await.expect("it ends")
    };
    let settled = tokio::join!(first.get("/poll/1"), wait).1;
    clients.push(first);
    for port in ports {
        clients.push(Client::connect(port).await);
    }
    for client in &mut clients[..3] {
        assert_eq!(client.get("/").await.text, "old", "other requests are served");
    }
    let mut polling = JoinSet::new();
    for (number, mut client) in clients.into_iter().enumerate() {
        polling.spawn(async move { client.get(&format!("/poll/{}", number + 2)).await.status });
    }
    eventually("all five have connected twice", || proxy.stats(SERVICE).requests == 10).await;
    let new = Backend::start(&mesh, Duration::ZERO).await;
    nodes[1].local(&new, 2);
    nodes[0].remote(nodes[1].id);
    drop(settled);
    assert_eq!(polling.join_all().await, [StatusCode::OK; 5]);
    assert_eq!((polls.load(SeqCst), new.count()), (1, 5), "each is sent once");
}

/// Moves the timers of a single-threaded runtime forward.
async fn skip(span: Duration) {
    tokio::time::pause();
    tokio::time::advance(span).await;
    tokio::time::resume();
}
