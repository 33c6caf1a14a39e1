//! MySQL and MariaDB up to the end of the login. The server speaks first, before the user and
//! database are known, so the proxy greets the client with what the servers behind the port last
//! announced. It then gives the server the user name without credentials, and the server challenges
//! the client with that user's plugin: once, because clients expect no second switch.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use rustls::ServerConfig;
use tokio::time::timeout;
use tokio_util::either::Either;

use self::sessions::Session;
use super::session::mysql::signature::{Leg, Signer};
use super::{Backend, Client, inner_tls, names_of, session};
use crate::codec::mysql::{self, Answer, Greeting, Login, SHA2, framed, packet};
use crate::routing::certificate::{self, Identity};
use crate::service::Service;

pub(crate) mod sessions;

/// How long the first client waits for servers whose greeting is not known.
const ASKING: Duration = Duration::from_secs(5);
/// The most servers that are asked for it.
const MAX_ASKED: usize = 8;
/// How long a server may take to refuse a client that has gone.
const PARTING: Duration = Duration::from_secs(1);
/// What a server says of [`SHA2`]: that the proof was right, or that it needs the password itself.
pub(super) const PROVEN: [u8; 2] = [1, 3];
pub(super) const NEEDS_PASSWORD: [u8; 2] = [1, 4];

/// Why a client is sent away.
struct Refusal {
    code: u16,
    state: &'static str,
    text: String,
}

impl Refusal {
    fn new(code: u16, state: &'static str, text: impl std::fmt::Display) -> Self {
        Self { code, state, text: format!("flocker: {text}") }
    }

    /// What servers say that are about to stop: clients may try again.
    fn for_now(text: impl std::fmt::Display) -> Self {
        Self::new(1053, "08S01", text)
    }

    fn packet(&self, number: u8) -> Vec<u8> {
        packet(number, &mysql::error(self.code, self.state, &self.text))
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::for_now(format!("the service's server did not respond correctly: {error}"))
    }
}

/// A server that has heard who the client is.
struct Met {
    service: Arc<Service>,
    reached: Backend,
    greeting: Arc<Greeting>,
    is_within_tls: bool,
    /// The number of the next packet between it and this node.
    number: u8,
    /// The way to prove oneself that it asked for last.
    plugin: Vec<u8>,
    /// Whether it waits for an answer.
    waits: bool,
    /// Whether the client's last proof was not empty.
    needs_password: bool,
    signer: Signer,
}

/// Greets a client, hears whom it wants and brings it to its server.
pub(super) async fn serve(mut caller: Client<'_>) -> io::Result<()> {
    let (greeting, tls) = greeting(&caller).await;
    let mut random = [0; 24];
    let filled = flocker_base::tls::provider().secure_random.fill(&mut random);
    filled.map_err(|error| io::Error::other(rustls::Error::from(error)))?;
    let [a, b, c, d, challenge @ ..] = random;
    // Far from what servers count up to, and positive wherever it is read.
    let shown = u32::from_le_bytes([a, b, c, d]) >> 2 | 1 << 30;
    // Some read it as a text.
    let challenge = challenge.map(|byte| byte % 64 + b'0');
    caller.side.say(&packet(0, &greeting.write(shown, &challenge))).await?;
    loop {
        let (number, said) = caller.hear(framed).await?;
        match Answer::read(&said[4..], &greeting)? {
            Answer::Tls => caller = caller.secure_at_once(tls.clone()).await?,
            Answer::Login(login) => {
                let certificate = presented(&caller).unwrap_or_default();
                let leg = Leg { challenge: challenge.to_vec(), certificate };
                return Box::pin(start(caller, &login, number, shown, leg)).await;
            }
        }
    }
}

/// What the servers behind the port have in common, as far as they were heard, and the TLS that is offered.
async fn greeting(caller: &Client<'_>) -> (Greeting, Option<Arc<ServerConfig>>) {
    let services = caller.listing.services();
    let known =
        || services.iter().filter_map(|one| one.mysql.greeting.load_full()).collect::<Vec<_>>();
    if known().is_empty() && !services.is_empty() {
        let asked = services.iter().take(MAX_ASKED).map(|one| Box::pin(listen(caller, one)));
        if !matches!(timeout(ASKING, select_ok(asked)).await, Ok(Ok(_))) {
            tracing::debug!("no MySQL server on this port sent a greeting in time");
        }
    }
    let known = known();
    let mut greeting = Greeting::common(&known, known.len() == services.len());
    let mut tls = caller.listing.tls.clone();
    if tls.is_none() && Greeting::logins_need_tls(&known) {
        tls = Identity::self_signed().map(|it| it.config);
    }
    if tls.is_some() {
        greeting.capabilities |= mysql::TLS;
    }
    (greeting, tls)
}

