//! FTP with a server that is played: it knows one file and how to say where it listens.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::{Callers, Certificate, Place, ProxyConfig, RouteTable};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

use super::called;
use crate::harness::{
    Mesh, Node, PORT, SERVICE, config, epoch, eventually, raw, raw_backend, routes,
};

const PATIENCE: Duration = Duration::from_secs(60);

/// A server and its file.
struct Server {
    address: SocketAddr,
    file: Arc<Mutex<Vec<u8>>>,
    /// What it was told, but for passwords.
    heard: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// An old one knows no EPSV.
    async fn start(mesh: &Mesh, content: &[u8], is_old: bool) -> Self {
        let file = Arc::new(Mutex::new(content.to_vec()));
        let heard = Arc::new(Mutex::new(Vec::new()));
        let (kept, noted) = (Arc::clone(&file), Arc::clone(&heard));
        let address = raw_backend(mesh, move |_, stream| {
            let (file, heard) = (Arc::clone(&kept), Arc::clone(&noted));
            async move { drop(converse(stream, &file, &heard, is_old).await) }
        });
        Self { address: address.await, file, heard }
    }

    fn heard(&self, line: &str) -> bool {
        self.heard.lock().expect("lock").iter().any(|heard| heard == line)
    }
}

async fn converse(
    stream: TcpStream,
    file: &Mutex<Vec<u8>>,
    heard: &Mutex<Vec<String>>,
    is_old: bool,
) -> std::io::Result<()> {
    let mut stream = BufStream::new(stream);
    let (mut line, mut listener, mut rest) = (String::new(), None, 0);
    let mut answer = "220-Played\r\n220 Server".to_owned();
    loop {
        stream.write_all(format!("{answer}\r\n").as_bytes()).await?;
        stream.flush().await?;
        line.clear();
        if stream.read_line(&mut line).await? == 0 {
            return Ok(());
        }
        heard.lock().expect("lock").push(line.trim_end().to_owned());
        answer = match line.trim_end().split(' ').collect::<Vec<_>>()[..] {
            ["USER", _] => "331 Password".to_owned(),
            ["PASS", ..] => "230-Welcome\r\n230 In".to_owned(),
            ["FEAT"] => "211-Has:\r\n MDTM\r\n AUTH TLS\r\n EPSV\r\n211 End".to_owned(),
            ["EPSV"] if is_old => "500 What?".to_owned(),
            ["EPSV" | "PASV"] => {
                let own = TcpListener::bind("127.0.0.1:0").await?;
                let port = own.local_addr()?.port();
                listener = Some(own);
                match is_old {
                    // The address is one that nobody reaches, as a container's.
                    true => format!("227 At 192,0,2,1,{},{}", port >> 8, port & 255),
                    false => format!("229 At (|||{port}|)"),
                }
            }
            ["REST", from] => {
                rest = from.parse().expect("a number");
                "350 From there".to_owned()
            }
            [verb @ ("RETR" | "STOR"), _] => match listener.take() {
                None => "425 Where?".to_owned(),
                Some(listener) => {
                    let (mut data, _) = listener.accept().await?;
                    stream.write_all(b"150 Now\r\n").await?;
                    stream.flush().await?;
                    let mut content = file.lock().expect("lock").clone();
                    let sent = if verb == "RETR" {
                        data.write_all(&content[std::mem::take(&mut rest)..]).await
                    } else {
                        content.clear();
                        data.read_to_end(&mut content).await.map(|_| {
                            *file.lock().expect("lock") = content;
                        })
                    };
                    sent.map_or("426 Broken", |()| "226 Done").to_owned()
                }
            },
            ["ABOR"] => "225 Nothing to end".to_owned(),
            ["QUIT"] => {
                stream.write_all(b"221 Bye\r\n").await?;
                return stream.flush().await;
            }
            _ => "200 Yes".to_owned(),
        };
    }
}

/// A client's control connection.
struct Client<S>(BufStream<S>);

