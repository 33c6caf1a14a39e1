//! Connections of any protocol to a service's own port: carried locally and between nodes, held, cut.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{ProxyProtocol, ServiceId};
use flocker_proxy::{Drained, Place, ProxyConfig, RouteTable, Unfinished};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::harness::{
    Mesh, Node, PORT, SERVICE, config, epoch, eventually, raw, raw_backend, read_for, routes,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// A backend that speaks first, as database servers do, and then says everything in capitals.
async fn backend(mesh: &Mesh) -> SocketAddr {
    raw_backend(mesh, |_, mut stream| async move {
        if stream.write_all(b"hello\n").await.is_err() {
            return;
        }
        let mut buffer = vec![0; 100_000];
        while let Ok(read @ 1..) = stream.read(&mut buffer).await {
            buffer[..read].make_ascii_uppercase();
            if stream.write_all(&buffer[..read]).await.is_err() {
                return;
            }
        }
        // The client has said all: a last word, which it still has to get.
        let _gone = stream.write_all(b"bye").await;
    })
    .await
}

/// The node that hosts the service, and one that does not.
async fn pair(mesh: &Mesh) -> [Node; 2] {
    let address = backend(mesh).await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address, epoch: epoch(1) });
    here.remote(there.id);
    [there, here]
}

async fn greeted(address: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    let mut greeting = [0; 6];
    let read = tokio::time::timeout(PATIENCE, stream.read_exact(&mut greeting)).await;
    read.expect("in time").expect("a greeting");
    assert_eq!(&greeting, b"hello\n");
    stream
}

#[tokio::test]
async fn a_server_may_speak_first_and_an_end_is_passed_on_alone() {
    let mesh = Mesh::new();
    for node in pair(&mesh).await {
        let mut stream = greeted(node.open_port(&mesh).await).await;
        stream.write_all(b"some words").await.expect("write");
        let mut answer = [0; 10];
        stream.read_exact(&mut answer).await.expect("read");
        assert_eq!(&answer, b"SOME WORDS");
        assert_eq!(node.proxy.stats(SERVICE).tunnels, 1);
        stream.shutdown().await.expect("shut down");
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.expect("read");
        assert_eq!(rest, "bye");
        eventually("it is over", || node.proxy.stats(SERVICE).tunnels == 0).await;
    }
}

#[tokio::test]
async fn a_port_that_is_given_up_keeps_its_connections() {
    let mesh = Mesh::new();
    let [node, _] = pair(&mesh).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let (listening, shutdown) = (CancellationToken::new(), mesh.shutdown.clone());
    let (until, proxy) = (listening.clone(), node.proxy.clone());
    mesh.spawn(async move { proxy.serve_port(PORT, listener, until, shutdown).await });
    let mut stream = greeted(address).await;
    listening.cancel();
    while TcpStream::connect(address).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    stream.write_all(b"some words").await.expect("write");
    let mut answer = [0; 10];
    stream.read_exact(&mut answer).await.expect("it goes on");
    assert_eq!(&answer, b"SOME WORDS");
}

#[tokio::test]
async fn a_client_is_introduced_and_so_is_who_a_trusted_proxy_speaks_for() {
    let mesh = Mesh::new();
    let address = backend(&mesh).await;
    let proxies = vec!["127.0.0.0/8".parse().expect("a network")];
    let trusting = ProxyConfig { proxies, ..config() };
    let (there, here) = (mesh.node(1, trusting.clone()).await, mesh.node(2, trusting).await);
    for (version, begins) in
        [(ProxyProtocol::V1, &b"PROXY TCP4 192"[..]), (ProxyProtocol::V2, b"\r\n\r\n\0\r\n")]
    {
        let told = HashMap::from([(SERVICE, version)]);
        let place = Place::Local { address, epoch: epoch(1) };
        there.proxy.set_routes(&RouteTable { told: told.clone(), ..routes(place) });
        let place = Place::Remote { node: there.id };
        here.proxy.set_routes(&RouteTable { told, ..routes(place) });
        for node in [&there, &here] {
            let mut stream =
                TcpStream::connect(node.open_port(&mesh).await).await.expect("connect");
            let said = b"PROXY TCP4 192.0.2.7 10.0.0.1 40000 25\r\nEHLO";
            stream.write_all(said).await.expect("write");
            // It says all in capitals, behind its greeting.
            let mut answer = vec![0; 6 + begins.len()];
            stream.read_exact(&mut answer).await.expect("read");
            assert_eq!(&answer[6..], begins, "{version:?}");
            let mut rest = Vec::new();
            while !rest.ends_with(b"EHLO") {
                rest.push(stream.read_u8().await.expect("read"));
            }
            let whom: &[u8] =
                if version == ProxyProtocol::V1 { b".0.2.7 " } else { &[192, 0, 2, 7] };
            assert!(rest.windows(whom.len()).any(|it| it == whom), "{version:?}: {rest:?}");
            assert_eq!(
                raw(node.address, b"GET / HTTP/1.1\r\n\r\n", PATIENCE).await,
                "",
                "no header"
            );
        }
    }
}

