//! The SSH transport (RFC 4253) of a client or server, as a state machine without I/O. It performs
//! key exchange and rekeying, and does not interpret higher-level messages.

use std::io;

use bytes::{Buf as _, BytesMut};

use super::kex::{self, Agreed, Half, Hash, Offer, Role, Seen};
use super::key::SshKey;
use super::packet::{self, Material, Opener, Sealer};
use super::signature;
use super::wire::{Fields, Put as _, message, wrong};

/// The identification strings as a client and as a server. OpenSSH's client reports a closed output only to a
/// server whose software version begins with "OpenSSH".
const VERSIONS: [&[u8]; 2] = [b"SSH-2.0-Flocker", b"SSH-2.0-OpenSSH_compatible Flocker"];
/// The longest line by which a side says its version (RFC 4253, section 4.2).
const MAX_VERSION: usize = 255;
/// The most that a server may say before that.
const MAX_GREETING: usize = 8 * 1024;
/// The most that is sealed with one key (RFC 4253, section 9).
const MAX_SEALED: u64 = 1 << 30;

/// How far the two are with their keys.
enum Phase {
    /// The other has yet to say its version. This side's offer is said.
    Greeting(Vec<u8>),
    /// The other's offer is awaited. This is the own.
    Offered(Vec<u8>),
    /// Both offers are known, and the halves of the secret are exchanged.
    Meeting(Box<Meeting>),
    /// This side uses the new keys. The other has yet to.
    Renewing(Material),
    Settled,
}

struct Meeting {
    offers: [Vec<u8>; 2],
    agreed: Agreed,
    /// The client's.
    half: Option<Half>,
}

/// One side of a connection.
pub(crate) struct Transport {
    role: Role,
    /// A server's.
    key: Option<SshKey>,
    opener: Opener,
    sealer: Sealer,
    phase: Phase,
    versions: [Vec<u8>; 2],
    session: Option<Hash>,
    is_strict: bool,
    /// Whether [`Self::hear`] returns debug messages, which it otherwise ignores.
    pub(crate) returns_debug: bool,
    /// What is to be written to the other.
    pub(crate) out: BytesMut,
    /// What waits for new keys.
    waiting: Vec<BytesMut>,
    waiting_bytes: usize,
    most_sealed: u64,
}

impl Transport {
    /// The server's side, which proves itself with this key.
    pub(crate) fn server(key: SshKey) -> io::Result<Self> {
        Self::new(Role::Server, Some(key))
    }

    pub(crate) fn client() -> io::Result<Self> {
        Self::new(Role::Client, None)
    }

    fn new(role: Role, key: Option<SshKey>) -> io::Result<Self> {
        let offer = kex::offer(role)?;
        let mut out = BytesMut::from(&[VERSIONS[role as usize], b"\r\n"].concat()[..]);
        let mut sealer = Sealer::new();
        sealer.seal(&offer, &mut out)?;
        Ok(Self {
            role,
            key,
            opener: Opener::new(),
            sealer,
            phase: Phase::Greeting(offer),
            versions: VERSIONS.map(<[u8]>::to_vec),
            session: None,
            is_strict: false,
            returns_debug: false,
            out,
            waiting: Vec::new(),
            waiting_bytes: 0,
            most_sealed: MAX_SEALED,
        })
    }

    /// What signatures of this session are for, once there are keys.
    pub(crate) fn session(&self) -> &[u8] {
        self.session.as_ref().map_or(&[], |session| session)
    }

    /// The server's identification string.
    pub(crate) fn server_version(&self) -> &[u8] {
        &self.versions[Role::Server as usize]
    }

    /// Takes packets as long as they may be between those who know each other.
    pub(crate) fn trust(&mut self) {
        self.opener.most = packet::MAX_PACKET;
    }

    /// Whether keys are being agreed upon. What that takes has to be heard, whatever else waits.
    pub(crate) const fn is_renewing(&self) -> bool {
        !matches!(self.phase, Phase::Settled)
    }

    /// How much waits to be written.
    pub(crate) fn load(&self) -> usize {
        self.out.len() + self.waiting_bytes
    }

    /// Seals a message for the other, once there are keys to do it with.
    pub(crate) fn say(&mut self, message: &[u8]) -> io::Result<()> {
        if matches!(self.phase, Phase::Settled | Phase::Renewing(_)) {
            self.sealer.seal(message, &mut self.out)?;
        } else {
            self.waiting_bytes += message.len();
            self.waiting.push(message.into());
        }
        self.renew_if_due()
    }

