//! SMTP commands (RFC 5321). A command is serialised again from its parsed form, so that no server
//! can read it differently.

use bytes::Bytes;

use crate::codec::line::{self, domain_name};

/// The longest address with its domain (RFC 5321, section 4.5.3.1, and a little more).
const MAX_ADDRESS: usize = 512;
/// The longest name by which a client calls itself.
const MAX_NAME: usize = 255;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wish {
    /// It greets by this name, and wants to hear what there is if it is `extended`.
    Hello {
        name: String,
        extended: bool,
    },
    Mail(Sender),
    Recipient(Recipient),
    Data,
    Reset,
    Noop,
    Verify,
    Help,
    Quit,
    StartTls,
    /// The mechanism, and maybe the first answer.
    Auth(Bytes),
    /// Bytes follow that are no commands.
    Chunk,
    Unknown,
}

/// Who sends a message, and what is known of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sender {
    /// Empty for what reports a failure.
    address: String,
    size: Option<u64>,
    is_8bit: bool,
    /// The message may have addresses that are not ASCII. Some clients say so whenever they can.
    is_utf8: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Recipient {
    local: String,
    /// As routes have it; nothing for the postmaster of whatever server this is.
    pub(crate) domain: Option<String>,
}

/// Reads a line. Else the answer that says what is wrong with it.
pub(crate) fn read(line: &[u8]) -> Result<Wish, &'static str> {
    let (name, rest) = line::word(line);
    let is_alone = rest.is_empty();
    Ok(match name.to_ascii_uppercase().as_slice() {
        word @ (b"EHLO" | b"HELO") => {
            let name = std::str::from_utf8(line::word(rest).0).unwrap_or_default();
            let is_name = |b: u8| b.is_ascii_graphic() && !matches!(b, b'<' | b'>' | b'"' | b'\\');
            if !(1..=MAX_NAME).contains(&name.len()) || !name.bytes().all(is_name) {
                return Err("501 5.5.4 A host name is required");
            }
            Wish::Hello { name: name.to_owned(), extended: word == b"EHLO" }
        }
        b"MAIL" => Wish::Mail(sender(rest)?),
        b"RCPT" => Wish::Recipient(recipient(rest)?),
        b"DATA" if is_alone => Wish::Data,
        b"RSET" if is_alone => Wish::Reset,
        b"QUIT" if is_alone => Wish::Quit,
        b"STARTTLS" if is_alone => Wish::StartTls,
        b"DATA" | b"RSET" | b"QUIT" | b"STARTTLS" => {
            return Err("501 5.5.4 No parameters allowed");
        }
        b"NOOP" => Wish::Noop,
        b"VRFY" => Wish::Verify,
        b"HELP" => Wish::Help,
        b"AUTH" => Wish::Auth(Bytes::copy_from_slice(rest)),
        b"BDAT" => Wish::Chunk,
        _ => Wish::Unknown,
    })
}

impl Sender {
    /// Whether only a server with `SMTPUTF8` can be told of it.
    pub(crate) fn needs_utf8(&self) -> bool {
        !self.address.is_ascii()
    }

    /// The command, for a server that can do what is in `can`.
    pub(crate) fn command(&self, can: &[String]) -> String {
        let can = |what: &str| can.iter().any(|it| it == what);
        let size = self.size.filter(|_| can("SIZE")).map(|size| format!(" SIZE={size}"));
        // Servers that don't offer it take such bytes all the same.
        let body = if self.is_8bit && can("8BITMIME") { " BODY=8BITMIME" } else { "" };
        let utf8 = if self.is_utf8 && can("SMTPUTF8") { " SMTPUTF8" } else { "" };
        format!("MAIL FROM:<{}>{}{body}{utf8}\r\n", self.address, size.unwrap_or_default())
    }
}

fn sender(text: &[u8]) -> Result<Sender, &'static str> {
    const WRONG: &str = "501 5.1.7 Syntax: MAIL FROM:<anna@example.com>";
    let (address, options) = path(text, b"FROM:").ok_or(WRONG)?;
    let mut sender = Sender { address, size: None, is_8bit: false, is_utf8: false };
    for option in options.split(' ').filter(|it| !it.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match (name.to_ascii_uppercase().as_str(), value.to_ascii_uppercase().as_str()) {
            ("SIZE", size) => {
                sender.size = Some(size.parse().or(Err("501 5.5.4 SIZE must be a number"))?);
            }
            ("BODY", "7BIT") => sender.is_8bit = false,
            ("BODY", "8BITMIME") => sender.is_8bit = true,
            ("SMTPUTF8", "") => sender.is_utf8 = true,
            // Who vouched for the sender: nobody here has.
            ("AUTH", _) => {}
            _ => return Err("555 5.5.4 Unsupported MAIL parameter"),
        }
    }
    if !sender.address.is_ascii() && !sender.is_utf8 {
        return Err("553 5.6.7 Non-ASCII addresses require SMTPUTF8");
    }
    Ok(sender)
}

