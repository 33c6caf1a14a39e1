//! SSH user authentication (RFC 4252), decided by the service's server. Passwords and interactive
//! responses are relayed. A public-key signature is bound to the client's session with this node:
//! the proxy verifies it, asks the server whether it accepts that key, and only then logs in with
//! a key of its own. The client gets that session only if it keeps the restrictions of the client's key.

use std::io;

use bytes::BytesMut;
use flocker_base::BootTime;

use super::unknown_users::Attempt;
use crate::codec::ssh::key::SshKey;
use crate::codec::ssh::key_options::{KeyOptions, LoginKey, keeps_restrictions};
use crate::codec::ssh::transport::Transport;
use crate::codec::ssh::wire::{Fields, Put as _, Reason, disconnect, login_failed, message, wrong};
use crate::codec::ssh::{extensions, key, signature};
use crate::protocol::{Backend, Client, names_of};

/// What can be proved to a server through a node. The others are about the very session that one has with it.
const METHODS: [&str; 3] = ["publickey", "password", "keyboard-interactive"];
const LOGIN_SERVICE: &[u8] = b"ssh-userauth";
const CONNECTION: &[u8] = b"ssh-connection";
/// How often strangers may try, as OpenSSH has it.
const MAX_FAILURES: usize = 6;
/// How much anybody may say before being in. Servers set narrower limits of their own.
const MAX_WISHES: usize = 100;
/// How many messages a server may send after a login, before it answers a request.
const MAX_REPORTS: usize = 1000;

/// The service's server, once a conversation with it has begun.
pub(super) struct Server {
    pub(super) reached: Backend,
    pub(super) transport: Transport,
}

/// An answer to a client, by whom it is.
enum Answer {
    /// By this node.
    Own(Vec<u8>),
    Server(Attempt, Vec<u8>),
    /// Nobody is there to answer.
    Nobody(Attempt),
}

/// Whom the client has to do with.
enum Other {
    /// It has not said who it is.
    Unasked,
    Server(Box<Server>),
    /// No route knows the user.
    Nobody,
}

/// A wish to be let in.
struct Wish<'a> {
    user: &'a str,
    method: &'a str,
    rest: Fields<'a>,
}

/// A login for a client's key that the server has accepted, wholly or as one of several steps.
struct Substitution {
    used: LoginKey,
    derived: SshKey,
}

/// A client that wants in.
pub(super) struct Login<'a, 'b> {
    caller: &'a mut Client<'b>,
    client: &'a mut Transport,
    user: String,
    other: Other,
    /// How the other refused last.
    methods: String,
    failures: usize,
    substitution: Option<Substitution>,
}

impl<'a> Wish<'a> {
    fn read(said: &'a [u8]) -> io::Result<Self> {
        let mut fields = Fields(&said[1..]);
        let (user, service, method) = (fields.text()?, fields.bytes()?, fields.text()?);
        if service != CONNECTION {
            return Err(wrong("the client requested a service other than ssh-connection"));
        }
        Ok(Self { user, method, rest: fields })
    }
}

impl<'a, 'b> Login<'a, 'b> {
    pub(super) fn new(caller: &'a mut Client<'b>, client: &'a mut Transport) -> Self {
        let (user, other, methods) = (String::new(), Other::Unasked, METHODS[..2].join(","));
        Self { caller, client, user, other, methods, failures: 0, substitution: None }
    }