impl Client<TcpStream> {
    async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.expect("connect");
        let mut client = Self(BufStream::new(stream));
        assert!(client.hear().await.starts_with("220 "));
        client
    }

    async fn login(address: SocketAddr) -> Self {
        let mut client = Self::connect(address).await;
        client.log_in().await;
        client
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// A whole reply.
    async fn hear(&mut self) -> String {
        let mut reply = String::new();
        let hearing = async {
            loop {
                let begin = reply.len();
                let read = self.0.read_line(&mut reply).await.expect("read");
                if read == 0 || reply.as_bytes()[begin..].get(3) == Some(&b' ') {
                    return;
                }
            }
        };
        tokio::time::timeout(PATIENCE, hearing).await.expect("a reply in time");
        reply
    }

    async fn say(&mut self, command: &str) -> String {
        self.0.write_all(format!("{command}\r\n").as_bytes()).await.expect("write");
        self.0.flush().await.expect("write");
        self.hear().await
    }

    /// The answer must begin so.
    async fn expect(&mut self, command: &str, answer: &str) -> String {
        let said = self.say(command).await;
        assert!(said.starts_with(answer), "{command}: {said}");
        said
    }

    async fn log_in(&mut self) {
        self.expect("USER anna", "331 ").await;
        self.expect("PASS x", "230-").await;
    }

    /// Connects for data as the answer to this says.
    async fn passive(&mut self, command: &str) -> TcpStream {
        let said = self.expect(command, "22").await;
        let numbers: Vec<u16> = said[4..]
            .split(|c: char| !c.is_ascii_digit())
            .filter_map(|number| number.parse().ok())
            .collect();
        let port = match numbers[..] {
            [port] => port,
            [127, 0, 0, 1, high, low] => high << 8 | low,
            _ => panic!("no port: {said}"),
        };
        assert!((50_000..=50_999).contains(&port), "{said}");
        TcpStream::connect(("127.0.0.1", port)).await.expect("connect")
    }
}

async fn content(mut data: impl AsyncRead + Unpin) -> String {
    let mut all = String::new();
    let read = tokio::time::timeout(PATIENCE, data.read_to_string(&mut all)).await;
    read.expect("in time").expect("read");
    all
}

/// The route to the server, whose address is its own as a container's is.
fn apart(node: &Node, place: Place, own: &[Certificate]) {
    let table = called(Protocol::Ftp, &["anna@"], place, own);
    node.proxy.set_routes(&RouteTable { apart: [SERVICE].into(), ..table });
}

/// The node that has the server, and one that forwards to it; and where clients reach each.
async fn pair(mesh: &Mesh, server: &Server, own: &[Certificate]) -> [(Node, SocketAddr); 2] {
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    apart(&there, Place::Local { address: server.address, epoch: epoch(1) }, own);
    apart(&here, Place::Remote { node: there.id }, own);
    let ports = (there.open_port(mesh).await, here.open_port(mesh).await);
    [(there, ports.0), (here, ports.1)]
}

#[tokio::test]
async fn files_go_both_ways_however_the_client_wants_its_data() {
    let mesh = Mesh::new();
    for is_old in [false, true] {
        let server = Server::start(&mesh, b"first", is_old).await;
        for (node, address) in pair(&mesh, &server, &[]).await {
            *server.file.lock().expect("lock") = b"first".to_vec();
            let mut client = Client::login(address).await;
            for command in ["PASV", "EPSV", "EPSV 1"] {
                let data = client.passive(command).await;
                client.expect("RETR a", "150 ").await;
                assert_eq!(content(data).await, "first");
                assert!(client.hear().await.starts_with("226 "));
            }
            for (command, file) in [("PORT", "second"), ("EPRT", "third")] {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
                let port = listener.local_addr().expect("address").port();
                let at = match command {
                    "PORT" => format!("PORT 127,0,0,1,{},{}", port >> 8, port & 255),
                    _ => format!("EPRT |1|127.0.0.1|{port}|"),
                };
                client.expect(&at, "200 ").await;
                client.expect("STOR a", "150 ").await;
                let (mut data, _) = listener.accept().await.expect("accept");
                data.write_all(file.as_bytes()).await.expect("write");
                drop(data);
                assert!(client.hear().await.starts_with("226 "));
                assert_eq!(*server.file.lock().expect("lock"), file.as_bytes());
            }
            let data = client.passive("PASV").await;
            client.expect("REST 2", "350 ").await;
            client.expect("RETR a", "150 ").await;
            assert_eq!(content(data).await, "ird");
            assert!(client.hear().await.starts_with("226 "));
            client.expect("QUIT", "221 ").await;
            assert_eq!(client.hear().await, "", "it has hung up");
            eventually("all is over", || node.proxy.stats(SERVICE).tunnels == 0).await;
        }
    }
}

#[tokio::test]
async fn half_a_file_is_not_taken_for_a_whole_one() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"first", false).await;
    let (own, _) = authority();
    let [(_, address), _] = pair(&mesh, &server, &[own]).await;
    let mut client = Client::login(address).await;
    let mut data = client.passive("EPSV").await;
    client.expect("STOR a", "150 ").await;
    data.write_all(b"sec").await.expect("write");
    data.set_zero_linger().expect("a socket");
    drop(data);
    assert!(client.hear().await.starts_with("426 "));
    assert_eq!(*server.file.lock().expect("lock"), b"first");
}

