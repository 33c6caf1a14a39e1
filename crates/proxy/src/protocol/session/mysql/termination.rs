//! Decides whether a node may end the TLS of a MySQL client outside a route, and with which certificate. It does so only
//! where every client that the server would satisfy is satisfied too
//! ([why](../../../../../../docs/adr/0052-encrypted-database-sessions.md)).

use std::io;
use std::time::Duration;

use flocker_base::Protocol;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};

use super::own_session::OwnSession;
use super::state::Dialect;
use crate::protocol::session::{Connection, is_obstacle, obstacle};
use crate::routing::certificate::Identity;
use crate::service::Service;
use crate::service::mysql_greeting::Termination;
use crate::service::orders::Answer;

/// How long the server's settings are trusted. A restart takes longer.
const VALIDITY: Duration = Duration::from_secs(1);
/// How long TLS stays with a server that has ruled it out.
const SUSPENSION: Duration = Duration::from_secs(60);
/// The server gives the waiting client 10 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer wait means that a drain holds the connection, while it waits for the client.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// No row if the server restricts TLS in a way that the node would not.
const SETTINGS: &str = "\
SELECT CONCAT_WS('', @@ssl_cert, @@ssl_ca, @@ssl_capath), @@datadir FROM DUAL
WHERE @@tls_version LIKE '%1.2%' AND COALESCE(@@ssl_cipher, '') = '' LIMIT 1";
const CERTIFICATE_ACCOUNTS: &str =
    "SELECT 1 FROM mysql.user WHERE ssl_type NOT IN ('', 'ANY') LIMIT 1";
/// In the subject of the certificate that MySQL creates in its data directory.
const GENERATED: &[u8] = b"_Auto_Generated_Server_Certificate";

/// Leaves TLS to the server for a while, so that a client's next attempt succeeds.
pub(super) async fn suspend(service: &Service) {
    service.mysql.termination.lock().await.verdict = Some((false, Instant::now() + SUSPENSION));
}

/// What the node presents to the client. `None` if TLS has to reach the server.
pub(super) async fn identity(connection: &Connection<'_>) -> Option<Identity> {
    let mut known = connection.service.mysql.termination.lock().await;
    if known.verdict.is_none_or(|(_, until)| until <= Instant::now()) {
        let checked = timeout(CHECK_TIMEOUT, Box::pin(check(connection, &mut known))).await;
        let checked = checked.map_err(io::Error::from).flatten();
        let validity = if checked.as_ref().is_err_and(is_obstacle) { SUSPENSION } else { VALIDITY };
        if let Err(reason) = &checked
            && known.verdict.is_none_or(|(was_allowed, _)| was_allowed)
        {
            let service = connection.service.label();
            tracing::info!(%service, %reason, "TLS sessions of this database will not be carried");
        }
        known.verdict = Some((checked.is_ok(), Instant::now() + validity));
    }
    known.identity.clone().filter(|_| matches!(known.verdict, Some((true, _))))
}

/// Tries the accounts until one may read the settings, beginning with the last that could.
async fn check(connection: &Connection<'_>, known: &mut Termination) -> io::Result<()> {
    let Connection { shared, service, .. } = connection;
    let mut users = shared.continuity.users(service.id, Protocol::Mysql);
    users.sort_by_key(|user| *user != known.user);
    for user in users {
        let dialed = timeout(DIAL_TIMEOUT, connection.dialer().dial(None, None, None)).await??;
        let mut server = dialed.map_err(|refusal| io::Error::other(refusal.text))?;
        server.slot.activity.set_answer(Answer::QUIT);
        server.side.io.flush().await?;
        let attempt = async {
            let mut session = OwnSession::open((shared, service), server, &user).await?;
            let identity = choose(connection, &mut session, known.identity.as_ref()).await;
            session.quit().await?;
            identity
        };
        match Box::pin(attempt).await {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            identity => {
                known.user = user;
                known.identity = Some(identity?);
                return Ok(());
            }
        }
    }
    Err(obstacle("no known account may read the server's TLS settings"))
}

async fn choose(
    connection: &Connection<'_>,
    session: &mut OwnSession,
    former: Option<&Identity>,
) -> io::Result<Identity> {
    let settings = session.query(SETTINGS).await?.concat();
    let ([files, directory], Some(certificate)) = (&settings[..], session.chain.first().cloned())
    else {
        return Err(obstacle("the server restricts TLS versions or ciphers"));
    };
    // Such a server makes a new certificate at each start, and has no authority for those of clients.
    let is_ephemeral = session.dialect == Dialect::MariaDb && files.is_empty();
    if !is_ephemeral && !certificate.windows(GENERATED.len()).any(|it| it == GENERATED) {
        return Err(obstacle("the server is configured with a certificate"));
    }
    match session.query(CERTIFICATE_ACCOUNTS).await {
        Ok(accounts) if accounts.is_empty() => {}
        Ok(_) => return Err(obstacle("an account requires a client certificate or a cipher")),
        Err(error) if is_ephemeral && error.kind() == io::ErrorKind::PermissionDenied => {}
        Err(error) => return Err(error),
    }
    if is_ephemeral {
        return Identity::self_signed().ok_or_else(|| obstacle("the node has no certificate"));
    }
    if let Some(former) = former.filter(|it| it.certificate == certificate) {
        return Ok(former.clone());
    }
    let directory = String::from_utf8_lossy(directory);
    let key = connection.shared.continuity.mysql_key(connection.service.id, &directory).await;
    key.and_then(|key| Identity::from_pem_key(session.chain.clone(), &key))
        .ok_or_else(|| obstacle("cannot read the server's key"))
}
