//! The languages of which a conversation's parts can be told apart from outside: PostgreSQL's, MySQL's and IMAP. Only the
//! ends of what is said are looked at, and nothing is changed.

use flocker_base::Protocol;

use super::Turn;
use crate::callers::postgres;

/// Why a conversation ends.
const WHY: &str = "flocker: the service moves or stops, connect again";
/// How a PostgreSQL server says that it waits for the next query, but for the last byte: whether a transaction is open.
const READY: [u8; 5] = [b'Z', 0, 0, 0, 5];
/// Of MySQL's status flags: a transaction is open, or another result follows.
const MYSQL_GOES_ON: u16 = 0x0001 | 0x0008;
/// Every change is a transaction of its own.
const MYSQL_AUTOCOMMIT: u16 = 0x0002;

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tongue {
    Postgres,
    Mysql,
    Imap,
}

impl Tongue {
    /// What is spoken after a login that this node has seen.
    pub(super) const fn of(protocol: Protocol) -> Option<Self> {
        match protocol {
            Protocol::Postgres => Some(Self::Postgres),
            Protocol::Mysql => Some(Self::Mysql),
            Protocol::Imap | Protocol::Imaps => Some(Self::Imap),
            _ => None,
        }
    }

    /// By the first words of a server.
    pub(super) fn of_greeting(said: &[u8]) -> Option<Self> {
        match said {
            [b'*', b' ', b'O', b'K', ..] => Some(Self::Imap),
            // The first packet of all, in version 10 of the protocol.
            [length, 0, 0, 0, 10, rest @ ..] if usize::from(*length) == rest.len() + 1 => {
                Some(Self::Mysql)
            }
            _ => None,
        }
    }

    /// Whose turn it is after a server has said this; nothing if it has more to say. `idles` is for IMAP's clients that wait
    /// for news.
    pub(super) fn turn(self, said: &[u8], idles: bool) -> Option<Turn> {
        match self {
            Self::Postgres => postgres_turn(said),
            Self::Mysql => mysql_turn(said),
            Self::Imap => {
                let mut words = last_line(said)?.split(|byte| *byte == b' ');
                let is_tagged = !matches!(words.next(), Some(b"*" | b"+" | b""));
                let is_answer = is_tagged && matches!(words.next(), Some(b"OK" | b"NO" | b"BAD"));
                (idles || is_answer).then_some(Turn::Between)
            }
        }
    }

    /// The last word to a client, if there is one that it understands at any time.
    pub(super) fn farewell(self) -> Option<Vec<u8>> {
        match self {
            // "Admin shutdown", as a server says it that stops: clients connect again.
            Self::Postgres => Some(postgres::fatal("57P01", WHY)),
            Self::Imap => Some(format!("* BYE {WHY}\r\n").into_bytes()),
            // Clients take a packet that they did not ask for as nonsense.
            Self::Mysql => None,
        }
    }
}

pub(super) fn postgres_turn(said: &[u8]) -> Option<Turn> {
    match said.last_chunk::<6>()? {
        [ready @ .., b'I'] if *ready == READY => Some(Turn::Between),
        [ready @ .., b'T' | b'E'] if *ready == READY => Some(Turn::Open),
        _ => None,
    }
}

/// An answer of MySQL's ends with a packet that has the session's state: the end of a result as it was, the same as it is
/// now, or the only packet of a change.
fn mysql_turn(said: &[u8]) -> Option<Turn> {
    let state = |low: u8, high: u8| Some(u16::from_le_bytes([low, high]));
    let end = match said {
        [.., 5, 0, 0, 1..=255, 0xfe, _, _, low, high] => state(*low, *high),
        [.., 7, 0, 0, 1..=255, 0xfe, 0, 0, low, high, _, _] => state(*low, *high),
        [7, 0, 0, 1..=255, 0, 0..251, 0..251, low, high, _, _] => state(*low, *high),
        // With words after it, or larger numbers before; the answer to a prepared statement begins as this does.
        [length, 0, 0, 1..=255, 0, 0..251, 0..251, low, high, rest @ ..]
            if usize::from(*length) == rest.len() + 5 =>
        {
            state(*low, *high).filter(|state| state & MYSQL_AUTOCOMMIT != 0)
        }
        _ => None,
    };
    end.map(|state| if state & MYSQL_GOES_ON == 0 { Turn::Between } else { Turn::Open })
}

/// The last line, if it is whole.
fn last_line(said: &[u8]) -> Option<&[u8]> {
    let before = said.strip_suffix(b"\r\n")?;
    Some(before.rsplit(|byte| *byte == b'\n').next().unwrap_or(before))
}

/// Whether nobody here can follow what is said after this wish of a client's: it is encrypted, or compressed.
pub(super) fn hides(said: &[u8]) -> bool {
    let ends = |with: &[u8]| {
        said.len()
            .checked_sub(with.len())
            .is_some_and(|from| said[from..].eq_ignore_ascii_case(with))
    };
    ends(b" STARTTLS\r\n") || ends(b" COMPRESS DEFLATE\r\n")
}

