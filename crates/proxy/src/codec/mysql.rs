//! The packets of MySQL's connection phase
//! (<https://dev.mysql.com/doc/dev/mysql-server/latest/page_protocol_connection_phase.html>). The
//! command phase is tracked in `tunnel::drain`.

use std::io;
use std::sync::Arc;

/// What both sides of a connection may be able to do. Those that are not named here pass as they are.
pub(crate) const LONG_PASSWORD: u32 = 1;
pub(crate) const WITH_DATABASE: u32 = 1 << 3;
const COMPRESS: u32 = 1 << 5;
pub(crate) const PROTOCOL_41: u32 = 1 << 9;
pub(crate) const TLS: u32 = 1 << 11;
const SECURE_CONNECTION: u32 = 1 << 15;
pub(crate) const PLUGIN_AUTH: u32 = 1 << 19;
const ATTRIBUTES: u32 = 1 << 20;
const LONG_PROOFS: u32 = 1 << 21;
const ZSTD: u32 = 1 << 26;
const MORE_CAPABILITIES: u32 = 1 << 29;

/// What would change the bytes after the login for this node too.
pub(crate) const HIDDEN: u32 = COMPRESS | TLS | ZSTD;
/// That, and what would change the login in ways that nobody knows yet.
const NOT_OFFERED: u32 = HIDDEN | MORE_CAPABILITIES;
/// What MySQL 5.7 and MariaDB 10.2 have in common with all that came after them.
const COMMON: u32 = 0x81ff_f7fe & !NOT_OFFERED;
/// What each login through a node takes.
const NEEDED: u32 = PROTOCOL_41 | PLUGIN_AUTH;
/// What is told of the version as long as no server has said its own.
const VERSION: &str = "8.0.11";
/// The longest packet of a login. Clients may add 64 KiB about themselves, but have some 300 bytes to say.
const MAX_PACKET: usize = 60 * 1024;

/// Proofs that say nothing to somebody who listens in, nor to whom they are for. Others are never asked for by a
/// greeting: it is the first thing that a client answers, by whatever means.
const HARMLESS: [&str; 2] = [NATIVE, SHA2];
pub(crate) const NATIVE: &str = "mysql_native_password";
pub(crate) const SHA2: &str = "caching_sha2_password";
pub(crate) const ED25519: &str = "client_ed25519";
/// What nobody proves himself by. Servers answer with the way that is the user's.
const NONE: &str = "flocker";

/// What a server says first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) version: String,
    /// The number of its thread for the connection, by which others may end what it does.
    pub(crate) thread: u32,
    pub(crate) capabilities: u32,
    /// More of them, of MariaDB.
    pub(crate) extended: u32,
    pub(crate) charset: u8,
    pub(crate) status: u16,
    pub(crate) plugin: String,
}

/// What a client answers to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// To go on within TLS.
    Tls,
    Login(Login),
}

/// Who wants in, and to what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) capabilities: u32,
    pub(crate) extended: u32,
    /// The longest packet that it takes, and its character set.
    wishes: [u8; 5],
    pub(crate) user: Vec<u8>,
    pub(crate) database: Vec<u8>,
    /// What it says about itself, with its length before it.
    attributes: Vec<u8>,
}

/// The number of the first packet in these bytes and its length with its head, if it is whole.
pub(crate) fn framed(bytes: &[u8]) -> io::Result<Option<(u8, usize)>> {
    let Some(&[low, middle, high, number]) = bytes.first_chunk() else { return Ok(None) };
    let length = 4 + u32::from_le_bytes([low, middle, high, 0]) as usize;
    if length > MAX_PACKET {
        return Err(wrong("the peer does not use the MySQL protocol"));
    }
    Ok((bytes.len() >= length).then_some((number, length)))
}

/// A packet with this number.
pub(crate) fn packet(number: u8, payload: &[u8]) -> Vec<u8> {
    let [low, middle, high, ..] = u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes();
    [&[low, middle, high, number], payload].concat()
}

/// An error, as a server says it to a client that has said who it is.
pub(crate) fn error(code: u16, state: &str, text: &str) -> Vec<u8> {
    [&[255], &code.to_le_bytes()[..], b"#", state.as_bytes(), text.as_bytes()].concat()
}

