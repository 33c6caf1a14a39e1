//! The SSH binary packet protocol (RFC 4253, section 6): unencrypted until the key exchange, then
//! AES-GCM (RFC 5647, with OpenSSH's negotiation), OpenSSH's ChaCha20-Poly1305 or AES-CTR with a MAC.
//! Only a packet's length, which is bounded, is used before its tag is verified.

use std::io;

use bytes::{Buf as _, BufMut as _, BytesMut};
use ring::aead::chacha20_poly1305_openssh as chacha;
use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::aes_ctr::{AesCtr, Mac};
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
    Aes128Ctr(Mac),
    Aes256Ctr(Mac),
}

/// What packets of one direction are sealed with, as both sides find it.
pub(crate) struct Material {
    pub(crate) cipher: Cipher,
    pub(crate) key: Vec<u8>,
    pub(crate) nonce: Vec<u8>,
    pub(crate) mac_key: Vec<u8>,
}

impl Material {
    fn aes_ctr(&self, mac: Mac) -> io::Result<Box<AesCtr>> {
        AesCtr::new(&self.key, &self.nonce, mac, &self.mac_key).map(Box::new)
    }
}

impl Cipher {
    /// Their names, the preferred first.
    pub(crate) const NAMES: &'static str = "aes128-gcm@openssh.com,aes256-gcm@openssh.com,\
        chacha20-poly1305@openssh.com,aes128-ctr,aes256-ctr";

    /// The cipher of this name. `mac` is negotiated only for a cipher that needs one.
    pub(crate) fn named(name: &str, mac: impl FnOnce() -> io::Result<Mac>) -> io::Result<Self> {
        match name {
            "aes128-gcm@openssh.com" => Ok(Self::Aes128),
            "aes256-gcm@openssh.com" => Ok(Self::Aes256),
            "chacha20-poly1305@openssh.com" => Ok(Self::ChaCha20),
            "aes128-ctr" => mac().map(Self::Aes128Ctr),
            "aes256-ctr" => mac().map(Self::Aes256Ctr),
            _ => Err(wrong("unsupported cipher")),
        }
    }

    /// The lengths of its key, of its first nonce and of its MAC key.
    pub(crate) const fn lengths(self) -> (usize, usize, usize) {
        match self {
            Self::Aes128 => (16, 12, 0),
            Self::Aes256 => (32, 12, 0),
            Self::ChaCha20 => (chacha::KEY_LEN, 0, 0),
            Self::Aes128Ctr(mac) => (16, 16, mac.length()),
            Self::Aes256Ctr(mac) => (32, 16, mac.length()),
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
    Ctr(Box<AesCtr>),
}

enum Open {
    Plain,
    Gcm(Box<Gcm>),
    ChaCha20(Box<chacha::OpeningKey>),
    Ctr(Box<AesCtr>),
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
            Cipher::Aes128Ctr(mac) | Cipher::Aes256Ctr(mac) => Seal::Ctr(material.aes_ctr(mac)?),
        };
        self.bytes = 0;
        Ok(())
    }

    /// Writes a message as a packet behind what is in `out`.
    pub(crate) fn seal(&mut self, message: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let start = out.len();
        // The length field counts for the alignment unless the cipher treats it separately.
        let (block, head, tag_length) = match &self.seal {
            Seal::Plain => (8, HEAD, 0),
            Seal::Gcm(_) => (16, 0, TAG),
            Seal::ChaCha20(_) => (8, 0, TAG),
            Seal::Ctr(ctr) => (16, if ctr.encrypts_length() { HEAD } else { 0 }, ctr.tag_length()),
        };
        let bare = head + 1 + message.len() + LEAST_PADDING;
        let padding = LEAST_PADDING + bare.next_multiple_of(block) - bare;
        let length = 1 + message.len() + padding;
        out.reserve(HEAD + length + tag_length);
        out.put_u32(u32::try_from(length).map_err(|_error| wrong("a message is too long"))?);
        out.put_u8(u8::try_from(padding).unwrap_or(u8::MAX));
        out.put_slice(message);
        // Nobody sees what is sealed, and what is not has no secret.
        out.put_bytes(0, padding);
        match &mut self.seal {
            Seal::Plain => {}
            Seal::Gcm(gcm) => {
                let nonce = gcm.nonce();
                let (head, body) = out[start..].split_at_mut(HEAD);
                let sealed = gcm.key.seal_in_place_separate_tag(nonce, Aad::from(head), body);
                let sealed = sealed.map_err(|_error| wrong("cannot encrypt a message"))?;
                out.put_slice(sealed.as_ref());
            }
            Seal::ChaCha20(key) => {
                let mut tag = [0; TAG];
                key.seal_in_place(self.sequence, &mut out[start..], &mut tag);
                out.put_slice(&tag);
            }
            Seal::Ctr(ctr) => {
                let tag = ctr.seal(self.sequence, &mut out[start..]);
                out.put_slice(tag.as_ref());
            }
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
            Cipher::Aes128Ctr(mac) | Cipher::Aes256Ctr(mac) => Open::Ctr(material.aes_ctr(mac)?),
        };
        self.bytes = 0;
        Ok(())
    }

