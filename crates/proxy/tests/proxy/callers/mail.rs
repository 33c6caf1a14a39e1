//! Clients of IMAP and POP3.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::{Protocol, ServiceId};
use flocker_proxy::{Callers, Certificate, Drained, Place, ProxyConfig, RouteTable};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::harness::{Mesh, Node, PORT, config, epoch, eventually, raw, raw_backend};

pub(super) const PATIENCE: Duration = Duration::from_secs(60);
pub(super) const NAME: &str = "mail.example.com";

/// A client or a server that speaks line by line.
pub(super) struct Lines<S>(pub(super) BufReader<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> Lines<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// The next line without its end; none once the other side has said all.
    pub(super) async fn hear(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = tokio::time::timeout(PATIENCE, self.0.read_line(&mut line)).await;
        match read.expect("in time") {
            Ok(1..) => Some(line.trim_end_matches(['\r', '\n']).to_owned()),
            _ => None,
        }
    }

    pub(super) async fn say(&mut self, text: &str) {
        // Whoever has been refused may have to hear of it first.
        drop(self.0.write_all(text.as_bytes()).await);
        drop(self.0.flush().await);
    }

    /// Says something, and expects these answers, each by how it begins.
    pub(super) async fn ask(&mut self, text: &str, answers: &[&str]) {
        self.say(text).await;
        for answer in answers {
            let said = self.hear().await.unwrap_or_else(|| panic!("nothing instead of {answer}"));
            assert!(said.starts_with(answer), "{text:?}: {said:?} instead of {answer:?}");
        }
    }
}

pub(super) async fn connect(address: SocketAddr) -> Lines<TcpStream> {
    Lines::new(TcpStream::connect(address).await.expect("connect"))
}

/// A certificate, and whoever trusts it.
pub(super) fn certificate() -> (Certificate, TlsConnector) {
    let names = vec![NAME.to_owned()];
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(names).expect("one");
    let pem = cert.pem() + &signing_key.serialize_pem();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(cert.der().to_vec())).expect("a root");
    let provider = Arc::new(flocker_base::tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    (Certificate::from_pem(pem.as_bytes()).expect("its own"), TlsConnector::from(Arc::new(config)))
}

pub(super) async fn begin_tls(
    connector: &TlsConnector,
    stream: TcpStream,
) -> Lines<tokio_rustls::client::TlsStream<TcpStream>> {
    let name = ServerName::try_from(NAME).expect("a name");
    Lines::new(connector.connect(name, stream).await.expect("TLS"))
}

/// Has these nodes know several services, each at its server and called by one name: the first hosts them, the others
/// forward to that.
pub(super) fn serve(
    nodes: &[Node],
    protocol: Protocol,
    servers: &[(&str, SocketAddr)],
    own: Option<&Certificate>,
) {
    for (at, node) in nodes.iter().enumerate() {
        let mut table = RouteTable::default();
        let mut callers = Callers::new(protocol);
        callers.certify(own);
        for (number, (name, address)) in (1..).zip(servers) {
            let id = ServiceId::from_bytes([number; 16]);
            callers.names.insert((*name).to_owned(), id);
            let place = match at {
                0 => Place::Local { address: *address, epoch: epoch(1) },
                _ => Place::Remote { node: nodes[0].id },
            };
            table.services.insert(id, place);
        }
        table.callers = HashMap::from([(PORT, callers)]);
        node.proxy.set_routes(&table);
    }
}

type Heard = Arc<Mutex<Vec<String>>>;

/// A server with one user: it hears lines until one ends with `secret`, and answers others by `answer`. Whoever is in
/// hears everything again, or may wait for news.
async fn server(
    mesh: &Mesh,
    greeting: &'static str,
    secret: &'static str,
    answer: fn(&str, bool) -> String,
) -> (SocketAddr, Heard) {
    let heard = Heard::default();
    let noted = Arc::clone(&heard);
    let address = raw_backend(mesh, move |_, stream| {
        let heard = Arc::clone(&noted);
        async move {
            let mut client = Lines::new(stream);
            client.say(greeting).await;
            let mut is_in = false;
            while let Some(line) = client.hear().await {
                heard.lock().expect("lock").push(line.clone());
                let said = if is_in && line.ends_with(" IDLE") {
                    "+ idling\r\n".to_owned()
                } else if is_in {
                    format!("{line}\r\n")
                } else {
                    answer(&line, line.ends_with(secret))
                };
                is_in |= line.ends_with(secret);
                client.say(&said).await;
            }
        }
    })
    .await;
    (address, heard)
}

fn imap(line: &str, is_right: bool) -> String {
    let tag = line.split(' ').next().unwrap_or_default();
    match is_right {
        true => "* 1 EXISTS\r\nt OK [CAPABILITY IMAP4rev1 MOVE] in\r\n".to_owned(),
        false if line.contains("AUTHENTICATE") || line.ends_with('}') => "+ \r\n".to_owned(),
        false if line.contains(" ID ") => format!("* ID NIL\r\n{tag} OK\r\n"),
        false => "* BAD [ALERT] once more\r\nt NO [AUTHENTICATIONFAILED] no\r\n".to_owned(),
    }
}

