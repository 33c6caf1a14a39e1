//! Seals secrets for the map: `docs/adr/0023-secrets.md`. The key is what all members have and the map
//! has not. It must never be written anywhere, nor may a value that was opened.
//!
//! ```text
//!   sealed = version (1) · which key (8) · salt (32) · ChaCha20-Poly1305 (value) with its tag (16)
//! ```
//!
//! Each value has a key of its own, derived from the members' key and the salt, so that the cipher's nonce
//! has nothing to tell apart. The secret's name is authenticated with it: one can't stand for another.

use std::fmt;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use zeroize::Zeroizing;

use crate::identity::Authority;
use crate::model::SecretName;

pub use crate::model::MAX_SECRET;

/// The bytes of a key of the operator's own.
const KEY_FILE: std::ops::RangeInclusive<usize> = 32..=4096;

const VERSION: u8 = 1;
const MARK: usize = 8;
const SALT: usize = 32;

/// What each key is derived for. None may ever be used for something else.
const OF_AUTHORITY: &str = "flocker 2026-12-23 key for secrets, from the authority's private key";
const OF_FILE: &str = "flocker 2026-12-23 key for secrets, from the operator's file";
const OF_VALUE: &str = "flocker 2026-12-23 key of one sealed secret";
const OF_MARK: &str = "flocker 2026-12-23 mark of a key for secrets";

/// What every member of the cluster seals and opens secrets with.
pub struct SealingKey {
    key: Zeroizing<[u8; 32]>,
    mark: [u8; MARK],
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealingKey").finish_non_exhaustive()
    }
}

/// Why a secret can't be sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// Over [`MAX_SECRET`].
    #[error("a secret can be at most {MAX_SECRET} bytes")]
    TooLarge,
    /// The operator's key is none.
    #[error(
        "the secrets key must be {} to {} bytes: generate one with 'openssl rand -hex 32'",
        KEY_FILE.start(), KEY_FILE.end()
    )]
    NoKey,
    /// It was sealed with another key than this node has.
    #[error("it was set by a node with a different secrets key")]
    OtherKey,
    /// It is not what any node wrote.
    #[error("it is damaged")]
    Damaged,
}

impl SealingKey {
    /// The key of a cluster with an authority of its own, whose private key all members have; nothing if
    /// the authority is outside.
    #[must_use]
    pub fn of(authority: &Authority) -> Option<Self> {
        let key = authority.key_der();
        (!authority.is_outside()).then(|| Self::derived(OF_AUTHORITY, key))
    }

    /// The key that the operator gave to every node.
    ///
    /// # Errors
    /// [`SealError::NoKey`] if it is too short to be one, or too long.
    pub fn from_file(content: &[u8]) -> Result<Self, SealError> {
        let content = content.trim_ascii();
        if KEY_FILE.contains(&content.len()) {
            Ok(Self::derived(OF_FILE, content))
        } else {
            Err(SealError::NoKey)
        }
    }

    fn derived(what_for: &str, from: &[u8]) -> Self {
        let key = Zeroizing::new(blake3::derive_key(what_for, from));
        let mut mark = [0; MARK];
        mark.copy_from_slice(&blake3::derive_key(OF_MARK, &*key)[..MARK]);
        Self { key, mark }
    }

    /// Seals a value. The salt is random, and another for each call.
    ///
    /// # Errors
    /// [`SealError::TooLarge`].
    pub fn seal(
        &self,
        name: &SecretName,
        value: &[u8],
        salt: [u8; SALT],
    ) -> Result<Vec<u8>, SealError> {
        if value.len() > MAX_SECRET {
            return Err(SealError::TooLarge);
        }
        let mut text =
            Zeroizing::new(Vec::with_capacity(value.len() + CHACHA20_POLY1305.tag_len()));
        text.extend_from_slice(value);
        let (nonce, name) = (Nonce::assume_unique_for_key([0; 12]), Aad::from(name.as_str()));
        self.key_of(&salt)?
            .seal_in_place_append_tag(nonce, name, &mut *text)
            .map_err(|_unspecified| SealError::TooLarge)?;
        Ok([&[VERSION][..], &self.mark, &salt, &text].concat())
    }

