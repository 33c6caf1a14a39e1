//! The SSH binary packet protocol (RFC 4253, section 6): unencrypted until the key exchange, then
//! AES-GCM (RFC 5647, with OpenSSH's negotiation) or OpenSSH's ChaCha20-Poly1305. Only a packet's
//! length, which is bounded, is used before its tag is verified.

use std::io;

use bytes::{Buf as _, BufMut as _, BytesMut};
use ring::aead::chacha20_poly1305_openssh as chacha;
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::wire::wrong;

/// The length before each packet, which is not part of it.
const HEAD: usize = 4;
const TAG: usize = 16;
/// The least that packets are padded with.
const LEAST_PADDING: usize = 4;
/// The longest packet before somebody has logged in: what everybody has to take (RFC 4253, section 6.1).
pub(crate) const MAX_EARLY: usize = 35_000;
/// The longest packet, as OpenSSH has it.
pub(crate) const MAX_PACKET: usize = 256 * 1024;

/// How packets are sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cipher {
    Aes128,
    Aes256,
    ChaCha20,
}

/// What packets of one direction are sealed with, as both sides find it.
pub(crate) struct Material {
    pub(crate) cipher: Cipher,
    pub(crate) key: Vec<u8>,
    pub(crate) nonce: Vec<u8>,
}

impl Cipher {
    /// Their names, the preferred first.
    pub(crate) const ALL: [(&'static str, Self); 3] = [
        ("aes128-gcm@openssh.com", Self::Aes128),
        ("aes256-gcm@openssh.com", Self::Aes256),
        ("chacha20-poly1305@openssh.com", Self::ChaCha20),
    ];

    /// The lengths of its key and of its first nonce.
    pub(crate) const fn lengths(self) -> (usize, usize) {
        match self {
            Self::Aes128 => (16, 12),
            Self::Aes256 => (32, 12),
            Self::ChaCha20 => (chacha::KEY_LEN, 0),
        }
    }
}

/// AES-GCM with its nonce, which counts packets.
struct Gcm {
    key: LessSafeKey,
    fixed: [u8; 4],
    count: u64,
}

impl Gcm {
    fn new(material: &Material) -> io::Result<Self> {
        let algorithm = if material.cipher == Cipher::Aes128 { &AES_128_GCM } else { &AES_256_GCM };
        let key = UnboundKey::new(algorithm, &material.key);
        let key = LessSafeKey::new(key.map_err(|_error| wrong("invalid key length"))?);
        let split = material.nonce.split_first_chunk::<4>();
        let split = split.and_then(|(fixed, count)| Some((*fixed, count.try_into().ok()?)));
        let (fixed, count) = split.ok_or_else(|| wrong("invalid nonce length"))?;
        Ok(Self { key, fixed, count: u64::from_be_bytes(count) })
    }

    fn nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.fixed);
        nonce[4..].copy_from_slice(&self.count.to_be_bytes());
        self.count = self.count.wrapping_add(1);
        Nonce::assume_unique_for_key(nonce)
    }
}

enum Seal {
    Plain,
    Gcm(Box<Gcm>),
    ChaCha20(Box<chacha::SealingKey>),
}

enum Open {
    Plain,
    Gcm(Box<Gcm>),
    ChaCha20(Box<chacha::OpeningKey>),
}

/// Makes packets of one direction.
pub(crate) struct Sealer {
    seal: Seal,
    pub(crate) sequence: u32,
    /// Since these keys began.
    pub(crate) bytes: u64,
}

/// Reads packets of the other.
pub(crate) struct Opener {
    open: Open,
    pub(crate) sequence: u32,
    /// Since these keys began.
    pub(crate) bytes: u64,
    /// The longest packet that is taken.
    pub(crate) most: usize,
}

impl Sealer {
    pub(crate) const fn new() -> Self {
        Self { seal: Seal::Plain, sequence: 0, bytes: 0 }
    }

    /// Seals all further packets with this.
    pub(crate) fn renew(&mut self, material: &Material) -> io::Result<()> {
        self.seal = match material.cipher {
            Cipher::Aes128 | Cipher::Aes256 => Seal::Gcm(Box::new(Gcm::new(material)?)),
            Cipher::ChaCha20 => Seal::ChaCha20(Box::new(chacha::SealingKey::new(long(material)?))),
        };
        self.bytes = 0;
        Ok(())
    }

