//! POP3 (RFC 1939) up to the login. The proxy repeats the user and password to the service, and
//! tunnels the connection once they are accepted.

use std::io;

use bytes::Bytes;

use super::lines::{self, LineProtocol, Next, Refusal, odd};
use super::{Backend, Client, sasl};
use crate::codec::line;

/// What all servers can do.
const CAPABILITIES: &str = "TOP\r\nUIDL\r\nRESP-CODES\r\nPIPELINING\r\n";

/// A client that has not logged in.
#[derive(Debug, Default)]
pub(super) struct Pop3 {
    /// Who it says that it is.
    user: Option<String>,
}

/// What a client's line says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Command<'a> {
    Capabilities,
    Noop,
    Quit,
    StartTls,
    /// Who it is, if a server can be told that.
    User(Option<&'a str>),
    /// Its password, if a server can be told that.
    Password(Option<&'a [u8]>),
    /// The mechanism, and behind it maybe the first answer; empty if it asks which there are.
    Authenticate(&'a [u8]),
    Other,
}

impl<'a> Command<'a> {
    /// Reads a line without its end.
    fn read(line: &'a [u8]) -> Self {
        let (name, rest) = line::word(line);
        match name.to_ascii_uppercase().as_slice() {
            b"CAPA" => Self::Capabilities,
            b"NOOP" => Self::Noop,
            b"QUIT" => Self::Quit,
            b"STLS" => Self::StartTls,
            b"USER" => {
                let user = std::str::from_utf8(rest).ok();
                Self::User(user.filter(|it| !it.is_empty() && !it.contains(char::is_control)))
            }
            // Some servers would take what is behind a CR for another line.
            b"PASS" if line.contains(&b'\r') => Self::Password(None),
            // A password may have spaces anywhere.
            b"PASS" => Self::Password(Some(line.get(name.len() + 1..).unwrap_or_default())),
            b"AUTH" => Self::Authenticate(rest),
            _ => Self::Other,
        }
    }
}

impl LineProtocol for Pop3 {
    fn greeting(&self, _caller: &Client<'_>) -> String {
        // Without a time in it: the service's server has another, and only one of them could be answered.
        "+OK flocker ready\r\n".to_owned()
    }

    async fn answer(&mut self, caller: &mut Client<'_>) -> io::Result<Next> {
        let line = caller.line().await?;
        let (said, next) = match Command::read(&line) {
            Command::Capabilities => (capabilities(caller), Next::More),
            Command::Noop => ("+OK\r\n".to_owned(), Next::More),
            Command::Quit => ("+OK\r\n".to_owned(), Next::End),
            Command::StartTls if caller.may_secure() => {
                self.user = None;
                ("+OK begin TLS\r\n".to_owned(), Next::Secure)
            }
            Command::User(_) | Command::Password(_) | Command::Authenticate(_)
                if !caller.may_log_in() =>
            {
                ("-ERR use STLS first\r\n".to_owned(), Next::Vain)
            }
            Command::User(Some(user)) => {
                self.user = Some(user.to_owned());
                ("+OK\r\n".to_owned(), Next::More)
            }
            Command::User(None) => ("-ERR invalid user name\r\n".to_owned(), Next::Vain),
            Command::Password(password) => match self.user.take().zip(password) {
                Some((user, password)) => {
                    return enter(caller, &user, login_lines(&user, password)).await;
                }
                None => ("-ERR send USER first\r\n".to_owned(), Next::Vain),
            },
            Command::Authenticate([]) => {
                let all = sasl::OFFERED.replace(' ', "\r\n");
                (format!("+OK\r\n{all}\r\n.\r\n"), Next::More)
            }
            Command::Authenticate(wish) => {
                match sasl::hear(caller, wish, |question| format!("+ {question}\r\n")).await? {
                    Ok(login) => return enter(caller, &login.user, login.lines("AUTH")).await,
                    Err(sasl::Fault::Unknown) => (
                        format!("-ERR unsupported mechanism; supported: {}\r\n", sasl::OFFERED),
                        Next::Vain,
                    ),
                    Err(sasl::Fault::Cancelled) => {
                        ("-ERR authentication cancelled\r\n".to_owned(), Next::Vain)
                    }
                    Err(sasl::Fault::Malformed) => {
                        ("-ERR malformed authentication data\r\n".to_owned(), Next::Vain)
                    }
                }
            }
            Command::StartTls | Command::Other => ("-ERR log in first\r\n".to_owned(), Next::Vain),
        };
        caller.say(said.as_bytes()).await?;
        Ok(next)
    }

    fn farewell(&self, why: &str) -> String {
        format!("-ERR [SYS/TEMP] flocker: {why}\r\n")
    }
}

fn capabilities(caller: &Client<'_>) -> String {
    let tls = if caller.may_secure() { "STLS\r\n" } else { "" };
    let login = match caller.may_log_in() {
        true => format!("USER\r\nSASL {}\r\n", sasl::OFFERED),
        false => String::new(),
    };
    format!("+OK\r\n{CAPABILITIES}{tls}{login}.\r\n")
}

/// The lines that say a user and a password to a server.
fn login_lines(user: &str, password: &[u8]) -> Vec<Bytes> {
    let password = [b"PASS ", password, b"\r\n"].concat();
    vec![format!("USER {user}\r\n").into(), password.into()]
}

/// Has a user's server decide whether it may enter.
async fn enter(caller: &mut Client<'_>, user: &str, words: Vec<Bytes>) -> io::Result<Next> {
    let log_in = async |caller: &Client<'_>, reached: Backend| {
        let (reached, said) = Box::pin(log_in(caller, reached, &words)).await?;
        Ok((reached, said.to_vec(), said.starts_with(b"+OK")))
    };
    let refuse = |why: Refusal, text: &str| {
        let code = match why {
            Refusal::Unknown => "AUTH",
            Refusal::Away => "SYS/TEMP",
        };
        format!("-ERR [{code}] flocker: {text}\r\n")
    };
    lines::enter(caller, user, log_in, refuse).await
}

/// Says a login to the server, within TLS if it demands that. Its last answer.
async fn log_in(
    caller: &Client<'_>,
    mut reached: Backend,
    words: &[Bytes],
) -> io::Result<(Backend, Bytes)> {
    let greeting = reached.line(caller).await?;
    if !greeting.starts_with(b"+OK") {
        return Err(odd(&greeting));
    }
    if let (Some(address), true) = (caller.address(), greeting.starts_with(b"+OK [XCLIENT]")) {
        // So Dovecot greets those from whom it takes the client's address.
        reached.side.say(format!("XCLIENT ADDR={address}\r\n").as_bytes()).await?;
        reached.line(caller).await?;
    }
    let mut answer = greeting;
    for (index, word) in words.iter().enumerate() {
        if !answer.starts_with(b"+") {
            break;
        }
        reached.side.say(word).await?;
        answer = reached.line(caller).await?;
        // The first line has no password, so a refusal of it may be a demand for TLS.
        if index == 0 && answer.starts_with(b"-ERR") {
            reached.side.say(b"STLS\r\n").await?;
            if reached.line(caller).await.is_ok_and(|said| said.starts_with(b"+OK")) {
                reached = reached.secure().await?;
                reached.side.say(word).await?;
                answer = reached.line(caller).await?;
            }
        }
    }
    // It must have decided by now.
    if answer.starts_with(b"+OK") || answer.starts_with(b"-ERR") {
        Ok((reached, answer))
    } else {
        Err(odd(&answer))
    }
}

/// Reads these bytes as a client's commands: a server hears the user and the password that were said, and no other line.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(mut bytes: &[u8]) {
    while let Ok(Some((length, taken))) = line::line(bytes) {
        let command = Command::read(&bytes[..length]);
        bytes = &bytes[taken..];
        let (user, password) = match command {
            Command::User(Some(user)) => (user, &b"secret"[..]),
            Command::Password(Some(password)) => ("anna", password),
            _ => continue,
        };
        let said = login_lines(user, password);
        let meant = [Command::User(Some(user)), Command::Password(Some(password))];
        assert_eq!(said.len(), meant.len());
        for (said, meant) in said.iter().zip(meant) {
            let line = said.strip_suffix(b"\r\n").expect("a whole line");
            assert!(!line.contains(&b'\r') && !line.contains(&b'\n'), "two lines: {said:?}");
            assert_eq!(Command::read(line), meant, "it is read otherwise");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_only_what_a_server_can_be_told() {
        let cases: [(&[u8], Command<'_>); 13] = [
            (b"capa", Command::Capabilities),
            (b"STLS now", Command::StartTls),
            (b"User  anna", Command::User(Some("anna"))),
            (b"USER", Command::User(None)),
            (b"USER an\rna", Command::User(None)),
            (b"USER \xff", Command::User(None)),
            (b"PASS  a b ", Command::Password(Some(b" a b "))),
            (b"PASS", Command::Password(Some(b""))),
            (b"PASS a\rDELE 1", Command::Password(None)),
            (b"AUTH ", Command::Authenticate(b"")),
            (b"AUTH PLAIN =", Command::Authenticate(b"PLAIN =")),
            (b"PASSWORD a", Command::Other),
            (b"", Command::Other),
        ];
        for (line, command) in cases {
            assert_eq!(Command::read(line), command, "{}", line.escape_ascii());
            read_any(&[line, b"\r\n"].concat());
        }
    }
}