    /// Listens until the client is in, and to what; or until it has left or was refused.
    pub(super) async fn run(mut self) -> io::Result<Option<Server>> {
        let wish = self.client.next(&mut self.caller.side).await?;
        if wish[0] == message::DISCONNECT {
            return Ok(None);
        }
        if wish[0] != message::SERVICE_REQUEST || Fields(&wish[1..]).bytes()? != LOGIN_SERVICE {
            return Err(wrong("the client did not request authentication"));
        }
        self.client.say(&vec![message::SERVICE_ACCEPT].put_bytes(LOGIN_SERVICE))?;
        for _ in 0..MAX_WISHES {
            let said = self.client.next(&mut self.caller.side).await?;
            let since = self.caller.shared.context.clock.boot();
            let answer = match (said[0], &self.other) {
                (message::DISCONNECT, _) => return Ok(None),
                (message::LOGIN, _) => self.hear(&said).await?,
                // Some clients, such as paramiko, ask again before each attempt.
                (message::SERVICE_REQUEST, _) if Fields(&said[1..]).bytes()? == LOGIN_SERVICE => {
                    Answer::Own(vec![message::SERVICE_ACCEPT].put_bytes(LOGIN_SERVICE))
                }
                (message::LOGIN_ANSWER, Other::Server(_) | Other::Nobody) => {
                    self.pass_on(Attempt::Answers, &said).await
                }
                _ => return Err(wrong("unexpected message before authentication")),
            };
            let answer = match answer {
                Answer::Own(said) => said,
                Answer::Server(_, said) if said[0] == message::LOGGED_IN => {
                    self.confirm(said).await?
                }
                Answer::Server(attempt, said) => self.learn(attempt, said, since)?,
                Answer::Nobody(attempt) => self.refuse(attempt).await,
            };
            self.client.say(&answer)?;
            self.client.flush(&mut self.caller.side).await?;
            match (answer[0], self.other) {
                (message::LOGGED_IN, Other::Server(server)) => return Ok(Some(*server)),
                (message::DISCONNECT, _) => return Ok(None),
                (_, other) => self.other = other,
            }
        }
        Err(wrong("too many authentication requests"))
    }

    /// Answers a wish to be let in.
    async fn hear(&mut self, said: &[u8]) -> io::Result<Answer> {
        let wish = Wish::read(said)?;
        if matches!(self.other, Other::Unasked) {
            wish.user.clone_into(&mut self.user);
            match self.call().await? {
                Ok(other) => self.other = other,
                Err(refusal) => return Ok(Answer::Own(refusal)),
            }
        } else if wish.user != self.user {
            return Err(wrong("changing the user name is not allowed"));
        }
        Ok(match wish.method {
            "none" => self.pass_on(Attempt::Nothing, said).await,
            "publickey" => self.show_key(said, wish.rest).await?,
            "password" => self.pass_on(Attempt::Password, said).await,
            "keyboard-interactive" => self.pass_on(Attempt::Questions, said).await,
            _ => Answer::Own(login_failed(&self.methods, false)),
        })
    }

    /// Learns from a server's answer how to refuse others. The answer, without what can't be done through a node.
    fn learn(&mut self, attempt: Attempt, answer: Vec<u8>, since: BootTime) -> io::Result<Vec<u8>> {
        let (shared, state) = (&self.caller.shared, self.caller.state);
        let took = shared.context.clock.boot() - since;
        if answer[0] != message::LOGIN_FAILED {
            if (answer[0], attempt) == (message::LOGIN_GOES_ON, Attempt::Questions) {
                state.unknown_users.learn(attempt, None, took);
            }
            return Ok(answer);
        }
        let mut fields = Fields(&answer[1..]);
        let (methods, is_partly_done) = (fields.text()?, fields.flag()?);
        let possible = methods.split(',').filter(|method| METHODS.contains(method));
        self.methods = possible.collect::<Vec<_>>().join(",");
        if !is_partly_done {
            state.unknown_users.learn(attempt, Some(&self.methods), took);
        }
        Ok(login_failed(&self.methods, is_partly_done))
    }

    /// Refuses somebody whom no route knows.
    async fn refuse(&mut self, attempt: Attempt) -> Vec<u8> {
        let (pause, answer) = self.caller.state.unknown_users.answer(attempt);
        tokio::time::sleep(pause).await;
        let counts = answer[0] == message::LOGIN_FAILED && attempt != Attempt::Nothing;
        self.failures += usize::from(counts);
        if self.failures < MAX_FAILURES {
            return answer;
        }
        disconnect(Reason::Protocol, "Too many authentication failures")
    }

