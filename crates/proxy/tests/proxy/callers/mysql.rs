//! Clients of MySQL, and servers that ask them to prove who they are.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::{Certificate, Drained, Place};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{called, hasty, host};
use crate::harness::{HOST, Mesh, SERVICE, config, eventually, raw, raw_backend, read_for};

const PATIENCE: Duration = Duration::from_secs(60);
/// Without TLS, with more that this server can do than others.
const CAPABILITIES: u32 = 0x81ff_f7fe;
const TLS: u32 = 1 << 11;
const WITH_DATABASE: u32 = 1 << 3;
/// A server's consent while a transaction is open, and while none is.
const WITHIN: &[u8] = &[0, 0, 0, 3, 0, 0, 0];
const BETWEEN: &[u8] = &[0, 0, 0, 2, 0, 0, 0];

/// A server's connections so far: what clients proved, and what they said then.
type Heard = Arc<Mutex<Vec<Vec<u8>>>>;

async fn take(stream: &mut (impl AsyncRead + Unpin)) -> Option<(u8, Vec<u8>)> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await.ok()?;
    let [low, middle, high, number] = head;
    let mut payload = vec![0; u32::from_le_bytes([low, middle, high, 0]) as usize];
    stream.read_exact(&mut payload).await.ok()?;
    Some((number, payload))
}

async fn put(stream: &mut (impl AsyncWrite + Unpin), number: u8, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("short").to_le_bytes();
    let packet = [&length[..3], &[number], payload].concat();
    stream.write_all(&packet).await.expect("write");
    stream.flush().await.expect("write");
}

fn greeting(thread: u8, capabilities: u32) -> Vec<u8> {
    let [low, middle, high, highest] = capabilities.to_le_bytes();
    let head = [b"\n10.11.19-MariaDB\0", &[thread, 0, 0, 0][..], b"abcdefgh\0"].concat();
    let able = [low, middle, 33, 2, 0, high, highest, 21, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0];
    [&head, &able[..], b"ijklmnopqrst\0mysql_native_password\0"].concat()
}

fn login(capabilities: u32, database: &str) -> Vec<u8> {
    let wish = if database.is_empty() { 0 } else { WITH_DATABASE };
    let capabilities = (capabilities & !WITH_DATABASE | wish).to_le_bytes();
    let head = [&capabilities[..], &[0, 0, 0, 1, 33], &[0; 23]].concat();
    let database = if database.is_empty() { vec![] } else { format!("{database}\0").into_bytes() };
    [&head[..], b"anna\0\x0812345678", &database[..], b"mysql_native_password\0\0"].concat()
}

/// Lets in who proves something, and repeats everything from then on but the parts of a transaction.
async fn let_in(mut stream: impl AsyncRead + AsyncWrite + Unpin, before: u8, heard: Heard) {
    let Some((number, said)) = take(&mut stream).await else { return };
    assert_eq!(number, before + 1);
    assert!(said[32..].starts_with(b"anna\0\0"), "no proof for it yet: {}", said.escape_ascii());
    put(&mut stream, number + 1, b"\xfemysql_native_password\0the server's own one\0").await;
    let Some((answer, proof)) = take(&mut stream).await else { return };
    assert_eq!(answer, number + 2);
    heard.lock().expect("lock").push(proof.clone());
    if proof != [7; 20] {
        return put(&mut stream, answer + 1, b"\xff\x15\x04#28000no").await;
    }
    put(&mut stream, answer + 1, &[0, 0, 0, 2, 0, 0, 0]).await;
    while let Some((number, said)) = take(&mut stream).await {
        let reply = match said.as_slice() {
            b"\x03BEGIN" | b"\x03UPDATE" => WITHIN,
            b"\x03COMMIT" => BETWEEN,
            other => other,
        };
        put(&mut stream, number + 1, reply).await;
    }
}

