//! The upstream SMTP server of one message. It receives the client's commands, and its replies go
//! to the client.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::codec::line;
use crate::codec::smtp::command::Sender;
use crate::codec::smtp::content::Content;
use crate::protocol::{Backend, Client, lines};
use crate::service::Service;

/// The longest that each side is waited for: clients wait so long for most answers, and for what becomes of a message
/// twice that (RFC 5321, section 4.5.3.2).
pub(super) const PATIENCE: Duration = Duration::from_secs(5 * 60);
/// The reply of a server that demands TLS, or a login.
const TLS_REQUIRED: u16 = 530;
/// What is read of a message at once.
const CHUNK: usize = 32 * 1024;

/// A server that has greeted. Its errors are of the kind `Other`; those of other kinds are the client's.
pub(super) struct Server {
    pub(super) service: Arc<Service>,
    pub(super) reached: Backend,
    /// What it can do besides.
    can: Vec<String>,
    /// The client's greeting, which is repeated within TLS.
    hello: String,
}

/// What a server answers, in one line or several.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) code: u16,
    pub(super) text: Bytes,
}

impl Reply {
    pub(super) fn new(code: u16, text: &str) -> Self {
        Self { code, text: format!("{code} {text}\r\n").into() }
    }

    pub(super) const fn is_consent(&self) -> bool {
        self.code < 400
    }

    /// The keywords in an answer to `EHLO`.
    fn extensions(&self) -> Vec<String> {
        let words = self.lines().skip(1).filter_map(|line| line.split(' ').next());
        words.map(str::to_ascii_uppercase).collect()
    }

    /// The words behind the code, line by line.
    fn lines(&self) -> impl Iterator<Item = &str> {
        let lines = self.text.split(|byte| *byte == b'\n').filter_map(|line| line.get(4..));
        lines.filter_map(|line| std::str::from_utf8(line).ok()).map(str::trim_end)
    }
}

/// Reads the code of a whole reply, and its length.
fn reply(bytes: &[u8]) -> io::Result<Option<(u16, usize)>> {
    let mut end = 0;
    while let Some((length, whole)) = line::line(&bytes[end..])? {
        let line = &bytes[end..end + length];
        end += whole;
        let code = line.get(..3).filter(|code| code.iter().all(u8::is_ascii_digit));
        let code = code.and_then(|code| std::str::from_utf8(code).ok()?.parse().ok());
        match (code, line.get(3)) {
            (Some(_), Some(b'-')) => {}
            (Some(code @ 200..600), None | Some(b' ')) => return Ok(Some((code, end))),
            _ => {
                let text = format!(
                    "unexpected response '{}'",
                    String::from_utf8_lossy(line).escape_debug()
                );
                return Err(io::Error::other(text));
            }
        }
    }
    Ok(None)
}

impl Server {
    /// Reaches a service's server and greets it by the client's name. Else what there is to say of that.
    pub(super) async fn reach(
        caller: &Client<'_>,
        service: Arc<Service>,
        name: &str,
    ) -> io::Result<Result<Self, Reply>> {
        let reached = match caller.reach(&service).await? {
            Ok(reached) => reached,
            Err(answer) => {
                return Ok(Err(Reply::new(451, &format!("4.3.2 flocker: {}", answer.text))));
            }
        };
        let greet = format!("EHLO {name}\r\n");
        let mut server = Self { service, reached, can: Vec::new(), hello: greet.clone() };
        let greeting = server.hear(PATIENCE).await?;
        if !greeting.is_consent() {
            return Ok(Err(greeting));
        }
        let mut offer = server.ask(&greet).await?;
        let knows_proxies = offer.lines().any(|it| it.starts_with("XCLIENT "));
        if let (Some(address), true) = (caller.address(), knows_proxies) {
            // Postfix's way to hear whom it really speaks with. The session begins anew.
            let version = if address.is_ipv6() { "IPV6:" } else { "" };
            let told = format!("XCLIENT NAME=[UNAVAILABLE] ADDR={version}{address}\r\n");
            let greeting = server.ask(&told).await?;
            if !greeting.is_consent() {
                return Ok(Err(greeting));
            }
            offer = server.ask(&greet).await?;
        }
        if offer.is_consent() {
            server.can = offer.extensions();
        } else {
            let plain = server.ask(&format!("HELO {name}\r\n")).await?;
            if !plain.is_consent() {
                return Ok(Err(plain));
            }
        }
        super::extensions::note(&server.service, &server.can, caller.shared.context.clock.boot());
        Ok(Ok(server))
    }

