//! The interface of the protocol trackers for PostgreSQL, MySQL and IMAP. A tracker sees all
//! traffic, keeps little of it and changes nothing.

use std::fmt::Debug;

use flocker_base::Protocol;

use super::imap::Imap;
use super::mysql::Mysql;
use super::postgres::Postgres;
use super::{Speaker, Turn};

/// What is said can't be followed any further: it is encrypted, compressed, or not what it was taken for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lost;

/// Follows a conversation in one of them. Where the bytes are cut makes no difference.
pub(crate) trait Tracker: Debug + Send + Sync {
    /// Hears the next bytes of one side.
    fn hear(&mut self, speaker: Speaker, said: &[u8]) -> Result<(), Lost>;

    /// Who is to say something now.
    fn turn(&self) -> Turn;

    /// Whether the conversation may come to an end of a part without another byte of the client's.
    fn ends_by_itself(&self) -> bool;

    /// Whether the client would understand a last word now.
    fn can_say_farewell(&self) -> bool {
        self.turn() == Turn::Between
    }

    /// The last word to a client, if there is one that it understands between two parts.
    fn farewell(&self, why: &str) -> Option<Vec<u8>>;
}

/// What is spoken after a login that this node has seen.
pub(crate) fn of(protocol: Protocol) -> Option<Box<dyn Tracker>> {
    match protocol {
        Protocol::Postgres => Some(postgres()),
        Protocol::Mysql => Some(Box::<Mysql>::default()),
        Protocol::Imap | Protocol::Imaps => Some(Box::<Imap>::default()),
        _ => None,
    }
}

/// A tracker for a PostgreSQL session whose client has just logged in.
pub(crate) fn postgres() -> Box<dyn Tracker> {
    Box::<Postgres>::default()
}

/// Whether a server's first bytes are a MySQL greeting.
pub(crate) fn is_mysql_greeting(said: &[u8]) -> bool {
    Mysql::greeted_with(said).is_some()
}

/// What is spoken from now on by a server that has said this; `is_first` if nobody has said anything before.
pub(super) fn after(said: &[u8], is_first: bool) -> Option<Box<dyn Tracker>> {
    if is_first && said.starts_with(b"* OK") && said.ends_with(b"\r\n") {
        return Some(Box::<Imap>::default());
    }
    if is_first && let Some(session) = Mysql::greeted_with(said) {
        return Some(Box::new(session));
    }
    Some(Box::new(Postgres::after(said)?))
}

/// Whether this is a WebSocket client's answer to a ping, after which the server says nothing (RFC 6455, section 5.5.3).
pub(super) fn is_pong(said: &[u8]) -> bool {
    matches!(said, [0x8a, length @ 0x80..=0xfd, _, _, _, _, rest @ ..] if usize::from(length & 0x7f) == rest.len())
}

/// Whose turn it is after each of these, which are heard in pieces of at most `piece` bytes.
#[cfg(any(test, feature = "fuzzing"))]
fn turns(session: &mut dyn Tracker, all: &[(Speaker, &[u8])], piece: usize) -> Vec<Turn> {
    let mut is_lost = false;
    let after = |(speaker, said): &(Speaker, &[u8])| {
        is_lost = is_lost || said.chunks(piece).any(|part| session.hear(*speaker, part).is_err());
        if is_lost { Turn::Unknown } else { session.turn() }
    };
    all.iter().map(after).collect()
}

/// Reads these bytes as what either side says, after each kind of question and in turns with the other: it comes to the
/// same whole and in pieces.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let questions: [(Protocol, &[u8]); 5] = [
        (Protocol::Postgres, b"Q\0\0\0\x04"),
        (Protocol::Mysql, b"\x01\0\0\0\x03"),
        (Protocol::Mysql, b"\x01\0\0\0\x16"),
        (Protocol::Mysql, b"\x01\0\0\0\x11"),
        (Protocol::Imap, b"a1 NOOP\r\n"),
    ];
    let (first, second) = bytes.split_at(bytes.len() / 2);
    let (client, service) = (Speaker::Client, Speaker::Service);
    for (protocol, question) in questions {
        let answered = [(client, question), (service, bytes), (client, bytes)];
        for all in [answered, [(client, first), (service, second), (client, second)]] {
            let heard = |piece| of(protocol).map(|mut session| turns(&mut *session, &all, piece));
            assert_eq!(heard(usize::MAX), heard(3), "{protocol}");
        }
    }
    super::websocket::read_any(bytes);
    super::http2::read_any(bytes);
    let longer = [bytes, b"\0"].concat();
    assert!(!(is_pong(bytes) && is_pong(&longer)), "a pong has one length");
    let greets = |said| Mysql::greeted_with(said).is_some();
    assert!(!(greets(bytes) && greets(&longer)), "a greeting has one length");
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Who says what, and whose turn it is then.
    pub(in crate::tunnel::drain) type Step = (Speaker, Vec<u8>, Turn);

    /// Has new sessions hear all steps, cut in different ways.
    pub(in crate::tunnel::drain) fn plays<F: Tracker>(new: impl Fn() -> F, steps: &[Step]) {
        let all: Vec<_> = steps.iter().map(|(speaker, said, _)| (*speaker, &said[..])).collect();
        let expected: Vec<_> = steps.iter().map(|(.., turn)| *turn).collect();
        for piece in [usize::MAX, 1, 7] {
            assert_eq!(turns(&mut new(), &all, piece), expected, "in pieces of {piece}");
        }
    }

    #[test]
    fn a_server_is_known_by_its_first_words_and_postgres_by_the_end_of_any_answer() {
        let mysql = [&[9, 0, 0, 0, 10][..], b"10.11.4\0"].concat();
        for greeting in [&mysql[..], b"* OK ready\r\n"] {
            assert!(after(greeting, true).is_some() && after(greeting, false).is_none());
        }
        for other in [&b"220 ftp\r\n"[..], b"", &mysql[..7], b"SSH-2.0-x\r\n", b"Z\0\0\0\x05x"] {
            assert!(after(other, true).is_none());
        }
        let postgres = after(b"C\0\0\0\x0aBEGIN\0Z\0\0\0\x05T", false);
        assert_eq!(postgres.map(|session| session.turn()), Some(Turn::Open));
    }
}