/// Such a server, within TLS if it has a certificate.
async fn server(mesh: &Mesh, tls: Option<TlsAcceptor>) -> (SocketAddr, Heard) {
    let heard = Heard::default();
    let all = Arc::clone(&heard);
    let address = raw_backend(mesh, move |number, mut stream| {
        let (tls, heard) = (tls.clone(), Arc::clone(&all));
        async move {
            let thread = u8::try_from(number).expect("few") + 1;
            let able = if tls.is_some() { CAPABILITIES | TLS } else { CAPABILITIES };
            put(&mut stream, 0, &greeting(thread, able)).await;
            let Some(tls) = tls else { return let_in(stream, 0, heard).await };
            let Some((1, wish)) = take(&mut stream).await else { return };
            assert_eq!(wish.len(), 32);
            let stream = tls.accept(stream).await.expect("TLS");
            let_in(stream, 1, heard).await;
        }
    });
    (address.await, heard)
}

/// Logs in after the greeting. Whether it was let in.
async fn prove(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), before: u8, to: &str) -> bool {
    put(stream, before + 1, &login(CAPABILITIES, to)).await;
    let (number, asked) = take(stream).await.expect("an answer");
    assert_eq!(number, before + 2);
    if asked[0] != 254 {
        return false;
    }
    assert_eq!(asked, b"\xfemysql_native_password\0the server's own one\0");
    put(stream, number + 1, &[7; 20]).await;
    let (last, answer) = take(stream).await.expect("an answer");
    assert_eq!(last, number + 2);
    answer[0] == 0
}

/// A greeted client, and the number that it was shown.
async fn greeted(address: SocketAddr) -> (TcpStream, u32) {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    let greeted = tokio::time::timeout(PATIENCE, take(&mut stream)).await.expect("in time");
    let (number, said) = greeted.expect("a greeting");
    assert!(number == 0 && said.starts_with(b"\n10.11.19-MariaDB\0"), "as its server's");
    assert!(!said.windows(8).any(|part| part == b"abcdefgh"), "the challenge is another");
    let shown = said[18..22].try_into().expect("four");
    (stream, u32::from_le_bytes(shown))
}

#[tokio::test]
async fn a_client_answers_its_own_server_and_can_end_its_queries() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (backend, heard) = server(&mesh, None).await;
    host(&nodes, backend, Protocol::Mysql, &["/shop"], &[]);
    for node in &nodes {
        let address = node.open_port(&mesh).await;
        let (mut stream, shown) = greeted(address).await;
        assert!(prove(&mut stream, 0, "shop").await);
        put(&mut stream, 0, b"\x03SELECT 1").await;
        assert_eq!(take(&mut stream).await, Some((1, b"\x03SELECT 1".to_vec())));
        // Whoever ends a query names no database. It's heard in pieces as well.
        let (mut other, _) = greeted(address).await;
        assert!(prove(&mut other, 0, "").await);
        let kill = format!("\x03KILL QUERY {shown}");
        let length = u8::try_from(kill.len()).expect("short");
        for piece in [&[length, 0][..], &[0, 0], &kill.as_bytes()[..9], &kill.as_bytes()[9..]] {
            other.write_all(piece).await.expect("write");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let (_, ending) = take(&mut other).await.expect("an echo");
        let thread = ending.strip_prefix(b"\x03KILL QUERY ").expect("the same command");
        let thread: u32 = String::from_utf8_lossy(thread).parse().expect("a number");
        assert!(thread < 10, "the server's own number");
        drop((stream, other));
        eventually("it is over", || node.proxy.stats(SERVICE).tunnels == 0).await;
        // With the session the way is gone.
        let (mut other, _) = greeted(address).await;
        assert!(!prove(&mut other, 0, "").await);
    }
    assert!(heard.lock().expect("lock").iter().all(|proof| proof == &[7; 20]));
}

/// Says a query, and expects this answer.
async fn query(stream: &mut TcpStream, text: &str, answer: &[u8]) {
    put(stream, 0, format!("\x03{text}").as_bytes()).await;
    assert_eq!(take(stream).await, Some((1, answer.to_vec())), "{text}");
}

