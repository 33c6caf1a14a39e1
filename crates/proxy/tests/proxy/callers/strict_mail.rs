//! Mail servers that demand TLS, and lack extensions.

use std::net::SocketAddr;
use std::sync::Arc;

use flocker_base::Protocol;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio_rustls::TlsAcceptor;

use super::mail::{Lines, connect, serve};
use crate::harness::{Mesh, config, raw_backend};

/// The answer to a line, without and within TLS.
type Script = fn(&str, bool) -> &'static str;

/// A server that begins TLS after an answer with the word `begin`.
async fn server(mesh: &Mesh, greeting: &'static str, script: Script) -> SocketAddr {
    let own = rcgen::generate_simple_self_signed(["server".to_owned()]).expect("the server works");
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("the server works");
    let provider = Arc::new(flocker_base::tls::provider());
    let tls = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let tls = tls
        .expect("the server works")
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key);
    let acceptor = TlsAcceptor::from(Arc::new(tls.expect("the server works")));
    raw_backend(mesh, move |_, stream| {
        let acceptor = acceptor.clone();
        async move {
            let mut client = Lines::new(stream);
            client.say(greeting).await;
            loop {
                let Some(line) = client.hear().await else { return };
                let answer = script(&line, false);
                client.say(answer).await;
                if answer.contains("begin") {
                    break;
                }
            }
            let mut client =
                Lines::new(acceptor.accept(client.0.into_inner()).await.expect("the server works"));
            while let Some(line) = client.hear().await {
                client.say(script(&line, true)).await;
            }
        }
    })
    .await
}

fn smtp(line: &str, is_secure: bool) -> &'static str {
    match (line.split(' ').next().unwrap_or_default(), is_secure) {
        ("EHLO", false) => "250-server\r\n250-8BITMIME\r\n250 STARTTLS\r\n",
        ("EHLO", true) => "250-server\r\n250-8BITMIME\r\n250 AUTH PLAIN\r\n",
        ("STARTTLS", false) => "220 begin\r\n",
        (_, false) => "530 5.7.0 Must issue a STARTTLS command first\r\n",
        ("MAIL", _) if line.contains("SMTPUTF8") => "555 5.5.4 Unsupported option\r\n",
        ("MAIL" | "RCPT", _) => "250 secure\r\n",
        ("AUTH", _) => "334 \r\n",
        _ => "235 in\r\n",
    }
}

fn imap(line: &str, is_secure: bool) -> &'static str {
    match (line.contains("STARTTLS"), is_secure) {
        (true, _) => "flocker OK begin\r\n",
        (_, false) => "a NO [PRIVACYREQUIRED] use TLS\r\n",
        (_, true) => "a OK secure\r\n",
    }
}

fn pop3(line: &str, is_secure: bool) -> &'static str {
    match (line, is_secure) {
        ("STLS", _) => "+OK begin\r\n",
        (_, false) => "-ERR [AUTH] use TLS\r\n",
        (_, true) => "+OK secure\r\n",
    }
}

#[tokio::test]
async fn clients_reach_servers_that_demand_tls_and_hear_only_their_extensions() {
    let hello =
        ("EHLO far.example", &["220 flocker", "250-flocker", "250-8BITMIME", "250 AUTH"][..]);
    let mail = [
        hello,
        ("MAIL FROM:<me@far.example> SMTPUTF8", &["250"]),
        ("RCPT TO:<anna@one.example>", &["250 secure"]),
    ];
    let submission = [
        hello,
        ("AUTH PLAIN AGFubmFAb25lLmV4YW1wbGUAc2VjcmV0", &["235 in"]),
        ("MAIL FROM:<anna@one.example>", &["250 secure"]),
    ];
    let login = [
        ("a LOGIN anna@one.example secret", &["* OK", "a OK secure"][..]),
        ("a NOOP", &["a OK secure"]),
    ];
    let user = [("USER anna@one.example", &["+OK", "+OK"][..]), ("PASS secret", &["+OK secure"])];
    for (protocol, greeting, script, dialogue) in [
        (Protocol::Smtp, "220 server\r\n", smtp as Script, &mail[..]),
        (Protocol::Smtp, "220 server\r\n", smtp, &submission),
        (
            Protocol::Imap,
            "* OK [CAPABILITY IMAP4rev1 STARTTLS LOGINDISABLED] server\r\n",
            imap,
            &login,
        ),
        (Protocol::Imap, "* OK [CAPABILITY IMAP4rev1 STARTTLS] server\r\n", imap, &login),
        (Protocol::Pop3, "+OK server\r\n", pop3, &user),
    ] {
        let mesh = Mesh::new();
        let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
        serve(&nodes, protocol, &[("one.example", server(&mesh, greeting, script).await)], None);
        for node in &nodes {
            let mut client = connect(node.open_port(&mesh).await).await;
            for (line, answers) in dialogue {
                client.ask(&format!("{line}\r\n"), answers).await;
            }
        }
    }
}
