//! SSH key exchange (RFC 4253, sections 7 and 8; RFC 5656; RFC 8731): algorithm negotiation and key
//! derivation.

use std::io;

use ml_kem::kem::{Encapsulate as _, TryKeyInit as _};
use ml_kem::{EncapsulationKey, MlKem768};
use ring::agreement::{self, Algorithm, ECDH_P256, EphemeralPrivateKey, UnparsedPublicKey, X25519};
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom, SystemRandom};

use super::aes_ctr::Mac;
use super::packet::{Cipher, Material};
use super::wire::{Fields, Put as _, message, wrong};
use super::{key, signature};

/// A hash of everything that was agreed upon; the first one names the session.
pub(crate) type Hash = [u8; 32];

/// Said with the first offer: whoever cuts messages out before keys are agreed upon is found out
/// (<https://datatracker.ietf.org/doc/draft-miller-sshm-strict-kex/>).
const STRICT: [&str; 2] = ["kex-strict-c-v00@openssh.com", "kex-strict-s-v00@openssh.com"];
/// Said by clients who want to know how they may sign (RFC 8308).
const WANTS_EXTENSIONS: &str = "ext-info-c";
const LISTS: usize = 10;
/// The length of a public key of ML-KEM-768 (FIPS 203, table 3).
const ENCAPSULATION_KEY: usize = 1184;

/// A way to a common secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    X25519,
    P256,
    /// X25519 beside ML-KEM, which holds even if a quantum computer reads today's recordings one day
    /// (<https://datatracker.ietf.org/doc/draft-ietf-sshm-mlkem-hybrid-kex/>).
    Hybrid,
}

/// The preferred first. Only servers here know the first: the way to a service is within the mesh.
const METHODS: [(&str, Method); 4] = [
    ("mlkem768x25519-sha256", Method::Hybrid),
    ("curve25519-sha256", Method::X25519),
    ("curve25519-sha256@libssh.org", Method::X25519),
    ("ecdh-sha2-nistp256", Method::P256),
];

/// Which side somebody is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Client = 0,
    Server = 1,
}

/// Everything that one side can do, as the message says it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer<'a> {
    lists: [&'a str; LISTS],
    /// Whether the next message rests on the guess that the other offers the same.
    has_guessed: bool,
}

/// What two offers lead to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Agreed {
    pub(crate) method: Method,
    /// How the server signs.
    pub(crate) scheme: String,
    /// From the client, from the server.
    pub(crate) ciphers: [Cipher; 2],
    pub(crate) is_strict: bool,
    pub(crate) wants_extensions: bool,
    /// Whether the client's next message is of no use.
    pub(crate) is_misguided: bool,
}

/// What this side offers, as a message.
pub(crate) fn offer(role: Role) -> io::Result<Vec<u8>> {
    let mut cookie = [0; 16];
    let filled = SystemRandom::new().fill(&mut cookie);
    filled.map_err(|_error| io::Error::other("cannot get random bytes from the system"))?;
    let methods = METHODS.iter().filter(|(_, it)| role == Role::Server || *it != Method::Hybrid);
    let methods = methods.map(|(name, _)| *name).chain([STRICT[role as usize]]);
    let schemes: Vec<_> = match role {
        Role::Client => signature::schemes_of_servers().collect(),
        Role::Server => vec![key::KIND],
    };
    let (methods, schemes) = (methods.collect::<Vec<_>>().join(","), schemes.join(","));
    let (ciphers, macs) = (Cipher::NAMES, Mac::ALL.map(|(name, _)| name).join(","));
    let lists: [&str; LISTS] =
        [&methods, &schemes, ciphers, ciphers, &macs, &macs, "none", "none", "", ""];
    let offer = vec![message::OFFER].put(&cookie);
    let offer = lists.iter().fold(offer, |offer, list| offer.put_bytes(list.as_bytes()));
    Ok(offer.put(&[0]).put_number(0))
}

impl<'a> Offer<'a> {
    pub(crate) fn read(message: &'a [u8]) -> io::Result<Self> {
        let mut fields = Fields(message);
        let _number_and_cookie = fields.take(17)?;
        let mut lists = [""; LISTS];
        for list in &mut lists {
            *list = fields.text()?;
        }
        Ok(Self { lists, has_guessed: fields.flag()? })
    }

    fn has(&self, list: usize, name: &str) -> bool {
        self.lists[list].split(',').any(|it| it == name)
    }

    /// The first of this list that the other has too.
    fn common(&self, other: &Self, list: usize, what: &str) -> io::Result<&'a str> {
        let found = self.lists[list].split(',').find(|name| other.has(list, name));
        found.ok_or_else(|| {
            let theirs: String = self.lists[list].chars().take(200).collect();
            wrong(format!("no {what} in common: the client offers {}", theirs.escape_debug()))
        })
    }
}

