//! Verifies SSH signatures. It does not decide whether a key is authorised.

use std::io;

use ring::digest::{SHA256, digest};
use ring::signature::{
    self, ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA512, UnparsedPublicKey, VerificationAlgorithm,
};

use super::wire::{Fields, wrong};

/// A way to sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ed25519,
    /// The curve's name, and the length of a number on it.
    Ecdsa(&'static str, usize),
    Rsa,
}

/// A way to sign under its name.
struct Scheme {
    name: &'static str,
    /// What keys of it call themselves.
    key: &'static str,
    kind: Kind,
    /// Whether the key is in a device that somebody has to touch.
    is_device: bool,
}

const P256: Kind = Kind::Ecdsa("nistp256", 32);
const P384: Kind = Kind::Ecdsa("nistp384", 48);

const fn scheme(name: &'static str, key: &'static str, kind: Kind, is_device: bool) -> Scheme {
    Scheme { name, key, kind, is_device }
}

/// All that is understood, the preferred first.
const SCHEMES: [Scheme; 7] = [
    scheme("ssh-ed25519", "ssh-ed25519", Kind::Ed25519, false),
    scheme("ecdsa-sha2-nistp256", "ecdsa-sha2-nistp256", P256, false),
    scheme("ecdsa-sha2-nistp384", "ecdsa-sha2-nistp384", P384, false),
    scheme("rsa-sha2-512", "ssh-rsa", Kind::Rsa, false),
    scheme("rsa-sha2-256", "ssh-rsa", Kind::Rsa, false),
    scheme("sk-ssh-ed25519@openssh.com", "sk-ssh-ed25519@openssh.com", Kind::Ed25519, true),
    scheme("sk-ecdsa-sha2-nistp256@openssh.com", "sk-ecdsa-sha2-nistp256@openssh.com", P256, true),
];

/// The names of the ways to sign that are understood.
pub(crate) fn schemes() -> impl Iterator<Item = &'static str> {
    SCHEMES.iter().map(|scheme| scheme.name)
}

/// The names of those that servers have: their keys are in no such device.
pub(crate) fn schemes_of_servers() -> impl Iterator<Item = &'static str> {
    SCHEMES.iter().filter(|scheme| !scheme.is_device).map(|scheme| scheme.name)
}

/// Checks that `signature` is of `message`, made in this way by the owner of this public key.
pub(crate) fn check(name: &str, key: &[u8], signature: &[u8], message: &[u8]) -> io::Result<()> {
    let scheme = SCHEMES.iter().find(|scheme| scheme.name == name);
    let scheme = scheme.ok_or_else(|| wrong("unsupported signature algorithm"))?;
    let (mut key, mut signature) = (Fields(key), Fields(signature));
    if key.bytes()? != scheme.key.as_bytes() || signature.bytes()? != name.as_bytes() {
        return Err(wrong("the key or signature does not match its declared type"));
    }
    let public = match scheme.kind {
        Kind::Ed25519 => [&[][..], key.bytes()?],
        Kind::Ecdsa(..) => [key.bytes()?, key.bytes()?],
        Kind::Rsa => [key.natural()?, key.natural()?],
    };
    let signed = signature.bytes()?;
    if !scheme.is_device {
        return check_bare(scheme, public, signed, message);
    }
    // Devices sign for the application that the key is for, and say whether somebody touched them.
    let application = digest(&SHA256, key.bytes()?);
    let said = signature.0;
    let (was_touched, _uses) = (signature.byte()? & 1 != 0, signature.number()?);
    if !was_touched || !signature.0.is_empty() {
        return Err(wrong("the security key did not confirm user presence"));
    }
    let message = [application.as_ref(), said, digest(&SHA256, message).as_ref()].concat();
    check_bare(scheme, public, signed, &message)
}

/// The same for what is within: the parts of the public key, and what the algorithm itself calls a signature.
fn check_bare(scheme: &Scheme, key: [&[u8]; 2], signed: &[u8], message: &[u8]) -> io::Result<()> {
    let [first, public] = key;
    let by = |algorithm: &'static dyn VerificationAlgorithm, signature: &[u8]| {
        UnparsedPublicKey::new(algorithm, public).verify(message, signature)
    };
    let checked = match scheme.kind {
        Kind::Ed25519 => by(&ED25519, signed),
        Kind::Ecdsa(curve, length) => {
            if first != curve.as_bytes() {
                return Err(wrong("the key does not match its declared curve"));
            }
            let mut numbers = Fields(signed);
            let both = [padded(numbers.natural()?, length)?, padded(numbers.natural()?, length)?];
            let algorithm = if scheme.kind == P256 {
                &ECDSA_P256_SHA256_FIXED
            } else {
                &ECDSA_P384_SHA384_FIXED
            };
            by(algorithm, &both.concat())
        }
        Kind::Rsa => {
            let algorithm = match scheme.name {
                "rsa-sha2-256" => &RSA_PKCS1_2048_8192_SHA256,
                _ => &RSA_PKCS1_2048_8192_SHA512,
            };
            // Some leave out zeros at the start.
            let signature = padded(signed, public.len())?;
            signature::RsaPublicKeyComponents { n: public, e: first }
                .verify(algorithm, message, &signature)
        }
    };
    checked.map_err(|_error| wrong("the signature does not match the key"))
}

/// The number with zeros before it, as long as it has to be.
fn padded(number: &[u8], length: usize) -> io::Result<Vec<u8>> {
    let zeros = length.checked_sub(number.len());
    let zeros = zeros.ok_or_else(|| wrong("the signature is longer than the key"))?;
    Ok([&vec![0; zeros], number].concat())
}
