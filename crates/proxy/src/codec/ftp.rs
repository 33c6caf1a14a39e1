//! FTP commands, replies and the addresses in them (RFC 959, RFC 2428). Parsing is stateless and
//! bounded.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The longest command or line of a reply. Paths have 4096 bytes at the most.
pub(crate) const MAX_LINE: usize = 8 * 1024;
/// Bytes from here on begin no command: they are telnet's, by which clients announce one that is urgent.
const TELNET: u8 = 0xf0;

/// A client's command. It has no `Debug`: it may be a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Command {
    /// In capitals; empty if the line is none that a server should see.
    pub(crate) verb: String,
    pub(crate) rest: Vec<u8>,
}

impl Command {
    /// As a server gets it. What was between and around the words is left out: no line can be read as two.
    pub(crate) fn line(&self) -> Vec<u8> {
        let space: &[u8] = if self.rest.is_empty() { b"" } else { b" " };
        [self.verb.as_bytes(), space, &self.rest, b"\r\n"].concat()
    }

    /// What follows the verb, if it is text.
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.rest).unwrap_or_default().trim()
    }

    /// Whether a server answers it by a data connection.
    pub(crate) fn transfers(&self) -> bool {
        let verbs = ["RETR", "STOR", "STOU", "APPE", "LIST", "NLST", "MLSD"];
        verbs.contains(&self.verb.as_str())
    }
}

/// The length of the first line with its end, if it is whole.
fn line(bytes: &[u8]) -> io::Result<Option<usize>> {
    let within = &bytes[..bytes.len().min(MAX_LINE)];
    match within.iter().position(|byte| *byte == b'\n') {
        Some(at) => Ok(Some(at + 1)),
        None if within.len() == MAX_LINE => {
            let text = format!("a line is longer than {MAX_LINE} bytes");
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
        None => Ok(None),
    }
}

/// A line without its end, which some finish with more than they should.
fn content(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |at| at + 1);
    &line[..end]
}

/// Reads a client's first command, if it is whole, and its length.
pub(crate) fn command(bytes: &[u8]) -> io::Result<Option<(Command, usize)>> {
    let Some(length) = line(bytes)? else { return Ok(None) };
    let said = content(&bytes[..length]);
    let begin = said.iter().position(|byte| *byte < TELNET && *byte != b' ');
    let said = &said[begin.unwrap_or(said.len())..];
    let end = said.iter().position(|byte| *byte == b' ').unwrap_or(said.len());
    let (verb, rest) = (&said[..end], said.get(end + 1..).unwrap_or_default());
    let is_one = verb.iter().all(u8::is_ascii_alphanumeric) && !rest.contains(&b'\r');
    let found = match std::str::from_utf8(verb) {
        Ok(verb) if is_one && !rest.contains(&0) => {
            Command { verb: verb.to_ascii_uppercase(), rest: rest.to_vec() }
        }
        _ => Command { verb: String::new(), rest: Vec::new() },
    };
    Ok(Some((found, length)))
}

/// Reads the first line that a server said, if it is whole: its length.
pub(crate) fn reply(bytes: &[u8]) -> io::Result<Option<((), usize)>> {
    Ok(line(bytes)?.map(|length| ((), length)))
}

/// Follows a server's replies, which may have several lines (RFC 959, section 4.2).
#[derive(Debug, Default)]
pub(crate) struct Replies {
    /// The code that the last line begins with, while one has not come.
    open: Option<[u8; 3]>,
}

impl Replies {
    /// Takes in the next line. The reply's code if it is its last.
    pub(crate) fn take(&mut self, line: &[u8]) -> Option<u16> {
        let (code, rest) = content(line).split_first_chunk::<3>()?;
        let number = std::str::from_utf8(code).ok().and_then(|code| code.parse().ok())?;
        if !code.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let begins = rest.first() == Some(&b'-');
        match self.open {
            None if begins => self.open = Some(*code),
            Some(open) if open != *code || !matches!(rest.first(), None | Some(b' ')) => {}
            _ if begins => {}
            _ => {
                self.open = None;
                return Some(number);
            }
        }
        None
    }
}

/// Six numbers, as `PORT` and the answer to `PASV` have them.
fn six(text: &str) -> Option<SocketAddr> {
    let mut numbers = [0_u8; 6];
    let mut parts = text.split(',');
    for number in &mut numbers {
        *number = parts.next()?.trim().parse().ok()?;
    }
    let [a, b, c, d, high, low] = numbers;
    let address = SocketAddr::from((Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([high, low])));
    parts.next().is_none().then_some(address)
}

/// The fields between delimiters, as `EPRT` and the answer to `EPSV` have them: family, address, port.
fn fields(text: &str) -> Option<[&str; 3]> {
    let delimiter = text.chars().next().filter(char::is_ascii_graphic)?;
    let mut parts = text[1..].split(delimiter);
    let all = [parts.next()?, parts.next()?, parts.next()?];
    // What follows the last one is no part of it.
    parts.next().map(|_| all)
}

