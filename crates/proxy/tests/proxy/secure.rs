//! TLS that ends at the proxy, and HTTP/2: by one connection many requests, which are held, forwarded and
//! given up each for itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_proxy::{Certificate, Place, ProxyConfig, RouteTable};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::SendRequest;
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::harness::{
    Answer, Backend, HOST, Mesh, Node, SERVICE, Stopwatch, config, epoch, eventually, raw_backend,
    read_head, routes,
};

/// Another name of the same certificate, which no route has.
const OTHER: &str = "other.example.com";

struct Authority {
    served: Certificate,
    der: CertificateDer<'static>,
}

fn authority() -> Authority {
    let names = vec![HOST.to_owned(), OTHER.to_owned()];
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(names).expect("a certificate");
    let text = format!("{}{}", cert.pem(), signing_key.serialize_pem());
    let served = Certificate::from_pem(text.as_bytes()).expect("a certificate");
    Authority { served, der: cert.der().clone() }
}

fn secure(place: Place, authority: &Authority) -> RouteTable {
    let certificates = [(HOST.to_owned(), authority.served.clone())].into();
    RouteTable { certificates, ..routes(place) }
}

async fn connect(at: SocketAddr, authority: &Authority, protocol: &[u8]) -> TlsStream<TcpStream> {
    let stream = handshake(at, authority, protocol).await.expect("TLS");
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol));
    stream
}