#[tokio::test]
async fn a_drain_ends_a_session_between_transactions_and_not_within_one() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (backend, _) = server(&mesh, None).await;
    host(&nodes, backend, Protocol::Mysql, &["/shop"], &[]);
    let there = &nodes[0].proxy;
    for node in &nodes {
        let address = node.open_port(&mesh).await;
        let (mut done, _) = greeted(address).await;
        let (mut busy, _) = greeted(address).await;
        for stream in [&mut done, &mut busy] {
            assert!(prove(stream, 0, "shop").await);
            query(stream, "BEGIN", WITHIN).await;
        }
        query(&mut done, "COMMIT", BETWEEN).await;
        eventually("there are no others", || there.stats(SERVICE).tunnels == 2).await;
        there.hold(SERVICE);
        let working = async {
            for (text, answer) in [("UPDATE", WITHIN), ("COMMIT", BETWEEN)] {
                // A conversation that nobody follows would end at such a silence.
                tokio::time::sleep(Duration::from_millis(100)).await;
                query(&mut busy, text, answer).await;
            }
            assert_eq!(take(&mut busy).await, None, "it ends, and without a word");
            assert_eq!(take(&mut done).await, None, "so does the other");
        };
        let (drained, ()) = tokio::join!(there.drain(SERVICE, PATIENCE), working);
        assert_eq!(drained, Drained { tunnels_ended: 2, ..Drained::default() });
        there.release(SERVICE);
    }
}

#[tokio::test]
async fn a_drain_leaves_a_client_that_was_just_let_in_time_to_ask() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (backend, _) = server(&mesh, None).await;
    host(&nodes, backend, Protocol::Mysql, &["/shop"], &[]);
    let there = &nodes[0].proxy;
    for node in &nodes {
        let (mut stream, _) = greeted(node.open_port(&mesh).await).await;
        let began = tokio::time::Instant::now();
        assert!(prove(&mut stream, 0, "shop").await);
        there.hold(SERVICE);
        let (drained, last) = tokio::join!(there.drain(SERVICE, PATIENCE), take(&mut stream));
        assert_eq!((drained.tunnels_cut, last), (0, None));
        assert!(began.elapsed() >= Duration::from_millis(500), "it had no time");
        there.release(SERVICE);
    }
}

#[tokio::test]
async fn whoever_breaks_off_does_not_look_like_a_broken_client_to_the_server() {
    let mesh = Mesh::new();
    let node = mesh.node(1, config()).await;
    let (backend, heard) = server(&mesh, None).await;
    host(std::slice::from_ref(&node), backend, Protocol::Mysql, &["anna@"], &[]);
    let address = node.open_port(&mesh).await;
    for said in [&[][..], b"short"] {
        let (mut stream, _) = greeted(address).await;
        put(&mut stream, 1, &login(CAPABILITIES, "")).await;
        take(&mut stream).await.expect("a question");
        if !said.is_empty() {
            put(&mut stream, 3, said).await;
            assert_eq!(take(&mut stream).await, Some((4, b"\xff\x15\x04#28000no".to_vec())));
        }
    }
    eventually("both are refused", || heard.lock().expect("lock").len() == 2).await;
    assert_eq!(*heard.lock().expect("lock"), [[0; 20], [0; 20]]);
}

/// What ends TLS for a node and for a server, and begins it for a client.
struct Tls {
    certificate: Vec<u8>,
    node: Certificate,
    server: TlsAcceptor,
    client: TlsConnector,
}

fn tls() -> Tls {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(vec![HOST.to_owned()]).expect("a certificate");
    let text = cert.pem() + &signing_key.serialize_pem();
    let node = Certificate::from_pem(text.as_bytes()).expect("a certificate");
    let provider = Arc::new(flocker_base::tls::provider());
    let key = PrivateKeyDer::try_from(signing_key.serialize_der()).expect("a key");
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).expect("a root");
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Tls {
        certificate: cert.der().to_vec(),
        node,
        server: Arc::new(server).into(),
        client: Arc::new(client).into(),
    }
}

/// A greeted client that goes on within TLS, without waiting for an answer: there is none.
async fn secured(address: SocketAddr, tls: &Tls) -> TlsStream<TcpStream> {
    let (mut stream, _) = greeted(address).await;
    put(&mut stream, 1, &login(CAPABILITIES | TLS, "")[..32]).await;
    let name = ServerName::try_from(HOST).expect("a name");
    tls.client.connect(name, stream).await.expect("TLS")
}

