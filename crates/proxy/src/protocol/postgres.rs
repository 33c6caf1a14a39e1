//! PostgreSQL routed by user and database. The service receives the client's own startup message
//! and authenticates it. A cancel request arrives on a new connection with only a key, so the keys
//! of open sessions are remembered.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use flocker_base::sync::locked;

use super::{Client, names_of, session};
use crate::codec::postgres::{Opening, fatal, opening};
use crate::service::Service;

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
            Opening::Cancel(key) => return cancel(caller, &key).await,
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
    let state = caller.state;
    let connection = caller.into_connection(Arc::clone(&service));
    let note = |key: &[u8]| state.postgres.note(key.to_vec(), service);
    session::postgres::start(connection, None, (user, said), note).await
}

/// Passes on a wish to cancel. Nobody gets an answer to one, whatever comes of it.
async fn cancel(caller: Client<'_>, key: &[u8]) -> io::Result<()> {
    let Some(service) = caller.state.postgres.find(key) else {
        tracing::debug!("received a cancel request for an unknown session");
        return Ok(());
    };
    if let Ok(mut reached) = caller.reach(&service).await? {
        reached.side.say(&session::postgres::cancel_request(&service, key)).await?;
        caller.carry(reached).await;
    }
    Ok(())
}