const IMAP: &str = "* OK [CAPABILITY IMAP4rev1 ID AUTH=PLAIN] ready\r\n";

#[tokio::test]
async fn imap_users_log_in_to_their_own_server() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (first, heard) = server(&mesh, IMAP, "\"one\"", imap).await;
    let (second, others) = server(&mesh, "* OK ready\r\n", "AGJlbgB0d28=", imap).await;
    serve(&nodes, Protocol::Imap, &[("example.com", first), ("ben@", second)], None);
    for node in &nodes {
        let address = node.open_port(&mesh).await;
        let mut client = connect(address).await;
        client.ask("", &["* OK [CAPABILITY IMAP4rev1 "]).await;
        client.ask("a CAPABILITY\r\n", &["* CAPABILITY IMAP4rev1 ", "a OK"]).await;
        client.ask("a SELECT inbox\r\n", &["a BAD"]).await;
        client.ask("a ID (\"x-originating-ip\" {7+}\r\n8.8.8.8)\r\n", &["* ID NIL", "a OK"]).await;
        client
            .ask("t LOGIN carl one\r\n", &["t NO [AUTHENTICATIONFAILED] flocker: no route"])
            .await;
        client.ask("t LOGIN Anna@Example.com two\r\n", &["t NO [AUTHENTICATIONFAILED] no"]).await;
        client.ask("t AUTHENTICATE PLAIN\r\n", &["+ "]).await;
        client.ask("*\r\n", &["t BAD"]).await;
        // Who has a wish ready says it at once.
        let login = "t LOGIN {16}\r\n";
        client.ask(login, &["+ "]).await;
        let words = "anna@example.com {3+}\r\none\r\nb MORE\r\n";
        client.ask(words, &["* 1 EXISTS", "t OK [CAPABILITY IMAP4rev1 MOVE]", "b MORE"]).await;
        let heard = std::mem::take(&mut *heard.lock().expect("lock"));
        let id = "flocker ID (\"x-originating-ip\" \"127.0.0.1\")";
        let words =
            ["t LOGIN \"Anna@Example.com\" \"two\"", "t LOGIN \"anna@example.com\" \"one\""];
        assert_eq!(heard, [id, words[0], id, words[1], "b MORE"]);

        let mut client = connect(address).await;
        client.ask("t AUTHENTICATE PLAIN AGJlbgB0d28=\r\n", &["* OK", "* 1 EXISTS", "t OK"]).await;
        let others = std::mem::take(&mut *others.lock().expect("lock"));
        assert_eq!(others, ["t AUTHENTICATE PLAIN", "AGJlbgB0d28="]);

        // When its service is to stop, a client that waits for nothing is told at once.
        let (host, service) = (&nodes[0].proxy, ServiceId::from_bytes([2; 16]));
        host.hold(service);
        assert_eq!(host.drain(service, PATIENCE).await.tunnels_ended, 1);
        client.ask("", &["* BYE flocker: the service is moving"]).await;
        assert_eq!(client.hear().await, None);
        host.release(service);
    }
}

#[tokio::test]
async fn a_drain_says_bye_to_an_imap_client_that_waits_for_news() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (backend, _) = server(&mesh, IMAP, "\"one\"", imap).await;
    serve(&nodes, Protocol::Imap, &[("example.com", backend)], None);
    let (there, service) = (&nodes[0].proxy, ServiceId::from_bytes([1; 16]));
    for node in &nodes {
        let mut client = connect(node.open_port(&mesh).await).await;
        client.ask("t LOGIN anna@example.com one\r\n", &["* OK", "* 1 EXISTS", "t OK"]).await;
        // No answer with its tag comes until the client says that it is done.
        client.ask("b IDLE\r\n", &["+ idling"]).await;
        there.hold(service);
        let drained = there.drain(service, PATIENCE).await;
        assert_eq!(drained, Drained { tunnels_ended: 1, ..Drained::default() });
        client.ask("", &["* BYE flocker: the service is moving"]).await;
        assert_eq!(client.hear().await, None);
        eventually("it is over", || there.stats(service).tunnels == 0).await;
        there.release(service);
    }
}