fn authority() -> (Certificate, CertificateDer<'static>) {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(vec!["mesh.test".to_owned()]).expect("a certificate");
    let text = cert.pem() + &signing_key.serialize_pem();
    (Certificate::from_pem(text.as_bytes()).expect("a certificate"), cert.der().clone())
}

fn connector(authority: CertificateDer<'static>) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(authority).expect("a root");
    let provider = Arc::new(flocker_base::tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

#[tokio::test]
async fn tls_ends_at_the_node_for_commands_and_for_data() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"first", false).await;
    let (own, authority) = authority();
    let tls = connector(authority);
    let name = || ServerName::try_from("mesh.test").expect("a name");
    for (_, address) in pair(&mesh, &server, &[own]).await {
        let mut client = Client::connect(address).await;
        assert!(client.expect("FEAT", "211-").await.contains(" AUTH TLS\r\n"));
        client.expect("PROT P", "503 ").await;
        client.expect("AUTH TLS", "234 ").await;
        let stream = tls.connect(name(), client.0.into_inner()).await.expect("TLS");
        let mut client = Client(BufStream::new(stream));
        client.log_in().await;
        client.expect("PBSZ 0", "200 ").await;
        client.expect("PROT P", "200 ").await;
        let features = client.expect("FEAT", "211-Has").await;
        assert_eq!(features.matches("AUTH TLS").count(), 1, "{features}");
        assert!(features.contains(" MDTM\r\n") && features.ends_with("211 End\r\n"), "{features}");
        let data = client.passive("EPSV").await;
        client.expect("RETR a", "150 ").await;
        let data = tls.connect(name(), data).await.expect("TLS for data");
        assert_eq!(content(data).await, "first");
        assert!(client.hear().await.starts_with("226 "));
        // The server has no part in it.
        assert!(!server.heard("AUTH TLS") && !server.heard("PROT P"));
    }
}

#[tokio::test]
async fn hostile_clients_reach_nobody_else() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"first", false).await;
    let (own, _) = authority();
    for (_, address) in pair(&mesh, &server, &[own]).await {
        // What came before TLS is not taken for what comes within.
        let heard = server.heard.lock().expect("lock").len();
        let said = raw(address, b"AUTH TLS\r\nUSER anna\r\n", PATIENCE).await;
        assert!(said.ends_with("234 Proceed with TLS negotiation.\r\n"), "{said}");
        assert_eq!(server.heard.lock().expect("lock").len(), heard);
        let mut endless = vec![b'a'; 100_000];
        let said = raw(address, &endless, PATIENCE).await;
        assert_eq!(said.lines().count(), 1, "{said}");
        endless.iter_mut().skip(1).step_by(2).for_each(|byte| *byte = b'\n');
        let said = raw(address, &endless, PATIENCE).await;
        assert!(said.lines().count() < 100, "it is told to go: {said}");
        let mut client = Client::connect(address).await;
        client.expect("LIST", "530 ").await;
        client.expect("USER carl", "530 flocker: no route for user 'carl'").await;
        client.log_in().await;
        for bounce in ["PORT 192,0,2,1,200,1", "EPRT |1|192.0.2.1|50000|", "PORT 127,0,0,1,0,22"] {
            client.expect(bounce, "504 ").await;
        }
        client.expect("PORT 127,0,0,1", "501 ").await;
        client.expect("NOOP\rPORT 192,0,2,1,200,1", "501 ").await;
        client.expect("STOR a", "425 ").await;
        assert!(!server.heard.lock().expect("lock").iter().any(|line| line.contains("PORT")));
        // Somebody else comes first.
        let said = client.expect("EPSV", "229 ").await;
        let port = said.split('|').nth(3).and_then(|port| port.parse().ok()).expect("a port");
        let at = SocketAddr::from(([127, 0, 0, 1], port));
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind("127.0.0.2:0".parse().expect("an address")).expect("bind");
        let stranger = socket.connect(at).await.expect("connect");
        assert_eq!(content(stranger).await, "");
        let data = TcpStream::connect(at).await.expect("connect");
        client.expect("RETR a", "150 ").await;
        assert_eq!(content(data).await, "first");
    }
}

#[tokio::test]
async fn an_urgent_command_is_read_though_nothing_follows_it() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"first", false).await;
    let [(_, address), _] = pair(&mesh, &server, &[]).await;
    let mut client = Client::login(address).await;
    let socket = client.0.get_ref();
    // At once, so that all of it is there when the node reads.
    for _ in 0..20 {
        let sent = rustix::net::send(socket, b"\xff\xf4\xff", rustix::net::SendFlags::OOB);
        assert_eq!(sent, Ok(3));
        let sent = rustix::net::send(socket, b"\xf2ABOR\r\n", rustix::net::SendFlags::empty());
        assert_eq!(sent, Ok(7));
    }
    for _ in 0..20 {
        assert!(client.hear().await.starts_with("225 "));
    }
    assert!(server.heard("ABOR"));
}