    /// Writes a message as a packet behind what is in `out`.
    pub(crate) fn seal(&mut self, message: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let start = out.len();
        // Only unsealed packets are aligned with their heads.
        let (block, head) = match self.seal {
            Seal::Plain => (8, HEAD),
            Seal::Gcm(_) => (16, 0),
            Seal::ChaCha20(_) => (8, 0),
        };
        let bare = head + 1 + message.len() + LEAST_PADDING;
        let padding = LEAST_PADDING + bare.next_multiple_of(block) - bare;
        let length = 1 + message.len() + padding;
        out.reserve(HEAD + length + TAG);
        out.put_u32(u32::try_from(length).map_err(|_error| wrong("a message is too long"))?);
        out.put_u8(u8::try_from(padding).unwrap_or(u8::MAX));
        out.put_slice(message);
        // Nobody sees what is sealed, and what is not has no secret.
        out.put_bytes(0, padding);
        let mut tag = [0; TAG];
        match &mut self.seal {
            Seal::Plain => {}
            Seal::Gcm(gcm) => {
                let nonce = gcm.nonce();
                let (head, body) = out[start..].split_at_mut(HEAD);
                let sealed = gcm.key.seal_in_place_separate_tag(nonce, Aad::from(head), body);
                let sealed = sealed.map_err(|_error| wrong("cannot encrypt a message"))?;
                tag.copy_from_slice(sealed.as_ref());
            }
            Seal::ChaCha20(key) => key.seal_in_place(self.sequence, &mut out[start..], &mut tag),
        }
        if !matches!(self.seal, Seal::Plain) {
            out.put_slice(&tag);
        }
        self.sequence = self.sequence.wrapping_add(1);
        self.bytes += (out.len() - start) as u64;
        Ok(())
    }
}

impl Opener {
    pub(crate) const fn new() -> Self {
        Self { open: Open::Plain, sequence: 0, bytes: 0, most: MAX_EARLY }
    }

    /// All further packets are sealed with this.
    pub(crate) fn renew(&mut self, material: &Material) -> io::Result<()> {
        self.open = match material.cipher {
            Cipher::Aes128 | Cipher::Aes256 => Open::Gcm(Box::new(Gcm::new(material)?)),
            Cipher::ChaCha20 => Open::ChaCha20(Box::new(chacha::OpeningKey::new(long(material)?))),
        };
        self.bytes = 0;
        Ok(())
    }

    /// Takes the next message, if its packet is there as a whole.
    pub(crate) fn open(&mut self, read: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        let Some(head) = read.first_chunk::<HEAD>() else { return Ok(None) };
        let head = match &self.open {
            Open::ChaCha20(key) => key.decrypt_packet_length(self.sequence, *head),
            _ => *head,
        };
        let length = u32::from_be_bytes(head) as usize;
        if !(1 + LEAST_PADDING + 1..=self.most).contains(&length) {
            return Err(wrong("not an SSH packet, or the packet is too long"));
        }
        let tag_length = if matches!(self.open, Open::Plain) { 0 } else { TAG };
        let whole = HEAD + length + tag_length;
        if read.len() < whole {
            read.reserve(whole - read.len());
            return Ok(None);
        }
        let mut packet = read.split_to(whole);
        let (start, body) = packet.split_at_mut(HEAD);
        let opened = match &mut self.open {
            Open::Plain => Ok(()),
            Open::Gcm(gcm) => {
                let nonce = gcm.nonce();
                gcm.key.open_in_place(nonce, Aad::from(start), body).map(drop)
            }
            Open::ChaCha20(key) => {
                let (sealed, tag) = packet.split_at_mut(HEAD + length);
                let tag = (&*tag)
                    .try_into()
                    .map_err(|_error| wrong("invalid authentication tag length"))?;
                key.open_in_place(self.sequence, sealed, tag).map(drop)
            }
        };
        opened.map_err(|_error| wrong("a packet failed its integrity check"))?;
        self.sequence = self.sequence.wrapping_add(1);
        self.bytes += whole as u64;
        let padding = usize::from(packet[HEAD]);
        let message = length.checked_sub(1 + padding).filter(|rest| *rest > 0);
        let message = message.ok_or_else(|| wrong("a packet has no payload"))?;
        packet.advance(HEAD + 1);
        packet.truncate(message);
        Ok(Some(packet))
    }
}

fn long(material: &Material) -> io::Result<&[u8; chacha::KEY_LEN]> {
    material.key[..].try_into().map_err(|_error| wrong("invalid key length"))
}
