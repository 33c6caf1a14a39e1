//! A server that answers 503 while it loads. It sees nothing but its clients' requests, and those again only where
//! that is safe.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_proxy::{LoadingWatch, Place};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::harness::{HOST, Mesh, Node, config, epoch, eventually, raw, raw_backend, read_head};

const WITHIN: Duration = Duration::from_secs(60);
/// A patience for tests in which no request can be sent again. The first waits for a tenth of it.
const SHORT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Server {
    has_loaded: AtomicBool,
    has_accepted: AtomicBool,
    /// The status, method, path and body of each request.
    log: Mutex<Vec<String>>,
}

impl Server {
    /// `/live` works from the start. Returns whether the connection stays open.
    async fn answer(&self, stream: &mut TcpStream) -> bool {
        self.has_accepted.store(true, Relaxed);
        let head = read_head(stream).await;
        let Some((line, _)) = head.split_once(" HTTP/1.1\r\n") else { return false };
        let is_ready = self.has_loaded.load(Relaxed) || line.ends_with("/live");
        let mut body = head.split_once("\r\n\r\n").expect("a whole head").1.to_owned();
        while head.to_lowercase().contains("content-length: 2") && body.len() < 2 {
            body.push(stream.read_u8().await.expect("the body comes").into());
        }
        let status = if is_ready { 200 } else { 503 };
        let entry = format!("{status} {line} {body}");
        self.log.lock().expect("lock").push(entry.trim_end().to_owned());
        let stays_open = status == 200 && !head.contains("Connection: close");
        let close = if stays_open { "" } else { "Connection: close\r\n" };
        let response = format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n{close}\r\n");
        stream.write_all(response.as_bytes()).await.expect("writes");
        stays_open
    }

    fn log(&self) -> Vec<String> {
        self.log.lock().expect("lock").clone()
    }

    async fn until_repeated(&self, entry: &str) {
        let count = || self.log().iter().filter(|own| *own == entry).count();
        eventually(entry, || count() >= 2).await;
    }

    /// Its log without the 503s, in order of the text.
    fn served(&self) -> Vec<String> {
        let mut served = self.log();
        served.retain(|entry| !entry.starts_with("503"));
        served.sort();
        served
    }
}

/// Starts a server behind a new node.
async fn start(mesh: &Mesh, limit: Duration) -> (Arc<Server>, Node, LoadingWatch) {
    start_with(mesh, 10 * WITHIN, limit).await
}

async fn start_with(
    mesh: &Mesh,
    patience: Duration,
    limit: Duration,
) -> (Arc<Server>, Node, LoadingWatch) {
    let server = Arc::<Server>::default();
    let serving = Arc::clone(&server);
    let address = raw_backend(mesh, move |_, mut stream| {
        let server = Arc::clone(&serving);
        async move { while server.answer(&mut stream).await {} }
    })
    .await;
    let node = mesh.node(1, config()).await;
    node.route(Place::Local { address, epoch: epoch(1) });
    let watch = node.proxy.watch_loading(address, patience, limit);
    (server, node, watch)
}

/// The first status that the client gets.
async fn ask(at: SocketAddr, line: &str, body: &str) -> String {
    let length = body.len();
    let request = format!(
        "{line} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    let response = raw(at, request.as_bytes(), WITHIN).await;
    response.split(' ').nth(1).unwrap_or_default().to_owned()
}

#[tokio::test]
async fn held_requests_are_served_once_on_routes_and_ports_through_any_node() {
    for (is_remote, is_port) in [(false, false), (false, true), (true, false), (true, true)] {
        let mesh = Mesh::new();
        let (server, mut node, watch) = start(&mesh, WITHIN).await;
        if is_remote {
            let host = node.id;
            node = mesh.node(2, config()).await;
            node.remote(host);
        }
        let at = if is_port { node.open_port(&mesh).await } else { node.address };
        let load = async {
            server.until_repeated("503 GET /page?a=1").await;
            server.until_repeated("503 PUT /item 10").await;
            assert!(watch.is_loading());
            server.has_loaded.store(true, Relaxed);
        };
        let (page, item, ()) =
            tokio::join!(ask(at, "GET /page?a=1", ""), ask(at, "PUT /item", "10"), load);
        assert_eq!([page, item], ["200", "200"]);
        assert_eq!(server.served(), ["200 GET /page?a=1", "200 PUT /item 10"]);
        assert!(!watch.is_loading());
    }
}

#[tokio::test]
async fn the_fast_path_holds_requests_although_one_path_works_from_the_start() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start(&mesh, WITHIN).await;
    let (mut reader, mut other) = (node.client().await, node.client().await);
    assert_eq!(reader.get("/live").await.status, 200);
    let load = async {
        server.until_repeated("503 GET /page").await;
        server.until_repeated("503 GET /item").await;
        server.has_loaded.store(true, Relaxed);
    };
    let (page, item, ()) = tokio::join!(reader.get("/page"), other.get("/item"), load);
    assert_eq!([page.status, item.status], [200, 200]);
    assert_eq!(server.served(), ["200 GET /item", "200 GET /live", "200 GET /page"]);
}

