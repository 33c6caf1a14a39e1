//! AES-CTR (RFC 4344) with HMAC-SHA-2 (RFC 6668), for SSH peers that have no AEAD cipher.

use std::io;

use aes::{Aes128, Aes256};
use ctr::Ctr128BE;
use ctr::cipher::{KeyIvInit as _, StreamCipher as _};
use ring::error::Unspecified;
use ring::hmac::{self, HMAC_SHA256, HMAC_SHA512};

use super::wire::wrong;

/// The size of a packet's length field.
const HEAD: usize = 4;

/// A message authentication code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mac {
    is_sha512: bool,
    /// Encrypt-then-MAC: the tag covers the ciphertext, and the packet's length is not encrypted.
    is_etm: bool,
}

impl Mac {
    /// Their names, the preferred first.
    pub(crate) const ALL: [(&'static str, Self); 4] = [
        ("hmac-sha2-256-etm@openssh.com", Self { is_sha512: false, is_etm: true }),
        ("hmac-sha2-512-etm@openssh.com", Self { is_sha512: true, is_etm: true }),
        ("hmac-sha2-256", Self { is_sha512: false, is_etm: false }),
        ("hmac-sha2-512", Self { is_sha512: true, is_etm: false }),
    ];

    /// The length of its key and of its tags.
    pub(crate) const fn length(self) -> usize {
        if self.is_sha512 { 64 } else { 32 }
    }
}

enum Keystream {
    Aes128(Box<Ctr128BE<Aes128>>),
    Aes256(Box<Ctr128BE<Aes256>>),
}

/// The keys and counter of one direction.
pub(crate) struct AesCtr {
    keystream: Keystream,
    mac: Mac,
    mac_key: hmac::Key,
    /// The decrypted length field of a packet that has not arrived in full.
    head: Option<[u8; HEAD]>,
}

impl AesCtr {
    pub(super) fn new(key: &[u8], counter: &[u8], mac: Mac, mac_key: &[u8]) -> io::Result<Self> {
        let keystream = if key.len() == 16 {
            Ctr128BE::new_from_slices(key, counter).map(|it| Keystream::Aes128(Box::new(it)))
        } else {
            Ctr128BE::new_from_slices(key, counter).map(|it| Keystream::Aes256(Box::new(it)))
        };
        let keystream = keystream.map_err(|_error| wrong("invalid key length"))?;
        let mac_key =
            hmac::Key::new(if mac.is_sha512 { HMAC_SHA512 } else { HMAC_SHA256 }, mac_key);
        Ok(Self { keystream, mac, mac_key, head: None })
    }

    pub(super) const fn encrypts_length(&self) -> bool {
        !self.mac.is_etm
    }

    pub(super) const fn tag_length(&self) -> usize {
        self.mac.length()
    }

    /// Encrypts a packet in place and returns its tag.
    pub(super) fn seal(&mut self, sequence: u32, packet: &mut [u8]) -> hmac::Tag {
        if self.mac.is_etm {
            self.apply(&mut packet[HEAD..]);
            return self.tag(sequence, packet);
        }
        let tag = self.tag(sequence, packet);
        self.apply(packet);
        tag
    }

    /// The next packet's length field in plaintext. It may be called again until the packet is opened.
    pub(super) fn length_field(&mut self, mut received: [u8; HEAD]) -> [u8; HEAD] {
        if !self.mac.is_etm && self.head.is_none() {
            self.apply(&mut received);
        }
        *self.head.get_or_insert(received)
    }

    /// Verifies and decrypts, in place, the packet whose length field was read last.
    pub(super) fn open(
        &mut self,
        sequence: u32,
        packet: &mut [u8],
        tag: &[u8],
    ) -> Result<(), Unspecified> {
        packet[..HEAD].copy_from_slice(&self.head.take().ok_or(Unspecified)?);
        if !self.mac.is_etm {
            self.apply(&mut packet[HEAD..]);
        }
        // ring compares tags in constant time only for a contiguous message.
        hmac::verify(&self.mac_key, &[&sequence.to_be_bytes()[..], packet].concat(), tag)?;
        if self.mac.is_etm {
            self.apply(&mut packet[HEAD..]);
        }
        Ok(())
    }

    fn apply(&mut self, bytes: &mut [u8]) {
        match &mut self.keystream {
            Keystream::Aes128(keystream) => keystream.apply_keystream(bytes),
            Keystream::Aes256(keystream) => keystream.apply_keystream(bytes),
        }
    }

    fn tag(&self, sequence: u32, packet: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.mac_key);
        context.update(&sequence.to_be_bytes());
        context.update(packet);
        context.sign()
    }
}
