//! The login loop that IMAP, POP3 and SMTP share: the server speaks first, TLS can start midway,
//! and the connection can be handed to a service once the user is known.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;

use super::{Backend, Client, inner_tls};
use crate::codec::line::{domain_name, line};
use crate::service::Service;

/// So many words in vain are a client's last.
const MAX_VAIN: usize = 20;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// What comes of a client's words.
pub(super) enum Next {
    /// It speaks on.
    More,
    /// The same, but it has achieved nothing.
    Vain,
    /// TLS begins.
    Secure,
    /// From here on it speaks with this server.
    Pass(Backend),
    /// It has said all.
    End,
}

/// A protocol of lines, as a server of it speaks.
pub(super) trait LineProtocol {
    /// What the server says first.
    fn greeting(&self, caller: &Client<'_>) -> String;

    /// Listens to the client's next words, and answers them.
    async fn answer(&mut self, caller: &mut Client<'_>) -> io::Result<Next>;

    /// The server's last words, and the reason.
    fn farewell(&self, why: &str) -> String;
}

/// Speaks with a client until one of them has said all.
pub(super) async fn serve(mut caller: Client<'_>, mut speech: impl LineProtocol) -> io::Result<()> {
    if caller.listing.protocol.is_within_tls() {
        caller = caller.secure().await?;
    }
    caller.say(speech.greeting(&caller).as_bytes()).await?;
    let mut vain = 0;
    loop {
        match speech.answer(&mut caller).await {
            Ok(Next::More) => {}
            Ok(Next::Vain) if vain < MAX_VAIN => vain += 1,
            Ok(Next::Vain) => {
                return caller.say(speech.farewell("too many errors").as_bytes()).await;
            }
            Ok(Next::Secure) => caller = caller.secure().await?,
            Ok(Next::Pass(reached)) => {
                caller.carry(reached).await;
                return Ok(());
            }
            Ok(Next::End) => return Ok(()),
            Err(error) => {
                let why = match error.kind() {
                    io::ErrorKind::TimedOut => "idle timeout".to_owned(),
                    io::ErrorKind::ConnectionAborted => "this node is shutting down".to_owned(),
                    io::ErrorKind::InvalidData => error.to_string(),
                    _ => return Err(error),
                };
                // It may be gone: the first error is what counts.
                drop(caller.say(speech.farewell(&why).as_bytes()).await);
                return Err(error);
            }
        }
    }
}

impl Client<'_> {
    /// Says something, unless the client does not listen.
    pub(super) async fn say(&mut self, bytes: &[u8]) -> io::Result<()> {
        tokio::time::timeout(self.shared.config.write_stall, self.side.say(bytes)).await?
    }

    /// Waits for the client's next line, without its end.
    pub(super) async fn line(&mut self) -> io::Result<Bytes> {
        self.line_within(self.shared.config.login_timeout).await
    }

    pub(super) async fn line_within(&mut self, limit: Duration) -> io::Result<Bytes> {
        let (length, said) = self.hear_within(limit, line).await?;
        Ok(said.slice(..length))
    }

    /// Tells operators of a server that does not do its part, as often as clients may make them read.
    pub(super) fn blame(&self, fault: &io::Error) {
        if let Some(held_back) = self.shared.log_limit.allow(self.shared.context.clock.boot()) {
            tracing::warn!(protocol = %self.listing.protocol, held_back, "{fault}");
        }
    }

    /// The client's address, for a server to hear of.
    pub(super) fn address(&self) -> Option<IpAddr> {
        self.origin.address().map(|from| from.ip().to_canonical())
    }

    /// Whether TLS can begin.
    pub(super) fn may_secure(&self) -> bool {
        self.offers_tls() && !self.origin.is_secure()
    }

    /// Whether the client may say a password: nobody is to read it on its way, if that can be helped.
    pub(super) fn may_log_in(&self) -> bool {
        !self.may_secure()
    }
}

impl Backend {
    /// Continues within TLS, which the server has just agreed to.
    pub(super) async fn secure(self) -> io::Result<Self> {
        let handshake = Box::pin(inner_tls::begin(self));
        Ok(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??.0)
    }

    /// Waits for the server's next line, with its end.
    pub(super) async fn line(&mut self, caller: &Client<'_>) -> io::Result<Bytes> {
        let limit = caller.shared.config.response_timeout;
        self.hear(limit, line).await.map(|(_, said)| said)
    }
}

/// Has the server of a user's mailbox decide whether the client may enter: `log_in` says what that answered, and
/// whether it consents. If not, the client can try again, maybe as another's user. `refuse` puts a reason of this
/// node's own into the protocol's words.
pub(super) async fn enter(
    caller: &mut Client<'_>,
    user: &str,
    log_in: impl AsyncFnOnce(&Client<'_>, Backend) -> io::Result<(Backend, Vec<u8>, bool)>,
    refuse: impl Fn(Refusal, &str) -> String,
) -> io::Result<Next> {
    let Some(service) = caller.listing.find(&mailbox_names(user)) else {
        caller.say(refuse(Refusal::Unknown, "no route for this user").as_bytes()).await?;
        return Ok(Next::Vain);
    };
    let why = match caller.reach(&service).await? {
        Ok(reached) => match log_in(caller, reached).await {
            Ok((mut reached, said, is_in)) => {
                if is_in {
                    // From the moment in which the client knows it.
                    reached.slot.wait_for();
                }
                caller.say(&said).await?;
                return Ok(if is_in { Next::Pass(reached) } else { Next::Vain });
            }
            Err(error) => {
                caller.blame(&fault(&service, &error));
                "the service's server did not respond correctly".to_owned()
            }
        },
        Err(answer) => answer.text,
    };
    caller.say(refuse(Refusal::Away, &why).as_bytes()).await?;
    Ok(Next::Vain)
}

/// Why this node itself lets nobody enter.
pub(super) enum Refusal {
    /// Nobody knows the user.
    Unknown,
    /// The user's server is away, or fails.
    Away,
}

/// What a server says that should have said something else.
pub(super) fn odd(said: &[u8]) -> io::Error {
    io::Error::other(format!(
        "unexpected response '{}'",
        String::from_utf8_lossy(said).trim().escape_debug()
    ))
}

/// What went wrong with a service's server, of the kind `Other`: no client's fault.
pub(super) fn fault(service: &Service, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot connect clients to service '{}': {error}", service.label()))
}

/// What a user of mail may be found by: the whole address, then its domain; without one, the user alone.
pub(super) fn mailbox_names(user: &str) -> Vec<String> {
    match user.rsplit_once('@') {
        Some((local, domain)) => {
            let Some(domain) = domain_name(domain) else { return Vec::new() };
            vec![format!("{}@{domain}", local.to_lowercase()), domain]
        }
        None => vec![format!("{}@", user.to_lowercase())],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mailboxes_are_found_by_address_and_domain() {
        for (user, names) in [
            ("Anna@Example.com", &["anna@example.com", "example.com"][..]),
            ("anna", &["anna@"]),
            ("a@b@example.com.", &["a@b@example.com", "example.com"]),
            ("anna@b\u{fc}cher.example", &["anna@xn--bcher-kva.example", "xn--bcher-kva.example"]),
            ("anna@", &[]),
            ("anna@xn--\u{fc}", &[]),
            ("anna@example.com\u{ff1e}", &[]),
            ("anna@e\u{2dc}om", &[]),
        ] {
            assert_eq!(mailbox_names(user), names, "{user}");
        }
    }
}