/// Where a client listens, as it says with `PORT` or `EPRT`.
pub(crate) fn address(command: &Command) -> Option<SocketAddr> {
    let text = command.text();
    if command.verb == "PORT" {
        return six(text);
    }
    let [family, address, port] = fields(text)?;
    let (address, port) = (address.parse::<IpAddr>().ok()?, port.parse().ok()?);
    let is_of = if address.is_ipv4() { "1" } else { "2" };
    (family == is_of).then_some(SocketAddr::new(address, port))
}

/// The port that a server listens on, as its answer to `EPSV` or `PASV` says. Its address is known.
pub(crate) fn port(answer: &[u8]) -> Option<u16> {
    let text = std::str::from_utf8(content(answer)).ok()?;
    let said = text.get(4..)?;
    let port = if text.starts_with("229") {
        let (_, inner) = said.split_once('(')?;
        fields(inner)?[2].parse().ok()
    } else {
        // Some have no brackets round it.
        let numbers = said.trim_start_matches(|c: char| !c.is_ascii_digit());
        let end = numbers.find(|c: char| !c.is_ascii_digit() && c != ',');
        six(&numbers[..end.unwrap_or(numbers.len())]).map(|address| address.port())
    };
    port.filter(|port| *port != 0)
}

/// The answer to `PASV`.
pub(crate) fn passive(address: Ipv4Addr, port: u16) -> String {
    let ([a, b, c, d], [high, low]) = (address.octets(), port.to_be_bytes());
    format!("227 Entering Passive Mode ({a},{b},{c},{d},{high},{low}).")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(line: &[u8]) -> (String, Vec<u8>) {
        let (command, length) = command(line).expect("no fault").expect("a line");
        assert_eq!(length, line.len());
        (command.verb, command.rest)
    }

    #[test]
    fn commands_are_read_whatever_is_round_them() {
        let ours = |verb: &str, rest: &[u8]| (verb.to_owned(), rest.to_vec());
        assert_eq!(said(b"user anna\r\n"), ours("USER", b"anna"));
        assert_eq!(said(b"NOOP\n"), ours("NOOP", b""));
        assert_eq!(said(b"STOR  a b \r\n"), ours("STOR", b" a b "), "a file may be called so");
        assert_eq!(said(b"\xff\xf4\xf2ABOR\r\n"), ours("ABOR", b""));
        assert_eq!(said(b"CWD \xf0\x9f\x90\x9f\r\n"), ours("CWD", b"\xf0\x9f\x90\x9f"));
        for none in
            [&b"NOOP\rPORT 10,0,0,1,0,22\r\n"[..], b"CWD a\0b\r\n", b"G\xc3\xa9T a\r\n", b"\r\n"]
        {
            assert_eq!(said(none), ours("", b""));
        }
        assert!(command(b"NOOP").expect("no fault").is_none());
        command(&[b'a'; MAX_LINE]).err().expect("it has no end");
    }

    #[test]
    fn a_reply_ends_with_its_own_code() {
        let mut replies = Replies::default();
        let lines = ["211-Features:\r\n", " MDTM\r\n", "211 SIZE\r\n", "150 Soon\r\n", "226\r\n"];
        let codes = lines.map(|line| replies.take(line.as_bytes()));
        assert_eq!(codes, [None, None, Some(211), Some(150), Some(226)]);
        let lines = ["213-Files:\r\n", "226 is one\r\n", "213-x\r\n", "\r\n", "213 End\r\n"];
        let codes = lines.map(|line| replies.take(line.as_bytes()));
        assert_eq!(codes, [None, None, None, None, Some(213)]);
    }

    #[test]
    fn addresses_are_read_as_both_sides_write_them() {
        let of = |verb: &str, rest: &str| {
            address(&Command { verb: verb.to_owned(), rest: rest.as_bytes().to_vec() })
        };
        let known = |text: &str| Some(text.parse().expect("an address"));
        assert_eq!(of("PORT", "10,0,0,1,195,80"), known("10.0.0.1:50000"));
        assert_eq!(of("EPRT", "|1|10.0.0.1|50000|"), known("10.0.0.1:50000"));
        assert_eq!(of("EPRT", "!2!fd00::1!50000!"), known("[fd00::1]:50000"));
        for wrong in ["", "|", "|1|fd00::1|5|", "|1|10.0.0.1|5", "|1|10.0.0.1|70000|", "é1é1é1é"]
        {
            assert_eq!(of("EPRT", wrong), None, "{wrong}");
        }
        for wrong in ["", "10,0,0,1,195", "10,0,0,1,195,80,1", "10,0,0,256,1,1", "10.0.0.1"] {
            assert_eq!(of("PORT", wrong), None, "{wrong}");
        }
        assert_eq!(port(b"229 Entering Extended Passive Mode (|||50000|)\r\n"), Some(50_000));
        assert_eq!(port(b"227 Entering Passive Mode (10,0,0,1,195,80).\r\n"), Some(50_000));
        assert_eq!(port(b"227 =10,0,0,1,195,80\r\n"), Some(50_000));
        for wrong in [&b"229 (|||0|)"[..], b"229", b"227 (1,2,3)", b"229 (", b"227 \xff"] {
            assert_eq!(port(wrong), None);
        }
        assert_eq!(
            passive([10, 0, 0, 1].into(), 50_000),
            "227 Entering Passive Mode (10,0,0,1,195,80)."
        );
    }
}