#[tokio::test]
async fn a_flood_arrives_whole() {
    const BYTES: usize = 20_000_000;
    let mesh = Mesh::new();
    for node in pair(&mesh).await {
        let stream = greeted(node.open_port(&mesh).await).await;
        let (mut read, mut write) = stream.into_split();
        mesh.spawn(async move {
            let all: Vec<u8> =
                (0..BYTES).map(|at| b'a' + u8::try_from(at % 23).expect("small")).collect();
            write.write_all(&all).await.expect("write");
            write.shutdown().await.expect("shut down");
        });
        let mut all = Vec::new();
        let read = tokio::time::timeout(PATIENCE, read.read_to_end(&mut all)).await;
        read.expect("in time").expect("read");
        assert_eq!(all.len(), BYTES + 3);
        let right =
            |(at, byte): (usize, &u8)| *byte == b'A' + u8::try_from(at % 23).expect("small");
        assert!(all[..BYTES].iter().enumerate().all(right), "in order");
    }
}

#[tokio::test]
async fn a_download_to_a_slow_client_is_cut_only_by_a_drain_that_may_cut() {
    let mesh = Mesh::new();
    let address = raw_backend(&mesh, |_, mut stream| async move {
        drop(tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await);
    });
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address: address.await, epoch: epoch(1) });
    here.remote(there.id);
    let mut clients = Vec::new();
    for node in [&there, &here] {
        node.proxy.set_session_policy(Arc::new(crate::sessions::Policy));
        clients.push(TcpStream::connect(node.open_port(&mesh).await).await.expect("connect"));
    }
    let transfers = || [&there, &here].map(|it| it.proxy.work(SERVICE).len());
    eventually("both transfer", || transfers() == [2, 1]).await;
    let spared = there.proxy.try_drain(SERVICE, Duration::from_millis(300)).await;
    assert_eq!(spared, Err(Unfinished { connections: 2, ..Unfinished::default() }));
    assert_eq!(there.proxy.drain(SERVICE, Duration::ZERO).await.tunnels_cut, 2);
}

#[tokio::test]
async fn a_connection_waits_while_the_service_moves() {
    let mesh = Mesh::new();
    let [there, here] = pair(&mesh).await;
    let ports = [there.open_port(&mesh).await, here.open_port(&mesh).await];
    let mut before = greeted(ports[0]).await;
    there.proxy.hold(SERVICE);
    let drained = there.proxy.drain(SERVICE, PATIENCE).await;
    assert_eq!((drained.in_flight_left, drained.tunnels_ended), (0, 1));
    assert_eq!(read_for(&mut before, PATIENCE).await, "", "it is cut");
    let mut waiting: JoinSet<_> = ports.into_iter().map(greeted).collect();
    eventually("both are held", || there.proxy.stats(SERVICE).held == 2).await;
    let address = backend(&mesh).await;
    here.route(Place::Local { address, epoch: epoch(2) });
    there.remote(here.id);
    there.proxy.release(SERVICE);
    while let Some(client) = waiting.join_next().await {
        client.expect("served by the new instance");
    }
}