/// What follows from the two offers. `is_first` is whether these are the connection's first.
pub(crate) fn agree(client: &Offer<'_>, server: &Offer<'_>, is_first: bool) -> io::Result<Agreed> {
    let method = client.common(server, 0, "key exchange")?;
    let scheme = client.common(server, 1, "host key type")?;
    let mac = |list| {
        let name = client.common(server, list, "MAC")?;
        let found = Mac::ALL.iter().find(|(own, _)| *own == name);
        found.map(|(_, mac)| *mac).ok_or_else(|| wrong("unsupported MAC"))
    };
    let cipher =
        |list: usize| Cipher::named(client.common(server, list, "cipher")?, || mac(list + 2));
    client.common(server, 6, "compression")?;
    client.common(server, 7, "compression")?;
    let is_guess =
        |list: usize| client.lists[list].split(',').next() == server.lists[list].split(',').next();
    let found = METHODS.iter().find(|(own, _)| *own == method);
    Ok(Agreed {
        method: found.map(|(_, it)| *it).ok_or_else(|| wrong("unsupported key exchange method"))?,
        scheme: scheme.to_owned(),
        ciphers: [cipher(2)?, cipher(3)?],
        is_strict: is_first && client.has(0, STRICT[0]) && server.has(0, STRICT[1]),
        wants_extensions: is_first && client.has(0, WANTS_EXTENSIONS),
        is_misguided: client.has_guessed && !(is_guess(0) && is_guess(1)),
    })
}

/// One side's half of a common secret.
pub(crate) struct Half {
    secret: EphemeralPrivateKey,
    algorithm: &'static Algorithm,
    /// What the other is told.
    pub(crate) public: Vec<u8>,
}

impl Half {
    pub(crate) fn new(method: Method) -> io::Result<Self> {
        let algorithm = match method {
            Method::X25519 | Method::Hybrid => &X25519,
            Method::P256 => &ECDH_P256,
        };
        let failed = |_error| io::Error::other("cannot generate a key for the key exchange");
        let secret = EphemeralPrivateKey::generate(algorithm, &SystemRandom::new());
        let secret = secret.map_err(failed)?;
        let public = secret.compute_public_key().map_err(failed)?.as_ref().to_vec();
        Ok(Self { secret, algorithm, public })
    }

    /// The common secret, as a field of a message.
    pub(crate) fn meet(self, theirs: &[u8]) -> io::Result<Vec<u8>> {
        self.meet_as(theirs, |secret| Vec::new().put_natural(secret))
    }

    fn meet_as(self, theirs: &[u8], field: impl Fn(&[u8]) -> Vec<u8>) -> io::Result<Vec<u8>> {
        let theirs = UnparsedPublicKey::new(self.algorithm, theirs);
        agreement::agree_ephemeral(self.secret, &theirs, field).map_err(|_error| unusable())
    }
}

/// The server's half, made for the client's, and the common secret as a field of a message.
pub(crate) fn answer(method: Method, theirs: &[u8]) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let half = Half::new(method)?;
    if method != Method::Hybrid {
        return Ok((half.public.clone(), half.meet(theirs)?));
    }
    let (lattice, curve) = theirs.split_at_checked(ENCAPSULATION_KEY).ok_or_else(unusable)?;
    let key = EncapsulationKey::<MlKem768>::new_from_slice(lattice);
    let (sealed, first) = key.map_err(|_error| unusable())?.encapsulate();
    let public = [&sealed[..], &half.public].concat();
    let secret = half.meet_as(curve, |second| Vec::new().put_bytes(&digest(&[&first, second])));
    Ok((public, secret?))
}

fn unusable() -> io::Error {
    wrong("the peer's key exchange value is invalid")
}

/// Everything that both sides must have seen alike.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen<'a> {
    /// How the client and the server called themselves.
    pub(crate) versions: [&'a [u8]; 2],
    pub(crate) offers: [&'a [u8]; 2],
    /// The server's public key.
    pub(crate) key: &'a [u8],
    pub(crate) halves: [&'a [u8]; 2],
}

impl Seen<'_> {
    pub(crate) fn hash(&self, secret: &[u8]) -> Hash {
        let fields = [&self.versions[..], &self.offers, &[self.key], &self.halves].concat();
        let text = fields.into_iter().fold(Vec::new(), |text, field| text.put_bytes(field));
        digest(&[&text, secret])
    }
}

/// The keys of one direction (RFC 4253, section 7.2).
pub(crate) fn material(
    cipher: Cipher,
    from: Role,
    secret: &[u8],
    hash: &Hash,
    session: &Hash,
) -> Material {
    let (key, nonce, mac_key) = cipher.lengths();
    let make = |letter: u8, length: usize| {
        let mut made = digest(&[secret, hash, &[letter], session]).to_vec();
        while made.len() < length {
            made.extend(digest(&[secret, hash, &made]));
        }
        made.truncate(length);
        made
    };
    let [for_nonce, for_key, for_mac] = match from {
        Role::Client => *b"ACE",
        Role::Server => *b"BDF",
    };
    Material {
        cipher,
        key: make(for_key, key),
        nonce: make(for_nonce, nonce),
        mac_key: make(for_mac, mac_key),
    }
}

fn digest(parts: &[&[u8]]) -> Hash {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    let mut hash = Hash::default();
    hash.copy_from_slice(context.finish().as_ref());
    hash
}