/// The code and the text of an error, if this is one. A greeting's place it takes without a state.
pub(crate) fn refused(payload: &[u8]) -> Option<(u16, String)> {
    let [255, low, high, text @ ..] = payload else { return None };
    let text = text.strip_prefix(b"#").and_then(|rest| rest.get(5..)).unwrap_or(text);
    Some((u16::from_le_bytes([*low, *high]), String::from_utf8_lossy(text).into_owned()))
}

/// The way to prove oneself that a server asks for, if it asks for another than before.
pub(crate) fn asked_for(payload: &[u8]) -> Option<&[u8]> {
    let mut rest = payload.strip_prefix(&[254])?;
    Some(text(&mut rest))
}

/// The two parts of the challenge in a greeting.
pub(crate) fn challenge(mut greeting: &[u8]) -> Vec<u8> {
    let _version = text(&mut greeting);
    [4..12, 31..43].map(|part| greeting.get(part).unwrap_or_default()).concat()
}

/// Whether a client's answer to the greeting has a proof that is not empty.
pub(crate) fn has_proof(login: &[u8]) -> bool {
    let mut rest = login.get(32..).unwrap_or_default();
    let _user = text(&mut rest);
    rest.first() != Some(&0)
}

/// Whether a client can mean this as a proof. Of others a server thinks as [`wrong_proof`] says.
pub(crate) fn is_proof(plugin: &[u8], said: &[u8]) -> bool {
    match std::str::from_utf8(plugin) {
        Ok(NATIVE) => matches!(said.len(), 0 | 20),
        Ok(ED25519) => said.len() == 64,
        _ => true,
    }
}

/// A proof that a server takes for a wrong one, and not for a broken client: after some of these it shuts out the
/// address that they came from (`max_connect_errors`), and for it that is this node's.
pub(crate) fn wrong_proof(plugin: &[u8]) -> Vec<u8> {
    match std::str::from_utf8(plugin) {
        Ok(NATIVE) => vec![0; 20],
        Ok(ED25519) => vec![0; 64],
        _ => vec![0],
    }
}

impl Greeting {
    /// Reads a server's first packet.
    pub(crate) fn read(payload: &[u8]) -> Option<Self> {
        let mut rest = payload.strip_prefix(&[10])?;
        let version = String::from_utf8_lossy(text(&mut rest)).into_owned();
        let thread = u32::from_le_bytes(next(&mut rest)?);
        let [.., low, middle, charset] = next::<12>(&mut rest)?;
        let status = u16::from_le_bytes(next(&mut rest)?);
        let [high, highest, ..] = next::<9>(&mut rest)?;
        let extended = u32::from_le_bytes(next(&mut rest)?);
        let _challenge = next::<13>(&mut rest)?;
        let plugin = String::from_utf8_lossy(text(&mut rest)).into_owned();
        let capabilities = u32::from_le_bytes([low, middle, high, highest]);
        Some(Self { version, thread, capabilities, extended, charset, status, plugin })
    }

    /// What holds for whichever of these servers it will be, `all` if there are no others.
    pub(crate) fn common(known: &[Arc<Self>], all: bool) -> Self {
        let mut common = Self {
            version: VERSION.to_owned(),
            thread: 0,
            capabilities: COMMON,
            extended: 0,
            // UTF-8, of up to four bytes.
            charset: 45,
            // Each statement for itself.
            status: 2,
            plugin: NATIVE.to_owned(),
        };
        // Drivers ask newer servers for less that others don't know.
        let Some(newest) = known.iter().max_by_key(|one| &one.version) else { return common };
        (common.version, common.charset) = (newest.version.clone(), newest.charset);
        if all {
            common.capabilities =
                known.iter().fold(!NOT_OFFERED, |all, one| all & one.capabilities);
            common.extended = known.iter().fold(u32::MAX, |all, one| all & one.extended);
        }
        // Without these nobody logs in here, whatever a server lacks: its clients are to hear why.
        common.capabilities |= NEEDED;
        let is_theirs = |plugin: &&str| known.iter().all(|one| one.plugin == **plugin);
        if let Some(plugin) = HARMLESS.iter().find(|plugin| is_theirs(plugin)) {
            common.plugin = (*plugin).to_owned();
        }
        common
    }