#[tokio::test]
async fn a_held_connection_bypasses_the_old_node_before_its_own_has_heard_of_the_move() {
    let mesh = Mesh::new();
    let ([old, entry], new) = (pair(&mesh).await, mesh.node(3, config()).await);
    old.proxy.hold(SERVICE);
    let moving = async {
        eventually("it is held", || old.proxy.stats(SERVICE).held == 1).await;
        // At first each of the two names the other.
        new.remote(old.id);
        old.remote(new.id);
        old.proxy.release(SERVICE);
        eventually("both have refused it", || new.proxy.stats(SERVICE).requests >= 2).await;
        new.route(Place::Local { address: backend(&mesh).await, epoch: epoch(2) });
    };
    let (_client, ()) = tokio::join!(greeted(entry.open_port(&mesh).await), moving);
    assert_eq!([&entry, &old, &new].map(|it| it.proxy.stats(SERVICE).tunnels), [1, 0, 1]);
    let failed_over = routes(Place::Remote { node: old.id });
    entry.proxy.set_routes(&RouteTable { silent: [new.id].into(), ..failed_over });
    eventually("it ends with the new node", || entry.proxy.stats(SERVICE).tunnels == 0).await;
}

#[tokio::test]
async fn a_connection_outlasts_the_node_that_held_it() {
    let mesh = Mesh::new();
    let [old, entry] = pair(&mesh).await;
    old.proxy.hold(SERVICE);
    let failing = async {
        eventually("it is held", || old.proxy.stats(SERVICE).held == 1).await;
        let table = routes(Place::Local { address: backend(&mesh).await, epoch: epoch(2) });
        entry.proxy.set_routes(&RouteTable { silent: [old.id].into(), ..table });
    };
    tokio::join!(greeted(entry.open_port(&mesh).await), failing);
    assert_eq!(entry.proxy.stats(SERVICE).failed, 0);
}

/// The node that hosts PostgreSQL, as far as that says whether a transaction is open, and one that does not.
async fn postgres_pair(mesh: &Mesh) -> [Node; 2] {
    let address = raw_backend(mesh, |_, mut stream| async move {
        let mut buffer = [0; 100];
        while let Ok(read @ 1..) = stream.read(&mut buffer).await {
            let status = if buffer[..read].starts_with(b"commit") { b'I' } else { b'T' };
            let ready = [b'Z', 0, 0, 0, 5, status];
            if stream.write_all(&ready).await.is_err() {
                return;
            }
        }
    })
    .await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address, epoch: epoch(1) });
    here.remote(there.id);
    [there, here]
}

#[tokio::test]
async fn a_transaction_is_finished_before_its_service_stops() {
    let mesh = Mesh::new();
    let [there, here] = postgres_pair(&mesh).await;
    for node in [&there, &here] {
        let mut client = TcpStream::connect(node.open_port(&mesh).await).await.expect("connect");
        let mut ready = [0; 6];
        client.write_all(b"begin").await.expect("write");
        client.read_exact(&mut ready).await.expect("read");
        there.proxy.hold(SERVICE);
        let draining = there.proxy.drain(SERVICE, PATIENCE);
        let working = async {
            for word in [&b"update"[..], b"commit"] {
                tokio::time::sleep(Duration::from_millis(50)).await;
                client.write_all(word).await.expect("the connection stands");
                client.read_exact(&mut ready).await.expect("an answer");
            }
            let mut rest = Vec::new();
            client.read_to_end(&mut rest).await.expect("an orderly end");
            rest
        };
        let (drained, rest) = tokio::join!(draining, working);
        assert_eq!(drained, Drained { tunnels_ended: 1, ..Drained::default() });
        assert_eq!(&ready, b"Z\0\0\0\x05I", "it was committed");
        assert!(rest.windows(5).any(|it| it == b"57P01"), "{}", String::from_utf8_lossy(&rest));
        there.proxy.release(SERVICE);
    }
}

