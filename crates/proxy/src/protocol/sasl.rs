//! The SASL mechanisms that name the user without a challenge from the server: `PLAIN` (RFC 4616)
//! and `LOGIN`. Others cannot be offered, because the server is unknown until the user is.

use std::io;

use bytes::Bytes;
use data_encoding::BASE64;

use super::Client;
use crate::codec::line;

/// What is offered.
pub(super) const OFFERED: &str = "PLAIN LOGIN";

/// A way to log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mechanism {
    Plain,
    Login,
}

/// How a client logged in, to be repeated to its server by `PLAIN`: that one all have.
pub(super) struct Login {
    /// Whose things it wants.
    pub(super) user: String,
    answer: String,
}

/// Why there was no login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// It is not offered.
    Unknown,
    /// The client thought better of it.
    Cancelled,
    /// An answer says no user.
    Malformed,
}

impl Mechanism {
    fn read(name: &[u8]) -> Option<Self> {
        [Self::Plain, Self::Login].into_iter().find(|it| name.eq_ignore_ascii_case(it.name()))
    }

    const fn name(self) -> &'static [u8] {
        match self {
            Self::Plain => b"PLAIN",
            Self::Login => b"LOGIN",
        }
    }

    /// What a client is asked: nothing, or the user and the password.
    const fn questions(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &[""],
            Self::Login => &["VXNlcm5hbWU6", "UGFzc3dvcmQ6"],
        }
    }

    /// What was answered, as `PLAIN` has it.
    fn plain(self, answers: &[Vec<u8>]) -> Vec<u8> {
        match self {
            Self::Plain => answers.concat(),
            Self::Login => answers.iter().flat_map(|it| [b"\0", &it[..]].concat()).collect(),
        }
    }
}

impl Login {
    /// Reads an answer of `PLAIN`. One who acts for another wants that one's things.
    fn read(answer: &[u8]) -> Option<Self> {
        let mut parts = answer.split(|byte| *byte == 0);
        let (target, own, _secret) = (parts.next()?, parts.next()?, parts.next()?);
        let user = std::str::from_utf8(if target.is_empty() { own } else { target }).ok()?;
        let is_whole = !own.is_empty() && parts.next().is_none();
        is_whole.then(|| Self { user: user.to_owned(), answer: BASE64.encode(answer) })
    }

    /// The lines that say it to a server: `command` with the mechanism, then the answer once it is asked for.
    pub(super) fn lines(&self, command: &str) -> Vec<Bytes> {
        [format!("{command} PLAIN\r\n"), format!("{}\r\n", self.answer)].map(Bytes::from).to_vec()
    }
}

/// Has a client log in: `wish` is the mechanism, and behind it maybe the first answer. `ask` puts a question into the
/// protocol's words.
pub(super) async fn hear(
    caller: &mut Client<'_>,
    wish: &[u8],
    ask: impl Fn(&str) -> String,
) -> io::Result<Result<Login, Fault>> {
    let (name, first) = line::word(wish);
    let Some(mechanism) = Mechanism::read(name) else { return Ok(Err(Fault::Unknown)) };
    let mut first = Some(first).filter(|it| !it.is_empty()).map(Bytes::copy_from_slice);
    let mut answers = Vec::new();
    for question in mechanism.questions() {
        let answer = match first.take() {
            // It has to be told from none.
            Some(empty) if empty == "=" => Bytes::new(),
            Some(answer) => answer,
            None => {
                caller.say(ask(question).as_bytes()).await?;
                caller.line().await?
            }
        };
        if answer == "*" {
            return Ok(Err(Fault::Cancelled));
        }
        let Ok(answer) = BASE64.decode(&answer) else { return Ok(Err(Fault::Malformed)) };
        answers.push(answer);
    }
    Ok(Login::read(&mechanism.plain(&answers)).ok_or(Fault::Malformed))
}

/// Reads these bytes as an answer: a server hears the same user.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    if let Some(login) = Login::read(bytes) {
        assert!(!login.user.is_empty() && !login.user.contains('\0'), "{:?}", login.user);
        assert_eq!(BASE64.decode(login.answer.as_bytes()).as_deref(), Ok(bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_is_whose_things_are_wanted() {
        for (answer, user) in [
            (&b"\0anna\0secret"[..], Some("anna")),
            (b"anna\0admin\0secret", Some("anna")),
            (b"\0anna\0", Some("anna")),
            (b"\0anna", None),
            (b"\0\0secret", None),
            (b"anna\0\0secret", None),
            (b"\0anna\0secret\0more", None),
            (b"\0\xff\0secret", None),
            (b"", None),
        ] {
            assert_eq!(Login::read(answer).map(|login| login.user).as_deref(), user, "{answer:?}");
        }
    }

    #[test]
    fn a_server_hears_the_way_that_all_know() {
        let said = [b"anna".to_vec(), b"secret".to_vec()];
        let login = Login::read(&Mechanism::Login.plain(&said)).expect("a login");
        assert_eq!(login.lines("AUTH"), ["AUTH PLAIN\r\n", "AGFubmEAc2VjcmV0\r\n"]);
        assert!(Login::read(&Mechanism::Login.plain(&[b"a\0b".to_vec(), vec![]])).is_none());
    }
}