    /// Finds the user's service and begins to speak with its server. A refusal is for the client.
    async fn call(&mut self) -> io::Result<Result<Other, Vec<u8>>> {
        let Some(service) = self.caller.listing.find(&names_of(&self.user, "")) else {
            return Ok(Ok(Other::Nobody));
        };
        let refused = |text: &str| disconnect(Reason::Unavailable, &format!("flocker: {text}"));
        let reached = match self.caller.reach(&service).await? {
            Ok(reached) => reached,
            Err(answer) => return Ok(Err(refused(&answer.text))),
        };
        let transport = Transport::client()?;
        let mut server = Server { reached, transport };
        match server.greet().await {
            Ok(()) => Ok(Ok(Other::Server(Box::new(server)))),
            Err(error) => {
                let shared = &self.caller.shared;
                if let Some(held_back) = shared.log_limit.allow(shared.context.clock.boot()) {
                    let service = service.label();
                    tracing::warn!(%service, %error, held_back, "a service's SSH server is not responding");
                }
                Ok(Err(refused("the service's SSH server did not respond correctly")))
            }
        }
    }

    /// Has the server answer what the client said.
    async fn pass_on(&mut self, attempt: Attempt, said: &[u8]) -> Answer {
        let Other::Server(server) = &mut self.other else { return Answer::Nobody(attempt) };
        let answered = async {
            server.transport.say(said)?;
            loop {
                let answer = server.transport.next(&mut server.reached.side).await?;
                match answer[0] {
                    message::BANNER => {
                        self.client.say(&answer)?;
                        self.client.flush(&mut self.caller.side).await?;
                    }
                    message::LOGIN_FAILED
                    | message::LOGGED_IN
                    | message::LOGIN_GOES_ON
                    | message::DISCONNECT => return Ok(answer),
                    _ => return Err(wrong("unexpected response from the server")),
                }
            }
        };
        match answered.await {
            Ok::<BytesMut, io::Error>(answer) => Answer::Server(attempt, answer.to_vec()),
            Err(error) => {
                tracing::debug!(%error, "a service's SSH server disconnected during login");
                let text = "flocker: the service's SSH server closed the connection";
                Answer::Own(disconnect(Reason::Lost, text))
            }
        }
    }

    /// Answers a client that shows a key: whether the server would take it, or that it is in.
    async fn show_key(&mut self, said: &[u8], mut wish: Fields<'_>) -> io::Result<Answer> {
        let failed = Answer::Own(login_failed(&self.methods, false));
        let (is_signed, scheme, shown) = (wish.flag()?, wish.text()?, wish.bytes()?);
        // The server's report about a further key would be taken for that about the login's key.
        if self.substitution.is_some() || !signature::schemes().any(|known| known == scheme) {
            return Ok(failed);
        }
        if is_signed {
            let signed = &said[..said.len() - wish.0.len()];
            let signed = Vec::new().put_bytes(self.client.session()).put(signed);
            if let Err(error) = signature::check(scheme, shown, wish.bytes()?, &signed) {
                tracing::debug!(%error, "the client's key signature is invalid");
                return Ok(failed);
            }
        }
        // Whatever the server said before: it is this very key, and now.
        let question = key_wish(&self.user, false, scheme, shown);
        let answer = self.pass_on(Attempt::Key, &question).await;
        match &answer {
            Answer::Server(_, said) if is_signed && said[0] == message::LOGIN_GOES_ON => {
                self.vouch(shown).await
            }
            _ => Ok(answer),
        }
    }

    /// Logs in for a key that the server accepts: with the key derived from it, or else with the cluster's key.
    async fn vouch(&mut self, user_key: &[u8]) -> io::Result<Answer> {
        let (Other::Server(server), Some(cluster)) =
            (&self.other, self.caller.listing.ssh_key.clone())
        else {
            return Err(io::Error::other("no server to log in to"));
        };
        let derived = cluster.derive(user_key)?;
        let with_derived = server.signed_login(&self.user, &derived);
        // No other server says whether the user's key has restrictions.
        let with_cluster = server.is_openssh().then(|| server.signed_login(&self.user, &cluster));
        let mut used = LoginKey::Derived;
        let mut answer = self.pass_on(Attempt::Key, &with_derived).await;
        if let Some(request) = with_cluster.filter(|_| answer.is_refusal()) {
            used = LoginKey::Cluster;
            answer = self.pass_on(Attempt::Key, &request).await;
        }
        if answer.is_refusal() {
            let text = self.ask_for_derived_key(&derived) + "\r\n";
            self.client.say(&vec![message::BANNER].put_bytes(text.as_bytes()).put_bytes(b""))?;
        } else {
            self.substitution = Some(Substitution { used, derived });
        }
        Ok(answer)
    }