    /// Whether all these servers have TLS by default. Other servers' clients may refuse a self-signed certificate, or
    /// lack TLS 1.2.
    pub(crate) fn logins_need_tls(known: &[Arc<Self>]) -> bool {
        !known.is_empty() && known.iter().all(|one| one.has_default_tls())
    }

    /// Whether it offers TLS and is at least MySQL 8 or MariaDB 11.4, whose clients expect a self-signed certificate.
    pub(crate) fn has_default_tls(&self) -> bool {
        let numbers = self.version.trim_start_matches("5.5.5-").split('.');
        let release = numbers.take(2).map(|number| number.parse().unwrap_or(0_u32));
        let is_new_mariadb = self.version.contains("MariaDB") && release.ge([11, 4]);
        self.capabilities & TLS != 0 && (self.plugin == SHA2 || is_new_mariadb)
    }

    /// The packet's content, with a challenge that is asked for nothing.
    pub(crate) fn write(&self, thread: u32, challenge: &[u8; 20]) -> Vec<u8> {
        let [low, middle, high, highest] = self.capabilities.to_le_bytes();
        let (first, second) = challenge.split_at(8);
        let length = 21;
        [
            &[10],
            self.version.as_bytes(),
            &[0],
            &thread.to_le_bytes(),
            first,
            &[0, low, middle, self.charset],
            &self.status.to_le_bytes(),
            &[high, highest, length],
            &[0; 6],
            &self.extended.to_le_bytes(),
            second,
            &[0],
            self.plugin.as_bytes(),
            &[0],
        ]
        .concat()
    }
}

impl Answer {
    /// Reads what a client answers to this greeting.
    pub(crate) fn read(payload: &[u8], greeting: &Greeting) -> io::Result<Self> {
        let cut = || wrong("the login packet is truncated");
        let mut rest = payload;
        let said = match next(&mut rest) {
            Some(said) => u32::from_le_bytes(said),
            None => return Err(cut()),
        };
        if said & PROTOCOL_41 == 0 {
            return Err(wrong("the client's protocol is older than MySQL 4.1"));
        }
        // Some say what they could do, whatever the server can.
        let capabilities = said & (greeting.capabilities | LONG_PASSWORD);
        let wishes: [u8; 5] = next(&mut rest).ok_or_else(cut)?;
        if matches!(wishes[4], 35 | 54..=56 | 60..=62 | 90 | 101..=151 | 159..=183) {
            // UCS-2, UTF-16 and UTF-32 are for columns.
            return Err(wrong("the client requested an unsupported character set"));
        }
        let _reserved = next::<19>(&mut rest).ok_or_else(cut)?;
        let extended = u32::from_le_bytes(next(&mut rest).ok_or_else(cut)?);
        // Whoever says that it is MySQL's own has none.
        let extended = if said & LONG_PASSWORD == 0 { extended & greeting.extended } else { 0 };
        if rest.is_empty() && capabilities & TLS != 0 {
            return Ok(Self::Tls);
        }
        let user = text(&mut rest).to_vec();
        match capabilities & (LONG_PROOFS | SECURE_CONNECTION) {
            0 => drop(text(&mut rest)),
            SECURE_CONNECTION => {
                let [length] = next(&mut rest).ok_or_else(cut)?;
                rest = rest.get(usize::from(length)..).ok_or_else(cut)?;
            }
            _ => drop(part(&mut rest).ok_or_else(cut)?),
        }
        let database = if capabilities & WITH_DATABASE == 0 { &[] } else { text(&mut rest) };
        let database = database.to_vec();
        if capabilities & PLUGIN_AUTH != 0 {
            text(&mut rest);
        }
        let attributes = if capabilities & ATTRIBUTES == 0 { None } else { part(&mut rest) };
        // Nobody misses them, but servers don't forgive broken ones.
        let capabilities = attributes.map_or(capabilities & !ATTRIBUTES, |_| capabilities);
        let attributes = attributes.unwrap_or_default().to_vec();
        Ok(Self::Login(Login { capabilities, extended, wishes, user, database, attributes }))
    }
}

impl Login {
    /// For a session of the node's own.
    pub(crate) fn of_node(user: &str) -> Self {
        Self {
            capabilities: NEEDED | SECURE_CONNECTION | LONG_PASSWORD,
            extended: 0,
            // 16 MiB and UTF-8.
            wishes: [0, 0, 0, 1, 45],
            user: user.into(),
            database: Vec::new(),
            attributes: Vec::new(),
        }
    }

