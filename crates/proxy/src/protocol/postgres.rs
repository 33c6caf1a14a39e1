//! PostgreSQL routed by user and database. The service receives the client's own startup message
//! and authenticates it. A cancel request arrives on a new connection with only a key, so the keys
//! of open sessions are remembered.
//!
//! A starting server accepts connections and refuses their logins. The proxy retries for the client
//! meanwhile.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use flocker_base::sync::locked;
use tokio::time::Instant;

use super::{Backend, Client, is_end, names_of};
use crate::codec::postgres::{
    CANNOT_CONNECT_NOW, KeyFinder, Opening, fatal, is_too_early, opening,
};
use crate::service::Service;

/// Between two tries at a server that starts: the longer it takes, the seldomer.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The sessions whose queries can be cancelled through this node.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<HashMap<Vec<u8>, Arc<Service>>>);

/// Forgets a session with its end.
struct Known<'a>(&'a Sessions, Vec<u8>);

impl Sessions {
    fn note(&self, key: Vec<u8>, service: Arc<Service>) -> Known<'_> {
        locked(&self.0).insert(key.clone(), service);
        Known(self, key)
    }

    fn find(&self, key: &[u8]) -> Option<Arc<Service>> {
        locked(&self.0).get(key).map(Arc::clone)
    }
}

impl Drop for Known<'_> {
    fn drop(&mut self) {
        locked(&self.0.0).remove(&self.1);
    }
}

/// Listens to a client and brings it to its server.
pub(super) async fn serve(mut caller: Client<'_>) -> io::Result<()> {
    if caller.begins_with_tls().await? && caller.offers_tls() {
        caller = caller.secure().await?;
    }
    loop {
        let (wish, said) = caller.hear(opening).await?;
        match wish {
            Opening::Tls if caller.offers_tls() => {
                caller.side.say(b"S").await?;
                caller = caller.secure().await?;
            }
            Opening::Tls | Opening::Gss => caller.side.say(b"N").await?,
            Opening::Cancel(key) => return cancel(caller, &key, &said).await,
            Opening::Start { user, database } => {
                return start(caller, &user, &database, &said).await;
            }
        }
    }
}

async fn start(mut caller: Client<'_>, user: &str, database: &str, said: &Bytes) -> io::Result<()> {
    let Some(service) = caller.listing.find(&names_of(user, database)) else {
        let text = format!("flocker: no route for user \"{user}\" and database \"{database}\"");
        // "Invalid authorization": what servers say of users that they don't know.
        return caller.side.say(&fatal("28000", &text)).await;
    };
    let began = Instant::now();
    let (reached, key) = loop {
        let mut reached = match caller.reach(&service).await? {
            Ok(reached) => reached,
            Err(answer) => {
                let text = format!("flocker: {}", answer.text);
                return caller.side.say(&fatal(CANNOT_CONNECT_NOW, &text)).await;
            }
        };
        reached.side.say(said).await?;
        let may_wait = began.elapsed() < caller.shared.config.max_hold;
        match until_ready(&mut caller, &mut reached, may_wait).await? {
            Login::Over(key) => break (reached, key),
            Login::TooEarly => drop(reached),
        }
        tokio::time::sleep((began.elapsed() / 8).clamp(FIRST_PAUSE, LONGEST_PAUSE)).await;
    };
    let state = caller.state;
    let _known = key.map(|key| state.postgres.note(key, service));
    caller.carry(reached).await;
    Ok(())
}

/// What a login came to.
enum Login {
    /// With the session's key, if it has one.
    Over(Option<Vec<u8>>),
    /// The server takes nobody yet. The client has heard nothing of it.
    TooEarly,
}

/// Carries what both say until the server is ready for queries, or one of them has said all.
async fn until_ready(
    caller: &mut Client<'_>,
    reached: &mut Backend,
    mut may_wait: bool,
) -> io::Result<Login> {
    let mut finder = KeyFinder::default();
    let limit = tokio::time::sleep(caller.shared.config.login_timeout);
    tokio::pin!(limit);
    while !finder.is_ready {
        tokio::select! {
            more = caller.side.more() => {
                if is_end(&more) {
                    break;
                }
                more?;
                may_wait = false;
                reached.side.say(&caller.side.read.split()).await?;
            }
            more = reached.side.more() => {
                if is_end(&more) {
                    break;
                }
                more?;
                if may_wait {
                    match is_too_early(&reached.side.read) {
                        None => continue,
                        Some(true) => return Ok(Login::TooEarly),
                        Some(false) => may_wait = false,
                    }
                }
                let said = reached.side.read.split();
                finder.look(&said);
                if finder.is_ready {
                    // From the moment in which the client knows it is let in.
                    reached.slot.wait_for();
                }
                caller.side.say(&said).await?;
            }
            () = &mut limit => return Err(io::ErrorKind::TimedOut.into()),
            () = caller.shutdown.cancelled() => return Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
    Ok(Login::Over(finder.key))
}

/// Passes on a wish to cancel. Nobody gets an answer to one, whatever comes of it.
async fn cancel(caller: Client<'_>, key: &[u8], said: &Bytes) -> io::Result<()> {
    let Some(service) = caller.state.postgres.find(key) else {
        tracing::debug!("a query is to be cancelled whose session is not known here");
        return Ok(());
    };
    if let Ok(mut reached) = caller.reach(&service).await? {
        reached.side.say(said).await?;
        caller.carry(reached).await;
    }
    Ok(())
}
