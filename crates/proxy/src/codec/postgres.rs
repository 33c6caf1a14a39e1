//! PostgreSQL's startup, cancel and error messages, protocol version 3
//! (<https://www.postgresql.org/docs/current/protocol-message-formats.html>).

use std::io;

use bytes::{BufMut as _, BytesMut};

/// The codes that stand in the place of a version.
pub(crate) const CANCEL: u32 = 80_877_102;
pub(crate) const TLS: u32 = 80_877_103;
const GSS: u32 = 80_877_104;
/// The longest first message that servers take.
const MAX_OPENING: usize = 10_000;
/// The longest key of a session.
const MAX_KEY: usize = 256;
/// The code of an error after which clients may try again.
pub(crate) const CANNOT_CONNECT_NOW: &str = "57P03";

/// What a client says first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Opening {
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
pub(crate) fn opening(bytes: &[u8]) -> io::Result<Option<(Opening, usize)>> {
    let wrong = |text: &str| io::Error::new(io::ErrorKind::InvalidData, text.to_owned());
    let Some((length, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if !(8..=MAX_OPENING).contains(&length) {
        return Err(wrong("not a PostgreSQL client"));
    }
    let Some(body) = rest.get(..length - 4) else { return Ok(None) };
    let (code, rest) = body.split_first_chunk().ok_or_else(|| wrong("the message has no code"))?;
    let found = match u32::from_be_bytes(*code) {
        TLS => Opening::Tls,
        GSS => Opening::Gss,
        CANCEL if (8..=4 + MAX_KEY).contains(&rest.len()) => Opening::Cancel(rest.to_vec()),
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
        _ => return Err(wrong("the client does not use PostgreSQL protocol version 3")),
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
pub(crate) struct KeyFinder {
    /// The head of the message that is coming, and the key if it is that.
    kept: Vec<u8>,
    /// What is still to come of a message that does not matter.
    skip: usize,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) is_ready: bool,
}

impl KeyFinder {
    /// Looks at the next bytes, wherever they were cut.
    pub(crate) fn look(&mut self, mut bytes: &[u8]) {
        while !self.is_ready && !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            let Some((next, rest)) = bytes.split_first() else { return };
            self.kept.push(*next);
            bytes = rest;
            let Some((head, body)) = self.kept.split_first_chunk::<5>() else { continue };
            let [kind, length @ ..] = *head;
            let length = (u32::from_be_bytes(length) as usize).saturating_sub(4);
            let is_key = kind == b'K' && (8..=4 + MAX_KEY).contains(&length);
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

/// Whether a server's first answer is the refusal of one that starts or stops; none while that can't be told.
/// `NegotiateProtocolVersion` precedes it if the client has asked for a newer protocol than the server has.
pub(crate) fn is_too_early(mut said: &[u8]) -> Option<bool> {
    for expected in *b"vE" {
        let (kind, rest) = said.split_first()?;
        if *kind != expected {
            continue;
        }
        let (length, rest) = rest.split_first_chunk()?;
        let length = u32::from_be_bytes(*length) as usize;
        if !(4..=MAX_OPENING).contains(&length) {
            break;
        }
        let (body, rest) = rest.split_at_checked(length - 4)?;
        if expected == b'E' {
            let mut codes = body.split(|byte| *byte == 0).filter_map(|it| it.strip_prefix(b"C"));
            return Some(codes.any(|code| code == CANNOT_CONNECT_NOW.as_bytes()));
        }
        said = rest;
    }
    Some(false)
}

/// Reads these bytes as a client's and as a server's.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    if let Ok(Some((_, length))) = opening(bytes) {
        assert!(length <= bytes.len() && length <= MAX_OPENING, "a message within what came");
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
    fn a_refusal_is_found_behind_the_negotiation_of_the_protocol() {
        let older = &b"v\0\0\0\x0c\0\x03\0\0\0\0\0\0"[..];
        let starting = fatal(CANNOT_CONNECT_NOW, "the database system is starting up");
        let unknown = fatal("28000", "no such role");
        for (messages, expected) in [
            ([older, &starting].concat(), true),
            ([older, &unknown].concat(), false),
            ([older, b"R"].concat(), false),
            ([older, b"v"].concat(), false),
            (starting, true),
        ] {
            assert_eq!(is_too_early(&messages), Some(expected), "{messages:?}");
            assert!((0..messages.len()).all(|end| is_too_early(&messages[..end]).is_none()));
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
