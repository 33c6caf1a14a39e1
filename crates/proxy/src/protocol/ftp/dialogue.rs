//! The state machine of an FTP control connection: lines from both sides go in, actions come out.
//! Replies keep the order of their commands. The server sees neither TLS nor the client's address,
//! and its data connections are always passive.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use crate::codec::ftp::{self, Command, Replies};

/// The most commands that wait for their replies.
const MAX_DUE: usize = 64;
/// Ports below this one belong to a machine's own services.
const FREE_PORTS: u16 = 1024;
/// What the proxy does itself, whatever the server can, as FEAT has it.
const OWN_FEATURES: &str = " EPRT\r\n EPSV\r\n PASV\r\n";
const TLS_FEATURES: &str = " AUTH TLS\r\n PBSZ\r\n PROT\r\n";
/// The words that a server's own such features begin with.
const REPLACED: [&str; 10] =
    ["AUTH", "PBSZ", "PROT", "CCC", "EPRT", "EPSV", "PASV", "SPSV", "CPSV", "SSCN"];

/// How the client's side is protected, and what else outlasts a change of the user.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Terms {
    pub(super) offers_tls: bool,
    pub(super) is_secure: bool,
    /// Data connections have TLS too.
    pub(super) is_private: bool,
    /// Whether the client has asked for names in UTF-8, which Windows does before it says its user.
    pub(super) is_utf8: bool,
}

/// What comes of a command while no user is known.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Before {
    /// This is the answer.
    Say(String),
    /// It is to go on within TLS.
    Secure,
    /// Its service is to be found.
    User,
    End,
}

/// How a client wants to have its next data connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// It connects, and is told an address.
    Passive,
    /// It connects to where it is connected already.
    Extended,
    /// It listens here.
    Active(SocketAddr),
}

/// What is to be done, in this order.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Order {
    TellClient(Vec<u8>),
    TellServer(Vec<u8>),
    /// The server listens at this port for a connection that the client wants so. The client is to be answered.
    Prepare(Way, u16),
}

/// What a reply of the server's is to.
#[derive(Debug)]
enum Due {
    /// To the connection; this is said after it.
    Greeting(Vec<u8>),
    /// To what the client has not said.
    Unheard,
    Passed,
    /// Whether its first line has come.
    Features(bool),
    /// To the question where it listens.
    Port(Way),
    /// The proxy's own, whose turn has not come.
    Own(String),
}

/// The conversation with one server.
#[derive(Debug)]
pub(super) struct Dialogue {
    client: IpAddr,
    due: VecDeque<Due>,
    replies: Replies,
    /// Whether the server is asked by EPSV. Old ones know PASV alone.
    is_extended: bool,
    /// Whether the server has taken its leave.
    is_over: bool,
}

impl Terms {
    /// Answers what is between the client and this node alone.
    fn own(&mut self, command: &Command) -> Option<String> {
        let kind = command.text().to_ascii_uppercase();
        let text = match command.verb.as_str() {
            "" => "501 Syntax error.",
            "AUTH" if self.is_secure => "503 TLS is already active.",
            "AUTH" if !self.offers_tls => "534 TLS is not available.",
            "AUTH" => "503 AUTH must be sent before USER.",
            "PBSZ" | "PROT" if !self.is_secure => "503 Send AUTH TLS first.",
            "PBSZ" => "200 PBSZ=0",
            "PROT" => match kind.as_str() {
                "C" | "P" => {
                    self.is_private = kind == "P";
                    "200 Command okay."
                }
                "S" | "E" => "536 Only protection levels C and P are supported.",
                _ => "504 Unknown protection level.",
            },
            "CCC" => "533 CCC is not allowed.",
            "LPRT" | "LPSV" | "SPSV" | "CPSV" | "SSCN" => "502 Use EPSV or EPRT.",
            _ => return None,
        };
        Some(text.to_owned())
    }

    fn features(self) -> String {
        let tls = if self.offers_tls { TLS_FEATURES } else { "" };
        format!("{tls}{OWN_FEATURES}")
    }

