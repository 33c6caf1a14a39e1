//! MariaDB 11.4 and later vouch for a self-signed certificate: the reply to a successful login ends with a digest of the
//! account's password hash, the challenge and the certificate. A node that ends TLS checks the server's digest, and
//! replaces it with one for the certificate that the client has seen.

use std::io;

use data_encoding::{BASE64_NOPAD, HEXUPPER, HEXUPPER_PERMISSIVE};
use flocker_base::Protocol;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA256};

use super::own_session::hash;
use super::state::{self, Dialect, Server};
use crate::codec::mysql::{Login, NATIVE, asked_for};
use crate::context::Shared;
use crate::protocol::Backend;
use crate::service::Service;

const SIGNATURE_BYTES: usize = 64;
/// The length of the reply's message, and the byte that marks it as a signature.
const MARKER: [u8; 2] = [65, 1];

/// One of the two TLS connections of a session.
#[derive(Debug, Default)]
pub(in crate::protocol) struct Leg {
    pub(in crate::protocol) challenge: Vec<u8>,
    pub(in crate::protocol) certificate: Vec<u8>,
}

#[derive(Debug, Default)]
pub(in crate::protocol) struct Signer {
    pub(in crate::protocol) client: Leg,
    pub(in crate::protocol) server: Leg,
}

impl Leg {
    fn signature(&self, password_hash: &[u8]) -> Vec<u8> {
        let fingerprint = hash(&SHA256, &[&self.certificate]);
        HEXUPPER.encode(&hash(&SHA256, &[password_hash, &self.challenge, &fingerprint])).into()
    }
}

/// Decodes a stored hash of `mysql_native_password`, `parsec` or `ed25519`.
fn stored_hash(text: &[u8]) -> Option<Vec<u8>> {
    match text {
        [b'*', hex @ ..] => HEXUPPER_PERMISSIVE.decode(hex).ok(),
        [b'P', cost, b':', salt_and_key @ ..] => {
            let mut decoded = vec![b'P', char::from(*cost).to_digit(36)?.try_into().ok()?];
            for part in salt_and_key.split(|byte| *byte == b':') {
                decoded.extend(BASE64_NOPAD.decode(part).ok()?);
            }
            Some(decoded)
        }
        key => BASE64_NOPAD.decode(key).ok(),
    }
}

impl Signer {
    /// `None` unless the server has signed `reply` with this hash.
    fn sign(&self, reply: &[u8], password_hash: &[u8]) -> Option<Vec<u8>> {
        let start = reply.strip_suffix(&self.server.signature(password_hash)[..])?;
        Some([start, &self.client.signature(password_hash)].concat())
    }

    /// What the client is to get for this payload of the server's side of the login.
    pub(in crate::protocol) async fn translate(
        &mut self,
        (shared, service): (&Shared, &Service),
        server: &mut Backend,
        login: &Login,
        payload: &[u8],
    ) -> io::Result<Vec<u8>> {
        if asked_for(payload) == Some(NATIVE.as_bytes())
            && let Some(challenge) = payload.get(NATIVE.len() + 2..NATIVE.len() + 22)
        {
            self.client.challenge = challenge.to_vec();
            self.server.challenge = challenge.to_vec();
        }
        // Session state may follow the message.
        let marker = payload.windows(2).skip(7).position(|it| it == MARKER);
        let signed = marker.and_then(|at| payload.split_at_checked(at + 9 + SIGNATURE_BYTES));
        let is_needed = self.client.certificate != self.server.certificate;
        let Some((reply @ [0, ..], rest)) = signed.filter(|_| is_needed) else {
            return Ok(payload.to_vec());
        };
        let user = String::from_utf8_lossy(&login.user);
        let password = (shared.continuity.is_enabled(service.id))
            .then(|| shared.continuity.password(service.id, Protocol::Mysql, &user));
        let known = password.flatten().map(|it| hash(&SHA1, &[&hash(&SHA1, &[&it])]));
        let mut signed = known.and_then(|it| self.sign(reply, &it));
        if signed.is_none() {
            // Every account may read its own hash, unless its password has expired.
            let mut server = Server::new(&mut server.side, Dialect::MariaDb, login.capabilities);
            let (rows, _) =
                state::attempt(&mut server, b"SHOW CREATE USER").await?.unwrap_or_default();
            let text = rows.concat().pop().flatten().unwrap_or_default();
            let mut hashes = text.split(|byte| *byte == b'\'').filter_map(stored_hash);
            signed = hashes.find_map(|it| self.sign(reply, &it));
        }
        if signed.is_none() {
            super::termination::suspend(service).await;
        }
        Ok([signed.as_deref().unwrap_or(reply), rest].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_server_has_signed_is_signed_again() {
        let leg = |byte| Leg { challenge: vec![byte; 20], certificate: vec![byte] };
        let signer = Signer { client: leg(1), server: leg(2) };
        let reply = leg(2).signature(b"hash");
        assert_eq!(signer.sign(&reply, b"hash"), Some(leg(1).signature(b"hash")));
        assert_eq!(signer.sign(&reply, b"outdated"), None);
        assert_eq!(signer.sign(&leg(3).signature(b"hash"), b"hash"), None);
    }

    #[test]
    fn stored_hashes_are_decoded() {
        let cases: [(&[u8], Option<&[u8]>); 5] = [
            (b"*6162", Some(b"ab")),
            (b"YWI", Some(b"ab")),
            (b"P1:YWI:Yw", Some(b"P\x01abc")),
            (b"P\xff:", None),
            (b" OR ", None),
        ];
        for (text, expected) in cases {
            assert_eq!(stored_hash(text).as_deref(), expected);
        }
    }
}
