//! PostgreSQL's clients on the wire, and a server that is played.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::Place;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{called, hasty, host};
use crate::harness::{
    Mesh, SERVICE, config, epoch, eventually, raw, raw_backend, read_for, routes,
};

const PATIENCE: Duration = Duration::from_secs(60);
const TLS_WISH: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const START: &[u8] = b"\0\0\0\x21\0\x03\0\0user\0anna\0database\0shop\0\0";
const READY: &[u8] = b"R\0\0\0\x08\0\0\0\0K\0\0\0\x0c12345678Z\0\0\0\x05I";
const STARTS: &[u8] = b"E\0\0\0\x1bSFATAL\0C57P03\0Mstarts\0\0";
const CANCEL: &[u8] = b"\0\0\0\x10\x04\xd2\x16\x2e12345678";

/// A server that is ready for whoever starts as it should, and then says everything again. It says `cancelled` to
/// nobody: the session hears of it.
async fn server(mesh: &Mesh) -> std::net::SocketAddr {
    let cancelled = Arc::new(tokio::sync::Notify::new());
    raw_backend(mesh, move |_, mut stream| {
        let cancelled = Arc::clone(&cancelled);
        async move {
            let mut said = vec![0; 4096];
            let read = stream.read(&mut said).await.expect("read");
            if &said[..read] == CANCEL {
                cancelled.notify_one();
                return;
            }
            assert_eq!(&said[..read], START);
            stream.write_all(READY).await.expect("write");
            loop {
                tokio::select! {
                    read = stream.read(&mut said) => match read {
                        Ok(read @ 1..) => stream.write_all(&said[..read]).await.expect("write"),
                        _ => return,
                    },
                    () = cancelled.notified() => stream.write_all(b"cancelled").await.expect("write"),
                }
            }
        }
    })
    .await
}

async fn session(address: std::net::SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    stream.write_all(TLS_WISH).await.expect("write");
    let mut answer = [0];
    stream.read_exact(&mut answer).await.expect("read");
    assert_eq!(&answer, b"N", "there is no certificate");
    stream.write_all(START).await.expect("write");
    let mut ready = vec![0; READY.len()];
    let read = tokio::time::timeout(PATIENCE, stream.read_exact(&mut ready)).await;
    read.expect("in time").expect("an answer");
    assert_eq!(ready, READY);
    stream
}

#[tokio::test]
async fn a_session_begins_with_its_own_server_and_its_queries_can_be_cancelled() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    host(&nodes, server(&mesh).await, Protocol::Postgres, &["/shop"], &[]);
    for node in &nodes {
        let address = node.open_port(&mesh).await;
        let mut stream = session(address).await;
        stream.write_all(b"query").await.expect("write");
        let mut answer = [0; 5];
        stream.read_exact(&mut answer).await.expect("read");
        assert_eq!(&answer, b"query");
        assert_eq!(raw(address, CANCEL, PATIENCE).await, "", "whoever cancels gets no answer");
        let mut told = [0; 9];
        stream.read_exact(&mut told).await.expect("read");
        assert_eq!(&told, b"cancelled");
        drop(stream);
        eventually("it is over", || node.proxy.stats(SERVICE).tunnels == 0).await;
        // Its key means nothing any more.
        assert_eq!(raw(address, CANCEL, PATIENCE).await, "");
        assert_eq!(node.proxy.stats(SERVICE).tunnels, 0);
    }
}

#[tokio::test]
async fn a_client_waits_for_a_server_that_starts_but_not_for_ever() {
    const UNKNOWN: &[u8] = b"E\0\0\0\x1bSFATAL\0C28000\0Mnobody\0\0";
    /// A server before version 18 first says that it lacks protocol 3.2.
    const OLDER_STARTS: &[u8] =
        b"v\0\0\0\x0c\0\x03\0\0\0\0\0\0E\0\0\0\x1bSFATAL\0C57P03\0Mstarts\0\0";
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let hasty = [mesh.node(3, hasty()).await];
    for (nodes, refusal, times, heard) in [
        (&nodes[..], STARTS, 3, READY),
        (&nodes[..], OLDER_STARTS, 3, READY),
        (&nodes[..], UNKNOWN, 3, UNKNOWN),
        (&hasty[..], STARTS, u32::MAX, STARTS),
    ] {
        for node in nodes {
            let logins = Arc::new(AtomicU32::new(0));
            let server = raw_backend(&mesh, move |_, mut stream| {
                let logins = Arc::clone(&logins);
                async move {
                    if stream.read_exact(&mut [0; START.len()]).await.is_ok() {
                        let said =
                            if logins.fetch_add(1, SeqCst) < times { refusal } else { READY };
                        for piece in said.chunks(4) {
                            stream.write_all(piece).await.expect("write");
                            tokio::task::yield_now().await;
                        }
                    }
                }
            });
            host(nodes, server.await, Protocol::Postgres, &["/shop"], &[]);
            assert_eq!(raw(node.open_port(&mesh).await, START, PATIENCE).await.as_bytes(), heard);
        }
    }
}

