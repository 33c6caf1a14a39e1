//! SMTP (RFC 5321). The domain of a message's first recipient selects the service; recipients of
//! other services are deferred, so the sender retries them separately. Only the service's server
//! acknowledges a message. A user who logs in is tunnelled to the server of the user's domain.

use std::io;
use std::sync::Arc;

use super::lines::{LineProtocol, Next, mailbox_names};
use super::{Client, sasl};
use crate::codec::smtp::command::{self, Recipient, Sender, Wish};
use server::{PATIENCE, Reply, Server};

mod extensions;
mod server;

/// The port on which servers bring mail to others: nobody logs in there.
const EXCHANGE: u16 = 25;

/// What a client has said so far.
#[derive(Default)]
pub(super) struct Smtp {
    /// Its name, once it has greeted.
    name: Option<String>,
    /// Of the message that it is about.
    sender: Option<Sender>,
    /// The server of the message's recipients, once there is one.
    server: Option<Server>,
    /// Whether the server has taken any recipient.
    is_taken: bool,
}

impl LineProtocol for Smtp {
    fn greeting(&self, _caller: &Client<'_>) -> String {
        "220 flocker ESMTP\r\n".to_owned()
    }

    async fn answer(&mut self, caller: &mut Client<'_>) -> io::Result<Next> {
        let line = match self.name {
            Some(_) => caller.line_within(PATIENCE).await?,
            None => caller.line().await?,
        };
        let wish = match command::read(&line) {
            Ok(wish) => wish,
            Err(why) => return say(caller, why, Next::Vain).await,
        };
        if wish == Wish::Data && !caller.side.read.is_empty() {
            // If the message is refused, its content would be taken for commands.
            return say(caller, "503 5.5.0 flocker: improper use of command pipelining", Next::End)
                .await;
        }
        match self.obey(caller, wish).await {
            // The service's server: the client may try again, and then it has to begin anew.
            Err(error) if error.kind() == io::ErrorKind::Other => {
                caller.blame(&error);
                let text = "421 4.4.2 flocker: the service's server did not respond correctly";
                say(caller, text, Next::End).await
            }
            outcome => outcome,
        }
    }

    fn farewell(&self, why: &str) -> String {
        format!("421 4.3.2 flocker: {why}\r\n")
    }
}

impl Smtp {
    /// Forgets the message that was begun.
    async fn reset(&mut self) {
        (self.sender, self.is_taken) = (None, false);
        if let Some(server) = self.server.take() {
            server.leave().await;
        }
    }

    async fn obey(&mut self, caller: &mut Client<'_>, wish: Wish) -> io::Result<Next> {
        match wish {
            Wish::Hello { name, extended } => {
                self.reset().await;
                let offer = if extended {
                    offer(caller, &Box::pin(extensions::common(caller, &name)).await)
                } else {
                    "250 flocker".to_owned()
                };
                self.name = Some(name);
                say(caller, &offer, Next::More).await
            }
            Wish::Mail(_) | Wish::Auth(_) if self.name.is_none() => {
                say(caller, "503 5.5.1 Send HELO or EHLO first", Next::Vain).await
            }
            Wish::Mail(_) | Wish::Auth(_) if self.sender.is_some() => {
                say(caller, "503 5.5.1 Nested MAIL command", Next::Vain).await
            }
            Wish::Mail(sender) => {
                self.sender = Some(sender);
                say(caller, "250 2.1.0 Ok", Next::More).await
            }
            Wish::Recipient(recipient) => self.recipient(caller, &recipient).await,
            Wish::Data => self.message(caller).await,
            Wish::Reset => {
                self.reset().await;
                say(caller, "250 2.0.0 Ok", Next::More).await
            }
            Wish::Noop => say(caller, "250 2.0.0 Ok", Next::More).await,
            Wish::Verify => say(caller, "252 2.5.0 Cannot verify the user", Next::More).await,
            Wish::Help => say(caller, "214 2.0.0 See RFC 5321", Next::More).await,
            Wish::Quit => {
                self.reset().await;
                say(caller, "221 2.0.0 Bye", Next::End).await
            }
            Wish::StartTls if caller.may_secure() => {
                // Whatever was said before may be another's (RFC 3207, section 4.2).
                self.reset().await;
                self.name = None;
                say(caller, "220 2.0.0 Ready to start TLS", Next::Secure).await
            }
            Wish::Auth(_) if is_exchange(caller) => {
                say(caller, "502 5.5.1 AUTH is available only on the submission port", Next::Vain)
                    .await
            }
            Wish::Auth(_) if !caller.may_log_in() => {
                say(caller, "538 5.7.11 Encryption required: use STARTTLS first", Next::Vain).await
            }
            Wish::Auth(wish) => self.log_in(caller, &wish).await,
            Wish::Chunk => say(caller, "502 5.5.1 BDAT is not supported", Next::End).await,
            // Whoever begins so speaks another protocol, and may have been led here.
            Wish::Unknown if self.name.is_none() => {
                say(caller, "500 5.5.2 Not an SMTP command", Next::End).await
            }
            Wish::StartTls | Wish::Unknown => {
                say(caller, "502 5.5.1 Command not implemented", Next::Vain).await
            }
        }
    }

