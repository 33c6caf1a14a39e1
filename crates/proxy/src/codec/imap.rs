//! Parses and writes the IMAP commands that can precede a login.

use std::io;

use bytes::Bytes;

use crate::codec::line;

/// The longest literal: a user or a password.
const MAX_LITERAL: usize = 4_096;
/// The longest tag. Clients count.
const MAX_TAG: usize = 64;

/// What a client wants.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Command {
    /// By which it knows the answer; `*` if there is none that could be repeated.
    pub(crate) tag: String,
    pub(crate) wish: Wish,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wish {
    Capability,
    Noop,
    Id,
    Logout,
    StartTls,
    Login {
        user: Vec<u8>,
        password: Vec<u8>,
    },
    /// The mechanism, and maybe the first answer.
    Authenticate(Bytes),
    /// What only those can ask for who have logged in.
    Other,
    Malformed,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    Command(Command),
    /// It waits for consent before it says a literal.
    Literal,
}

/// Reads the first command, if it is whole, and its length. `granted` literals have the consent that they waited for.
pub(crate) fn read(bytes: &[u8], granted: usize) -> io::Result<Option<(Heard, usize)>> {
    let (mut end, mut waited) = (0, 0);
    loop {
        let Some((text, whole)) = line::line(&bytes[end..])? else { return Ok(None) };
        let text = &bytes[end..end + text];
        end += whole;
        let Some((length, waits)) = literal(text) else { break };
        if length > MAX_LITERAL {
            let text = format!("a literal is longer than {MAX_LITERAL} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        waited += usize::from(waits);
        if waited > granted {
            return Ok(Some((Heard::Literal, 0)));
        }
        end += length;
        if bytes.len() < end {
            return Ok(None);
        }
    }
    Ok(Some((Heard::Command(command(&bytes[..end])), end)))
}

/// The length of the literal that a line announces, and whether the client waits for consent.
pub(crate) fn literal(line: &[u8]) -> Option<(usize, bool)> {
    let start = line.iter().rposition(|byte| *byte == b'{')?;
    let inner = line[start + 1..].strip_suffix(b"}")?;
    let (digits, waits) = match inner.strip_suffix(b"+") {
        Some(digits) => (digits, false),
        None => (inner, true),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // One that no number holds is too long in any case.
    Some((std::str::from_utf8(digits).ok()?.parse().unwrap_or(usize::MAX), waits))
}

fn command(bytes: &[u8]) -> Command {
    let text = bytes.strip_suffix(b"\n").unwrap_or(bytes);
    let text = text.strip_suffix(b"\r").unwrap_or(text);
    let (tag, rest) = line::word(text);
    let is_tag = |b: &u8| b.is_ascii_graphic() && !b"(){%*\"\\+".contains(b);
    let Some(tag) = std::str::from_utf8(tag)
        .ok()
        .filter(|tag| (1..=MAX_TAG).contains(&tag.len()) && tag.bytes().all(|b| is_tag(&b)))
    else {
        return Command { tag: "*".to_owned(), wish: Wish::Malformed };
    };
    let (name, rest) = line::word(rest);
    let wish = match name.to_ascii_uppercase().as_slice() {
        b"CAPABILITY" => Wish::Capability,
        b"NOOP" => Wish::Noop,
        b"ID" => Wish::Id,
        b"LOGOUT" => Wish::Logout,
        b"STARTTLS" => Wish::StartTls,
        b"LOGIN" => match string(rest).and_then(|(user, rest)| Some((user, string(rest)?))) {
            Some((user, (password, []))) => Wish::Login { user, password },
            _ => Wish::Malformed,
        },
        b"AUTHENTICATE" => Wish::Authenticate(Bytes::copy_from_slice(rest)),
        b"" => Wish::Malformed,
        _ => Wish::Other,
    };
    Command { tag: tag.to_owned(), wish }
}

/// Reads a string in any of its three forms, and what comes behind it.
fn string(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (found, rest) = match text.first()? {
        b'"' => quoted(&text[1..])?,
        b'{' => {
            let (length, whole) = line::line(text).ok()??;
            let (length, _) = literal(&text[..length])?;
            let end = whole.checked_add(length)?;
            (text.get(whole..end)?.to_vec(), &text[end..])
        }
        _ => {
            let end = text.iter().position(|byte| *byte == b' ').unwrap_or(text.len());
            (text[..end].to_vec(), &text[end..])
        }
    };
    match rest {
        [] => Some((found, rest)),
        [b' ', rest @ ..] => Some((found, rest)),
        _ => None,
    }
}

fn quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (mut found, mut rest) = (Vec::new(), text);
    loop {
        let (byte, after) = rest.split_first()?;
        rest = after;
        match byte {
            b'"' => return Some((found, rest)),
            b'\\' => {
                let (byte, after) = rest.split_first()?;
                found.push(*byte);
                rest = after;
            }
            byte => found.push(*byte),
        }
    }
}

/// The parts in which a login is said to a server, each once it wants it.
pub(crate) fn login(tag: &str, user: &[u8], password: &[u8]) -> Vec<Bytes> {
    let (mut parts, mut part) = (Vec::new(), format!("{tag} LOGIN").into_bytes());
    for text in [user, password] {
        part.push(b' ');
        if text.iter().all(|byte| matches!(byte, b' '..=b'~')) {
            part.push(b'"');
            for byte in text {
                if matches!(byte, b'"' | b'\\') {
                    part.push(b'\\');
                }
                part.push(*byte);
            }
            part.push(b'"');
        } else {
            part.extend(format!("{{{}}}\r\n", text.len()).into_bytes());
            parts.push(std::mem::replace(&mut part, text.to_vec()).into());
        }
    }
    part.extend(b"\r\n");
    parts.push(part.into());
    parts
}

/// Whether this line of a server's is the answer to the tag's command, and a consent.
pub(crate) fn verdict(line: &[u8], tag: &str) -> Option<bool> {
    let answer = line.strip_prefix(tag.as_bytes())?.strip_prefix(b" ")?;
    Some(answer.get(..2).is_some_and(|word| word.eq_ignore_ascii_case(b"OK")))
}

/// Whether a server's greeting lists this among what it can do.
pub(crate) fn lists(greeting: &[u8], what: &str) -> bool {
    let mut words = greeting.split(|byte| matches!(byte, b' ' | b'[' | b']' | b'\r'));
    words.any(|word| word.eq_ignore_ascii_case(what.as_bytes()))
}

/// Reads these bytes as a client's commands: what comes behind one changes nothing about it, and a server hears the
/// login that was said.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(mut bytes: &[u8]) {
    while let Ok(Some((heard, length))) = read(bytes, usize::MAX) {
        let (said, rest) = bytes.split_at(length);
        let Heard::Command(found) = heard else { panic!("it has consent") };
        if let Wish::Login { user, password } = &found.wish {
            assert_eq!(command(&login(&found.tag, user, password).concat()), found);
        }
        let alone = read(said, usize::MAX).expect("it was read").expect("it is whole");
        assert_eq!(alone, (Heard::Command(found), length));
        bytes = rest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::sample::select;

    use super::*;

    const WORDS: [&str; 13] = [
        "a LOGIN ", "a ", "\r\n", "\n", "\r", "{1}\r\n", "{2+}\r\n", "\"", "\\", " ", "x",
        "\u{fc}", "{",
    ];

    proptest::proptest! {
        #[test]
        fn commands_are_read_one_by_one(words in vec(select(&WORDS[..]), 0..16)) {
            read_any(words.concat().as_bytes());
        }
    }

    fn whole(bytes: &[u8]) -> Command {
        match read(bytes, usize::MAX).expect("no fault") {
            Some((Heard::Command(command), length)) if length == bytes.len() => command,
            other => panic!("{other:?} of {bytes:?}"),
        }
    }

    #[test]
    fn logins_are_read_in_all_their_forms() {
        for said in [
            "a1 LOGIN anna secret\r\n",
            "a1 login \"anna\" \"s\\ecret\"\n",
            "a1 LOGIN {4}\r\nanna {6}\r\nsecret\r\n",
            "a1 LOGIN {4+}\r\nanna {6+}\r\nsecret\r\n",
            "a1 LOGIN anna {6}\r\nsecret\r\n",
        ] {
            let login = Wish::Login { user: b"anna".to_vec(), password: b"secret".to_vec() };
            assert_eq!(whole(said.as_bytes()), Command { tag: "a1".to_owned(), wish: login });
            for length in 0..said.len() {
                let part = read(&said.as_bytes()[..length], usize::MAX).expect("no fault");
                assert_eq!(part, None, "{length} of {said:?}");
            }
        }
    }

    #[test]
    fn a_literal_is_waited_for() {
        let said = b"a LOGIN {4}\r\n";
        assert_eq!(read(said, 0).expect("no fault"), Some((Heard::Literal, 0)));
        assert_eq!(read(said, 1).expect("no fault"), None);
        let said = b"a LOGIN {4}\r\nanna {1}\r\n";
        assert_eq!(read(said, 1).expect("no fault"), Some((Heard::Literal, 0)));
        for long in ["{4097}", "{4097+}", "{99999999999999999999999999}"] {
            read(format!("a LOGIN {long}\r\n").as_bytes(), 0).expect_err("too long");
        }
    }

    #[test]
    fn what_is_no_command_is_told_so() {
        for (said, tag, wish) in [
            ("a NOOP\r\n", "a", Wish::Noop),
            ("a ID (\"name\" {3+}\r\n\r\n ))\r\n", "a", Wish::Id),
            ("a SELECT inbox\r\n", "a", Wish::Other),
            ("a AUTHENTICATE PLAIN =\r\n", "a", Wish::Authenticate(Bytes::from("PLAIN ="))),
            ("a\r\n", "a", Wish::Malformed),
            ("\r\n", "*", Wish::Malformed),
            ("* NOOP\r\n", "*", Wish::Malformed),
            ("+ NOOP\r\n", "*", Wish::Malformed),
            ("a LOGIN anna\r\n", "a", Wish::Malformed),
            ("a LOGIN anna secret more\r\n", "a", Wish::Malformed),
            ("a LOGIN \"anna\"secret\r\n", "a", Wish::Malformed),
            ("a LOGIN \"anna\r\n", "a", Wish::Malformed),
            ("GET / HTTP/1.1\r\n", "GET", Wish::Other),
        ] {
            assert_eq!(whole(said.as_bytes()), Command { tag: tag.to_owned(), wish }, "{said:?}");
        }
    }

    #[test]
    fn whatever_a_login_holds_the_server_hears_the_same() {
        for (user, password, parts) in [
            (&b"anna"[..], &b"a \"b\\"[..], &["t LOGIN \"anna\" \"a \\\"b\\\\\"\r\n"][..]),
            (b"anna", b"", &["t LOGIN \"anna\" \"\"\r\n"]),
            (b"anna", b"\r\nx", &["t LOGIN \"anna\" {3}\r\n", "\r\nx\r\n"]),
            (b"\xc3\xa4", b"\xc3\xa4", &["t LOGIN {2}\r\n", "\u{e4} {2}\r\n", "\u{e4}\r\n"]),
        ] {
            let said = login("t", user, password);
            assert_eq!(said, parts);
            let wish = Wish::Login { user: user.to_vec(), password: password.to_vec() };
            assert_eq!(whole(&said.concat()).wish, wish);
        }
    }

    #[test]
    fn a_servers_answer_is_told_from_the_rest() {
        assert_eq!(verdict(b"a OK [CAPABILITY IMAP4rev1] in\r\n", "a"), Some(true));
        assert_eq!(verdict(b"a NO [AUTHENTICATIONFAILED] no\r\n", "a"), Some(false));
        assert_eq!(verdict(b"ab OK\r\n", "a"), None);
        assert_eq!(verdict(b"* OK\r\n", "a"), None);
        let greeting = b"* OK [CAPABILITY IMAP4rev1 ID LOGINDISABLED] ready\r\n";
        assert!(lists(greeting, "ID") && lists(greeting, "LOGINDISABLED"));
        assert!(!lists(greeting, "IDLE") && !lists(greeting, "LOGIN"));
    }
}