#[tokio::test]
async fn a_client_of_a_link_waits_for_a_server_that_starts() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let logins = Arc::new(AtomicU32::new(0));
    let server = raw_backend(&mesh, move |_, mut stream| {
        let logins = Arc::clone(&logins);
        async move {
            if stream.read_exact(&mut [0; START.len()]).await.is_ok() {
                let said = if logins.fetch_add(1, SeqCst) % 3 < 2 { STARTS } else { READY };
                stream.write_all(said).await.expect("write");
            }
        }
    });
    // No route names the protocol.
    nodes[0].proxy.set_routes(&routes(Place::Local { address: server.await, epoch: epoch(1) }));
    nodes[1].remote(nodes[0].id);
    for node in &nodes {
        let link = node.open_link(&mesh, SERVICE).await;
        assert_eq!(raw(link, START, PATIENCE).await.as_bytes(), READY);
    }
}

#[tokio::test]
async fn a_client_that_has_not_logged_in_is_waited_for_only_for_a_moment() {
    let mesh = Mesh::new();
    let node = mesh.node(1, config()).await;
    // It asks for a password.
    let silent = raw_backend(&mesh, |_, mut stream| async move {
        let mut said = [0; 64];
        while matches!(stream.read(&mut said).await, Ok(1..)) {
            stream.write_all(b"R\0\0\0\x08\0\0\0\x03").await.expect("write");
        }
    });
    node.proxy.set_routes(&called(
        Protocol::Postgres,
        &["/shop"],
        Place::Local { address: silent.await, epoch: epoch(1) },
        &[],
    ));
    let mut client = TcpStream::connect(node.open_port(&mesh).await).await.expect("connect");
    let began = tokio::time::Instant::now();
    client.write_all(START).await.expect("write");
    eventually("it is there", || node.proxy.stats(SERVICE).tunnels == 1).await;
    node.proxy.hold(SERVICE);
    let drained = tokio::time::timeout(PATIENCE / 2, node.proxy.drain(SERVICE, PATIENCE)).await;
    assert_eq!(drained.expect("soon").in_flight_left, 0);
    assert!(began.elapsed() >= Duration::from_millis(500), "a program's login is not waited for");
}

#[tokio::test]
async fn who_is_not_known_and_what_does_not_run_is_said_in_its_own_words() {
    let mesh = Mesh::new();
    let node = mesh.node(1, hasty()).await;
    let address = node.open_port(&mesh).await;
    let known = |names: &[&str], place| {
        node.proxy.set_routes(&called(Protocol::Postgres, names, place, &[]));
    };
    known(&["ben@", "/books", "ben@/shop"], Place::Unknown);
    let said = raw(address, START, PATIENCE).await;
    assert!(
        said.starts_with('E') && said.contains("C28000\0Mflocker: no route for user"),
        "{said}"
    );
    known(&["anna@"], Place::Unknown);
    let said = raw(address, START, PATIENCE).await;
    assert!(said.contains("C57P03\0Mflocker: "), "{said}");
    // Somebody who speaks otherwise, one that lies of its length, one that stops midway.
    for hostile in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[127, 255, 255, 255], &START[..20], &[]] {
        assert_eq!(raw(address, hostile, PATIENCE).await, "");
    }
    let mut slow = TcpStream::connect(address).await.expect("connect");
    for _ in 0..3 {
        slow.write_all(TLS_WISH).await.expect("write");
    }
    assert_eq!(read_for(&mut slow, PATIENCE).await, "NNN");
}

/// A port that leads through a second node to this server, as a primary's does.
async fn primary_port(mesh: &Mesh, address: std::net::SocketAddr) -> std::net::SocketAddr {
    let (near, far) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    let local = Place::Local { address, epoch: epoch(1) };
    for (node, place) in [(&near, Place::Remote { node: far.id }), (&far, local)] {
        let mut table = routes(Place::Unknown);
        table.services.clear();
        table.shared.insert(SERVICE, vec![place]);
        node.proxy.set_routes(&table);
    }
    near.open_port(mesh).await
}

#[tokio::test]
async fn a_login_is_repeated_if_the_primary_closes_without_a_reply() {
    let mesh = Mesh::new();
    // The first connection closes at the request for TLS, and the second at the startup message.
    let server = raw_backend(&mesh, |number, mut stream| async move {
        if number < 2 {
            stream.read_exact(&mut [0; TLS_WISH.len()]).await.expect("read");
        }
        match number {
            0 => return,
            1 => stream.write_all(b"N").await.expect("write"),
            _ => {}
        }
        let mut startup = [0; START.len()];
        stream.read_exact(&mut startup).await.expect("read");
        if number == 2 && startup == START {
            stream.write_all(READY).await.expect("write");
            std::future::pending::<()>().await;
        }
    })
    .await;
    session(primary_port(&mesh, server).await).await;
}

#[tokio::test]
async fn a_login_is_repeated_five_times_at_most_and_never_after_a_reply() {
    for (reply, expected) in [("", 6), ("R\0\0\0\x08\0\0\0\x03", 1)] {
        let (mesh, logins) = (Mesh::new(), Arc::new(AtomicU32::new(0)));
        let counter = Arc::clone(&logins);
        let server = raw_backend(&mesh, move |_, mut stream| {
            counter.fetch_add(1, SeqCst);
            async move {
                stream.read_exact(&mut [0; START.len()]).await.expect("read");
                stream.write_all(reply.as_bytes()).await.expect("write");
            }
        })
        .await;
        assert_eq!(raw(primary_port(&mesh, server).await, START, PATIENCE).await, reply);
        assert_eq!(logins.load(SeqCst), expected);
    }
}