    async fn recipient(&mut self, caller: &mut Client<'_>, to: &Recipient) -> io::Result<Next> {
        let Some(sender) = &self.sender else {
            return say(caller, "503 5.5.1 Send MAIL first", Next::Vain).await;
        };
        let former = self.server.as_ref().map(|server| &server.service);
        let service = match &to.domain {
            Some(domain) => caller.listing.find(std::slice::from_ref(domain)),
            // Some postmaster has to take it (RFC 5321, section 4.5.1).
            None => former.map(Arc::clone).or_else(|| caller.listing.first()),
        };
        let Some(service) = service else {
            let text = "550 5.1.2 flocker: no route for this domain; relaying denied";
            return say(caller, text, Next::More).await;
        };
        let is_other = former.is_some_and(|former| !Arc::ptr_eq(former, &service));
        if is_other && self.is_taken {
            let text = "452 4.5.3 flocker: send to this recipient in a separate transaction";
            return say(caller, text, Next::More).await;
        }
        if is_other && let Some(former) = self.server.take() {
            former.leave().await;
        }
        let mut server = match self.server.take() {
            Some(server) => server,
            None => {
                let name = self.name.as_deref().unwrap_or_default();
                match Server::reach(caller, service, name).await? {
                    Ok(server) => {
                        match Box::pin(server.begin(sender, caller.may_secure())).await? {
                            (server, None) => server,
                            (server, Some(refusal)) => {
                                server.leave().await;
                                return pass(caller, &refusal, Next::More).await;
                            }
                        }
                    }
                    Err(refusal) => return pass(caller, &refusal, Next::More).await,
                }
            }
        };
        let reply = server.ask(&to.command()).await?;
        self.is_taken |= reply.is_consent();
        self.server = Some(server);
        pass(caller, &reply, Next::More).await
    }

    /// Has the recipients' server take a message. Only its own word says that it has it.
    async fn message(&mut self, caller: &mut Client<'_>) -> io::Result<Next> {
        let Some(mut server) = self.server.take_if(|_| self.is_taken) else {
            self.reset().await;
            return say(caller, "554 5.5.1 No valid recipients", Next::Vain).await;
        };
        server.reached.slot.wait_for();
        let mut reply = server.ask("DATA\r\n").await?;
        if reply.code == 354 {
            caller.say(&reply.text).await?;
            reply = server.take(caller).await?;
        }
        let next = pass(caller, &reply, Next::More).await;
        server.leave().await;
        self.reset().await;
        next
    }

    /// Has a user's server decide whether it may send. If not, the client can try again, maybe as another's user.
    async fn log_in(&mut self, caller: &mut Client<'_>, wish: &[u8]) -> io::Result<Next> {
        let login = match sasl::hear(caller, wish, |question| format!("334 {question}\r\n")).await?
        {
            Ok(login) => login,
            Err(fault) => {
                let text = match fault {
                    sasl::Fault::Unknown => {
                        format!("504 5.5.4 Unsupported mechanism; supported: {}", sasl::OFFERED)
                    }
                    sasl::Fault::Cancelled => "501 5.7.0 Authentication cancelled".to_owned(),
                    sasl::Fault::Malformed => "501 5.5.2 Malformed authentication data".to_owned(),
                };
                return say(caller, &text, Next::Vain).await;
            }
        };
        let Some(service) = caller.listing.find(&mailbox_names(&login.user)) else {
            let text = "535 5.7.8 flocker: no route for the domain of this user";
            return say(caller, text, Next::Vain).await;
        };
        let name = self.name.as_deref().unwrap_or_default();
        let mut server = match Server::reach(caller, service, name).await? {
            // Such a server takes passwords only within TLS.
            Ok(server) if !server.can("AUTH") && server.can("STARTTLS") => {
                Box::pin(server.secure()).await?
            }
            Ok(server) => server,
            Err(refusal) => return pass(caller, &refusal, Next::Vain).await,
        };
        let mut reply = Reply::new(334, "");
        for line in login.lines("AUTH") {
            if reply.code == 334 {
                reply = server.ask(&line).await?;
            }
        }
        if reply.code == 235 {
            server.reached.slot.wait_for();
            caller.say(&reply.text).await?;
            return Ok(Next::Pass(server.reached));
        }
        server.leave().await;
        pass(caller, &reply, Next::Vain).await
    }
}

async fn say(caller: &mut Client<'_>, text: &str, next: Next) -> io::Result<Next> {
    caller.say(format!("{text}\r\n").as_bytes()).await?;
    Ok(next)
}

/// Passes on what a server says. If it has enough, the client has to hear no more.
async fn pass(caller: &mut Client<'_>, reply: &Reply, next: Next) -> io::Result<Next> {
    caller.say(&reply.text).await?;
    Ok(if reply.code == 421 { Next::End } else { next })
}

fn is_exchange(caller: &Client<'_>) -> bool {
    caller.port() == EXCHANGE
}

/// The answer to a greeting.
fn offer(caller: &Client<'_>, extensions: &[&str]) -> String {
    let mut all = vec!["flocker".to_owned()];
    all.extend(extensions.iter().copied().map(str::to_owned));
    if caller.may_secure() {
        all.push("STARTTLS".to_owned());
    }
    if caller.may_log_in() && !is_exchange(caller) {
        all.push(format!("AUTH {}", sasl::OFFERED));
    }
    let last = all.pop().unwrap_or_default();
    let others: String = all.iter().map(|it| format!("250-{it}\r\n")).collect();
    format!("{others}250 {last}")
}