    /// Passes on the server's news of a login, unless the session could do more than the client's key may.
    async fn confirm(&mut self, logged_in: Vec<u8>) -> io::Result<Vec<u8>> {
        let (Other::Server(server), Some(Substitution { used, derived })) =
            (&mut self.other, self.substitution.take())
        else {
            return Ok(logged_in);
        };
        let reports = server.key_reports().await?;
        if keeps_restrictions(&reports, used) {
            return Ok(logged_in);
        }
        Ok(disconnect(Reason::Application, &self.ask_for_derived_key(&derived)))
    }

    /// Logs which key the server must list, and returns the same request for the client.
    fn ask_for_derived_key(&self, derived: &SshKey) -> String {
        let shared = &self.caller.shared;
        let line = derived.line();
        if let Some(held_back) = shared.log_limit.allow(shared.context.clock.boot()) {
            let user = self.user.escape_debug();
            let text = "refused a user's SSH key: add this derived key to the service's \
                authorized_keys, with the same options as the user's key";
            tracing::warn!(%user, line, held_back, "{text}");
        }
        format!(
            "flocker: to use your key on this route, the server must also list this key, with the \
             same options as yours: {line}"
        )
    }
}

impl Answer {
    /// Whether the server has refused an attempt, and not merely asked for a further step.
    fn is_refusal(&self) -> bool {
        matches!(self, Self::Server(_, said) if matches!(said[..], [message::LOGIN_FAILED, .., 0]))
    }
}

/// A wish to be let in by a key, up to where its signature would be.
fn key_wish(user: &str, is_signed: bool, scheme: &str, key: &[u8]) -> Vec<u8> {
    let wish = vec![message::LOGIN].put_bytes(user.as_bytes()).put_bytes(CONNECTION);
    let wish = wish.put_bytes(b"publickey").put(&[u8::from(is_signed)]);
    wish.put_bytes(scheme.as_bytes()).put_bytes(key)
}

impl Server {
    fn is_openssh(&self) -> bool {
        extensions::is_openssh(self.transport.server_version())
    }

    /// The request that logs a user in with this key.
    fn signed_login(&self, user: &str, own: &SshKey) -> Vec<u8> {
        let request = key_wish(user, true, key::KIND, own.public());
        let signed = Vec::new().put_bytes(self.transport.session()).put(&request);
        request.put_bytes(&own.sign(&signed))
    }

    /// Collects what OpenSSH reports after a login. Its answer to a request marks the end of the reports.
    async fn key_reports(&mut self) -> io::Result<Vec<KeyOptions>> {
        let mut reports = Vec::new();
        if !self.is_openssh() {
            return Ok(reports);
        }
        self.transport.trust();
        self.transport.returns_debug = true;
        let request = vec![message::GLOBAL_REQUEST].put_bytes(b"keepalive@openssh.com").put(&[1]);
        self.transport.say(&request)?;
        for _ in 0..MAX_REPORTS {
            let said = self.transport.next(&mut self.reached.side).await?;
            match said[0] {
                message::DEBUG => reports.extend(KeyOptions::read(&said)),
                message::REQUEST_SUCCEEDED | message::REQUEST_FAILED => {
                    self.transport.returns_debug = false;
                    return Ok(reports);
                }
                _ if extensions::lists_host_keys(&said) => {}
                _ => break,
            }
        }
        Err(wrong("unexpected response from the server"))
    }

    /// Comes to where users are asked for.
    async fn greet(&mut self) -> io::Result<()> {
        self.transport.say(&vec![message::SERVICE_REQUEST].put_bytes(LOGIN_SERVICE))?;
        match self.transport.next(&mut self.reached.side).await?[0] {
            message::SERVICE_ACCEPT => Ok(()),
            _ => Err(wrong("the server refused the authentication service")),
        }
    }
}

/// Reads these bytes as a wish, and whatever follows as the proof of a key.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(said: &[u8]) {
    let Ok(mut wish) = Wish::read(said) else { return };
    let mut next = || wish.rest.bytes();
    if let (Ok(scheme), Ok(key), Ok(signature)) = (next(), next(), next()) {
        let scheme = String::from_utf8_lossy(scheme);
        signature::check(&scheme, key, signature, said).expect_err("nobody signs by chance");
    }
}