#[tokio::test]
async fn a_request_that_the_server_may_have_applied_is_never_sent_again() {
    for (body, entry) in [("", "503 POST /pay"), ("10", "503 POST /pay 10")] {
        let mesh = Mesh::new();
        let (server, node, _watch) = start_with(&mesh, SHORT, WITHIN).await;
        assert_eq!(ask(node.address, "POST /pay", body).await, "503");
        assert_eq!(server.log(), [entry]);
    }
}

#[tokio::test]
async fn such_a_request_waits_while_another_finds_out() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start(&mesh, WITHIN).await;
    let payment = async {
        server.until_repeated("503 GET /page").await;
        ask(node.address, "POST /pay", "10").await
    };
    let load = async {
        eventually("both are held", || server.log().len() >= 20).await;
        server.has_loaded.store(true, Relaxed);
    };
    let (page, payment, ()) = tokio::join!(ask(node.address, "GET /page", ""), payment, load);
    assert_eq!([page, payment], ["200", "200"]);
    assert_eq!(server.served(), ["200 GET /page", "200 POST /pay 10"]);
}

#[tokio::test]
async fn such_a_request_lets_a_later_one_go_first() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start(&mesh, WITHIN).await;
    let page = async {
        eventually("the payment has come", || server.has_accepted.load(Relaxed)).await;
        ask(node.address, "GET /page", "").await
    };
    let load = async {
        server.until_repeated("503 GET /page").await;
        server.has_loaded.store(true, Relaxed);
    };
    let (payment, page, ()) = tokio::join!(ask(node.address, "POST /pay", "10"), page, load);
    assert_eq!([page, payment], ["200", "200"]);
}

#[tokio::test]
async fn without_another_such_requests_are_tried_with_pauses() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start_with(&mesh, SHORT, WITHIN).await;
    let began = Instant::now();
    let pay = || ask(node.address, "POST /pay", "10");
    tokio::join!(pay(), pay(), pay(), pay());
    assert_eq!(server.log(), ["503 POST /pay 10"; 4]);
    assert!(began.elapsed() >= Duration::from_millis(600), "{:?}", began.elapsed());
}

#[tokio::test]
async fn the_proxy_says_whether_a_503_still_holds_a_request() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start(&mesh, WITHIN).await;
    let holds = |host: Ipv4Addr| node.proxy.holds_while_loading(&[host.into()]);
    assert_eq!(holds(Ipv4Addr::LOCALHOST), Some(false));
    let load = async {
        eventually("it is held", || holds(Ipv4Addr::LOCALHOST) == Some(true)).await;
        assert_eq!(holds(Ipv4Addr::UNSPECIFIED), Some(false));
        server.has_loaded.store(true, Relaxed);
    };
    assert_eq!(tokio::join!(ask(node.address, "GET /page", ""), load).0, "200");
    assert_eq!(holds(Ipv4Addr::LOCALHOST), Some(false));
}

#[tokio::test]
async fn a_503_reaches_the_client_once_the_server_has_loaded_or_has_had_its_time() {
    let mesh = Mesh::new();
    let (server, node, _watch) = start(&mesh, WITHIN).await;
    for _ in 0..8 {
        assert_eq!(ask(node.address, "GET /live", "").await, "200");
    }
    assert_eq!(ask(node.address, "GET /page", "").await, "503");
    assert_eq!(server.log().len(), 9);

    let (_, node, watch) = start(&mesh, Duration::from_millis(100)).await;
    assert_eq!(ask(node.address, "GET /page", "").await, "503");
    assert!(!watch.is_loading());
}

#[tokio::test]
async fn a_held_request_is_not_sent_to_the_next_owner_of_the_address() {
    let mesh = Mesh::new();
    let (server, node, watch) = start(&mesh, WITHIN).await;
    let end = async {
        server.until_repeated("503 GET /page").await;
        drop(watch);
    };
    assert_eq!(tokio::join!(ask(node.address, "GET /page", ""), end).0, "502");
}