/// The certificate that the client has seen.
fn presented(caller: &Client<'_>) -> Option<Vec<u8>> {
    let Either::Right(stream) = &caller.side.io else { return None };
    match certificate::fitting(&caller.listing.certificates, stream.get_ref().1.server_name()) {
        Some(configured) => Some(configured.own.to_vec()),
        None => Some(Identity::self_signed()?.certificate.to_vec()),
    }
}

/// Hears a server's greeting once, for all clients that wait for it: servers don't like to be left after it.
async fn listen(caller: &Client<'_>, service: &Arc<Service>) -> Result<(), Refusal> {
    let _turn = service.mysql.turn.lock().await;
    if service.mysql.greeting.load().is_none() {
        meet(caller, service).await?;
    }
    Ok(())
}

/// Reaches a server and hears its greeting and challenge.
async fn meet(
    caller: &Client<'_>,
    service: &Arc<Service>,
) -> Result<(Backend, Arc<Greeting>, Vec<u8>), Refusal> {
    let reached = caller.reach(service).await?;
    let mut reached = reached.map_err(|answer| Refusal::for_now(answer.text))?;
    let limit = caller.shared.config.response_timeout;
    let heard = timeout(limit, reached.side.next(framed)).await;
    let (_, said) = heard.map_err(io::Error::from)??;
    if let Some((code, text)) = mysql::refused(&said[4..]) {
        // Its own words: that it has too many clients, say.
        return Err(Refusal { code, state: "08004", text });
    }
    let greeting = Greeting::read(&said[4..]).map(Arc::new);
    let greeting = greeting.ok_or_else(|| {
        Refusal::new(1043, "08S01", "the service's server sent an invalid MySQL greeting")
    })?;
    service.mysql.greeting.store(Some(Arc::clone(&greeting)));
    Ok((reached, greeting, mysql::challenge(&said[4..])))
}

/// Finds the service that a client wants.
fn find(caller: &Client<'_>, login: &Login) -> Result<Arc<Service>, Refusal> {
    let [user, database] =
        [&login.user, &login.database].map(|text| std::str::from_utf8(text).unwrap_or_default());
    if login.capabilities & mysql::PLUGIN_AUTH == 0 {
        let text =
            "this client does not support authentication plugins: it is older than MySQL 5.5";
        return Err(Refusal::new(1251, "08004", text));
    }
    if let Some(service) = caller.listing.find(&names_of(user, database)) {
        return Ok(service);
    }
    let same = || caller.state.mysql.with(&login.user, &caller.origin.shown());
    if database.is_empty()
        && let Some(service) = same().filter(|service| caller.listing.has(service))
    {
        return Ok(service);
    }
    let text = format!("no route for user '{user}' and database '{database}'");
    // "Access denied" or "Unknown database".
    let (code, state) = if database.is_empty() { (1045, "28000") } else { (1049, "42000") };
    Err(Refusal::new(code, state, text))
}

/// Tells the client's server who wants in.
async fn introduce(caller: &Client<'_>, login: &Login, client: Leg) -> Result<Met, Refusal> {
    let service = find(caller, login)?;
    let (mut reached, greeting, challenge) = meet(caller, &service).await?;
    if !login.suits(&greeting) {
        let text = "the service's server lacks capabilities that were advertised: try again, or \
            upgrade it";
        return Err(Refusal::for_now(text));
    }
    let is_within_tls = caller.origin.is_secure() && greeting.capabilities & mysql::TLS != 0;
    let mut number = 1;
    let mut server = Leg { challenge, certificate: Vec::new() };
    if is_within_tls {
        let request = packet(number, &login.wish_for_tls());
        let securing =
            timeout(caller.shared.config.header_timeout, inner_tls::request(reached, &request));
        let (secured, chain) = securing.await.map_err(io::Error::from)??;
        reached = secured;
        server.certificate = chain.first().map(|it| it.to_vec()).unwrap_or_default();
        number += 1;
    }
    reached.side.say(&packet(number, &login.introduction(is_within_tls))).await?;
    let number = number + 1;
    Ok(Met {
        service,
        reached,
        greeting,
        is_within_tls,
        number,
        plugin: Vec::new(),
        waits: false,
        needs_password: false,
        signer: Signer { client, server },
    })
}