async fn handshake(
    at: SocketAddr,
    authority: &Authority,
    protocol: &[u8],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(authority.der.clone()).expect("a root");
    let provider = Arc::new(flocker_base::tls::provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    let stream = TcpStream::connect(at).await.expect("connect");
    let name = ServerName::try_from(HOST).expect("a name");
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// A client of HTTP/2.
struct Client {
    sender: SendRequest<Full<Bytes>>,
    connection: JoinSet<hyper::Result<()>>,
}

impl Client {
    async fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let begun =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = begun.await.expect("a handshake");
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        Self { sender, connection: tasks }
    }

    fn send(
        &self,
        request: Request<Full<Bytes>>,
    ) -> impl Future<Output = hyper::Result<Answer>> + use<> {
        let mut sender = self.sender.clone();
        async move {
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            assert_eq!(head.version, Version::HTTP_2);
            let text = String::from_utf8_lossy(&body.collect().await?.to_bytes()).into_owned();
            Ok(Answer { status: head.status, headers: head.headers, text })
        }
    }

    async fn get(&self, url: &str) -> Answer {
        let request = Request::get(url).body(Full::default()).expect("a request");
        self.send(request).await.expect("an answer")
    }
}

fn url(path: &str) -> String {
    format!("https://{HOST}{path}")
}

/// The node that has the service and one that forwards to it, both with the certificate.
async fn pair(mesh: &Mesh, backend: &Backend, authority: &Authority) -> [Node; 2] {
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    let local = Place::Local { address: backend.address, epoch: epoch(1) };
    there.proxy.set_routes(&secure(local, authority));
    here.proxy.set_routes(&secure(Place::Remote { node: there.id }, authority));
    [there, here]
}

#[tokio::test]
async fn the_service_gets_plain_http_and_is_told_what_its_client_spoke() {
    let (mesh, authority) = (Mesh::new(), authority());
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    for node in pair(&mesh, &backend, &authority).await {
        let tls = node.open_tls(&mesh).await;
        let mut old = connect(tls, &authority, b"http/1.1").await;
        let request = format!("GET /old HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
        old.write_all(request.as_bytes()).await.expect("write");
        let mut answer = String::new();
        old.read_to_string(&mut answer).await.expect("read");
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        let seen = backend.last();
        assert_eq!(
            (&*seen.target, &seen.headers["x-forwarded-proto"]),
            ("/old", &"https".parse().unwrap())
        );

        let client = Client::new(connect(tls, &authority, b"h2").await).await;
        let request = Request::post(url("/new?a=b"))
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(Full::from("body"))
            .expect("a request");
        let answer = client.send(request).await.expect("an answer");
        assert_eq!(answer.status, StatusCode::OK, "{answer:?}");
        let seen = backend.last();
        assert_eq!((&*seen.target, &seen.body[..]), ("/new?a=b", &b"body"[..]));
        for (name, value) in [
            ("host", HOST),
            ("cookie", "a=1; b=2"),
            ("x-forwarded-proto", "https"),
            ("forwarded", "for=127.0.0.1;proto=https"),
        ] {
            assert_eq!(seen.headers[name], value);
            assert_eq!(seen.headers.get_all(name).iter().count(), 1);
        }
        // Browsers use the connection for every name of the certificate.
        let other = client.get(&format!("https://{OTHER}/")).await;
        assert_eq!(other.status, StatusCode::MISDIRECTED_REQUEST, "{other:?}");
    }
}

#[tokio::test]
async fn many_requests_share_a_connection_and_each_waits_for_itself() {
    let (mesh, authority) = (Mesh::new(), authority());
    let backend = Backend::start(&mesh, Duration::from_millis(50)).await;
    for node in pair(&mesh, &backend, &authority).await {
        let tls = node.open_tls(&mesh).await;
        let client = Client::new(connect(tls, &authority, b"h2").await).await;
        let before = backend.count();
        node.proxy.hold(SERVICE);
        let mut requests = JoinSet::new();
        for number in 0..100 {
            let request = Request::get(url(&format!("/{number}"))).body(Full::default());
            requests.spawn(client.send(request.expect("a request")));
        }
        eventually("all are held", || node.proxy.stats(SERVICE).held == 100).await;
        let misdirected = client.get(&format!("https://{OTHER}/")).await;
        assert_eq!(misdirected.status, StatusCode::MISDIRECTED_REQUEST, "others go on meanwhile");
        assert_eq!(backend.count(), before);
        node.proxy.release(SERVICE);
        while let Some(answer) = requests.join_next().await {
            assert_eq!(answer.expect("no panic").expect("an answer").status, StatusCode::OK);
        }
        assert_eq!(backend.count(), before + 100);
        eventually("none is in flight", || node.proxy.stats(SERVICE).in_flight == 0).await;
    }
}

#[tokio::test]
async fn a_new_certificate_is_for_new_connections_and_ends_none() {
    let (mesh, old, new) = (Mesh::new(), authority(), authority());
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let [node, _] = pair(&mesh, &backend, &old).await;
    let tls = node.open_tls(&mesh).await;
    let first = Client::new(connect(tls, &old, b"h2").await).await;
    assert_eq!(first.get(&url("/")).await.status, StatusCode::OK);
    let local = Place::Local { address: backend.address, epoch: epoch(1) };
    node.proxy.set_routes(&secure(local, &new));
    let second = Client::new(connect(tls, &new, b"h2").await).await;
    assert_eq!(second.get(&url("/")).await.status, StatusCode::OK);
    assert_eq!(first.get(&url("/")).await.status, StatusCode::OK);
}

#[tokio::test]
async fn clients_may_speak_http2_without_tls_and_in_pieces() {
    let mesh = Mesh::new();
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let node = mesh.node(1, config()).await;
    node.local(&backend, 1);
    let client = Client::new(TcpStream::connect(node.address).await.expect("connect")).await;
    let answer = client.get(&format!("http://{HOST}/clear")).await;
    assert_eq!(answer.status, StatusCode::OK, "{answer:?}");
    assert_eq!(backend.last().headers["x-forwarded-proto"], "http");

    let mut pieces = TcpStream::connect(node.address).await.expect("connect");
    pieces.set_nodelay(true).expect("nodelay");
    for piece in [&b"P"[..], b"R", b"I * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0, 0, 0, 4, 0, 0, 0, 0, 0]]
    {
        pieces.write_all(piece).await.expect("write");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut settings = [0; 9];
    pieces.read_exact(&mut settings).await.expect("an answer");
    assert_eq!(settings[3], 4, "settings: it is taken for HTTP/2");
    // A method that begins alike.
    let mut put = TcpStream::connect(node.address).await.expect("connect");
    put.write_all(b"P").await.expect("write");
    tokio::time::sleep(Duration::from_millis(20)).await;
    let rest = format!("UT / HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: 0\r\n\r\n");
    put.write_all(rest.as_bytes()).await.expect("write");
    assert!(read_head(&mut put).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn what_a_service_never_answers_ends_alone() {
    let mesh = Mesh::new();
    let address = raw_backend(&mesh, |_, mut stream| async move {
        let head = read_head(&mut stream).await;
        if head.starts_with("GET /quick") {
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(answer).await.expect("write");
        }
        std::future::pending::<()>().await;
    })
    .await;
    let response_timeout = Duration::from_secs(2);
    let node = mesh.node(1, ProxyConfig { response_timeout, ..config() }).await;
    node.route(Place::Local { address, epoch: epoch(1) });
    let client = Client::new(TcpStream::connect(node.address).await.expect("connect")).await;
    let watch = Stopwatch::start();
    let silent = Request::get(format!("http://{HOST}/silent")).body(Full::default());
    let silent = client.send(silent.expect("a request"));
    let url = format!("http://{HOST}/quick");
    let (silent, quick) = tokio::join!(silent, client.get(&url));
    assert_eq!(quick.status, StatusCode::OK);
    assert_eq!(silent.expect("an answer").status, StatusCode::GATEWAY_TIMEOUT);
    assert!(watch.read() >= response_timeout);
    assert_eq!(client.get(&url).await.status, StatusCode::OK);
}

#[tokio::test]
async fn unused_connections_and_those_that_never_begin_are_closed() {
    let (mesh, authority) = (Mesh::new(), authority());
    let short = Duration::from_secs(1);
    let limits = ProxyConfig { header_timeout: short, idle_timeout: short, ..config() };
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let node = mesh.node(1, limits).await;
    let local = Place::Local { address: backend.address, epoch: epoch(1) };
    node.proxy.set_routes(&secure(local, &authority));
    let tls = node.open_tls(&mesh).await;
    let mut used = Client::new(connect(tls, &authority, b"h2").await).await;
    assert_eq!(used.get(&url("/")).await.status, StatusCode::OK);
    let mut never = Client::new(connect(tls, &authority, b"h2").await).await;
    for client in [&mut used, &mut never] {
        let ended = tokio::time::timeout(Duration::from_secs(20), client.connection.join_next());
        ended.await.expect("it is closed").expect("a task").expect("no panic").expect("in order");
    }
    // One that says nothing, and one that says half a word.
    for said in [&b""[..], b"PR"] {
        let mut client = TcpStream::connect(node.address).await.expect("connect");
        client.write_all(said).await.expect("write");
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(20), client.read_to_end(&mut rest));
        // Closing over what was not read is a reset.
        let _end = ended.await.expect("it is closed");
    }
}

#[tokio::test]
async fn nonsense_after_the_hello_or_in_frames_ends_its_connection_alone() {
    let (mesh, authority) = (Mesh::new(), authority());
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let [node, _] = pair(&mesh, &backend, &authority).await;
    let tls = node.open_tls(&mesh).await;
    let good = Client::new(connect(tls, &authority, b"h2").await).await;
    let beginning = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let frames: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\nhost: x\r\n\r\n",
        // Data of a request that never began; headers that are no HPACK; a length beyond the limit.
        &[0, 0, 1, 0, 0, 0, 0, 0, 1, 0],
        &[0, 0, 4, 1, 5, 0, 0, 0, 1, 255, 255, 255, 255],
        &[255, 255, 255, 1, 5, 0, 0, 0, 1],
    ];
    for frame in frames {
        let mut client = connect(tls, &authority, b"h2").await;
        client.write_all(&[&beginning[..], frame].concat()).await.expect("write");
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(20), client.read_to_end(&mut rest));
        let _end = ended.await.expect("it is closed");
    }
    assert_eq!(good.get(&url("/")).await.status, StatusCode::OK);
    assert_eq!(backend.count(), 1);
}

#[tokio::test]
async fn under_a_wildcard_certificate_each_request_gets_the_rules_of_its_own_host() {
    let (mesh, authority) = (Mesh::new(), authority());
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let node = mesh.node(1, config()).await;
    let mut table = routes(Place::Local { address: backend.address, epoch: epoch(1) });
    table.tls_names = [("*.example.com".to_owned(), SERVICE)].into();
    table.certificates = [("*.example.com".to_owned(), authority.served.clone())].into();
    let mut rule = crate::rules::admin();
    (rule.host, rule.is_tls) = (OTHER.to_owned(), true);
    node.proxy.set_routes_with(&table, &[rule]);
    let client = Client::new(connect(node.open_tls(&mesh).await, &authority, b"h2").await).await;
    assert_eq!(client.get(&format!("https://{OTHER}/admin")).await.status, 401);
    let mixed = Request::get(url("/admin")).header("host", OTHER).body(Full::default()).unwrap();
    assert_eq!(client.send(mixed).await.unwrap().status, 200);
    assert_eq!(backend.last().headers["host"], HOST);
    assert_eq!(backend.count(), 1);
}

#[tokio::test]
async fn a_name_with_rules_and_no_certificate_is_not_passed_through() {
    let mesh = Mesh::new();
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let node = mesh.node(1, config()).await;
    let mut rule = crate::rules::admin();
    rule.is_tls = true;
    let place = Place::Local { address: backend.address, epoch: epoch(1) };
    node.proxy.set_routes_with(&routes(place), &[rule]);
    let error = handshake(node.open_tls(&mesh).await, &authority(), b"h2").await.unwrap_err();
    assert!(error.to_string().contains("UnrecognisedName"), "{error}");
    assert_eq!(backend.connections(), 0);
}

#[tokio::test]
async fn on_a_trusted_network_only_requests_without_tls_are_forwarded_unencrypted() {
    let (mesh, authority) = (Mesh::new(), authority());
    let backend = Backend::start(&mesh, Duration::ZERO).await;
    let [_there, here] = pair(&mesh, &backend, &authority).await;
    let tls = here.open_tls(&mesh).await;
    let plain = async || {
        let client = Client::new(TcpStream::connect(here.address).await.expect("connect")).await;
        assert_eq!(client.get(&format!("http://{HOST}/")).await.status, StatusCode::OK);
    };
    mesh.set_trusted(true);
    plain().await;
    assert_eq!(mesh.opened_and_unencrypted(), (1, 1));
    // The unencrypted connection is idle now, and must not be reused for this.
    let client = Client::new(connect(tls, &authority, b"h2").await).await;
    assert_eq!(client.get(&url("/")).await.status, StatusCode::OK);
    assert_eq!(mesh.opened_and_unencrypted(), (2, 1));
}