/// Whether an IMAP client waits for news from now on.
pub(super) fn idles(said: &[u8]) -> bool {
    said.len().checked_sub(7).is_some_and(|from| said[from..].eq_ignore_ascii_case(b" IDLE\r\n"))
}

/// Whether this is a WebSocket client's answer to a ping, after which the server says nothing (RFC 6455, section 5.5.3).
pub(super) fn is_pong(said: &[u8]) -> bool {
    matches!(said, [0x8a, length @ 0x80..=0xfd, _, _, _, _, rest @ ..] if usize::from(length & 0x7f) == rest.len())
}

/// Reads these bytes as what either side says: nothing before the end of an answer hides it, no part of an end is taken
/// for one, and what is known by its length is not found in more.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let ends: [(Tongue, &[u8], Option<Turn>); 6] = [
        (Tongue::Postgres, b"Z\0\0\0\x05I", Some(Turn::Between)),
        (Tongue::Postgres, b"Z\0\0\0\x05T", Some(Turn::Open)),
        (Tongue::Mysql, b"\x05\0\0\x05\xfe\0\0\x02\0", Some(Turn::Between)),
        (Tongue::Mysql, b"\x05\0\0\x05\xfe\0\0\x03\0", Some(Turn::Open)),
        (Tongue::Imap, b"\r\na1 OK done\r\n", Some(Turn::Between)),
        (Tongue::Imap, b"\r\n* OK still here\r\n", None),
    ];
    for (tongue, end, turn) in ends {
        assert_eq!(tongue.turn(&[bytes, end].concat(), false), turn, "{tongue:?}");
    }
    for tongue in [Tongue::Postgres, Tongue::Imap] {
        if tongue.turn(bytes, true).is_some() {
            assert_eq!(tongue.turn(&bytes[..bytes.len() - 1], true), None, "{tongue:?}");
        }
    }
    if Tongue::Mysql.turn(bytes, false).is_some() {
        assert!(bytes.len() >= 9, "no packet that has a state is shorter");
    }
    let tail = bytes[bytes.len().saturating_sub(super::TAIL)..].to_ascii_uppercase();
    let wishes = |said: &[u8]| (hides(said), idles(said));
    assert_eq!(wishes(&tail), wishes(bytes), "the end is enough, in any case");
    let longer = [bytes, b"\0"].concat();
    assert!(!(is_pong(bytes) && is_pong(&longer)), "a pong has one length");
    if Tongue::of_greeting(bytes) == Some(Tongue::Mysql) {
        assert_eq!(Tongue::of_greeting(&longer), None, "a greeting has one length");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mysql_says_whether_a_transaction_is_open() {
        let ok = |state: u8| [7, 0, 0, 1, 0, 1, 0, state, 0, 0, 0];
        let rows = [&[1, 0, 0, 1, 1][..], &[5, 0, 0, 5, 0xfe, 0, 0, 2, 0]].concat();
        let newer = [&[1, 0, 0, 1, 1][..], &[7, 0, 0, 4, 0xfe, 0, 0, 3, 0, 0, 0]].concat();
        let prepared = [12, 0, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let with_words = [&[14, 0, 0, 1, 0, 1, 0, 2, 0, 0, 0, 6][..], b"Rows m"].concat();
        for (said, turn) in [
            (&ok(2)[..], Some(Turn::Between)),
            (&ok(3), Some(Turn::Open)),
            (&ok(10), Some(Turn::Open)),
            (&rows, Some(Turn::Between)),
            (&newer, Some(Turn::Open)),
            (&with_words, Some(Turn::Between)),
            (&prepared, None),
            (&rows[..8], None),
            (b"", None),
        ] {
            assert_eq!(Tongue::Mysql.turn(said, false), turn, "{said:?}");
        }
    }

    #[test]
    fn imap_answers_end_with_the_commands_own_tag() {
        let turn = |said: &str, idles| Tongue::Imap.turn(said.as_bytes(), idles);
        assert_eq!(turn("* 3 EXISTS\r\na7 OK done\r\n", false), Some(Turn::Between));
        for more in ["* OK still here\r\n", "+ idling\r\n", "a7 OK do", "Dear all,\r\n", ""] {
            assert_eq!(turn(more, false), None, "{more}");
        }
        assert_eq!(turn("* 3 EXISTS\r\n", true), Some(Turn::Between));
        assert!(idles(b"a8 idle\r\n") && !idles(b"idle\r\n") && !idles(b"a8 NOOP\r\n"));
        assert!(hides(b"a1 StartTLS\r\n") && !hides(b"STARTTLS"));
    }

    #[test]
    fn a_server_is_known_by_its_first_words() {
        let mysql = [&[9, 0, 0, 0, 10][..], b"10.11.4\0"].concat();
        assert_eq!(Tongue::of_greeting(&mysql), Some(Tongue::Mysql));
        assert_eq!(Tongue::of_greeting(b"* OK ready\r\n"), Some(Tongue::Imap));
        for other in [&b"220 ftp\r\n"[..], b"", &mysql[..7], b"SSH-2.0-x\r\n"] {
            assert_eq!(Tongue::of_greeting(other), None);
        }
    }
}
