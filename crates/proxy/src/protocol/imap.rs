//! IMAP (RFC 3501, RFC 9051) up to the login. The proxy repeats the login to the service under the
//! client's tag, and tunnels the connection once it is accepted.

use std::io;

use bytes::Bytes;

use super::lines::{self, LineProtocol, Next, Refusal, odd};
use super::{Backend, Client, MAX_BYTES, sasl};
use crate::codec::imap::{self, Command, Heard, Wish};

/// What all servers can do; a client may not ask for it again once it has logged in.
const CAPABILITIES: &str = "IMAP4rev1 LITERAL+ SASL-IR ID ENABLE IDLE";
/// The tag of what the proxy asks on its own.
const OWN_TAG: &str = "flocker";

/// A client that has not logged in.
#[derive(Debug)]
pub(super) struct Imap;

fn capabilities(caller: &Client<'_>) -> String {
    let tls = if caller.may_secure() { " STARTTLS" } else { "" };
    let login = if caller.may_log_in() { " AUTH=PLAIN AUTH=LOGIN" } else { " LOGINDISABLED" };
    format!("{CAPABILITIES}{tls}{login}")
}

impl LineProtocol for Imap {
    fn greeting(&self, caller: &Client<'_>) -> String {
        format!("* OK [CAPABILITY {}] flocker ready\r\n", capabilities(caller))
    }

    async fn answer(&mut self, caller: &mut Client<'_>) -> io::Result<Next> {
        let Command { tag, wish } = hear(caller).await?;
        let (said, next) = match wish {
            Wish::Capability => {
                let all = capabilities(caller);
                (format!("* CAPABILITY {all}\r\n{tag} OK done\r\n"), Next::More)
            }
            Wish::Noop => (format!("{tag} OK done\r\n"), Next::More),
            Wish::Id => (format!("* ID NIL\r\n{tag} OK done\r\n"), Next::More),
            Wish::Logout => (format!("* BYE flocker\r\n{tag} OK done\r\n"), Next::End),
            Wish::StartTls if caller.may_secure() => {
                (format!("{tag} OK begin TLS\r\n"), Next::Secure)
            }
            Wish::Login { .. } | Wish::Authenticate(_) if !caller.may_log_in() => {
                (format!("{tag} NO [PRIVACYREQUIRED] use STARTTLS first\r\n"), Next::Vain)
            }
            Wish::Login { user, password } => {
                let words = imap::login(&tag, &user, &password);
                return enter(caller, &tag, &String::from_utf8_lossy(&user), words).await;
            }
            Wish::Authenticate(wish) => {
                match sasl::hear(caller, &wish, |question| format!("+ {question}\r\n")).await? {
                    Ok(login) => {
                        let words = login.lines(&format!("{tag} AUTHENTICATE"));
                        return enter(caller, &tag, &login.user, words).await;
                    }
                    Err(sasl::Fault::Unknown) => {
                        let all = sasl::OFFERED;
                        (
                            format!("{tag} NO unsupported mechanism; supported: {all}\r\n"),
                            Next::Vain,
                        )
                    }
                    Err(sasl::Fault::Cancelled) => {
                        (format!("{tag} BAD authentication cancelled\r\n"), Next::Vain)
                    }
                    Err(sasl::Fault::Malformed) => {
                        (format!("{tag} BAD malformed authentication data\r\n"), Next::Vain)
                    }
                }
            }
            Wish::StartTls => (format!("{tag} BAD STARTTLS is not available\r\n"), Next::Vain),
            Wish::Malformed => (format!("{tag} BAD syntax error\r\n"), Next::Vain),
            Wish::Other => (format!("{tag} BAD log in first\r\n"), Next::Vain),
        };
        caller.say(said.as_bytes()).await?;
        Ok(next)
    }

    fn farewell(&self, why: &str) -> String {
        format!("* BYE flocker: {why}\r\n")
    }
}

