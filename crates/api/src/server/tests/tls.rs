//! The TLS listener: who gets in, and to what.

use std::sync::atomic::AtomicBool;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore};

use super::*;

struct Tokens {
    tls: Arc<rustls::ServerConfig>,
    revoked: AtomicBool,
}

impl Credentials for Tokens {
    fn tls(&self) -> Arc<rustls::ServerConfig> {
        Arc::clone(&self.tls)
    }

    fn role(&self, token: &str) -> Option<Role> {
        let roles = [("reader", Role::Read), ("admin", Role::Admin)];
        let role = roles.into_iter().find(|it| it.0 == token).map(|it| it.1);
        role.filter(|_| !self.revoked.load(Ordering::SeqCst))
    }
}

#[tokio::test]
async fn a_call_needs_a_valid_token_with_its_role() {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("a key");
    let provider = Arc::new(flocker_base::tls::provider());
    let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider));
    let server =
        server.with_safe_default_protocol_versions().expect("usable").with_no_client_auth();
    let tls = server.with_single_cert(vec![own.cert.der().clone()], key).expect("usable").into();
    let mut roots = RootCertStore::empty();
    roots.add(own.cert.der().clone()).expect("a root");
    let client =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let client = client.expect("usable").with_root_certificates(roots).with_no_client_auth();
    let client = TlsConnector::from(Arc::new(client));
    let tokens = Arc::new(Tokens { tls, revoked: false.into() });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let (address, mut tasks) = (listener.local_addr().expect("an address"), JoinSet::new());
    let (fake, config) = (Arc::new(Fake::default()), ServerConfig::default());
    tasks.spawn(serve_tls(listener, tokens.clone(), fake, config, CancellationToken::new()));
    let status = async |token: &str, call: &str, body: &str, length: usize| {
        let stream = TcpStream::connect(address).await.expect("connects");
        let name = "localhost".try_into().expect("a name");
        let mut stream = client.connect(name, stream).await.expect("TLS");
        let head = format!("Authorization: Bearer {token}\r\nContent-Length: {length}");
        let request = format!("{call} HTTP/1.1\r\nHost: a\r\n{head}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.expect("sends");
        let mut line = [0; 12];
        stream.read_exact(&mut line).await.expect("a response");
        String::from_utf8_lossy(&line[9..]).into_owned()
    };
    let deployment = r#"{"deployment": {"volumes": [], "services": [], "routes": []}}"#;
    for (token, call, body, wanted) in [
        ("", "GET /v1/status", "", "401"),
        ("wrong", "GET /v1/status", "", "401"),
        ("wrong", "GET /nothing", "", "401"),
        ("reader", "GET /v1/status", "", "200"),
        ("reader", "GET /v1/openapi.json", "", "200"),
        ("reader", "GET /v1/tokens", "", "403"),
        ("reader", "POST /v1/volumes", "", "403"),
        ("reader", "DELETE /v1/services/db", "", "403"),
        ("reader", "POST /v1/deploy", deployment, "403"),
        ("admin", "POST /v1/deploy", deployment, "200"),
        ("admin", "DELETE /v1/services/db", "", "404"),
        ("admin", "POST /v1/exports", "", "403"),
        ("admin", "POST /v1/volumes", r#"{"unmount": {"at": "/mnt"}}"#, "403"),
        ("admin", "GET /nothing", "", "403"),
    ] {
        assert_eq!(status(token, call, body, body.len()).await, wanted, "{token} {call}");
    }
    assert_eq!(status("admin", "POST /v1/deploy", "", 1 << 30).await, "400", "oversized");
    tokens.revoked.store(true, Ordering::SeqCst);
    assert_eq!(status("admin", "GET /v1/status", "", 0).await, "401");
}