    /// Takes the next message, if its packet is there as a whole.
    pub(crate) fn open(&mut self, read: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        let Some(head) = read.first_chunk::<HEAD>() else { return Ok(None) };
        let (head, tag_length) = match &mut self.open {
            Open::Plain => (*head, 0),
            Open::Gcm(_) => (*head, TAG),
            Open::ChaCha20(key) => (key.decrypt_packet_length(self.sequence, *head), TAG),
            Open::Ctr(ctr) => (ctr.length_field(*head), ctr.tag_length()),
        };
        let length = u32::from_be_bytes(head) as usize;
        if !(1 + LEAST_PADDING + 1..=self.most).contains(&length) {
            return Err(wrong("not an SSH packet, or the packet is too long"));
        }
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
            Open::Ctr(ctr) => {
                let (sealed, tag) = packet.split_at_mut(HEAD + length);
                ctr.open(self.sequence, sealed, tag)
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

#[cfg(test)]
mod tests {
    use super::*;

    const MESSAGES: [&[u8]; 3] = [b"a", &[7; 11], &[8; 40]];

    /// Each cipher with each MAC, and the messages as it encrypts them.
    fn encrypted() -> impl Iterator<Item = (Material, BytesMut)> {
        let pairs = Cipher::NAMES.split(',').flat_map(|name| Mac::ALL.map(|(_, mac)| (name, mac)));
        pairs.map(|(name, mac)| {
            let cipher = Cipher::named(name, || Ok(mac)).expect("an offered cipher");
            let (key, nonce, mac_key) = cipher.lengths();
            let (key, nonce, mac_key) = (vec![1; key], vec![255; nonce], vec![3; mac_key]);
            let material = Material { cipher, key, nonce, mac_key };
            let (mut sealer, mut out) = (Sealer::new(), BytesMut::new());
            sealer.renew(&material).expect("valid keys");
            MESSAGES.iter().for_each(|message| sealer.seal(message, &mut out).expect("encrypted"));
            (material, out)
        })
    }

    /// The messages up to the first error, when the bytes arrive one by one.
    fn decrypted(material: &Material, sequence: u32, bytes: &[u8]) -> Vec<BytesMut> {
        let (mut opener, mut read) = (Opener { sequence, ..Opener::new() }, BytesMut::new());
        opener.renew(material).expect("valid keys");
        let opened = bytes.iter().map_while(|byte| {
            read.put_u8(*byte);
            opener.open(&mut read).ok()
        });
        opened.flatten().collect()
    }

    #[test]
    fn every_cipher_detects_any_changed_byte() {
        for (material, bytes) in encrypted() {
            assert_eq!(decrypted(&material, 0, &bytes), MESSAGES, "{:?}", material.cipher);
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 16;
                let messages = decrypted(&material, 0, &changed);
                assert!(messages.len() < MESSAGES.len(), "{:?} at {at}", material.cipher);
                assert_eq!(messages, MESSAGES[..messages.len()]);
            }
        }
    }

    #[test]
    fn a_mac_covers_the_sequence_number() {
        for (material, bytes) in encrypted().filter(|(it, _)| !it.mac_key.is_empty()) {
            assert!(decrypted(&material, 1, &bytes).is_empty(), "{:?}", material.cipher);
        }
    }
}