impl Recipient {
    /// The command.
    pub(crate) fn command(&self) -> String {
        let domain = self.domain.as_ref().map(|domain| format!("@{domain}"));
        format!("RCPT TO:<{}{}>\r\n", self.local, domain.unwrap_or_default())
    }
}

fn recipient(text: &[u8]) -> Result<Recipient, &'static str> {
    const WRONG: &str = "501 5.1.3 Syntax: RCPT TO:<anna@example.com>";
    let (address, options) = path(text, b"TO:").ok_or(WRONG)?;
    if !options.is_empty() {
        return Err("555 5.5.4 Unsupported RCPT parameter");
    }
    let Some((local, domain)) = address.rsplit_once('@') else {
        let is_postmaster = address.eq_ignore_ascii_case("postmaster");
        let postmaster = Recipient { local: address, domain: None };
        return if is_postmaster { Ok(postmaster) } else { Err(WRONG) };
    };
    // Servers that trust the proxy might send such mail on to the domain within it.
    if local.is_empty() || local.contains(['@', '%', '!']) {
        return Err("553 5.1.3 Relaying denied: the local part contains '@', '%' or '!'");
    }
    // What is no name of a domain is none that is known.
    let domain = Some(domain_name(domain).unwrap_or_default());
    Ok(Recipient { local: local.to_owned(), domain })
}

/// Reads the address behind `keyword`, and the options behind that.
fn path(text: &[u8], keyword: &[u8]) -> Option<(String, String)> {
    let (said, rest) = text.split_at_checked(keyword.len())?;
    let rest = std::str::from_utf8(rest).ok()?.trim_matches(' ');
    if !said.eq_ignore_ascii_case(keyword) || rest.contains(char::is_control) {
        return None;
    }
    let bare = rest.strip_prefix('<');
    let (address, rest) = bare.unwrap_or(rest).split_at(end_of(bare.unwrap_or(rest))?);
    let options = if bare.is_some() { rest.strip_prefix('>')? } else { rest };
    let is_apart = options.is_empty() || options.starts_with(' ');
    let is_address = address.len() <= MAX_ADDRESS && (bare.is_some() || !address.is_empty());
    (is_apart && is_address).then(|| (address.to_owned(), options.trim_matches(' ').to_owned()))
}

/// Where an address ends. The name of a mailbox may be in quotes; a way by other hosts may not be there.
fn end_of(text: &str) -> Option<usize> {
    let mut start = 0;
    if let Some(quoted) = text.strip_prefix('"') {
        let mut is_escaped = false;
        let end = quoted.find(|c| {
            let is_end = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        });
        start = end? + 2;
        if !text[start..].starts_with('@') {
            return None;
        }
    }
    let rest = &text[start..];
    let length = rest.find([' ', '>']).unwrap_or(rest.len());
    let is_plain = !rest[..length].contains(['<', '"', '\\', '(', ')', ',', ';']);
    // Only hosts without a name have colons, within brackets.
    let is_direct = !rest.starts_with('@') || start > 0;
    (is_plain && is_direct).then_some(start + length)
}

/// Reads these bytes as a line: what goes on to a server is one line, and means the same.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    let Ok(wish) = read(bytes) else { return };
    let can = ["SIZE", "8BITMIME", "SMTPUTF8"].map(str::to_owned);
    let said = match &wish {
        Wish::Mail(sender) => sender.command(&can),
        Wish::Recipient(recipient) => recipient.command(),
        _ => return,
    };
    let line = said.strip_suffix("\r\n").expect("a line");
    assert!(!line.contains(char::is_control), "{line:?}");
    assert_eq!(read(line.as_bytes()), Ok(wish), "{line:?}");
}

#[cfg(test)]
mod tests {
    use proptest::arbitrary::any;
    use proptest::collection::vec;
    use proptest::sample::select;

    use super::*;

    const WORDS: [&str; 14] = [
        "<",
        ">",
        "> ",
        "@",
        "\"",
        "\\",
        " ",
        "a",
        "b.c",
        "\u{fc}",
        "\u{2028}",
        " SIZE=1",
        " SMTPUTF8",
        "%",
    ];

    proptest::proptest! {
        #[test]
        fn what_goes_on_means_the_same(from in any::<bool>(), words in vec(select(&WORDS[..]), 0..12)) {
            let line = if from { "MAIL FROM:<" } else { "RCPT TO:<" };
            read_any((line.to_owned() + &words.concat()).as_bytes());
        }
    }

