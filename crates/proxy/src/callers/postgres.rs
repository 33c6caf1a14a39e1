//! PostgreSQL's protocol, version 3, up to where the client has said its user and its database
//! (<https://www.postgresql.org/docs/current/protocol-message-formats.html>). The service's server gets the
//! client's own first message and asks for the password itself. A wish to cancel a query comes on a connection of
//! its own with nothing but a key: the keys that servers gave out here are remembered while their sessions last.
//!
//! A server listens before it has read its data, and refuses whoever comes until then: such a client waits here.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::time::Instant;

use super::{Caller, Reached, is_end, names_of};
use crate::service::Service;

/// The codes that stand in the place of a version.
const CANCEL: u32 = 80_877_102;
const TLS: u32 = 80_877_103;
const GSS: u32 = 80_877_104;
/// The longest first message that servers take.
const MOST_OPENING: usize = 10_000;
/// The longest key of a session.
const MOST_KEY: usize = 256;
/// The code of an error after which clients may try again.
const CANNOT_CONNECT_NOW: &str = "57P03";
/// Between two tries at a server that starts: the longer it takes, the seldomer.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// What a client says first.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Opening {
    Tls,
    Gss,
    /// The key of the session whose query is to end.
    Cancel(Vec<u8>),
    Start {
        user: String,
        database: String,
    },
}

/// Reads a client's first message, if it is whole, and its length.
fn opening(bytes: &[u8]) -> io::Result<Option<(Opening, usize)>> {
    let wrong = |text: &str| io::Error::new(io::ErrorKind::InvalidData, text.to_owned());
    let Some((length, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if !(8..=MOST_OPENING).contains(&length) {
        return Err(wrong("this is no PostgreSQL client"));
    }
    let Some(body) = rest.get(..length - 4) else { return Ok(None) };
    let (code, rest) = body.split_first_chunk().ok_or_else(|| wrong("a message without a code"))?;
    let found = match u32::from_be_bytes(*code) {
        TLS => Opening::Tls,
        GSS => Opening::Gss,
        CANCEL if (8..=4 + MOST_KEY).contains(&rest.len()) => Opening::Cancel(rest.to_vec()),
        version if version >> 16 == 3 => {
            let (mut user, mut database) = ("", "");
            let mut words = rest.split(|byte| *byte == 0).map(std::str::from_utf8);
            while let (Some(Ok(key)), Some(Ok(value))) = (words.next(), words.next()) {
                match key {
                    // The end of the list.
                    "" => break,
                    "user" => user = value,
                    "database" => database = value,
                    _ => {}
                }
            }
            // As servers have it.
            let database = if database.is_empty() { user } else { database };
            Opening::Start { user: user.to_owned(), database: database.to_owned() }
        }
        _ => return Err(wrong("it speaks no version 3 of PostgreSQL's protocol")),
    };
    Ok(Some((found, length)))
}

/// An error that ends the connection, as a server says it.
pub(crate) fn fatal(code: &str, text: &str) -> Vec<u8> {
    let mut fields = BytesMut::new();
    for (field, value) in [(b'S', "FATAL"), (b'V', "FATAL"), (b'C', code), (b'M', text)] {
        fields.put_u8(field);
        fields.put_slice(value.replace('\0', "").as_bytes());
        fields.put_u8(0);
    }
    fields.put_u8(0);
    let length = u32::try_from(fields.len() + 4).unwrap_or(u32::MAX);
    [b"E".as_slice(), &length.to_be_bytes(), &fields].concat()
}

/// Finds the session's key among what a server says until it is ready for queries.
#[derive(Debug, Default)]
struct KeyFinder {
    /// The head of the message that is coming, and the key if it is that.
    kept: Vec<u8>,
    /// What is still to come of a message that does not matter.
    skip: usize,
    key: Option<Vec<u8>>,
    is_ready: bool,
}

impl KeyFinder {
    /// Looks at the next bytes, wherever they were cut.
    fn look(&mut self, mut bytes: &[u8]) {
        while !self.is_ready && !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            let Some((next, rest)) = bytes.split_first() else { return };
            self.kept.push(*next);
            bytes = rest;
            let Some((head, body)) = self.kept.split_first_chunk::<5>() else { continue };
            let [kind, length @ ..] = *head;
            let length = (u32::from_be_bytes(length) as usize).saturating_sub(4);
            let is_key = kind == b'K' && (8..=4 + MOST_KEY).contains(&length);
            // Who follows the session from there on begins behind a whole message.
            if (is_key && body.len() < length) || (kind == b'Z' && body.is_empty()) {
                continue;
            }
            if is_key {
                self.key = Some(body.to_vec());
            } else {
                self.skip = length;
            }
            self.is_ready = kind == b'Z';
            self.kept.clear();
        }
    }
}

/// The sessions whose queries can be cancelled through this node.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<HashMap<Vec<u8>, Arc<Service>>>);

/// Forgets a session with its end.
struct Known<'a>(&'a Sessions, Vec<u8>);

