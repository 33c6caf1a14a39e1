//! A client's own login outside a route. Its packets pass unchanged, but the node may terminate the client's TLS and
//! open its own TLS session with the server.

use std::io;
use std::sync::Arc;

use rustls::ServerConnection;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::ids::ServerIds;
use super::signature::{Leg, Signer};
use super::{Account, run, termination};
use crate::codec::mysql::{self, Answer, Greeting, HIDDEN, TLS, framed, packet};
use crate::protocol::session::{Connection, history_of, login_deadline};
use crate::protocol::{Backend, ClientIo, Side, inner_tls};
use crate::routing::certificate::Identity;

/// The length of a request for TLS, with its header.
const TLS_REQUEST_BYTES: usize = 36;

/// Relays the login of a client whose server has just greeted it, and then its session.
pub(in crate::protocol::session) async fn log_in(
    connection: Connection<'_>,
    mut server: Backend,
) -> io::Result<()> {
    let (drained, limit) = (login_deadline(&server), connection.shared.config.login_timeout);
    let (shutdown, route) = (connection.shutdown, Arc::clone(&server.route));
    connection.service.begin_login(&mut server.slot);
    let (connection, server, account) = tokio::select! {
        outcome = Box::pin(negotiate(connection, server)) => outcome?,
        () = drained => return Ok(()),
        () = sleep(limit) => return Ok(()),
        () = route.until_lost() => return Ok(()),
        () = shutdown.cancelled() => return Ok(()),
    };
    let Some(account) = account else {
        connection.tunnel(server).await;
        return Ok(());
    };
    let (sessions, shown) = (Arc::clone(&connection.service.sessions), account.greeting.thread);
    let ids = ServerIds::new(sessions, shown, connection.origin.client_ip(|| None));
    run(connection, server, (account, Instant::now()), &ids).await;
    Ok(())
}

/// There is an account if the server accepts it and the node can read the session.
async fn negotiate(
    mut connection: Connection<'_>,
    mut server: Backend,
) -> io::Result<(Connection<'_>, Backend, Option<Account>)> {
    let Some(greeting) = Greeting::read(&server.side.read[4..]) else {
        return Ok((connection, server, None));
    };
    let challenge = mysql::challenge(&server.side.read[4..]);
    server.slot.activity.encrypted.note_server(&server.side.read);
    connection.client.say(&server.side.read.split()).await?;
    let mut signer = None;
    if greeting.has_default_tls()
        && history_of(&server).is_some()
        && await_packet(&mut connection.client, &mut server).await == Some(TLS_REQUEST_BYTES)
        && wants_only_tls(&connection.client.read)
        && let Some(identity) = termination::identity(&connection).await
        && let Some(handshake) = accept_hello(&mut connection.client, &identity).await
    {
        let request = connection.client.read.split();
        let (secured, chain) = inner_tls::request(server, &request[..TLS_REQUEST_BYTES]).await?;
        server = secured;
        let Either::Left(socket) = connection.client.io else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let accepting =
            TlsAcceptor::from(identity.config).accept_with(socket, |it| *it = *handshake);
        connection.client.io = Either::Right(Box::new(accepting.await?));
        let leg = |certificate: &[u8]| Leg {
            challenge: challenge.clone(),
            certificate: certificate.to_vec(),
        };
        let presented = chain.first().ok_or(io::ErrorKind::InvalidData)?;
        signer = Some(Signer { client: leg(&identity.certificate), server: leg(presented) });
    }
    let account = relay_login(&mut connection, &mut server, greeting, signer).await;
    Ok((connection, server, account.ok().flatten()))
}

/// Compression would hide the session all the same.
fn wants_only_tls(request: &[u8]) -> bool {
    matches!(*request, [_, _, _, _, a, b, c, d, ..] if u32::from_le_bytes([a, b, c, d]) & HIDDEN == TLS)
}

/// The length of the client's next packet, which stays in its buffer. `None` if anything else happens first.
async fn await_packet(client: &mut Side<ClientIo>, server: &mut Backend) -> Option<usize> {
    while server.side.read.is_empty() {
        if let Some((_, length)) = framed(&client.read).ok()? {
            return Some(length);
        }
        tokio::select! {
            more = client.more() => more.ok()?,
            more = server.side.more() => more.ok()?,
        }
    }
    None
}

/// Begins the handshake without taking or sending a byte, so that the server can still have a client whose versions or
/// ciphers the node lacks.
async fn accept_hello(
    client: &mut Side<ClientIo>,
    identity: &Identity,
) -> Option<Box<ServerConnection>> {
    let mut handshake = Box::new(ServerConnection::new(Arc::clone(&identity.config)).ok()?);
    let mut taken = TLS_REQUEST_BYTES;
    while taken < client.read.len() || !handshake.wants_write() {
        if taken == client.read.len() {
            client.more().await.ok()?;
        }
        taken += handshake.read_tls(&mut &client.read[taken..]).ok().filter(|it| *it > 0)?;
        handshake.process_new_packets().ok()?;
    }
    Some(handshake)
}

/// There is a `signer` if TLS ends at the node.
async fn relay_login(
    Connection { client, shared, service, .. }: &mut Connection<'_>,
    server: &mut Backend,
    greeting: Greeting,
    mut signer: Option<Signer>,
) -> io::Result<Option<Account>> {
    let Some(length) = await_packet(client, server).await else { return Ok(None) };
    let is_within_tls = signer.is_some();
    let hidden = if is_within_tls { HIDDEN & !TLS } else { HIDDEN };
    let login = match Answer::read(&client.read[4..length], &greeting)? {
        Answer::Login(login) if login.capabilities & hidden == 0 => login,
        _ => return Ok(None),
    };
    server.slot.activity.encrypted.forget();
    let mut needs_password = mysql::has_proof(&client.read[4..length]);
    server.side.say(&client.read.split_to(length)).await?;
    let mut plugin = greeting.plugin.clone().into_bytes();
    // A command has the sequence number 0. It waits until the follower can see it.
    let authentication = |bytes: &[u8]| Ok(framed(bytes)?.filter(|(number, _)| *number > 0));
    loop {
        tokio::select! {
            said = client.next(authentication) => {
                let said = said?.1;
                needs_password = said.len() > 4;
                server.side.say(&said).await?;
            }
            said = server.side.next(framed) => {
                let (number, mut said) = said?;
                if let Some(asked) = mysql::asked_for(&said[4..]) {
                    plugin = asked.to_vec();
                }
                let is_accepted = said.get(4) == Some(&0);
                if is_accepted {
                    server.slot.wait_for();
                }
                if let Some(signer) = &mut signer {
                    let reply = signer.translate((shared, service), server, &login, &said[4..]);
                    said = packet(number, &reply.await?).into();
                }
                client.say(&said).await?;
                if is_accepted {
                    let greeting = Arc::new(greeting);
                    let account = Account { login, greeting, plugin, needs_password, is_within_tls };
                    return Ok(Some(account));
                }
            }
        }
    }
}