#[tokio::test]
async fn a_client_is_told_when_its_server_goes_and_may_ask_for_another() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"first", false).await;
    for (node, address) in pair(&mesh, &server, &[]).await {
        let mut client = Client::login(address).await;
        let mut data = client.passive("EPSV").await;
        node.proxy.hold(SERVICE);
        node.proxy.drain(SERVICE, Duration::ZERO).await;
        assert!(client.hear().await.starts_with("421 flocker: "));
        // One that was not accepted yet is reset.
        let nothing = tokio::time::timeout(PATIENCE, data.read(&mut [0])).await.expect("in time");
        assert!(matches!(nothing, Ok(0) | Err(_)), "{nothing:?}");
        node.proxy.release(SERVICE);
    }
    let short = Duration::from_millis(200);
    let limits =
        ProxyConfig { max_hold: short, connect_timeout: short, dial_timeout: short, ..config() };
    let node = mesh.node(3, limits).await;
    let address = node.open_port(&mesh).await;
    apart(&node, Place::Unknown, &[]);
    let mut client = Client::connect(address).await;
    client.expect("USER anna", "421 flocker: service 'tally'").await;
}

#[tokio::test]
async fn data_comes_from_the_instance_that_was_asked() {
    let mesh = Mesh::new();
    let servers =
        [Server::start(&mesh, b"one", false).await, Server::start(&mesh, b"two", false).await];
    let (there, here) = (mesh.node(1, config()).await, mesh.node(2, config()).await);
    let share = |node: &Node, places: Vec<Place>, is_apart: bool| {
        let mut callers = Callers::new(Protocol::Ftp);
        callers.names.insert("anna@".to_owned(), SERVICE);
        let mut table = RouteTable { callers: [(PORT, callers)].into(), ..routes(Place::Unknown) };
        table.services.clear();
        table.shared.insert(SERVICE, places);
        table.apart.extend(is_apart.then_some(SERVICE));
        node.proxy.set_routes(&table);
    };
    let local = |server: &Server| Place::Local { address: server.address, epoch: epoch(1) };
    let address = here.open_port(&mesh).await;
    share(&here, vec![Place::Remote { node: there.id }; 2], true);
    share(&there, servers.iter().map(local).collect(), true);
    let mut seen = Vec::new();
    for _ in 0..4 {
        let mut client = Client::login(address).await;
        for _ in 0..3 {
            let data = client.passive("EPSV").await;
            client.expect("RETR a", "150 ").await;
            seen.push(content(data).await);
            assert!(client.hear().await.starts_with("226 "));
        }
        let last = &seen[seen.len() - 3..];
        assert!(last.iter().all(|one| *one == last[0]), "{last:?}");
    }
    assert!(seen.contains(&"one".to_owned()) && seen.contains(&"two".to_owned()), "{seen:?}");
    // Where it has no address to itself, its node leads peers to no other port than its own.
    share(&there, servers.iter().map(local).collect(), false);
    let mut client = Client::login(address).await;
    let data = client.passive("EPSV").await;
    assert_eq!(content(data).await, "");
}

#[tokio::test]
async fn a_drain_waits_for_an_upload_and_its_confirmation() {
    let mesh = Mesh::new();
    let server = Server::start(&mesh, b"", false).await;
    let [(there, local), (here, remote)] = pair(&mesh, &server, &[]).await;
    for node in [&there, &here] {
        node.proxy.set_session_policy(Arc::new(crate::sessions::Policy));
    }
    for address in [local, remote] {
        let mut client = Client::login(address).await;
        let mut data = client.passive("EPSV").await;
        client.expect("STOR a", "150 ").await;
        data.write_all(b"half").await.expect("write");
        eventually("it is a transfer", || !there.proxy.work(SERVICE).is_empty()).await;
        let clients: Vec<_> = there.proxy.work(SERVICE).iter().map(|it| it.client).collect();
        assert_eq!(clients, [Some([127, 0, 0, 1].into())]);
        there.proxy.try_drain(SERVICE, Duration::from_millis(100)).await.expect_err("it is busy");
        data.write_all(b" and half").await.expect("write");
        drop(data);
        assert!(client.hear().await.starts_with("226 "));
        client.expect("NOOP", "2").await;
        there.proxy.try_drain(SERVICE, Duration::from_secs(30)).await.expect("it is idle");
        assert!(client.hear().await.starts_with("421 "));
        assert_eq!(*server.file.lock().expect("lock"), b"half and half");
        eventually("all is over", || there.proxy.stats(SERVICE).tunnels == 0).await;
    }
}
