//! FTP routed by user, with or without TLS (RFC 959, 2228, 2428, 4217). The proxy answers the
//! client until USER names a service. It then relays the control connection and keeps reading it,
//! because data connections are negotiated there.
//!
//! ```text
//!  client ──── control, TLS ends here ───▶ talk ──── dialogue (pure) ──── control, plain ───▶ server
//!     └─── data: passive or active ──────▶ transfers ──── always passive, same instance ───────┘
//! ```

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use rustls::ServerConfig;
use tokio::io::AsyncWriteExt as _;
use tokio_util::either::Either;

use self::data::Transfers;
use self::dialogue::{Before, Dialogue, Order, Terms};
use super::{Backend, Client, is_end, names_of};
use crate::codec::ftp::{self, Command};
use crate::service::Service;

mod data;
mod dialogue;

/// The most that a client may say before its user.
const MAX_BEFORE: usize = 64;
/// Where transfers take long, the control connection is quiet: so often it shows routers that it lives.
const SIGN_OF_LIFE: Duration = Duration::from_secs(60);

/// Listens to a client and brings it to its server, and on to the next if it says another user.
pub(super) async fn serve(mut caller: Client<'_>) -> io::Result<()> {
    sockopt::set_socket_keepalive(caller.socket(), true)?;
    sockopt::set_tcp_keepidle(caller.socket(), SIGN_OF_LIFE)?;
    let is_secure = caller.listing.protocol.is_within_tls();
    if is_secure {
        if !caller.offers_tls() {
            return Err(io::Error::other("no certificate for FTP over TLS"));
        }
        caller = caller.secure().await?;
    }
    let mut terms = Terms { offers_tls: caller.offers_tls(), is_secure, ..Terms::default() };
    tell(&mut caller, "220 Service ready.").await?;
    for _ in 0..MAX_BEFORE {
        let (command, _) = caller.hear(ftp::command).await?;
        match terms.before(&command) {
            Before::Say(answer) => tell(&mut caller, &answer).await?,
            Before::Secure => {
                tell(&mut caller, "234 Proceed with TLS negotiation.").await?;
                caller = caller.secure().await?;
                terms.is_secure = true;
            }
            Before::User => {
                let mut next = Some(command);
                while let Some(user) = next {
                    let Some(service) = find(&caller, &user) else {
                        tell(&mut caller, &unknown(&user)).await?;
                        break;
                    };
                    next = talk(&mut caller, &mut terms, &service, &user).await?;
                    if next.is_none() {
                        return Ok(());
                    }
                }
            }
            Before::End => return tell(&mut caller, "221 Goodbye.").await,
        }
    }
    tell(&mut caller, "421 Too many commands before login.").await
}

fn find(caller: &Client<'_>, user: &Command) -> Option<Arc<Service>> {
    caller.listing.find(&names_of(user.text(), ""))
}

fn unknown(user: &Command) -> String {
    let user: String = user.text().chars().filter(|c| !c.is_control()).take(64).collect();
    format!("530 flocker: no route for user '{user}'")
}

async fn tell(caller: &mut Client<'_>, text: &str) -> io::Result<()> {
    caller.say(format!("{text}\r\n").as_bytes()).await
}

/// Carries the conversation with a service's server to its end. If the client wants another's, whom it named.
async fn talk(
    caller: &mut Client<'_>,
    terms: &mut Terms,
    service: &Arc<Service>,
    user: &Command,
) -> io::Result<Option<Command>> {
    let reached = match caller.reach(service).await? {
        Ok(reached) => reached,
        Err(answer) => {
            tell(caller, &format!("421 flocker: {}", answer.text)).await?;
            return Ok(None);
        }
    };
    let further = caller.further(service, &reached);
    let transfers = Transfers::new(further, caller.socket(), caller.shutdown)?;
    let dialogue = Dialogue::new(transfers.client, *terms, user);
    let (cut, route) = (reached.slot.cut.clone(), Arc::clone(&reached.route));
    let shutdown = caller.shutdown;
    let mut talk = Talk { caller, terms, service, reached, dialogue, transfers };
    let why = tokio::select! {
        ended = talk.run() => match ended? {
            End::Other(user) => return Ok(Some(user)),
            End::Drained => "the service is moving or stopping",
            End::Left => {
                let Talk { caller, reached, transfers, .. } = talk;
                drop(reached);
                if let Err(error) = caller.side.io.shutdown().await {
                    tracing::debug!(%error, "the FTP client disconnected first");
                }
                transfers.finish().await;
                return Ok(None);
            }
        },
        () = cut.cancelled() => "the service is moving or stopping",
        () = route.until_lost() => "the service's node is not responding",
        () = shutdown.cancelled() => "this node is shutting down",
    };
    tell(talk.caller, &format!("421 flocker: {why}; connect again")).await?;
    Ok(None)
}

/// A client and its server.
struct Talk<'t, 'c> {
    caller: &'t mut Client<'c>,
    terms: &'t mut Terms,
    service: &'t Arc<Service>,
    reached: Backend,
    dialogue: Dialogue,
    transfers: Transfers,
}

/// How a conversation ended.
enum End {
    /// One of them has said all.
    Left,
    /// The client has named a user of another service.
    Other(Command),
    /// The service is being drained, and nothing is in progress.
    Drained,
}