async fn start(
    mut caller: Client<'_>,
    login: &Login,
    number: u8,
    shown: u32,
    leg: Leg,
) -> io::Result<()> {
    let number = number.wrapping_add(1);
    let mut met = match introduce(&caller, login, leg).await {
        Ok(met) => met,
        Err(refusal) => return caller.side.say(&refusal.packet(number)).await,
    };
    let (limit, shutdown) = (caller.shared.config.login_timeout, caller.shutdown);
    let ahead = number.wrapping_sub(met.number);
    let drained = session::login_deadline(&met.reached);
    let proving = timeout(limit, prove(&mut caller, &mut met, login, ahead));
    let proven = tokio::select! {
        proven = proving => proven.map_err(io::Error::from).flatten(),
        () = drained => Err(io::ErrorKind::ConnectionAborted.into()),
        () = shutdown.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    if !matches!(proven, Ok(true)) {
        part(met).await;
        return proven.map(drop);
    }
    let Met { service, reached, greeting, is_within_tls, plugin, needs_password, .. } = met;
    let thread = greeting.thread;
    let state = caller.state;
    let (user, from) = (login.user.clone(), caller.origin.shown());
    let session = Session { service: Arc::clone(&service), user, from, thread };
    let known = state.mysql.note(shown, session);
    let let_in = tokio::time::Instant::now();
    let account = session::mysql::Account {
        login: login.clone(),
        greeting,
        plugin,
        needs_password,
        is_within_tls,
    };
    let connection = caller.into_connection(service);
    session::mysql::run(connection, reached, (account, let_in), &known).await;
    Ok(())
}

/// Has the client answer what its server asks, until that lets it in or sends it away. The client's packets are
/// `ahead` in number.
async fn prove(
    caller: &mut Client<'_>,
    met: &mut Met,
    login: &Login,
    ahead: u8,
) -> io::Result<bool> {
    loop {
        tokio::select! {
            said = met.reached.side.next(framed) => {
                let (number, said) = said?;
                let (payload, shown) = (&said[4..], number.wrapping_add(ahead));
                met.number = number.wrapping_add(1);
                met.waits = !matches!(payload, [0 | 255, ..]) && payload != PROVEN;
                if let Some(plugin) = mysql::asked_for(payload) {
                    met.plugin = plugin.to_vec();
                }
                // The client would say it as it is, for its own way here is safe.
                if payload == NEEDS_PASSWORD
                    && met.plugin == SHA2.as_bytes()
                    && caller.origin.is_secure()
                    && !met.is_within_tls
                {
                    let text = "the server needs the cleartext password but does not offer TLS: \
                        enable TLS on the server";
                    let refusal = Refusal::new(1045, "28000", text);
                    caller.side.say(&refusal.packet(shown)).await?;
                    return Ok(false);
                }
                if let [0, ..] = payload {
                    // From the moment in which the client knows it is let in.
                    met.reached.slot.wait_for();
                }
                let owner = (&*caller.shared, &*met.service);
                let reply = met.signer.translate(owner, &mut met.reached, login, payload).await?;
                caller.side.say(&packet(shown, &reply)).await?;
                match payload {
                    [0, ..] => return Ok(true),
                    [255, ..] => return Ok(false),
                    _ => {}
                }
            }
            answer = caller.side.next(framed), if met.waits => {
                let (_, answer) = answer?;
                met.needs_password = answer.len() > 4;
                let wrong = mysql::wrong_proof(&met.plugin);
                let is_proof = mysql::is_proof(&met.plugin, &answer[4..]);
                let proof = packet(met.number, if is_proof { &answer[4..] } else { &wrong });
                (met.number, met.waits) = (met.number.wrapping_add(1), false);
                met.reached.side.say(&proof).await?;
            }
        }
    }
}

/// Has a server that still waits for a proof refuse a wrong one, for clients that merely leave count as broken.
async fn part(mut met: Met) {
    if !met.waits {
        return;
    }
    let proof = packet(met.number, &mysql::wrong_proof(&met.plugin));
    let refused = async {
        met.reached.side.say(&proof).await?;
        met.reached.side.next(framed).await
    };
    if !matches!(timeout(PARTING, refused).await, Ok(Ok(_))) {
        tracing::debug!("cannot send the end of a login to the server");
    }
}

/// Reads these bytes as a server's, as a client's, and as what a client says once it is let in.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    if let Ok(Some((number, length))) = framed(bytes) {
        assert_eq!(packet(number, &bytes[4..length]), bytes[..length], "a packet has one form");
    }
    let heard = Greeting::read(bytes);
    let known: Vec<_> = heard.into_iter().map(Arc::new).collect();
    let shown = Greeting::common(&known, true);
    let again = Greeting::read(&shown.write(7, &[b'x'; 20])).expect("what was written");
    assert_eq!(again, Greeting { thread: 7, ..shown.clone() }, "a greeting is read otherwise");
    if let Ok(Answer::Login(login)) = Answer::read(bytes, &shown)
        && login.capabilities & mysql::PLUGIN_AUTH != 0
    {
        assert!(login.introduction(false).len() <= bytes.len() + 12, "nothing is added but a name");
        let again = Answer::read(&login.introduction(false), &shown).expect("what was written");
        assert_eq!(again, Answer::Login(login), "a login is read otherwise");
    }
    session::mysql::read_any(bytes);
    let command = sessions::translate_kill(bytes, |shown| shown.checked_add(1));
    assert!(command.is_none_or(|it| it[0] == bytes[0]), "it is the same command");
}