    /// Answers a client of which no user is known.
    pub(super) fn before(&mut self, command: &Command) -> Before {
        let kind = command.text().to_ascii_uppercase();
        let text = match command.verb.as_str() {
            "USER" => return Before::User,
            "QUIT" => return Before::End,
            "AUTH" if self.offers_tls && !self.is_secure => match kind.as_str() {
                "TLS" | "TLS-C" | "SSL" => return Before::Secure,
                _ => "504 Use AUTH TLS.",
            },
            "NOOP" => "200 Command okay.",
            "SYST" => "215 UNIX Type: L8",
            "FEAT" => return Before::Say(self.full_features()),
            "OPTS" if kind.starts_with("UTF8") => {
                self.is_utf8 = kind == "UTF8 ON" || kind == "UTF8";
                "200 Command okay."
            }
            "PASS" => "503 Send USER first.",
            _ => match self.own(command) {
                Some(answer) => return Before::Say(answer),
                None => "530 Send USER first.",
            },
        };
        Before::Say(text.to_owned())
    }

    fn full_features(self) -> String {
        format!("211-Features:\r\n{}211 End", self.features())
    }
}

impl Dialogue {
    /// Begins with a server that is to hear of this user.
    pub(super) fn new(client: IpAddr, terms: Terms, user: &Command) -> Self {
        let utf8: &[u8] = if terms.is_utf8 { b"OPTS UTF8 ON\r\n" } else { b"" };
        let mut due = VecDeque::from([Due::Greeting([utf8, &user.line()].concat())]);
        if terms.is_utf8 {
            due.push_back(Due::Unheard);
        }
        due.push_back(Due::Passed);
        Self { client, due, replies: Replies::default(), is_extended: true, is_over: false }
    }