    /// The value that was sealed under this name.
    ///
    /// # Errors
    /// [`SealError::OtherKey`] or [`SealError::Damaged`].
    pub fn open(&self, name: &SecretName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        let rest = sealed.strip_prefix(&[VERSION]).ok_or(SealError::Damaged)?;
        let (mark, rest) = rest.split_first_chunk::<MARK>().ok_or(SealError::Damaged)?;
        let (salt, text) = rest.split_first_chunk::<SALT>().ok_or(SealError::Damaged)?;
        if *mark != self.mark {
            return Err(SealError::OtherKey);
        }
        let mut text = Zeroizing::new(text.to_vec());
        let (nonce, name) = (Nonce::assume_unique_for_key([0; 12]), Aad::from(name.as_str()));
        let opened = self.key_of(salt)?.open_in_place(nonce, name, &mut text);
        let length = opened.map_err(|_unspecified| SealError::Damaged)?.len();
        text.truncate(length);
        Ok(text)
    }

    fn key_of(&self, salt: &[u8; SALT]) -> Result<LessSafeKey, SealError> {
        let both = Zeroizing::new([&self.key[..], salt].concat());
        let key = Zeroizing::new(blake3::derive_key(OF_VALUE, &both));
        let key = UnboundKey::new(&CHACHA20_POLY1305, &*key);
        key.map(LessSafeKey::new).map_err(|_unspecified| SealError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{ClusterId, WallTime};
    use proptest::prelude::*;

    use super::*;

    const SECRET_KEY: &[u8] = b"0123456789abcdef0123456789abcdef\n";

    fn name(text: &str) -> SecretName {
        SecretName::new(text).expect("a name")
    }

    fn key() -> SealingKey {
        SealingKey::from_file(SECRET_KEY).expect("a key")
    }

    #[test]
    fn members_open_what_another_sealed_and_nobody_else_does() {
        let now = WallTime::from_millis(1_700_000_000_000);
        let make = |n| Authority::generate(ClusterId::from_bytes([n; 16]), now).expect("made");
        let authority = make(1);
        let sealed = SealingKey::of(&authority).expect("a key");
        let sealed = sealed.seal(&name("db"), b"hunter2", [7; 32]).expect("sealed");
        // Another member has the authority by the reply to its join.
        let (cert, private) = (authority.cert_der().to_vec(), authority.key_der().clone());
        let member = Authority::from_parts(cert.clone(), private).expect("fits");
        let opened = SealingKey::of(&member).expect("a key").open(&name("db"), &sealed);
        assert_eq!(opened.expect("opens")[..], b"hunter2"[..]);
        // Certificates alone give no key, and another cluster's is another.
        assert!(SealingKey::of(&Authority::outside(cert)).is_none());
        let other = SealingKey::of(&make(2)).expect("a key").open(&name("db"), &sealed);
        assert_eq!(other.expect_err("refused"), SealError::OtherKey);
    }

    /// What nodes of another version wrote has to be read.
    #[test]
    fn a_sealed_secret_has_a_fixed_form() {
        let sealed = key().seal(&name("db"), b"hunter2", [7; 32]).expect("sealed");
        assert_eq!(data_encoding::HEXLOWER.encode(&sealed), GOLDEN);
    }

    /// Two other programs, of other authors, make the same of it: Python's `blake3` and `cryptography`.
    const GOLDEN: &str = "01cc1215c258b3ec3b0707070707070707070707070707070707070707070707070707070707070707\
                          9cc80533fb4ca90bbde6cc1a81aef4ef30c232afe322f4";

    #[test]
    fn what_is_no_key_or_too_large_is_refused() {
        for bad in [&b""[..], b"short", &[b' '; 64], &[b'x'; 4097]] {
            assert_eq!(SealingKey::from_file(bad).expect_err("refused"), SealError::NoKey);
        }
        let large = vec![1; MAX_SECRET + 1];
        assert_eq!(key().seal(&name("a"), &large, [0; 32]), Err(SealError::TooLarge));
        let largest = key().seal(&name("a"), &large[1..], [0; 32]).expect("sealed");
        assert_eq!(key().open(&name("a"), &largest).expect("opens")[..], large[1..]);
    }

    proptest! {
        #[test]
        fn nothing_that_was_changed_opens(
            value in prop::collection::vec(any::<u8>(), 0..80), salt: [u8; 32],
            at: prop::sample::Index, bit in 0..8_u8, junk in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let mut sealed = key().seal(&name("a"), &value, salt).expect("sealed");
            prop_assert_eq!(&key().open(&name("a"), &sealed).expect("opens")[..], &value[..]);
            prop_assert_eq!(key().open(&name("b"), &sealed), Err(SealError::Damaged));
            let at = at.index(sealed.len());
            prop_assert!(key().open(&name("a"), &sealed[..at]).is_err());
            sealed[at] ^= 1 << bit;
            prop_assert!(key().open(&name("a"), &sealed).is_err());
            prop_assert!(key().open(&name("a"), &junk).is_err());
        }
    }
}