    /// Whether the client names itself as a dump program.
    pub(crate) fn is_dump(&self) -> bool {
        let names: [&[u8]; 2] = [b"program_name\x09mysqldump", b"program_name\x0cmariadb-dump"];
        names.iter().any(|name| self.attributes.windows(name.len()).any(|it| it == *name))
    }

    /// Whether all that was agreed with the client holds with this server.
    pub(crate) fn suits(&self, server: &Greeting) -> bool {
        let needed = self.capabilities & !(TLS | LONG_PASSWORD) | NEEDED;
        needed & !server.capabilities == 0 && self.extended & !server.extended == 0
    }

    /// A packet's content by which the server is asked to go on within TLS.
    pub(crate) fn wish_for_tls(&self) -> Vec<u8> {
        self.head(self.capabilities | TLS)
    }

    /// A packet's content by which the server hears who it is, and has to ask for the proof itself.
    pub(crate) fn introduction(&self, tls: bool) -> Vec<u8> {
        let capabilities = if tls { self.capabilities | TLS } else { self.capabilities & !TLS };
        let mut said = self.head(capabilities);
        let mut say = |text: &[u8]| {
            said.extend_from_slice(text);
            said.push(0);
        };
        say(&self.user);
        // An empty proof is a length of nothing.
        say(&[]);
        if capabilities & WITH_DATABASE != 0 {
            say(&self.database);
        }
        say(NONE.as_bytes());
        said.extend_from_slice(&self.attributes);
        said
    }

    fn head(&self, capabilities: u32) -> Vec<u8> {
        let capabilities = capabilities.to_le_bytes();
        [&capabilities[..], &self.wishes, &[0; 19], &self.extended.to_le_bytes()].concat()
    }
}

fn wrong(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_owned())
}

fn next<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (found, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*found)
}

/// Takes the text up to a zero, or all that is left: some leave out the last one.
fn text<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let end = rest.iter().position(|byte| *byte == 0).unwrap_or(rest.len());
    let (found, after) = rest.split_at(end);
    *rest = after.get(1..).unwrap_or_default();
    found
}