    /// Whether the server has still to answer a command, or to confirm a transfer.
    pub(super) fn awaits_reply(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether the client's next command may be taken.
    pub(super) fn is_listening(&self) -> bool {
        let must_end = |due: &Due| matches!(due, Due::Greeting(_) | Due::Port(_));
        self.due.len() < MAX_DUE && !self.due.iter().any(must_end)
    }

    /// Whether the server has said who it is.
    pub(super) fn is_greeted(&self) -> bool {
        !matches!(self.due.front(), Some(Due::Greeting(_)))
    }

    /// Whether the server has said that it hangs up.
    pub(super) const fn is_over(&self) -> bool {
        self.is_over
    }

    /// Takes in a command of the client's.
    pub(super) fn said(&mut self, terms: &mut Terms, command: &Command) -> Vec<Order> {
        if let Some(answer) = terms.own(command) {
            return self.answer(answer);
        }
        let text = command.text();
        let refusal = match command.verb.as_str() {
            "PASV" if self.client.is_ipv4() => return self.ask(Way::Passive),
            "PASV" => "425 Use EPSV on IPv6 connections.",
            "EPSV" => match (text, self.client.is_ipv4()) {
                ("", _) | ("1", true) | ("2", false) => return self.ask(Way::Extended),
                (all, _) if all.eq_ignore_ascii_case("ALL") => "200 Command okay.",
                (_, true) => "522 Network protocol not supported, use (1)",
                (_, false) => "522 Network protocol not supported, use (2)",
            },
            "PORT" | "EPRT" => match ftp::address(command) {
                Some(at) if at.ip() == self.client && at.port() >= FREE_PORTS => {
                    return self.ask(Way::Active(at));
                }
                // It would have this node connect to others in its place (RFC 2577).
                Some(_) => "504 Only the client's address and a port above 1023 are allowed.",
                None => "501 Invalid address.",
            },
            verb => {
                let due = if verb == "FEAT" { Due::Features(false) } else { Due::Passed };
                self.due.push_back(due);
                return vec![Order::TellServer(command.line())];
            }
        };
        self.answer(refusal.to_owned())
    }

    /// Answers in its turn what the server is not to hear.
    pub(super) fn answer(&mut self, text: String) -> Vec<Order> {
        self.due.push_back(Due::Own(text));
        self.take_turns()
    }

    fn ask(&mut self, way: Way) -> Vec<Order> {
        self.due.push_back(Due::Port(way));
        vec![self.question()]
    }

    fn question(&self) -> Order {
        let question: &[u8] = if self.is_extended { b"EPSV\r\n" } else { b"PASV\r\n" };
        Order::TellServer(question.to_vec())
    }

    /// Says what the proxy has to say itself and is first in the line.
    fn take_turns(&mut self) -> Vec<Order> {
        let mut orders = Vec::new();
        while let Some(Due::Own(text)) = self.due.front() {
            orders.push(Order::TellClient(format!("{text}\r\n").into_bytes()));
            self.due.pop_front();
        }
        orders
    }

    /// Takes in a line of the server's.
    pub(super) fn replied(&mut self, terms: Terms, line: &[u8]) -> Vec<Order> {
        let pass = || vec![Order::TellClient(line.to_vec())];
        let code = self.replies.take(line);
        self.is_over |= matches!(code, Some(221 | 421));
        if code == Some(421) {
            // It may come at any time, and is the last.
            return pass();
        }
        // After one that begins with 1 comes another.
        let last = code.filter(|code| *code >= 200);
        let Some(due) = self.due.front_mut() else { return pass() };
        let mut orders = match (due, last) {
            (Due::Passed | Due::Own(_), _) => pass(),
            (Due::Greeting(after), Some(200..300)) => {
                vec![Order::TellServer(std::mem::take(after))]
            }
            (Due::Greeting(_), Some(_)) => {
                self.due.truncate(1);
                pass()
            }
            (Due::Greeting(_) | Due::Unheard | Due::Port(_), None) | (Due::Unheard, _) => {
                Vec::new()
            }
            (Due::Features(begun), _) => features(terms, line, last, begun),
            (Due::Port(way), Some(227 | 229)) => match ftp::port(line) {
                Some(port) => vec![Order::Prepare(*way, port)],
                None => {
                    vec![Order::TellClient(b"425 The server returned no data port.\r\n".to_vec())]
                }
            },
            (Due::Port(_), Some(500..=504 | 522)) if self.is_extended => {
                self.is_extended = false;
                return vec![self.question()];
            }
            (Due::Port(_), Some(_)) => pass(),
        };
        if last.is_some() {
            self.due.pop_front();
            orders.extend(self.take_turns());
        }
        orders
    }
}

/// Puts the proxy's features in the place of the server's of the kind.
fn features(terms: Terms, line: &[u8], last: Option<u16>, begun: &mut bool) -> Vec<Order> {
    let pass = line.to_vec();
    let said = match (last, std::mem::replace(begun, true)) {
        // It has none, or knows no such question.
        (Some(_), false) => format!("{}\r\n", terms.full_features()).into_bytes(),
        (Some(_), true) => [terms.features().as_bytes(), &pass].concat(),
        (None, false) => pass,
        (None, true) => {
            let name = line.trim_ascii_start().split(|byte| !byte.is_ascii_alphanumeric()).next();
            let name = name.unwrap_or_default();
            if REPLACED.iter().any(|own| own.as_bytes().eq_ignore_ascii_case(name)) {
                return Vec::new();
            }
            pass
        }
    };
    vec![Order::TellClient(said)]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client of a server that has greeted it.
    struct Talk(Dialogue, Terms);

    impl Talk {
        fn begin(terms: Terms) -> Self {
            let mut talk =
                Self(Dialogue::new([10, 0, 0, 1].into(), terms, &command("USER a")), terms);
            assert!(!talk.0.is_listening() && !talk.0.is_greeted());
            assert_eq!(talk.server("220-Hi"), "");
            let told = if terms.is_utf8 { "> OPTS UTF8 ON > USER a" } else { "> USER a" };
            assert_eq!(talk.server("220 Hi"), told);
            if terms.is_utf8 {
                assert_eq!(talk.server("200 Yes"), "", "the client did not ask for it");
            }
            assert_eq!(talk.server("331 Password"), "< 331 Password");
            assert!(talk.0.is_listening() && talk.0.is_greeted());
            talk
        }

        fn client(&mut self, line: &str) -> String {
            shown(&self.0.said(&mut self.1, &command(line)))
        }

        fn server(&mut self, line: &str) -> String {
            shown(&self.0.replied(self.1, format!("{line}\r\n").as_bytes()))
        }
    }

    fn command(line: &str) -> Command {
        ftp::command(format!("{line}\r\n").as_bytes()).expect("no fault").expect("whole").0
    }

    /// What goes to the server, to the client, and what is to be done.
    fn shown(orders: &[Order]) -> String {
        let lines = |to: &str, bytes: &[u8]| {
            let text = String::from_utf8(bytes.to_vec()).expect("text");
            text.lines().map(|line| format!("{to} {line}")).collect::<Vec<_>>().join(" ")
        };
        let shown = orders.iter().map(|order| match order {
            Order::TellClient(bytes) => lines("<", bytes),
            Order::TellServer(bytes) => lines(">", bytes),
            Order::Prepare(way, port) => format!("{way:?} {port}"),
        });
        shown.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn answers_come_in_the_order_of_their_commands() {
        let mut talk = Talk::begin(Terms { is_secure: true, is_utf8: true, ..Terms::default() });
        assert_eq!(talk.client("CWD a"), "> CWD a");
        assert_eq!(talk.client("PROT P"), "", "its turn has not come");
        assert_eq!(talk.client("RETR a"), "> RETR a");
        assert!(talk.1.is_private);
        assert_eq!(talk.server("250 There"), "< 250 There < 200 Command okay.");
        assert_eq!(talk.server("150 Soon"), "< 150 Soon");
        assert_eq!(talk.client("ABOR"), "> ABOR");
        assert_eq!(talk.server("426 Cut"), "< 426 Cut");
        assert_eq!(talk.server("226 Yes"), "< 226 Yes");
        assert_eq!(talk.server("421 Bye"), "< 421 Bye", "though nobody asked");
        assert!(talk.0.is_over());
    }

    #[test]
    fn a_server_always_listens_and_an_old_one_is_asked_as_it_knows() {
        let mut talk = Talk::begin(Terms::default());
        assert_eq!(talk.client("PORT 10,0,0,1,195,80"), "> EPSV");
        assert!(!talk.0.is_listening(), "what follows may need the connection");
        assert_eq!(talk.server("500 What?"), "> PASV");
        let at = "Active(10.0.0.1:50000) 7";
        assert_eq!(talk.server("227 At (192,0,2,1,0,7)."), at);
        assert_eq!(talk.client("EPSV 1"), "> PASV");
        assert_eq!(talk.server("530 Who?"), "< 530 Who?");
        assert_eq!(talk.client("PASV"), "> PASV");
        assert_eq!(talk.server("227 At (192,0,2,1)."), "< 425 The server returned no data port.");
        for (none, answer) in [("EPSV 2", "< 522"), ("EPSV ALL", "< 200"), ("LPSV", "< 502")] {
            let said = talk.client(none);
            assert!(said.starts_with(answer), "{none}: {said}");
        }
        assert!(talk.0.is_listening());
    }

    #[test]
    fn what_the_proxy_can_replaces_what_the_server_can() {
        let own = "< 211-Features: <  EPRT <  EPSV <  PASV < 211 End";
        let mut talk = Talk::begin(Terms::default());
        for none in ["211 Nothing", "500 What?"] {
            assert_eq!(talk.client("FEAT"), "> FEAT");
            assert_eq!(talk.server(none), own);
        }
        assert_eq!(talk.client("FEAT"), "> FEAT");
        let lines = ["211-Has:", " auth tls", " MDTM", " PASV", "211 End"];
        let said = lines.map(|line| talk.server(line));
        assert_eq!(said, ["< 211-Has:", "", "<  MDTM", "", "<  EPRT <  EPSV <  PASV < 211 End"]);
    }
}