#[tokio::test]
async fn a_transaction_that_stays_open_is_cut_only_by_a_drain_that_may_cut() {
    let mesh = Mesh::new();
    let [there, here] = postgres_pair(&mesh).await;
    for node in [&there, &here] {
        let mut client = TcpStream::connect(node.open_port(&mesh).await).await.expect("connect");
        let mut ready = [0; 6];
        client.write_all(b"begin").await.expect("write");
        client.read_exact(&mut ready).await.expect("read");
        assert_eq!(&ready, b"Z\0\0\0\x05T", "it is open");
        there.proxy.hold(SERVICE);
        let spared = there.proxy.try_drain(SERVICE, Duration::from_millis(50)).await;
        assert_eq!(spared, Err(Unfinished { connections: 1, ..Unfinished::default() }));
        client.write_all(b"update").await.expect("write");
        client.read_exact(&mut ready).await.expect("the transaction goes on");
        let drained = there.proxy.drain(SERVICE, Duration::from_millis(300)).await;
        assert_eq!(drained, Drained { tunnels_ended: 1, tunnels_cut: 1, ..Drained::default() });
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(PATIENCE, client.read_to_end(&mut rest)).await;
        let _end_or_reset = ended.expect("it is cut");
        assert!(rest.is_empty(), "a last word is for orderly ends: {}", rest.escape_ascii());
        eventually("it is over", || there.proxy.stats(SERVICE).tunnels == 0).await;
        there.proxy.release(SERVICE);
    }
}

#[tokio::test]
async fn a_service_that_cannot_be_reached_is_waited_for_and_an_unknown_port_closed() {
    let mesh = Mesh::new();
    let quick = ProxyConfig { max_hold: Duration::from_secs(1), ..config() };
    let node = mesh.node(1, quick).await;
    let port = node.open_port(&mesh).await;
    assert_eq!(raw(port, b"x", PATIENCE).await, "", "no service has it");
    let gone = SocketAddr::from(([127, 0, 0, 1], 1));
    node.route(Place::Local { address: gone, epoch: epoch(1) });
    assert_eq!(raw(port, b"x", PATIENCE).await, "", "held, and given up");
    assert_eq!(node.proxy.stats(SERVICE).failed, 1);
    let mut waiting: JoinSet<_> = std::iter::once(greeted(port)).collect();
    eventually("it is held", || node.proxy.stats(SERVICE).held == 1).await;
    node.route(Place::Local { address: backend(&mesh).await, epoch: epoch(2) });
    waiting.join_next().await.expect("a client").expect("served");
    node.proxy.set_routes(&RouteTable::default());
    assert_eq!(raw(port, b"x", PATIENCE).await, "");
}

#[tokio::test]
async fn a_tls_client_reaches_the_service_that_it_names() {
    let mesh = Mesh::new();
    let echo = raw_backend(&mesh, |_, mut stream| async move {
        let (mut read, mut write) = stream.split();
        let _ended = tokio::io::copy(&mut read, &mut write).await;
    })
    .await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.route(Place::Local { address: echo, epoch: epoch(1) });
    here.remote(there.id);
    for node in [there, here] {
        let port = node.open_tls(&mesh).await;
        let hello = hello(crate::harness::HOST);
        let mut stream = TcpStream::connect(port).await.expect("connect");
        for piece in hello.chunks(hello.len().div_ceil(10)) {
            stream.write_all(piece).await.expect("write");
        }
        stream.write_all(b"more").await.expect("write");
        let mut back = vec![0; hello.len() + 4];
        let read = tokio::time::timeout(PATIENCE, stream.read_exact(&mut back)).await;
        read.expect("in time").expect("all of it");
        assert_eq!((&back[..hello.len()], &back[hello.len()..]), (&hello[..], &b"more"[..]));
        let refused = |bytes: Vec<u8>| async move {
            let mut stream = TcpStream::connect(port).await.expect("connect");
            stream.write_all(&bytes).await.expect("write");
            let mut alert = Vec::new();
            let _reset_after_it = stream.read_to_end(&mut alert).await;
            alert
        };
        assert_eq!(refused(self::hello("other.example.com")).await, [21, 3, 3, 0, 2, 2, 112]);
        assert_eq!(refused(b"GET / HTTP/1.1\r\n\r\n".to_vec()).await.first(), Some(&21));
    }
}

/// What a TLS client says first.
fn hello(name: &str) -> Vec<u8> {
    let provider = Arc::new(flocker_base::tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned()).expect("a name");
    let mut client = ClientConnection::new(Arc::new(config), name).expect("a client");
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).expect("a hello");
    bytes
}

