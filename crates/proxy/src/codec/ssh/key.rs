//! The nodes' SSH key: a host key towards clients and a user key towards services. The private half
//! is never displayed.

use std::fmt;
use std::sync::Arc;

use data_encoding::{BASE64, BASE64_NOPAD};
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use super::wire::{Fields, Put as _};

/// The one kind that is taken. Every client and every server has known it for ten years.
pub(crate) const KIND: &str = "ssh-ed25519";
const BEGIN: &str = "-----BEGIN OPENSSH PRIVATE KEY-----";
const END: &str = "-----END OPENSSH PRIVATE KEY-----";
const MAGIC: &[u8] = b"openssh-key-v1\0";
/// Begins the input from which a key is derived. Servers list derived keys, so it must never change.
const DERIVATION_LABEL: &[u8] = b"flocker ssh derived key\0";
/// The longest text that is read. A key of this kind has 400 bytes, and a comment.
const MAX_BYTES: usize = 16 * 1024;

/// A private key for SSH. Clones are the same one.
#[derive(Clone)]
pub struct SshKey {
    pair: Arc<Ed25519KeyPair>,
    /// The public half, as messages have it.
    public: Arc<[u8]>,
    derivation: Arc<hmac::Key>,
}

/// Why a text is no key that nodes can prove themselves with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SshKeyError {
    /// It is something else, or longer than any key.
    #[error("it does not contain '-----BEGIN OPENSSH PRIVATE KEY-----'")]
    NoKey,
    /// It needs a passphrase, which no node can type.
    #[error("it has a passphrase: create a key without one using 'ssh-keygen -t ed25519 -N \"\"'")]
    Locked,
    /// RSA, ECDSA and the like.
    #[error("it is not an Ed25519 key: create one with 'ssh-keygen -t ed25519 -N \"\"'")]
    OtherKind,
    /// A part is missing or wrong.
    #[error("it is damaged")]
    Damaged,
}

impl SshKey {
    /// Reads what `ssh-keygen -t ed25519 -N ''` writes.
    ///
    /// # Errors
    /// [`SshKeyError`] says what is wrong with the text, and shows nothing of it.
    pub fn from_openssh(text: &[u8]) -> Result<Self, SshKeyError> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() <= MAX_BYTES);
        let (_, text) = text.and_then(|it| it.split_once(BEGIN)).ok_or(SshKeyError::NoKey)?;
        let (text, _) = text.split_once(END).ok_or(SshKeyError::Damaged)?;
        let text: String = text.split_ascii_whitespace().collect();
        let bytes = BASE64.decode(text.as_bytes()).map_err(|_shows| SshKeyError::Damaged)?;
        Self::read(&bytes).map_err(|_shows| SshKeyError::Damaged)?
    }

    /// A fault in the form is the outer one.
    fn read(bytes: &[u8]) -> std::io::Result<Result<Self, SshKeyError>> {
        let mut fields = Fields(bytes);
        if fields.take(MAGIC.len())? != MAGIC {
            return Ok(Err(SshKeyError::Damaged));
        }
        let (cipher, _derivation, _salt) = (fields.bytes()?, fields.bytes()?, fields.bytes()?);
        if cipher != b"none" {
            return Ok(Err(SshKeyError::Locked));
        }
        let (_count, _public) = (fields.number()?, fields.bytes()?);
        let mut secret = Fields(fields.bytes()?);
        let (check, again) = (secret.number()?, secret.number()?);
        if secret.bytes()? != KIND.as_bytes() {
            return Ok(Err(SshKeyError::OtherKind));
        }
        let (public, both) = (secret.bytes()?, secret.bytes()?);
        let seed = both.get(..32).filter(|_| check == again).unwrap_or_default();
        Ok(match Ed25519KeyPair::from_seed_and_public_key(seed, public) {
            Ok(pair) => Ok(Self::new(pair, seed)),
            Err(_rejected) => Err(SshKeyError::Damaged),
        })
    }

    fn new(pair: Ed25519KeyPair, seed: &[u8]) -> Self {
        let public = Vec::new().put_bytes(KIND.as_bytes()).put_bytes(pair.public_key().as_ref());
        let derivation = Arc::new(hmac::Key::new(hmac::HMAC_SHA256, seed));
        Self { pair: Arc::new(pair), public: public.into(), derivation }
    }

    /// The key that stands for this public key of a user, and for no other. It is the same on every node.
    pub(crate) fn derive(&self, user_key: &[u8]) -> std::io::Result<Self> {
        let seed = hmac::sign(&self.derivation, &[DERIVATION_LABEL, user_key].concat());
        let pair = Ed25519KeyPair::from_seed_unchecked(seed.as_ref())
            .map_err(|_rejected| std::io::Error::other("cannot derive a key"))?;
        Ok(Self::new(pair, seed.as_ref()))
    }

    /// One that everybody knows.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn any() -> Self {
        Self::new(Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key"), &[7; 32])
    }

    /// The public half, as messages have it.
    pub(crate) fn public(&self) -> &[u8] {
        &self.public
    }

    /// A signature as messages have it.
    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        Vec::new().put_bytes(KIND.as_bytes()).put_bytes(self.pair.sign(message).as_ref())
    }

    /// The line for `authorized_keys`.
    #[must_use]
    pub fn line(&self) -> String {
        format!("{KIND} {}", BASE64.encode(&self.public))
    }

    /// What clients show of it when they see it first.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("SHA256:{}", BASE64_NOPAD.encode(digest(&SHA256, &self.public).as_ref()))
    }
}

impl PartialEq for SshKey {
    fn eq(&self, other: &Self) -> bool {
        self.public == other.public
    }
}

impl fmt::Debug for SshKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SshKey").field(&self.fingerprint()).finish()
    }
}