#[tokio::test]
async fn tls_ends_at_the_node_and_goes_on_to_a_server_that_has_it() {
    let tls = tls();
    for of_server in [None, Some(tls.server.clone())] {
        let mesh = Mesh::new();
        let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
        let (backend, _) = server(&mesh, of_server).await;
        let own = std::slice::from_ref(&tls.node);
        host(&nodes, backend, Protocol::Mysql, &["anna@/shop"], own);
        for node in &nodes {
            let mut stream = secured(node.open_port(&mesh).await, &tls).await;
            assert!(prove(&mut stream, 1, "shop").await);
            put(&mut stream, 0, b"\x03SELECT 1").await;
            assert_eq!(take(&mut stream).await, Some((1, b"\x03SELECT 1".to_vec())));
        }
    }
}

/// How MariaDB accepts a login whose password has the hash `hash`, and vouches for its certificate.
fn signed_reply(certificate: &[u8]) -> Vec<u8> {
    let sha256 = |bytes: &[u8]| ::ring::digest::digest(&::ring::digest::SHA256, bytes);
    let signature = sha256(&[b"hashthe server's own one", sha256(certificate).as_ref()].concat());
    [BETWEEN, &[65, 1], data_encoding::HEXUPPER.encode(signature.as_ref()).as_bytes()].concat()
}

#[tokio::test]
async fn the_node_vouches_for_its_certificate_with_the_hash_that_mariadb_stores() {
    let mesh = Mesh::new();
    let [of_node, of_server] = [tls(), tls()];
    let node = mesh.node(1, config()).await;
    let backend = raw_backend(&mesh, move |_, mut stream| {
        let acceptor = of_server.server.clone();
        let reply = signed_reply(&of_server.certificate);
        async move {
            put(&mut stream, 0, &greeting(1, CAPABILITIES | TLS)).await;
            let Some(_) = take(&mut stream).await else { return };
            let mut stream = acceptor.accept(stream).await.expect("TLS");
            for payload in [&b"\xfemysql_native_password\0the server's own one\0"[..], &reply] {
                let (number, _) = take(&mut stream).await.expect("the login");
                put(&mut stream, number + 1, payload).await;
            }
            assert_eq!(take(&mut stream).await.expect("a query").1, b"\x03SHOW CREATE USER");
            let result: [&[u8]; 4] =
                [b"\x01", b"\x03def", b"\x0eBY '*68617368'", b"\xfe\0\0\x02\0\0\0"];
            for (number, payload) in (1..).zip(result) {
                put(&mut stream, number, payload).await;
            }
            take(&mut stream).await;
        }
    });
    let own = std::slice::from_ref(&of_node.node);
    host(std::slice::from_ref(&node), backend.await, Protocol::Mysql, &["anna@"], own);
    let mut stream = secured(node.open_port(&mesh).await, &of_node).await;
    put(&mut stream, 2, &login(CAPABILITIES, "")).await;
    take(&mut stream).await.expect("a challenge");
    put(&mut stream, 4, &[7; 20]).await;
    assert_eq!(take(&mut stream).await, Some((5, signed_reply(&of_node.certificate))));
}

#[tokio::test]
async fn a_route_without_a_certificate_offers_tls_for_mysql_8() {
    let (mesh, tls) = (Mesh::new(), tls());
    let node = mesh.node(1, config()).await;
    let backend = raw_backend(&mesh, |_, mut stream| async move {
        let native = greeting(1, CAPABILITIES | TLS);
        let start = native.strip_suffix(b"mysql_native_password\0").expect("a plugin");
        put(&mut stream, 0, &[start, b"caching_sha2_password\0"].concat()).await;
        take(&mut stream).await;
    });
    let backend = backend.await;
    host(std::slice::from_ref(&node), backend, Protocol::Mysql, &["anna@"], &[]);
    let (mut stream, _) = greeted(node.open_port(&mesh).await).await;
    put(&mut stream, 1, &login(CAPABILITIES | TLS, "")[..32]).await;
    // This client verifies certificates, unlike MySQL's by default.
    let name = ServerName::try_from(HOST).expect("a name");
    let error = tls.client.connect(name, stream).await.expect_err("it is self-signed");
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    assert!(matches!(cause, Some(rustls::Error::InvalidCertificate(_))), "{error}");
}