impl Talk<'_, '_> {
    async fn run(&mut self) -> io::Result<End> {
        loop {
            self.hear_server().await?;
            while self.dialogue.is_listening()
                && let Some((command, length)) = ftp::command(&self.caller.side.read)?
            {
                drop(self.caller.side.read.split_to(length));
                let user = (command.verb == "USER").then(|| find(self.caller, &command));
                match user {
                    Some(Some(service)) if !Arc::ptr_eq(&service, self.service) => {
                        return Ok(End::Other(command));
                    }
                    Some(None) => {
                        let orders = self.dialogue.answer(unknown(&command));
                        self.obey(orders).await?;
                    }
                    _ => self.take(&command).await?,
                }
            }
            let is_busy = self.transfers.is_any();
            if is_busy {
                // From its first transfer on, a drain waits for the reply that confirms one.
                self.reached.slot.wait_for();
            }
            let is_at_rest = !is_busy && !self.dialogue.awaits_reply();
            let config = &self.caller.shared.config;
            let is_greeted = self.dialogue.is_greeted();
            let idle = if is_greeted { config.tunnel_idle } else { config.response_timeout };
            tokio::select! {
                () = self.reached.slot.asked.cancelled(), if is_at_rest => return Ok(End::Drained),
                heard = more(self.caller), if self.dialogue.is_listening() => {
                    if is_end(&heard) {
                        return Ok(End::Left);
                    }
                    heard?;
                }
                heard = self.reached.side.more() => {
                    if is_end(&heard) {
                        if !self.dialogue.is_over() {
                            tell(self.caller, "421 flocker: the server closed the connection; connect again").await?;
                        }
                        return Ok(End::Left);
                    }
                    heard?;
                }
                () = self.transfers.next_end(), if is_busy => {}
                () = tokio::time::sleep(idle), if !is_busy => {
                    tell(self.caller, "421 Idle timeout.").await?;
                    return Ok(End::Left);
                }
            }
        }
    }

    /// Takes in what the server has said.
    async fn hear_server(&mut self) -> io::Result<()> {
        let mut orders = Vec::new();
        while let Some(((), length)) = ftp::reply(&self.reached.side.read)? {
            let line = self.reached.side.read.split_to(length);
            orders.extend(self.dialogue.replied(*self.terms, &line));
        }
        self.obey(orders).await
    }

    /// Takes in what the client has said.
    async fn take(&mut self, command: &Command) -> io::Result<()> {
        let tls = self.tls();
        let met = if command.transfers() { self.transfers.meet(tls).await } else { Ok(()) };
        let orders = match met {
            Ok(()) => self.dialogue.said(self.terms, command),
            Err(error) => {
                tracing::debug!(%error, "cannot connect to the FTP client's data port");
                self.dialogue.answer("425 Cannot open data connection.".to_owned())
            }
        };
        self.obey(orders).await
    }

    async fn obey(&mut self, orders: Vec<Order>) -> io::Result<()> {
        let mut answer = Vec::new();
        for order in orders {
            match order {
                Order::TellClient(bytes) => answer.extend(bytes),
                Order::TellServer(bytes) => {
                    let limit = self.caller.shared.config.write_stall;
                    tokio::time::timeout(limit, self.reached.side.say(&bytes)).await??;
                }
                Order::Prepare(way, port) => {
                    let tls = self.tls();
                    answer.extend(self.transfers.prepare(way, port, tls).await.into_bytes());
                    answer.extend(b"\r\n");
                }
            }
        }
        if answer.is_empty() { Ok(()) } else { self.caller.say(&answer).await }
    }

    /// How data connections are protected, if they are.
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.caller.listing.tls.clone().filter(|_| self.terms.is_private)
    }
}

/// Waits for more of a client. Cancel safe.
async fn more(caller: &mut Client<'_>) -> io::Result<()> {
    let Either::Left(socket) = &caller.side.io else { return caller.side.more().await };
    // A read ends before a byte that came as urgent, as those round ABOR do, though more is there: only one that finds
    // nothing says that nothing is left.
    loop {
        socket.readable().await?;
        match socket.try_read_buf(&mut caller.side.read) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads these bytes as what both sides say, in turns: a line that begins with a digit is the server's.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let client = std::net::IpAddr::from([10, 0, 0, 1]);
    let mut terms = Terms { offers_tls: true, ..Terms::default() };
    let mut dialogue = None;
    let mut rest = bytes;
    while let Ok(Some((command, length))) = ftp::command(rest) {
        let line;
        (line, rest) = rest.split_at(length);
        let Some(talk) = &mut dialogue else {
            if terms.before(&command) == Before::User {
                dialogue = Some(Dialogue::new(client, terms, &command));
            }
            continue;
        };
        let orders = if line[0].is_ascii_digit() {
            talk.replied(terms, line)
        } else if talk.is_listening() {
            talk.said(&mut terms, &command)
        } else {
            continue;
        };
        for order in orders {
            match order {
                Order::TellClient(said) => assert!(said.ends_with(b"\n"), "whole lines"),
                Order::TellServer(said) => {
                    let mut said = &said[..];
                    while let Ok(Some((heard, length))) = ftp::command(said) {
                        assert!(heard.line() == said[..length], "a server hears what was meant");
                        let own = ["", "PORT", "EPRT", "AUTH", "PROT", "CCC"];
                        assert!(!own.contains(&heard.verb.as_str()), "it is not for the server");
                        said = &said[length..];
                    }
                    assert!(said.is_empty(), "whole lines");
                }
                Order::Prepare(way, port) => {
                    assert_ne!(port, 0);
                    if let dialogue::Way::Active(at) = way {
                        assert!(at.ip() == client && at.port() >= 1024, "no third host");
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::read_any;
    use crate::fuzzing::ftp_seeds;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn what_both_sides_say_leads_to_no_third_host(
            seed in prop::sample::select(ftp_seeds()),
            changes in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..9, "[ -~\r\n\0]{0,9}"), 0..4),
        ) {
            let mut said = seed;
            for (at, length, new) in changes {
                let at = at.index(said.len() + 1);
                let end = (at + length).min(said.len());
                said.splice(at..end, new.into_bytes());
            }
            read_any(&said);
        }
    }
}