#[tokio::test]
async fn pop3_users_log_in_to_their_own_server() {
    fn pop3(line: &str, is_right: bool) -> String {
        let is_halfway = line.starts_with("USER") || line.starts_with("XCLIENT");
        let said = if is_right || is_halfway { "+OK\r\n" } else { "-ERR [AUTH] no\r\n" };
        (if line.starts_with("AUTH") { "+ \r\n" } else { said }).to_owned()
    }
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let (first, heard) = server(&mesh, "+OK [XCLIENT] ready\r\n", "PASS  a b ", pop3).await;
    let (second, others) = server(&mesh, "+OK ready\r\n", "AGJlbgBzZWNyZXQ=", pop3).await;
    serve(&nodes, Protocol::Pop3, &[("example.com", first), ("ben@", second)], None);
    for node in &nodes {
        let address = node.open_port(&mesh).await;
        let mut client = connect(address).await;
        client.ask("CAPA\r\n", &["+OK flocker", "+OK", "TOP", "UIDL"]).await;
        while client.hear().await.expect("more") != "." {}
        client.ask("STAT\r\nPASS x\r\nUSER carl\r\n", &["-ERR", "-ERR", "+OK"]).await;
        client.ask("PASS x\r\n", &["-ERR [AUTH] flocker: no route"]).await;
        client.ask("USER anna@example.com\r\nPASS x\r\n", &["+OK", "-ERR [AUTH] no"]).await;
        let words = "USER anna@example.com\r\nPASS  a b \r\nLIST\r\n";
        client.ask(words, &["+OK", "+OK", "LIST"]).await;
        let heard = std::mem::take(&mut *heard.lock().expect("lock"));
        let (from, user) = ("XCLIENT ADDR=127.0.0.1", "USER anna@example.com");
        assert_eq!(heard, [from, user, "PASS x", from, user, "PASS  a b ", "LIST"]);

        let mut client = connect(address).await;
        client.ask("AUTH LOGIN\r\n", &["+OK", "+ VXNlcm5hbWU6"]).await;
        client.ask("YmVu\r\n", &["+ UGFzc3dvcmQ6"]).await;
        client.ask("c2VjcmV0\r\nLIST\r\n", &["+OK", "LIST"]).await;
        let others = std::mem::take(&mut *others.lock().expect("lock"));
        assert_eq!(others, ["AUTH PLAIN", "AGJlbgBzZWNyZXQ=", "LIST"]);
    }
}

#[tokio::test]
async fn passwords_wait_for_tls_and_nothing_slips_into_it() {
    let mesh = Mesh::new();
    let node = mesh.node(1, config()).await;
    let (own, connector) = certificate();
    let (first, heard) = server(&mesh, IMAP, "\"one\"", imap).await;
    serve(std::slice::from_ref(&node), Protocol::Imap, &[("example.com", first)], Some(&own));
    let address = node.open_port(&mesh).await;
    let login = "t LOGIN anna@example.com one\r\n";
    let mut client = connect(address).await;
    client.ask(login, &["* OK", "t NO [PRIVACYREQUIRED]"]).await;
    client.ask("a CAPABILITY\r\n", &["* CAPABILITY", "a OK"]).await;
    client.ask("a STARTTLS\r\n", &["a OK"]).await;
    let mut client = begin_tls(&connector, client.0.into_inner()).await;
    client.ask("a CAPABILITY\r\n", &["* CAPABILITY", "a OK"]).await;
    client.ask(login, &["* 1 EXISTS", "t OK"]).await;
    client.ask("b MORE\r\n", &["b MORE"]).await;
    heard.lock().expect("lock").clear();
    // Somebody on the way says it in the client's name.
    let mut client = connect(address).await;
    client.ask(&format!("a STARTTLS\r\n{login}"), &["* OK", "a OK"]).await;
    assert_eq!(client.hear().await, None);
    assert!(heard.lock().expect("lock").is_empty());

    serve(std::slice::from_ref(&node), Protocol::Imaps, &[("example.com", first)], Some(&own));
    let mut client =
        begin_tls(&connector, TcpStream::connect(address).await.expect("connect")).await;
    client.ask(login, &["* OK", "* 1 EXISTS", "t OK"]).await;
}

#[tokio::test]
async fn hostile_clients_of_mailboxes_cost_little() {
    let mesh = Mesh::new();
    let limits = ProxyConfig { write_stall: Duration::from_millis(200), ..config() };
    let node = mesh.node(1, limits).await;
    let (server, heard) = server(&mesh, IMAP, "\"one\"", imap).await;
    serve(std::slice::from_ref(&node), Protocol::Imap, &[("example.com", server)], None);
    let address = node.open_port(&mesh).await;
    let endless = vec![b'a'; 1024 * 1024];
    let lies = b"a LOGIN {4000000000}\r\n".to_vec();
    let long = [b"a LOGIN {4096+}\r\n".as_slice(), &endless].concat();
    let vain = b"a SELECT inbox\r\n".repeat(1_000);
    for (hostile, said) in [
        (endless.clone(), "a line is longer"),
        (lies, "a literal is longer"),
        (long, "a line is longer"),
        (vain, "too many errors"),
    ] {
        let answer = raw(address, &hostile, PATIENCE).await;
        assert!(answer.contains(&format!("* BYE flocker: {said}")), "{said}: {answer}");
    }
    assert!(heard.lock().expect("lock").is_empty(), "no server hears of it");
    // One that asks and asks, and listens to nothing, is left.
    let mut deaf = TcpStream::connect(address).await.expect("connect");
    let asking = async { while deaf.write_all(b"a CAPABILITY\r\n").await.is_ok() {} };
    tokio::time::timeout(PATIENCE, asking).await.expect("it ends");
}
