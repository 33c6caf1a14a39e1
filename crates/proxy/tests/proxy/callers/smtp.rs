//! Clients of SMTP.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::Protocol;
use flocker_proxy::ProxyConfig;

use super::mail::{Lines, begin_tls, certificate, connect, serve};
use crate::harness::{Mesh, config, eventually, raw_backend};

/// What came of one connection to a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    /// All commands but the last.
    commands: Vec<String>,
    messages: Vec<String>,
}

type Sessions = Arc<Mutex<Vec<Session>>>;

/// A server that takes mail for everybody but `nobody@`, and knows proxies and users. It hangs up on messages with the
/// word `dies` in them once they are whole.
async fn server(mesh: &Mesh) -> (SocketAddr, Sessions) {
    let sessions = Sessions::default();
    let noted = Arc::clone(&sessions);
    let address = raw_backend(mesh, move |_, stream| {
        let sessions = Arc::clone(&noted);
        async move {
            let mut client = Lines::new(stream);
            let mut session = Session::default();
            client.say("220 server ESMTP\r\n").await;
            while let Some(line) = client.hear().await {
                let said = match line.split([' ', ':']).next().unwrap_or_default() {
                    "EHLO" => {
                        "250-server\r\n250-PIPELINING\r\n250-SIZE 1000\r\n250-XCLIENT NAME ADDR\r\n250 SMTPUTF8\r\n"
                    }
                    "XCLIENT" => "220 server ESMTP\r\n",
                    "AUTH" => "334 \r\n",
                    "AGFubmFAb25lLmV4YW1wbGUAc2VjcmV0" => "235 2.7.0 in\r\n",
                    "AGFubmFAb25lLmV4YW1wbGUAd3Jvbmc=" => "535 5.7.8 no\r\n",
                    "RCPT" if line.contains("nobody@") => "550 5.1.1 who?\r\n",
                    "DATA" => {
                        client.say("354 go on\r\n").await;
                        let mut message = Vec::new();
                        loop {
                            match client.hear().await {
                                Some(line) if line == "." => break,
                                Some(line) => message.push(line),
                                None => return,
                            }
                        }
                        let message = message.join("\n");
                        if message.contains("dies") {
                            return;
                        }
                        session.messages.push(message);
                        "250-2.0.0 mine\r\n250 2.0.0 now\r\n"
                    }
                    "QUIT" => {
                        // A node that only asks for the extensions does not count.
                        let is_greeting = |line: &String| line.starts_with(['E', 'X']);
                        if !session.commands.iter().all(is_greeting) {
                            sessions.lock().expect("lock").push(session);
                        }
                        return;
                    }
                    _ => "250 2.0.0 server\r\n",
                };
                session.commands.push(line);
                client.say(said).await;
            }
        }
    })
    .await;
    (address, sessions)
}

/// The sessions that ended as they should, once there are so many.
async fn taken(sessions: &Sessions, count: usize) -> Vec<Session> {
    eventually("the sessions end", || sessions.lock().expect("lock").len() >= count).await;
    std::mem::take(&mut *sessions.lock().expect("lock"))
}

const FROM: &str = "MAIL FROM:<me@far.example> SIZE=9 BODY=8BITMIME\r\n";
const ONE: &str = "RCPT TO:<anna@one.example>\r\n";
const TWO: &str = "RCPT TO:<ben@Two.Example>\r\n";

#[tokio::test]
async fn mail_for_two_services_comes_to_each_once() {
    let mesh = Mesh::new();
    let nodes = [mesh.node(1, config()).await, mesh.node(2, config()).await];
    let ((one, first), (two, second)) = (server(&mesh).await, server(&mesh).await);
    serve(&nodes, Protocol::Smtp, &[("one.example", one), ("two.example", two)], None);
    for node in &nodes {
        let mut client = connect(node.open_port(&mesh).await).await;
        client.ask("EHLO far.example\r\n", &["220 flocker", "250-flocker", "250-PIPELINING"]).await;
        while !client.hear().await.expect("more").starts_with("250 ") {}
        let nobody = "RCPT TO:<nobody@two.example>\r\n";
        let strange = "RCPT TO:<eve@far.example>\r\n";
        let all = format!("{FROM}{nobody}{ONE}{strange}{TWO}DATA\r\n");
        // A server that takes no recipient has no part in it; the next may.
        let answers =
            ["250", "550 5.1.1 who?", "250 2.0.0 server", "550 5.1.2 flocker", "452 4.5.3", "354"];
        client.ask(&all, &answers).await;
        let next = format!("{FROM}{TWO}DATA\r\n");
        client
            .ask(
                &format!("a\r\n.\r\n{next}"),
                &["250-2.0.0 mine", "250 2.0.0 now", "250", "250", "354"],
            )
            .await;
        client.ask("b\r\n.\r\nQUIT\r\n", &["250-2.0.0 mine", "250 2.0.0 now", "221"]).await;
        let begin = |to: &str| {
            let hello = "EHLO far.example";
            let address = "XCLIENT NAME=[UNAVAILABLE] ADDR=127.0.0.1";
            [hello, address, hello, "MAIL FROM:<me@far.example> SIZE=9", to]
                .map(str::to_owned)
                .to_vec()
        };
        let message = |to: &str, text: &str| Session {
            commands: [begin(to), vec!["DATA".to_owned()]].concat(),
            messages: vec![text.to_owned()],
        };
        let refused = Session { commands: begin("RCPT TO:<nobody@two.example>"), messages: vec![] };
        assert_eq!(taken(&first, 1).await, [message("RCPT TO:<anna@one.example>", "a")]);
        assert_eq!(taken(&second, 2).await, [refused, message("RCPT TO:<ben@two.example>", "b")]);
    }
}