/// Takes a part that begins with its length, and gives it with that.
fn part<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match **rest {
        [length @ ..=250, ..] => 1 + usize::from(length),
        [252, low, high, ..] => 3 + usize::from(u16::from_le_bytes([low, high])),
        // Longer ones fit into no packet of a login.
        _ => return None,
    };
    let (found, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARIADB: &[u8] =
        b"\n5.5.5-10.11.19-MariaDB-0+deb12u1\0\x05\0\0\0_!$0c&0]\0\xfe\xf7\x08\x02\0\xff\x81\x15\
        \0\0\0\0\0\0\x1d\0\0\0fhX_Te${dbA[\0mysql_native_password\0";
    const MYSQL: &[u8] = b"\n9.6.0\0\n\0\0\0./kd\x18H\x10\x14\0\xff\xff\xe0\x02\0\xff\xdf\x15\
        \0\0\0\0\0\0\0\0\0\0\x01)_?\x16^7dme3f\0caching_sha2_password\0";
    /// MariaDB's client, to its own server.
    const LOGIN: &[u8] =
        b"\x8c\xa2\xbf\0\0\0\0\x10\x21\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x1d\0\0\0anna\0\
        \x0812345678shop\0mysql_native_password\0\x06\x03_os\x01x";

    fn heard(bytes: &[u8]) -> Arc<Greeting> {
        Arc::new(Greeting::read(bytes).expect("a greeting"))
    }

    #[test]
    fn clients_are_greeted_as_by_their_server_if_there_is_one_alone() {
        for (server, version, plugin) in
            [(MARIADB, "5.5.5-10.11.19-MariaDB-0+deb12u1", NATIVE), (MYSQL, "9.6.0", SHA2)]
        {
            let server = heard(server);
            let shown = Greeting::common(&[Arc::clone(&server)], true);
            assert_eq!((shown.version.as_str(), shown.plugin.as_str()), (version, plugin));
            assert_eq!(shown.capabilities, server.capabilities & !NOT_OFFERED);
            assert_eq!((shown.extended, shown.charset), (server.extended, server.charset));
            let written = shown.write(300, b"12345678901234567890");
            assert_eq!(challenge(&written), b"12345678901234567890");
            assert_eq!(Greeting::read(&written), Some(Greeting { thread: 300, ..shown }));
        }
    }

    #[test]
    fn several_servers_are_promised_for_only_in_what_they_share() {
        let both = [heard(MYSQL), heard(MARIADB)];
        let shown = Greeting::common(&both, true);
        assert_eq!((shown.capabilities, shown.extended), (COMMON, 0));
        assert_eq!((shown.version.as_str(), shown.plugin.as_str()), ("9.6.0", NATIVE));
        for known in [&both[..1], &[]] {
            let shown = Greeting::common(known, false);
            assert_eq!((shown.capabilities, shown.extended), (COMMON, 0), "another is not known");
        }
        // The first thing that is sent must not be the password.
        let clear = Greeting { plugin: "sha256_password".to_owned(), ..(*both[0]).clone() };
        assert_eq!(Greeting::common(&[Arc::new(clear)], true).plugin, NATIVE);
    }

    #[test]
    fn logins_need_tls_only_if_every_server_has_it_by_default() {
        let with =
            |bytes, capabilities| Arc::new(Greeting { capabilities, ..(*heard(bytes)).clone() });
        for (release, expected) in [("11.3", false), ("11.4", true), ("12.0", true)] {
            let version = format!("{release}.2-MariaDB");
            let mariadb = Greeting { version, capabilities: TLS, ..(*heard(MARIADB)).clone() };
            assert_eq!(Greeting::logins_need_tls(&[heard(MYSQL), Arc::new(mariadb)]), expected);
        }
        for known in [vec![], vec![with(MYSQL, COMMON)], vec![heard(MYSQL), with(MARIADB, TLS)]] {
            assert!(!Greeting::logins_need_tls(&known), "{known:?}");
        }
    }

    #[test]
    fn what_servers_would_not_forgive_does_not_reach_them() {
        let greeting = heard(MARIADB);
        // More about itself than there is.
        let mut said = LOGIN.to_vec();
        said[LOGIN.len() - 7] = 60;
        let Ok(Answer::Login(login)) = Answer::read(&said, &greeting) else { panic!("a login") };
        assert!(login.attributes.is_empty() && login.capabilities & ATTRIBUTES == 0);
        said[8] = 35;
        Answer::read(&said, &greeting).expect_err("UCS-2");
        for (plugin, proof, is_proof) in [
            (NATIVE, 20, true),
            (NATIVE, 0, true),
            (NATIVE, 5, false),
            (ED25519, 64, true),
            (ED25519, 20, false),
            ("dialog", 5, true),
        ] {
            assert_eq!(super::is_proof(plugin.as_bytes(), &vec![1; proof]), is_proof, "{plugin}");
            assert!(super::is_proof(plugin.as_bytes(), &wrong_proof(plugin.as_bytes())));
        }
    }

    #[test]
    fn a_wish_for_tls_is_a_login_without_a_user() {
        let mut greeting = (*heard(MYSQL)).clone();
        let mut said = LOGIN[..32].to_vec();
        said[1] |= 8;
        assert_eq!(Answer::read(&said, &greeting).expect("a wish"), Answer::Tls);
        greeting.capabilities &= !TLS;
        Answer::read(&said, &greeting).expect_err("none was offered");
    }

    #[test]
    fn a_login_reaches_the_server_without_its_proof() {
        let greeting = heard(MARIADB);
        let Ok(Answer::Login(login)) = Answer::read(LOGIN, &greeting) else { panic!("a login") };
        assert_eq!((&login.user[..], &login.database[..]), (&b"anna"[..], &b"shop"[..]));
        assert!(login.suits(&greeting) && !login.suits(&heard(MYSQL)), "it has no such extensions");
        let told = login.introduction(false);
        let expected = b"anna\0\0shop\0flocker\0\x06\x03_os\x01x";
        assert_eq!(told[..32], LOGIN[..32]);
        assert_eq!(told[32..], expected[..], "{}", told.escape_ascii());
        for length in 0..LOGIN.len() {
            // Some ends are no loss.
            drop(Answer::read(&LOGIN[..length], &greeting));
        }
    }
}