/// Waits for a whole command, and has the client go on where it asks whether it may.
async fn hear(caller: &mut Client<'_>) -> io::Result<Command> {
    let mut granted = 0;
    loop {
        match caller.hear(|bytes| imap::read(bytes, granted)).await?.0 {
            Heard::Command(command) => return Ok(command),
            Heard::Literal => {
                granted += 1;
                caller.say(b"+ ready for literal data\r\n").await?;
            }
        }
    }
}

/// Has a user's server decide whether it may enter.
async fn enter(
    caller: &mut Client<'_>,
    tag: &str,
    user: &str,
    words: Vec<Bytes>,
) -> io::Result<Next> {
    let log_in = async |caller: &Client<'_>, reached: Backend| {
        Box::pin(log_in(caller, reached, tag, words)).await
    };
    let refuse = |why: Refusal, text: &str| {
        let code = match why {
            Refusal::Unknown => "AUTHENTICATIONFAILED",
            Refusal::Away => "UNAVAILABLE",
        };
        format!("{tag} NO [{code}] flocker: {text}\r\n")
    };
    lines::enter(caller, user, log_in, refuse).await
}

/// Says a login to the server, within TLS if it demands that. What it answered, and whether it consents.
async fn log_in(
    caller: &Client<'_>,
    mut reached: Backend,
    tag: &str,
    words: Vec<Bytes>,
) -> io::Result<(Backend, Vec<u8>, bool)> {
    let greeting = reached.line(caller).await?;
    if !greeting.starts_with(b"* OK") {
        return Err(odd(&greeting));
    }
    let can = |what: &str| imap::lists(&greeting, what);
    if can("LOGINDISABLED") && !can("STARTTLS") {
        let text = "it does not accept passwords without TLS, and offers none: give it a \
            certificate, or have it trust its container's network (Dovecot: login_trusted_networks)";
        return Err(io::Error::other(text));
    }
    if can("LOGINDISABLED") {
        reached = secure(caller, reached).await?;
    }
    if let (Some(address), true) = (caller.address(), can("ID")) {
        // Dovecot takes the client's address from those whom it trusts; others only log it.
        let id = format!("{OWN_TAG} ID (\"x-originating-ip\" \"{address}\")\r\n");
        ask(caller, &mut reached, OWN_TAG, vec![id.into()]).await?;
    }
    let (mut said, mut is_in) = ask(caller, &mut reached, tag, words.clone()).await?;
    let wants_tls = !is_in && String::from_utf8_lossy(&said).contains("[PRIVACYREQUIRED]");
    if wants_tls && can("STARTTLS") && !can("LOGINDISABLED") {
        reached = secure(caller, reached).await?;
        (said, is_in) = ask(caller, &mut reached, tag, words).await?;
    }
    Ok((reached, said, is_in))
}

async fn secure(caller: &Client<'_>, mut reached: Backend) -> io::Result<Backend> {
    let command = format!("{OWN_TAG} STARTTLS\r\n");
    match ask(caller, &mut reached, OWN_TAG, vec![command.into()]).await? {
        (_, true) => reached.secure().await,
        (said, false) => Err(odd(&said)),
    }
}

/// Says a command, each part once the server wants it. The answer, and whether it is a consent.
async fn ask(
    caller: &Client<'_>,
    reached: &mut Backend,
    tag: &str,
    words: Vec<Bytes>,
) -> io::Result<(Vec<u8>, bool)> {
    let (mut words, mut all) = (words.into_iter(), Vec::new());
    reached.side.say(&words.next().unwrap_or_default()).await?;
    while all.len() < MAX_BYTES {
        let said = reached.line(caller).await?;
        match imap::verdict(&said, tag) {
            Some(true) => return Ok(([&all[..], &said].concat(), true)),
            // What else it says may be about the connection to it, which isn't the client's.
            Some(false) => return Ok((said.to_vec(), false)),
            None if said.starts_with(b"+") => match words.next() {
                Some(next) => reached.side.say(&next).await?,
                None => return Err(odd(&said)),
            },
            None if said.starts_with(b"* BYE") => return Err(odd(&said)),
            None => all.extend_from_slice(&said),
        }
    }
    Err(io::Error::other("its response has too many lines"))
}