impl Sessions {
    fn note(&self, key: Vec<u8>, service: Arc<Service>) -> Known<'_> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone(), service);
        Known(self, key)
    }

    fn find(&self, key: &[u8]) -> Option<Arc<Service>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(key).map(Arc::clone)
    }
}

impl Drop for Known<'_> {
    fn drop(&mut self) {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}

/// Listens to a client and brings it to its server.
pub(super) async fn serve(mut caller: Caller<'_>) -> io::Result<()> {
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

async fn start(mut caller: Caller<'_>, user: &str, database: &str, said: &Bytes) -> io::Result<()> {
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
    let shared = Arc::clone(&caller.shared);
    let _known = key.map(|key| shared.sessions.note(key, service));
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

/// Whether a server's first message is the refusal of one that starts or stops; none while that can't be told.
fn is_too_early(said: &[u8]) -> Option<bool> {
    let (b'E', rest) = said.split_first()? else { return Some(false) };
    let (length, rest) = rest.split_first_chunk()?;
    let length = u32::from_be_bytes(*length) as usize;
    if !(4..=MOST_OPENING).contains(&length) {
        return Some(false);
    }
    let mut fields = rest.get(..length - 4)?.split(|byte| *byte == 0);
    Some(fields.any(|field| field.strip_prefix(b"C") == Some(CANNOT_CONNECT_NOW.as_bytes())))
}

/// Carries what both say until the server is ready for queries, or one of them has said all.
async fn until_ready(
    caller: &mut Caller<'_>,
    reached: &mut Reached,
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
async fn cancel(caller: Caller<'_>, key: &[u8], said: &Bytes) -> io::Result<()> {
    let Some(service) = caller.shared.sessions.find(key) else {
        tracing::debug!("a query is to be cancelled whose session is not known here");
        return Ok(());
    };
    if let Ok(mut reached) = caller.reach(&service).await? {
        reached.side.say(said).await?;
        caller.carry(reached).await;
    }
    Ok(())
}

/// Reads these bytes as a client's and as a server's.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    if let Ok(Some((_, length))) = opening(bytes) {
        assert!(length <= bytes.len() && length <= MOST_OPENING, "a message within what came");
    }
    if let Some(told) = is_too_early(&bytes[..bytes.len() / 2]) {
        assert_eq!(is_too_early(bytes), Some(told), "what follows changes nothing");
    }
    let (mut whole, mut pieces) = (KeyFinder::default(), KeyFinder::default());
    whole.look(bytes);
    bytes.chunks(3).for_each(|piece| pieces.look(piece));
    assert_eq!((whole.key, whole.is_ready), (pieces.key, pieces.is_ready), "however it is cut");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_and_the_database_are_found_in_any_order() {
        let start = |words: &str| {
            let body = [&196_608_u32.to_be_bytes()[..], words.as_bytes()].concat();
            let length = u32::try_from(body.len() + 4).expect("short").to_be_bytes();
            [&length[..], &body].concat()
        };
        let of = |user: &str, database: &str| Opening::Start {
            user: user.to_owned(),
            database: database.to_owned(),
        };
        let cases = [
            ("user\0anna\0database\0shop\0\0", of("anna", "shop")),
            ("application_name\0user\0database\0shop\0user\0anna\0\0", of("anna", "shop")),
            ("user\0anna\0\0", of("anna", "anna")),
            ("user\0anna\0database\0\0", of("anna", "anna")),
            ("\0", of("", "")),
        ];
        for (words, found) in cases {
            let mut said = start(words);
            let length = said.len();
            assert_eq!(opening(&said[..length - 1]).expect("no fault"), None);
            said.extend(b"more");
            assert_eq!(opening(&said).expect("no fault"), Some((found, length)), "{words:?}");
        }
        for wrong in [&b"GET / HTTP/1.1\r\n"[..], &[0, 0, 0, 8, 0, 2, 0, 0], &[0, 0, 0, 4]] {
            opening(wrong).expect_err("another protocol");
        }
    }

    #[test]
    fn a_key_is_found_however_the_answer_is_cut() {
        let answer = b"R\0\0\0\x08\0\0\0\0S\0\0\0\x09a\0ZZ\0K\0\0\0\x0c12345678Z\0\0\0\x05Irest";
        let mut early = KeyFinder::default();
        early.look(answer.strip_suffix(b"Irest").expect("its end"));
        assert!(!early.is_ready, "a byte of the last message is missing");
        for size in 1..=answer.len() {
            let mut finder = KeyFinder::default();
            answer.chunks(size).for_each(|piece| finder.look(piece));
            assert!(finder.is_ready, "in pieces of {size}");
            assert_eq!(finder.key.as_deref(), Some(&b"12345678"[..]), "in pieces of {size}");
        }
    }
}