#[tokio::test]
async fn a_password_that_was_meant_for_tls_goes_to_no_server_without_it() {
    let (mesh, tls) = (Mesh::new(), tls());
    let node = mesh.node(1, config()).await;
    let heard = Heard::default();
    let all = Arc::clone(&heard);
    let backend = raw_backend(&mesh, move |_, mut stream| {
        let heard = Arc::clone(&all);
        async move {
            put(&mut stream, 0, &greeting(1, CAPABILITIES)).await;
            let Some(_) = take(&mut stream).await else { return };
            put(&mut stream, 2, b"\xfecaching_sha2_password\0the server's own one\0").await;
            take(&mut stream).await.expect("a proof");
            // It needs the password itself.
            put(&mut stream, 4, &[1, 4]).await;
            let (_, answer) = take(&mut stream).await.expect("an answer");
            heard.lock().expect("lock").push(answer);
        }
    });
    let (backend, own) = (backend.await, std::slice::from_ref(&tls.node));
    host(std::slice::from_ref(&node), backend, Protocol::Mysql, &["anna@"], own);
    let mut stream = secured(node.open_port(&mesh).await, &tls).await;
    put(&mut stream, 2, &login(CAPABILITIES, "")).await;
    take(&mut stream).await.expect("a question");
    put(&mut stream, 4, &[7; 32]).await;
    let (number, said) = take(&mut stream).await.expect("a refusal");
    assert!(number == 5 && said.starts_with(b"\xff\x15\x04#28000flocker: the server needs"));
    eventually("the server is told", || *heard.lock().expect("lock") == [[0]]).await;
}

/// Sends this instead of a login. What was answered to it.
async fn instead(address: SocketAddr, said: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.expect("connect");
    take(&mut stream).await.expect("a greeting");
    // The proxy may have refused and closed before all of it is written.
    let _ = stream.write_all(said).await;
    read_for(&mut stream, PATIENCE).await
}

#[tokio::test]
async fn who_is_not_known_and_what_does_not_run_is_said_in_its_own_words() {
    let mesh = Mesh::new();
    let node = mesh.node(1, hasty()).await;
    let address = node.open_port(&mesh).await;
    let framed = |payload: &[u8]| {
        let length = u8::try_from(payload.len()).expect("short");
        [&[length, 0, 0, 1], payload].concat()
    };
    let known = |names: &[&str], place| {
        node.proxy.set_routes(&called(Protocol::Mysql, names, place, &[]));
    };
    known(&["ben@", "/books", "ben@/shop"], Place::Unknown);
    let said = instead(address, &framed(&login(CAPABILITIES, "shop"))).await;
    assert!(said.contains("#42000flocker: no route for user 'anna' and database 'shop'"), "{said}");
    let said = instead(address, &framed(&login(CAPABILITIES, ""))).await;
    assert!(said.contains("#28000flocker: no route for user 'anna'"), "{said}");
    known(&["anna@"], Place::Unknown);
    let said = instead(address, &framed(&login(CAPABILITIES, ""))).await;
    assert!(said.contains("#08S01flocker: "), "{said}");
    let said = instead(address, &framed(&login(CAPABILITIES & !(1 << 19), ""))).await;
    assert!(said.contains("#08004flocker: this client"), "{said}");
    // Somebody who speaks otherwise, one that lies of its length, one that stops midway, one that says nothing.
    let login = framed(&login(CAPABILITIES, ""));
    for hostile in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[255; 4], &[255; 100_000], &login[..40], &[]] {
        assert_eq!(instead(address, hostile).await, "");
    }
    // Servers that say nothing, something else, or that they have too many clients.
    for (greeting, expected) in [
        (&b""[..], "#08S01flocker: "),
        (b"SSH-2.0-OpenSSH\r\n", "#08S01flocker: "),
        (b"\x04\0\0\0abcd", "#08S01flocker: the service's server sent an invalid MySQL greeting"),
        (b"\x0b\0\0\0\xff\x10\x04Too many", "\u{10}\u{4}#08004Too many"),
    ] {
        let backend = raw_backend(&mesh, move |_, mut stream| async move {
            stream.write_all(greeting).await.expect("write");
            read_for(&mut stream, PATIENCE).await;
        });
        let address_of_server = backend.await;
        host(std::slice::from_ref(&node), address_of_server, Protocol::Mysql, &["anna@"], &[]);
        let said = instead(address, &login).await;
        assert!(said.contains(expected), "{said:?}");
    }
    assert!(!raw(address, b"", PATIENCE).await.is_empty(), "it is greeted all the same");
}
