//! Requests under way to a node that died: they end as soon as another place is known, and not before;
//! what was never sent goes on to it.

use std::collections::HashSet;
use std::time::Duration;

use flocker_proxy::{Place, ProxyConfig, RouteTable};
use hyper::StatusCode;
use tokio::io::AsyncWriteExt;

use crate::harness::{
    Backend, HOST, Mesh, Node, SERVICE, config, epoch, eventually, get, post, raw, raw_backend,
    read_head, routes, store,
};

/// Longer than any test takes: nothing here may end by a deadline of its own.
fn patient() -> ProxyConfig {
    let ever = Duration::from_secs(600);
    ProxyConfig { dial_timeout: ever, max_hold: ever, ..config() }
}

/// The service is at `place`, and these nodes answer nobody.
fn without(place: Place, silent: &[u8]) -> RouteTable {
    let silent: HashSet<_> = silent.iter().map(|n| store(*n)).collect();
    RouteTable { silent, ..routes(place) }
}

/// A node with clients, one whose service takes requests and answers as given, and a third that serves.
async fn three(mesh: &Mesh, answer: &'static str) -> (Node, Node, Backend) {
    let address = raw_backend(mesh, move |_, mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(answer.as_bytes()).await.expect("write");
        std::future::pending::<()>().await;
    })
    .await;
    let here = mesh.node(1, patient()).await;
    let dead = mesh.node(2, patient()).await;
    dead.proxy.set_routes(&routes(Place::Local { address, epoch: epoch(1) }));
    here.remote(dead.id);
    let next = mesh.node(3, patient()).await;
    let backend = Backend::start(mesh, Duration::ZERO).await;
    next.local(&backend, 2);
    (here, next, backend)
}

#[tokio::test]
async fn a_request_in_a_dead_nodes_hands_ends_when_another_is_master_and_is_not_sent_again() {
    let mesh = Mesh::new();
    let (here, next, backend) = three(&mesh, "").await;
    let mut client = here.client().await;
    let asked = async {
        let answer = client.send(post("x")).await.expect("an answer");
        assert_eq!(answer.status, StatusCode::BAD_GATEWAY);
        assert!(answer.text.contains("may have acted"), "{}", answer.text);
    };
    let told = async {
        eventually("it is under way", || mesh.opened() == 1).await;
        // Nobody took over, or the old place is only on its way out: it answers for itself.
        here.proxy.set_routes(&without(Place::Remote { node: store(2) }, &[2]));
        here.proxy.set_routes(&without(Place::Unknown, &[2]));
        here.proxy.set_routes(&without(Place::Remote { node: next.id }, &[]));
        tokio::task::yield_now().await;
        assert_eq!(here.proxy.stats(SERVICE).failed, 0);
        here.proxy.set_routes(&without(Place::Remote { node: next.id }, &[2]));
    };
    tokio::join!(asked, told);
    assert_eq!(backend.count(), 0, "nothing was sent a second time");
    assert_eq!(here.proxy.stats(SERVICE).in_flight, 0);
    assert_eq!(client.get("/").await.text, "request 1", "the next one goes where the service is");
}

#[tokio::test]
async fn a_request_that_waits_for_a_connection_to_a_dead_node_goes_on_to_the_new_place() {
    let mesh = Mesh::new();
    let (here, next, backend) = three(&mesh, "").await;
    mesh.set_mute(store(2), true);
    let mut client = here.client().await;
    let asked = async { client.send(post("x")).await.expect("an answer") };
    let told = async {
        eventually("it is under way", || mesh.opened() == 1).await;
        here.proxy.set_routes(&without(Place::Remote { node: next.id }, &[2]));
    };
    let (answer, ()) = tokio::join!(asked, told);
    assert_eq!((answer.status, backend.count()), (StatusCode::OK, 1));
    assert_eq!(backend.last().body, "x");
    assert_eq!(here.proxy.stats(SERVICE).failed, 0);
}

#[tokio::test]
async fn a_response_that_a_dead_node_left_half_done_breaks_off() {
    let mesh = Mesh::new();
    let half = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhalf of it";
    let (here, next, backend) = three(&mesh, half).await;
    let request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
    let asked = raw(here.address, request.as_bytes(), Duration::from_secs(600));
    let told = async {
        eventually("it is under way", || mesh.opened() == 1).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        here.proxy.set_routes(&without(Place::Remote { node: next.id }, &[2]));
    };
    let (answer, ()) = tokio::join!(asked, told);
    assert!(!answer.contains("\r\n\r\nrequest"), "{answer}");
    assert_eq!(here.proxy.stats(SERVICE).failed, 1);
    assert_eq!(backend.count(), 0, "nothing was sent a second time");
}

#[tokio::test]
async fn a_tunnel_through_a_dead_node_is_cut() {
    let mesh = Mesh::new();
    let switched = "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\n\
        upgrade: websocket\r\n\r\n";
    let (here, next, _backend) = three(&mesh, switched).await;
    let request = format!(
        "GET / HTTP/1.1\r\nhost: {HOST}\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n"
    );
    let asked = raw(here.address, request.as_bytes(), Duration::from_secs(600));
    let told = async {
        eventually("it is open", || here.proxy.stats(SERVICE).tunnels == 1).await;
        here.proxy.set_routes(&without(Place::Remote { node: next.id }, &[2]));
    };
    let (answer, ()) = tokio::join!(asked, told);
    assert!(answer.starts_with("HTTP/1.1 101"), "{answer}");
    eventually("it is closed", || here.proxy.stats(SERVICE).tunnels == 0).await;
    assert_eq!(here.client().await.send(get("/")).await.expect("an answer").status, StatusCode::OK);
}