#[tokio::test]
async fn no_client_gets_a_plain_connection_through_http() {
    let mesh = Mesh::new();
    let backend = crate::harness::Backend::start(&mesh, Duration::ZERO).await;
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    there.proxy.set_routes(&routes(Place::Local { address: backend.address, epoch: epoch(1) }));
    here.remote(there.id);
    for (node, upgrade) in
        [(&there, "flocker-plain"), (&here, "flocker-plain"), (&here, "websocket, Flocker-Plain")]
    {
        let request = format!(
            "GET / HTTP/1.1\r\nhost: {}\r\nconnection: upgrade, close\r\nupgrade: {upgrade}\r\n\r\n",
            crate::harness::HOST
        );
        let answer = raw(node.address, request.as_bytes(), PATIENCE).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        let seen = backend.seen.lock().expect("lock").last().cloned().expect("a request");
        assert!(!seen.headers.contains_key("upgrade"), "{:?}", seen.headers);
    }
}

#[tokio::test]
async fn a_link_leads_to_its_service_alone() {
    let mesh = Mesh::new();
    for node in pair(&mesh).await {
        greeted(node.open_link(&mesh, SERVICE).await).await;
        let nobody = node.open_link(&mesh, ServiceId::from_bytes([9; 16])).await;
        assert_eq!(raw(nobody, b"x", PATIENCE).await, "");
    }
}

#[tokio::test]
async fn a_link_reaches_any_port_of_an_instance_with_its_own_address() {
    let mesh = Mesh::new();
    let second = raw_backend(&mesh, |_, mut stream| async move {
        let _gone = stream.write_all(b"second").await;
    })
    .await;
    // Bound, so that no other test gets the port, but not listening.
    let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("bind");
    let closed_port = closed.local_addr().expect("address").port();
    let (address, nodes) = (backend(&mesh).await, pair(&mesh).await);
    for node in &nodes {
        // An instance that shares its address has one port only.
        greeted(node.open_link_to_port(&mesh, second.port()).await).await;
    }
    let table = routes(Place::Local { address, epoch: epoch(2) });
    nodes[0].proxy.set_routes(&RouteTable { apart: [SERVICE].into(), ..table });
    for node in &nodes {
        let to_closed = node.open_link_to_port(&mesh, closed_port).await;
        assert_eq!(raw(to_closed, b"", PATIENCE).await, "");
        let to_second = node.open_link_to_port(&mesh, second.port()).await;
        assert_eq!(raw(to_second, b"", PATIENCE).await, "second");
        greeted(node.open_link_to_port(&mesh, address.port()).await).await;
    }
}

#[tokio::test]
async fn a_held_port_delays_its_own_connections_and_no_drain() {
    let mesh = Mesh::new();
    let (main, second, nodes) = (backend(&mesh).await, backend(&mesh).await, pair(&mesh).await);
    let (table, host) = (routes(Place::Local { address: main, epoch: epoch(2) }), &nodes[0].proxy);
    host.set_routes(&RouteTable { apart: [SERVICE].into(), ..table });
    let hold = host.hold_port(second);
    let mut waiting = Vec::new();
    for node in &nodes {
        let link = node.open_link_to_port(&mesh, second.port()).await;
        let mut client = TcpStream::connect(link).await.expect("connect");
        greeted(node.open_link_to_port(&mesh, main.port()).await).await;
        let early = tokio::time::timeout(Duration::from_millis(100), client.read_u8()).await;
        assert!(early.is_err(), "{early:?}");
        waiting.push(client);
    }
    host.hold(SERVICE);
    assert_eq!(host.drain(SERVICE, PATIENCE).await.in_flight_left, 0);
    host.release(SERVICE);
    drop(hold);
    for mut client in waiting {
        assert_eq!(client.read_u8().await.expect("a greeting"), b'h');
    }
}

#[tokio::test]
async fn a_connection_that_has_just_begun_may_finish_although_it_is_silent() {
    let mesh = Mesh::new();
    let [there, here] = pair(&mesh).await;
    for node in [&there, &here] {
        let mut client = greeted(node.open_port(&mesh).await).await;
        there.proxy.hold(SERVICE);
        let working = async {
            tokio::time::sleep(Duration::from_millis(1500)).await;
            client.write_all(b"push").await.expect("the connection stands");
            client.shutdown().await.expect("shut down");
            read_for(&mut client, PATIENCE).await
        };
        let (drained, answer) = tokio::join!(there.proxy.drain(SERVICE, PATIENCE), working);
        assert_eq!((drained.tunnels_cut, answer.as_str()), (0, "PUSHbye"));
        there.proxy.release(SERVICE);
    }
}