    /// Seals the last message. It waits for nothing: keys that are agreed upon stay in use until they are changed.
    pub(crate) fn say_last(&mut self, message: &[u8]) -> io::Result<()> {
        self.sealer.seal(message, &mut self.out)
    }

    /// Takes the next message that is not about the transport itself, if it has come as a whole.
    pub(crate) fn hear(&mut self, read: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        if matches!(self.phase, Phase::Greeting(_)) && !self.greeted(read)? {
            return Ok(None);
        }
        while let Some(message) = self.opener.open(read)? {
            if let Some(message) = self.handle(message)? {
                self.renew_if_due()?;
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Looks for the other's version. Whether it is there.
    fn greeted(&mut self, read: &mut BytesMut) -> io::Result<bool> {
        let mut passed = 0;
        let version = loop {
            let rest = &read[passed..];
            let Some(length) = rest.iter().position(|byte| *byte == b'\n') else {
                let most = if self.role == Role::Client { MAX_GREETING } else { MAX_VERSION };
                let may_be =
                    self.role == Role::Client || b"SSH-".iter().zip(rest).all(|(a, b)| a == b);
                return if may_be && read.len() < most {
                    Ok(false)
                } else {
                    Err(wrong("the peer does not use the SSH protocol"))
                };
            };
            let line = &rest[..length];
            passed += length + 1;
            let is_version = line.starts_with(b"SSH-2.0-") || line.starts_with(b"SSH-1.99-");
            if is_version && length < MAX_VERSION {
                break line.strip_suffix(b"\r").unwrap_or(line).to_vec();
            }
            // Servers may greet first.
            if self.role == Role::Server || passed > MAX_GREETING || line.starts_with(b"SSH-") {
                return Err(wrong("the peer does not support SSH version 2"));
            }
        };
        read.advance(passed);
        self.versions[1 - self.role as usize] = version;
        if let Phase::Greeting(offer) = std::mem::replace(&mut self.phase, Phase::Settled) {
            self.phase = Phase::Offered(offer);
        }
        Ok(true)
    }

    /// Whether the other may speak of other things than keys.
    fn is_open(&self) -> bool {
        self.session.is_some() && matches!(self.phase, Phase::Settled | Phase::Offered(_))
    }

    /// Acts on a message about the transport; any other is returned.
    fn handle(&mut self, message: BytesMut) -> io::Result<Option<BytesMut>> {
        match message[0] {
            message::DISCONNECT => return Ok(Some(message)),
            message::OFFER => self.meet(&message)?,
            message::EXCHANGE | message::EXCHANGED => self.exchange(&message)?,
            message::NEW_KEYS => {
                let Phase::Renewing(material) = std::mem::replace(&mut self.phase, Phase::Settled)
                else {
                    return Err(wrong("unexpected NEWKEYS message"));
                };
                self.opener.renew(&material)?;
                if self.is_strict {
                    self.opener.sequence = 0;
                }
            }
            message::DEBUG if self.returns_debug => return Ok(Some(message)),
            // Before keys are agreed upon, anybody on the way could have put them in.
            message::IGNORE | message::DEBUG | message::UNIMPLEMENTED
                if self.session.is_some() || !self.is_strict => {}
            message::EXTENSIONS if self.session.is_some() => {}
            message::SERVICE_REQUEST | message::SERVICE_ACCEPT | message::LOGIN..
                if self.is_open() =>
            {
                return Ok(Some(message));
            }
            _ if self.is_open() => self.say_unknown()?,
            _ => return Err(wrong("unexpected message during key exchange")),
        }
        Ok(None)
    }

    /// Says that the last message meant nothing here.
    pub(crate) fn say_unknown(&mut self) -> io::Result<()> {
        let last = self.opener.sequence.wrapping_sub(1);
        self.say(&vec![message::UNIMPLEMENTED].put_number(last))
    }

    #[cfg(test)]
    pub(crate) fn renew_after(&mut self, most_sealed: u64) {
        self.most_sealed = most_sealed;
    }

    /// How much was sealed with the keys in use.
    #[cfg(test)]
    pub(crate) const fn sealed(&self) -> u64 {
        self.sealer.bytes
    }

    fn renew_if_due(&mut self) -> io::Result<()> {
        let sealed = self.sealer.bytes.max(self.opener.bytes);
        if sealed >= self.most_sealed && matches!(self.phase, Phase::Settled) {
            let own = kex::offer(self.role)?;
            self.sealer.seal(&own, &mut self.out)?;
            self.phase = Phase::Offered(own);
        }
        Ok(())
    }

    /// Begins an exchange with the other's offer.
    fn meet(&mut self, theirs: &[u8]) -> io::Result<()> {
        let own = match std::mem::replace(&mut self.phase, Phase::Settled) {
            Phase::Offered(own) => own,
            Phase::Settled => {
                let own = kex::offer(self.role)?;
                self.sealer.seal(&own, &mut self.out)?;
                own
            }
            _ => return Err(wrong("unexpected KEXINIT during key exchange")),
        };
        if self.session.is_some() && self.opener.most == packet::MAX_EARLY {
            return Err(wrong("the peer requested rekeying before authentication"));
        }
        let mut offers = [own, theirs.to_vec()];
        if self.role == Role::Server {
            offers.reverse();
        }
        let [client, server] = &offers;
        let is_first = self.session.is_none();
        let agreed = kex::agree(&Offer::read(client)?, &Offer::read(server)?, is_first)?;
        if is_first {
            self.is_strict = agreed.is_strict;
            if self.is_strict && self.opener.sequence != 1 {
                return Err(wrong("strict key exchange: KEXINIT was not the first message"));
            }
        }
        let mut half = None;
        if self.role == Role::Client {
            let made = Half::new(agreed.method)?;
            let said = vec![message::EXCHANGE].put_bytes(&made.public);
            self.sealer.seal(&said, &mut self.out)?;
            half = Some(made);
        }
        self.phase = Phase::Meeting(Box::new(Meeting { offers, agreed, half }));
        Ok(())
    }

    /// Ends an exchange with the other's half of the secret.
    fn exchange(&mut self, said: &[u8]) -> io::Result<()> {
        let phase = std::mem::replace(&mut self.phase, Phase::Settled);
        let Phase::Meeting(mut meeting) = phase else {
            return Err(wrong("key exchange message before KEXINIT"));
        };
        if std::mem::take(&mut meeting.agreed.is_misguided) {
            self.phase = Phase::Meeting(meeting);
            return Ok(());
        }
        let Meeting { offers, agreed, half } = *meeting;
        let [client, server] = &offers;
        let versions = self.versions.clone();
        let seen = |key, halves| Seen {
            versions: [&versions[0], &versions[1]],
            offers: [client, server],
            key,
            halves,
        };
        let mut fields = Fields(&said[1..]);
        let (secret, hash) = match (said[0], half, &self.key) {
            (message::EXCHANGE, None, Some(key)) => {
                let theirs = fields.bytes()?;
                let (public, secret) = kex::answer(agreed.method, theirs)?;
                let hash = seen(key.public(), [theirs, &public]).hash(&secret);
                let answer = vec![message::EXCHANGED].put_bytes(key.public()).put_bytes(&public);
                self.sealer.seal(&answer.put_bytes(&key.sign(&hash)), &mut self.out)?;
                (secret, hash)
            }
            (message::EXCHANGED, Some(half), _) => {
                let (key, theirs, signature) = (fields.bytes()?, fields.bytes()?, fields.bytes()?);
                let public = half.public.clone();
                let secret = half.meet(theirs)?;
                let hash = seen(key, [&public, theirs]).hash(&secret);
                signature::check(&agreed.scheme, key, signature, &hash)?;
                (secret, hash)
            }
            _ => return Err(wrong("key exchange message is invalid for the peer's role")),
        };
        self.renew(&agreed, &secret, &hash)
    }

    /// Takes the new keys into use, and awaits that the other does.
    fn renew(&mut self, agreed: &Agreed, secret: &[u8], hash: &Hash) -> io::Result<()> {
        let session = *self.session.get_or_insert(*hash);
        let of =
            |role: Role| kex::material(agreed.ciphers[role as usize], role, secret, hash, &session);
        let (own, theirs) = match self.role {
            Role::Client => (of(Role::Client), of(Role::Server)),
            Role::Server => (of(Role::Server), of(Role::Client)),
        };
        self.sealer.seal(&[message::NEW_KEYS], &mut self.out)?;
        self.sealer.renew(&own)?;
        if self.is_strict {
            self.sealer.sequence = 0;
        }
        self.phase = Phase::Renewing(theirs);
        if agreed.wants_extensions && self.role == Role::Server {
            let schemes: Vec<_> = signature::schemes().collect();
            let said = vec![message::EXTENSIONS].put_number(1).put_bytes(b"server-sig-algs");
            let said = said.put_bytes(schemes.join(",").as_bytes());
            self.sealer.seal(&said, &mut self.out)?;
        }
        self.waiting_bytes = 0;
        for message in std::mem::take(&mut self.waiting) {
            self.sealer.seal(&message, &mut self.out)?;
        }
        Ok(())
    }
}