    fn sent(line: &str, can: &[&str]) -> Result<String, &'static str> {
        let can: Vec<_> = can.iter().map(|it| (*it).to_owned()).collect();
        match read(line.as_bytes())? {
            Wish::Mail(sender) => Ok(sender.command(&can)),
            Wish::Recipient(recipient) => Ok(recipient.command()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn senders_are_passed_on_with_what_the_server_can_do() {
        let all = &["SIZE", "8BITMIME", "SMTPUTF8"][..];
        for (said, can, got) in [
            ("MAIL FROM:<a@b.c>", all, "<a@b.c>"),
            ("mail from: a@b.c size=10", all, "<a@b.c> SIZE=10"),
            ("MAIL FROM:<>  BODY=8bitmime SMTPUTF8 AUTH=<>", all, "<> BODY=8BITMIME SMTPUTF8"),
            ("MAIL FROM:<a@b.c> SIZE=10 BODY=8BITMIME", &[], "<a@b.c>"),
            ("MAIL FROM:<\"a \\\" > b\"@[IPv6:::1]>", all, "<\"a \\\" > b\"@[IPv6:::1]>"),
            ("MAIL FROM:<\u{e4}@b.c> SMTPUTF8", all, "<\u{e4}@b.c> SMTPUTF8"),
        ] {
            assert_eq!(sent(said, can), Ok(format!("MAIL FROM:{got}\r\n")), "{said}");
        }
        for (wrong, code) in [
            ("MAIL", "501"),
            ("MAIL FROM:", "501"),
            ("MAIL FROM:<a@b.c", "501"),
            ("MAIL FROM:<a@b.c>SIZE=1", "501"),
            ("MAIL FROM:<@x:a@b.c>", "501"),
            ("MAIL FROM:<\"a\"b@c>", "501"),
            ("MAIL FROM:<a\rb@c>", "501"),
            ("MAIL FROM:<a@b.c> SIZE=x", "501"),
            ("MAIL FROM:<a@b.c> BODY=BINARYMIME", "555"),
            ("MAIL FROM:<a@b.c> RET=HDRS", "555"),
            ("MAIL FROM:<\u{e4}@b.c>", "553"),
        ] {
            let said = sent(wrong, all).expect_err(wrong);
            assert!(said.starts_with(code), "{wrong}: {said}");
        }
    }

    #[test]
    fn recipients_are_passed_on_to_their_domain_alone() {
        for (said, got) in [
            ("RCPT TO:<Anna@Example.COM.>", "<Anna@example.com>"),
            ("rcpt to: anna@example.com", "<anna@example.com>"),
            ("RCPT TO:<\"anna b\"@example.com>", "<\"anna b\"@example.com>"),
            ("RCPT TO:<anna@b\u{fc}cher.example>", "<anna@xn--bcher-kva.example>"),
            ("RCPT TO:<Postmaster>", "<Postmaster>"),
        ] {
            assert_eq!(sent(said, &[]), Ok(format!("RCPT TO:{got}\r\n")), "{said}");
        }
        for (wrong, code) in [
            ("RCPT TO:<>", "501"),
            ("RCPT TO:<anna>", "501"),
            ("RCPT TO:<@relay.example:anna@example.com>", "501"),
            ("RCPT TO:<anna%other.example@example.com>", "553"),
            ("RCPT TO:<other.example!anna@example.com>", "553"),
            ("RCPT TO:<\"anna@other.example\"@example.com>", "553"),
            ("RCPT TO:<anna@other.example@example.com>", "553"),
            ("RCPT TO:<anna@example.com> NOTIFY=NEVER", "555"),
        ] {
            let said = sent(wrong, &[]).expect_err(wrong);
            assert!(said.starts_with(code), "{wrong}: {said}");
        }
    }

    #[test]
    fn the_rest_is_told_apart() {
        let hello = |extended| Wish::Hello { name: "[::1]".to_owned(), extended };
        for (said, wish) in [
            ("EHLO [::1]", hello(true)),
            ("helo [::1] there", hello(false)),
            ("DATA", Wish::Data),
            ("data ", Wish::Data),
            ("BDAT 10 LAST", Wish::Chunk),
            ("AUTH PLAIN =", Wish::Auth(Bytes::from("PLAIN ="))),
            ("GET / HTTP/1.1", Wish::Unknown),
            ("", Wish::Unknown),
        ] {
            assert_eq!(read(said.as_bytes()), Ok(wish), "{said}");
        }
        for wrong in ["EHLO", "EHLO a<b", "DATA 5", "QUIT now"] {
            read(wrong.as_bytes()).expect_err(wrong);
        }
    }
}
