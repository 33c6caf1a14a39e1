//! SSH routed by user. The user name is encrypted, so the proxy terminates the client's SSH and
//! opens its own to the service ([why](../../../../docs/adr/0027-ssh-termination.md)). Only
//! the service's server decides who logs in. After the login, every message is relayed unchanged.
//!
//! ```text
//!  client ═══ transport ── login ─▶ relay ── transport ═══ sshd
//!              packet, kex, key, signature
//! ```

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Client, Side};
#[cfg(any(test, feature = "fuzzing"))]
use crate::codec::ssh::key::{self, SshKey};
use crate::codec::ssh::transport::Transport;
#[cfg(any(test, feature = "fuzzing"))]
use crate::codec::ssh::wire;
use crate::codec::ssh::wire::{Reason, disconnect};
use login::Login;

mod login;
mod relay;
#[cfg(test)]
mod tests;
mod unknown_users;

pub(crate) use self::unknown_users::UnknownUsers;

/// How long a client may take to hear why it is left.
const FAREWELL: Duration = Duration::from_secs(1);

/// Listens to a client until it is logged in at its service, and carries what they say.
pub(super) async fn serve(mut caller: Client<'_>) -> io::Result<()> {
    let Some(key) = caller.listing.ssh_key.clone() else {
        return Err(io::Error::other("no ssh route on this port has a usable host key"));
    };
    // As on a published port, the server sees the client's address, so it can apply `from=` to that.
    caller.origin = caller.origin.clone().published();
    let mut client = Transport::server(key)?;
    let shutdown = caller.shutdown;
    let config = &caller.shared.config;
    // The service may be away for a while.
    let limit = config.login_timeout + config.max_hold;
    let login = Login::new(&mut caller, &mut client);
    let logged_in = tokio::select! {
        logged_in = login.run() => logged_in,
        () = tokio::time::sleep(limit) => Err(io::ErrorKind::TimedOut.into()),
        () = shutdown.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    match logged_in {
        Ok(Some(server)) => relay::run(caller, client, server).await,
        Ok(None) => Ok(()),
        Err(error) => {
            let reason = match error.kind() {
                io::ErrorKind::InvalidData => Reason::Protocol,
                _ => Reason::Application,
            };
            client.say_last(&disconnect(reason, &format!("flocker: {error}")))?;
            let told = tokio::time::timeout(FAREWELL, client.flush(&mut caller.side)).await;
            tracing::debug!(?told, "disconnected an SSH client before login");
            Err(error)
        }
    }
}

impl Transport {
    /// Waits for the next message, having said what there is to say. Whoever cancels it must end the connection.
    async fn next<S>(&mut self, side: &mut Side<S>) -> io::Result<BytesMut>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        loop {
            let heard = self.hear(&mut side.read);
            self.flush(side).await?;
            if let Some(message) = heard? {
                return Ok(message);
            }
            side.more().await?;
        }
    }

    async fn flush<S>(&mut self, side: &mut Side<S>) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        if self.out.is_empty() { Ok(()) } else { side.say(&self.out.split()).await }
    }
}

/// Reads these bytes as a stranger's, as a key, and as what somebody says with whom keys are agreed upon.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let _any = SshKey::from_openssh(bytes);
    let ends =
        || [Transport::client(), Transport::server(SshKey::any())].map(|it| it.expect("made"));
    for mut end in ends() {
        let heard = end.hear(&mut BytesMut::from(bytes));
        let is_end = matches!(&heard, Ok(Some(said)) if said[0] == wire::message::DISCONNECT);
        assert!(is_end || !matches!(heard, Ok(Some(_))), "there are no keys");
    }
    let ([mut client, mut server], mut there, mut back) =
        (ends(), BytesMut::new(), BytesMut::new());
    while !client.out.is_empty() || !server.out.is_empty() {
        there.unsplit(client.out.split());
        assert_eq!(server.hear(&mut there).expect("they agree"), None);
        back.unsplit(server.out.split());
        assert_eq!(client.hear(&mut back).expect("they agree"), None);
    }
    // Each message has its length before it.
    let mut rest = wire::Fields(bytes);
    while let Ok(length @ 1..) = rest.byte() {
        let Ok(said) = rest.take(usize::from(length)) else { return };
        login::read_any(said);
        client.say_last(said).expect("sealed");
        if server.hear(&mut client.out).is_err() {
            return;
        }
    }
}

/// What [`read_any`] begins with: a client's first words, and messages with their lengths.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    use crate::codec::ssh::wire::Put as _;
    let first = Transport::client().expect("made").out.to_vec();
    let key = SshKey::any();
    let wish = vec![wire::message::LOGIN].put_bytes(b"anna").put_bytes(b"ssh-connection");
    let wish = wish.put_bytes(b"publickey").put_bytes(key::KIND.as_bytes());
    let wish = wish.put_bytes(key.public()).put_bytes(&key.sign(b"another message"));
    let [ask, half] = [wire::message::SERVICE_REQUEST, wire::message::EXCHANGE].map(|it| vec![it]);
    let said = [ask.put_bytes(b"ssh-userauth"), wish, half.put_bytes(&[9; 32])];
    let length = |it: &Vec<u8>| u8::try_from(it.len()).expect("short");
    let said = said.iter().flat_map(|it| [&[length(it)], &it[..]].concat()).collect();
    vec![first, said]
}