#[tokio::test]
async fn nobody_but_the_server_says_that_a_message_is_taken() {
    let mesh = Mesh::new();
    let short = Duration::from_millis(200);
    let limits =
        ProxyConfig { max_hold: short, connect_timeout: short, dial_timeout: short, ..config() };
    let node = mesh.node(1, limits).await;
    let (one, sessions) = server(&mesh).await;
    let gone = ([127, 0, 0, 1], 1).into();
    let servers = [("one.example", one), ("two.example", gone)];
    serve(std::slice::from_ref(&node), Protocol::Smtp, &servers, None);
    let address = node.open_port(&mesh).await;
    let message = format!("HELO far\r\n{FROM}{ONE}DATA\r\n");
    let greeted = ["220", "250 flocker"];

    let mut client = connect(address).await;
    client.ask(&message, &[&greeted[..], &["250", "250", "354"]].concat()).await;
    client.ask("it dies\r\n.\r\n", &["421 4.4.2 flocker"]).await;
    assert_eq!(client.hear().await, None);
    // A client that is gone in the midst of it has sent nothing.
    let mut client = connect(address).await;
    client.ask(&message, &[&greeted[..], &["250", "250", "354"]].concat()).await;
    client.say("half of it\r\n").await;
    drop(client);
    let mut client = connect(address).await;
    client.ask("HELO far\r\n", &greeted).await;
    // What does not run is a reason to come again.
    client.ask(&format!("{FROM}{TWO}"), &["250", "451 4.3.2 flocker"]).await;
    // What is behind a refused message is no command: whoever says it at once is not heard.
    client.ask("DATA\r\nRSET\r\n", &["503 5.5.0"]).await;
    assert_eq!(client.hear().await, None);
    assert!(taken(&sessions, 0).await.is_empty());
}

#[tokio::test]
async fn nothing_is_smuggled() {
    let mesh = Mesh::new();
    let node = mesh.node(1, config()).await;
    let (one, sessions) = server(&mesh).await;
    serve(std::slice::from_ref(&node), Protocol::Smtp, &[("one.example", one)], None);
    let address = node.open_port(&mesh).await;
    for end in ["\n.\n", "\n.\r\n", "\r\n.\n", "\r.\r", "\r\n\0.\r\n", "\r\n.\r\r\n"] {
        let mut client = connect(address).await;
        let message = format!("HELO far\r\n{FROM}{ONE}DATA\r\n");
        client.ask(&message, &["220", "250", "250", "250", "354"]).await;
        client.say(&format!("first{end}")).await;
        client
            .ask(&format!("{FROM}{ONE}DATA\r\nsecond\r\n.\r\nQUIT\r\n"), &["250-", "250 ", "221"])
            .await;
        let all = taken(&sessions, 1).await;
        assert_eq!((all.len(), all[0].messages.len()), (1, 1), "{end:?}: {all:?}");
        assert!(all[0].messages[0].contains("MAIL FROM:"), "{end:?}: {all:?}");
    }
    for (hostile, said) in [
        ("BDAT 30 LAST\r\nMAIL FROM:<a@b.c>\r\nRCPT", "502"),
        ("POST / HTTP/1.1\r\n\r\nEHLO far\r\nMAIL FROM:<a@b.c>\r\n", "500 5.5.2"),
    ] {
        let mut client = connect(address).await;
        client.ask(hostile, &["220", said]).await;
        assert_eq!(client.hear().await, None);
    }
}

#[tokio::test]
async fn who_logs_in_has_the_server_of_its_domain() {
    let mesh = Mesh::new();
    let node = mesh.node(1, config()).await;
    let (one, sessions) = server(&mesh).await;
    let (own, connector) = certificate();
    serve(std::slice::from_ref(&node), Protocol::Smtp, &[("one.example", one)], Some(&own));
    let mut client = connect(node.open_port(&mesh).await).await;
    client.ask("HELO far\r\nAUTH PLAIN\r\n", &["220", "250", "538 5.7.11"]).await;
    client.ask("STARTTLS\r\n", &["220 2.0.0"]).await;
    let mut client = begin_tls(&connector, client.0.into_inner()).await;
    client.ask("AUTH PLAIN\r\n", &["503"]).await;
    client.ask("EHLO far\r\n", &["250-flocker"]).await;
    let mut offered = Vec::new();
    while !offered.last().is_some_and(|line: &String| line.starts_with("250 ")) {
        offered.push(client.hear().await.expect("more"));
    }
    assert!(offered.contains(&"250 AUTH PLAIN LOGIN".to_owned()), "{offered:?}");
    assert!(!offered.contains(&"250-STARTTLS".to_owned()), "{offered:?}");
    client.ask("AUTH PLAIN AGJlbgB4\r\n", &["535 5.7.8 flocker"]).await;
    client.ask("AUTH PLAIN AGFubmFAb25lLmV4YW1wbGUAd3Jvbmc=\r\n", &["535 5.7.8 no"]).await;
    client.ask("AUTH PLAIN\r\n", &["334 "]).await;
    client.ask("AGFubmFAb25lLmV4YW1wbGUAc2VjcmV0\r\n", &["235"]).await;
    // Where its mail goes from here on is between the two.
    let message = "MAIL FROM:<anna@one.example>\r\nRCPT TO:<eve@far.example>\r\nDATA\r\n";
    client.ask(message, &["250 2.0.0 server", "250 2.0.0 server", "354"]).await;
    client.ask("a\r\n.\r\n", &["250-", "250 "]).await;
    client.say("QUIT\r\n").await;
    assert_eq!(client.hear().await, None);
    assert_eq!(taken(&sessions, 2).await.last().expect("a session").messages, ["a"]);
}
