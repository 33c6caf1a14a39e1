//! Endless streams end in their protocol's own way when their service is drained.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_proxy::{ConnectionKind, Place};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{
    HOST, Mesh, Node, SERVICE, config, epoch, eventually, raw_backend, read_head, read_on,
};

/// The first node has a service that answers so, and sends `later` a moment after the drain has begun.
async fn pair(
    mesh: &Mesh,
    answer: &'static str,
    later: &'static str,
) -> ([Node; 2], tokio_util::sync::CancellationToken) {
    let draining = tokio_util::sync::CancellationToken::new();
    let signal = draining.clone();
    let address = raw_backend(mesh, move |_, mut stream| {
        let draining = signal.clone();
        async move {
            read_head(&mut stream).await;
            stream.write_all(answer.as_bytes()).await.expect("write");
            draining.cancelled().await;
            stream.write_all(later.as_bytes()).await.expect("write");
            std::future::pending::<()>().await;
        }
    })
    .await;
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    nodes[0].route(Place::Local { address, epoch: epoch(1) });
    nodes[1].remote(nodes[0].id);
    nodes.iter().for_each(|it| it.proxy.set_session_policy(Arc::new(crate::sessions::Policy)));
    (nodes, draining)
}

/// The route on each node, and then a plain port on each.
async fn ways(mesh: &Mesh, [there, here]: &[Node; 2]) -> [SocketAddr; 4] {
    [there.address, here.address, there.open_port(mesh).await, here.open_port(mesh).await]
}

async fn open(address: SocketAddr, headers: &str, until: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    let request = format!("GET /a?secret HTTP/1.1\r\nhost: {HOST}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.expect("write");
    read_on(&mut stream, &mut String::new(), until).await;
    stream
}

#[tokio::test]
async fn server_sent_events_end_behind_a_whole_event() {
    let mesh = Mesh::new();
    let answer = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n\r\ndata: a\n\ndata: b\n";
    let (nodes, draining) = pair(&mesh, answer, "\ndata: c").await;
    let mut streams = Vec::new();
    for node in &nodes {
        // The second takes the general path.
        for headers in ["", "te: trailers\r\n"] {
            streams.push(open(node.address, headers, "data: b\n\r\n").await);
        }
    }
    let proxy = &nodes[0].proxy;
    assert_eq!(proxy.work(SERVICE), []);
    assert_eq!(proxy.streams(SERVICE), 4);
    proxy.hold(SERVICE);
    let (drained, ()) = tokio::join!(proxy.drain(SERVICE, Duration::from_secs(30)), async {
        tokio::task::yield_now().await;
        draining.cancel();
    });
    assert_eq!((drained.tunnels_ended, drained.answers_ended, drained.in_flight_left), (4, 0, 0));
    for mut stream in streams {
        read_on(&mut stream, &mut String::new(), "1\r\n\n\r\n0\r\n\r\n").await;
    }
}

#[tokio::test]
async fn a_download_is_waited_for_and_not_cut() {
    let mesh = Mesh::new();
    let answer = "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nfirst";
    let (nodes, finish) = pair(&mesh, answer, "later").await;
    let mut downloads = Vec::new();
    for address in ways(&mesh, &nodes).await {
        downloads.push(open(address, "", "first").await);
    }
    let proxy = &nodes[0].proxy;
    eventually("all are known to be long", || proxy.work(SERVICE).len() == 4).await;
    let left =
        proxy.await_long_requests(SERVICE, Duration::from_millis(500)).await.expect_err("busy");
    let left: Vec<_> = left.iter().map(|it| (it.client, &*it.detail)).collect();
    assert_eq!(left, [(Some([127, 0, 0, 1].into()), "GET /a"); 4]);
    let left = proxy.try_drain(SERVICE, Duration::ZERO).await.expect_err("they are in progress");
    assert_eq!(
        (left.responses, left.connections, proxy.connections_ended(SERVICE)),
        (2, 2, [0, 0])
    );
    finish.cancel();
    assert!(proxy.await_long_requests(SERVICE, Duration::from_secs(30)).await.is_ok());
    for mut download in downloads {
        read_on(&mut download, &mut String::new(), "later").await;
    }
}

#[tokio::test]
async fn a_websocket_gets_a_close_frame() {
    let mesh = Mesh::new();
    let answer = "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n\x01\x02hi";
    let (nodes, _draining) = pair(&mesh, answer, "").await;
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n";
    let mut sockets = Vec::new();
    for address in ways(&mesh, &nodes).await {
        sockets.push(open(address, upgrade, "\x02hi").await);
    }
    nodes[0].proxy.hold(SERVICE);
    assert_eq!(nodes[0].proxy.drain(SERVICE, Duration::from_secs(30)).await.tunnels_cut, 0);
    for mut socket in sockets {
        let mut frame = Vec::new();
        socket.read_to_end(&mut frame).await.expect("read");
        assert_eq!((frame[0], usize::from(frame[1])), (0x88, frame.len() - 2));
        assert_eq!(frame[2..4], 1012_u16.to_be_bytes());
    }
}

#[tokio::test]
async fn a_connection_that_opens_during_a_drain_is_counted_as_ended() {
    let mesh = Mesh::new();
    let answer = "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let (nodes, switch) = pair(&mesh, "", answer).await;
    let _socket = open(nodes[0].address, "connection: upgrade\r\nupgrade: websocket\r\n", "").await;
    let proxy = &nodes[0].proxy;
    eventually("it is in flight", || proxy.stats(SERVICE).in_flight == 1).await;
    proxy.hold(SERVICE);
    let draining = proxy.try_drain(SERVICE, Duration::from_secs(30));
    let (drained, ()) = tokio::join!(biased; draining, async { switch.cancel() });
    assert_eq!(drained.expect("it ends").tunnels_ended, 1);
    assert_eq!(proxy.connections_ended(SERVICE), [1, 0]);
}

#[tokio::test]
async fn an_event_stream_with_heartbeats_ends_at_once_by_every_way() {
    let mesh = Mesh::new();
    let answer = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n\
        9\r\ndata: a\n\n\r\n7\r\n: ping\n\r\n";
    let (nodes, _draining) = pair(&mesh, answer, "").await;
    let mut streams = Vec::new();
    for address in ways(&mesh, &nodes).await {
        streams.push(open(address, "", "ping\n\r\n").await);
    }
    let proxy = &nodes[0].proxy;
    let known =
        || proxy.connections(SERVICE).into_iter().map(|(it, count)| (it.kind, it.is_busy, count));
    eventually("they are streams", || known().eq([(ConnectionKind::Stream, false, 2)])).await;
    proxy.hold(SERVICE);
    let drained = proxy.try_drain(SERVICE, Duration::from_secs(30)).await.expect("they end");
    assert_eq!(drained.tunnels_ended, 4);
    for mut stream in streams {
        read_on(&mut stream, &mut String::new(), "0\r\n\r\n").await;
    }
}