    pub(super) fn can(&self, extension: &str) -> bool {
        self.can.iter().any(|own| own == extension)
    }

    /// Continues within TLS (RFC 3207), for a server that demands it.
    pub(super) async fn secure(mut self) -> io::Result<Self> {
        let reply = self.ask("STARTTLS\r\n").await?;
        if reply.code != 220 {
            return Err(self.fault(&lines::odd(&reply.text)));
        }
        let Self { service, reached, hello, .. } = self;
        let reached = reached.secure().await.map_err(|error| lines::fault(&service, &error))?;
        let mut server = Self { service, reached, can: Vec::new(), hello: hello.clone() };
        server.can = server.ask(hello).await?.extensions();
        Ok(server)
    }

    /// Begins a message, and returns any refusal. A client that could still begin TLS is told if the server demands it.
    pub(super) async fn begin(
        mut self,
        sender: &Sender,
        client_may_secure: bool,
    ) -> io::Result<(Self, Option<Reply>)> {
        if sender.needs_utf8() && !self.can("SMTPUTF8") {
            let text = "5.6.7 flocker: the service's server accepts only ASCII addresses";
            return Ok((self, Some(Reply::new(550, text))));
        }
        let mut reply = self.ask(sender.command(&self.can)).await?;
        if reply.code == TLS_REQUIRED && self.can("STARTTLS") && !client_may_secure {
            self = self.secure().await?;
            reply = self.ask(sender.command(&self.can)).await?;
        }
        Ok((self, Some(reply).filter(|reply| !reply.is_consent())))
    }

    pub(super) async fn ask(&mut self, command: impl AsRef<[u8]>) -> io::Result<Reply> {
        self.say(command.as_ref()).await?;
        self.hear(PATIENCE).await
    }

    async fn say(&mut self, bytes: &[u8]) -> io::Result<()> {
        let said = tokio::time::timeout(PATIENCE, self.reached.side.say(bytes)).await;
        said.map_err(io::Error::from).flatten().map_err(|error| self.fault(&error))
    }

    async fn hear(&mut self, patience: Duration) -> io::Result<Reply> {
        match self.reached.hear(patience, reply).await {
            Ok((code, text)) => Ok(Reply { code, text }),
            Err(error) => Err(self.fault(&error)),
        }
    }

    fn fault(&self, error: &io::Error) -> io::Error {
        lines::fault(&self.service, error)
    }

    /// Carries the content of a message. What the server says to its end.
    pub(super) async fn take(&mut self, caller: &mut Client<'_>) -> io::Result<Reply> {
        let (mut content, mut out) = (Content::new(), Vec::with_capacity(CHUNK));
        loop {
            let end = content.pass(&caller.side.read, &mut out);
            let taken = end.unwrap_or(caller.side.read.len());
            drop(caller.side.read.split_to(taken));
            self.say(&out).await?;
            out.clear();
            if end.is_some() {
                // The client's own patience, and then some: nobody else knows what became of the message.
                return self.hear(2 * PATIENCE).await;
            }
            caller.side.read.reserve(CHUNK);
            tokio::select! {
                more = tokio::time::timeout(PATIENCE, caller.side.more()) => more??,
                () = self.reached.route.until_lost() => {
                    return Err(self.fault(&io::ErrorKind::ConnectionAborted.into()));
                }
                () = caller.shutdown.cancelled() => {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
            }
        }
    }

    /// Takes leave. What it says to that matters to nobody.
    pub(super) async fn leave(mut self) {
        drop(self.reached.side.say(b"QUIT\r\n").await);
    }
}
