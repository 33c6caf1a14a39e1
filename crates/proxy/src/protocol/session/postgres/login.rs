//! The proxy's own login to PostgreSQL, for a session that it resumes: by trust, password, MD5 or
//! SCRAM-SHA-256 (RFC 7677).

use std::io;
use std::num::NonZeroU32;

use data_encoding::{BASE64, HEXLOWER};
use flocker_base::sync::locked;
use md5::{Digest as _, Md5};
use ring::rand::{SystemRandom, generate};
use ring::{digest, hmac, pbkdf2};
use zeroize::Zeroizing;

use super::wire::{self, message};
use crate::codec::postgres::CANNOT_CONNECT_NOW;
use crate::protocol::Side;
use crate::protocol::session::obstacle;
use crate::service::sessions::Sessions;
use crate::upstream::connection::UpstreamIo;

/// The most iterations that a server may ask for. PostgreSQL's default is 4096.
pub(super) const MAX_ITERATIONS: u32 = 100_000;
const SCRAM: &[u8] = b"SCRAM-SHA-256";

pub(super) struct Account<'a> {
    pub(super) user: &'a str,
    pub(super) password: Option<&'a [u8]>,
    pub(super) sessions: &'a Sessions,
}

/// A server's first SCRAM message.
pub(super) struct Challenge<'a> {
    text: &'a str,
    nonce: &'a str,
    salt: Vec<u8>,
    pub(super) iterations: NonZeroU32,
}

impl<'a> Challenge<'a> {
    pub(super) fn read(bytes: &'a [u8], own_nonce: &str) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let mut fields = text.split(',');
        let nonce = fields.next()?.strip_prefix("r=").filter(|it| it.starts_with(own_nonce))?;
        let salt = BASE64.decode(fields.next()?.strip_prefix("s=")?.as_bytes()).ok()?;
        let iterations: NonZeroU32 = fields.next()?.strip_prefix("i=")?.parse().ok()?;
        (iterations.get() <= MAX_ITERATIONS).then_some(Self { text, nonce, salt, iterations })
    }
}

fn sign(key: &[u8], text: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text)
}

fn md5_hex(first: &[u8], second: &[u8]) -> String {
    HEXLOWER.encode(&Md5::new().chain_update(first).chain_update(second).finalize())
}

impl Account<'_> {
    /// The new session's cancel key. `None` if the server is still starting.
    pub(super) async fn log_in(
        &self,
        server: &mut Side<UpstreamIo>,
        startup: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        server.say(startup).await?;
        let mut key = Vec::new();
        loop {
            let (kind, said) = server.next(wire::whole).await?;
            match (kind, &said[5..]) {
                (b'R', [0, 0, 0, 0]) => {}
                (b'R', [0, 0, 0, 3]) => {
                    server.say(&message(b'p', &[self.password()?, b"\0"])).await?;
                }
                (b'R', [0, 0, 0, 5, salt @ ..]) => {
                    let stored = md5_hex(self.password()?, self.user.as_bytes());
                    let proof = md5_hex(stored.as_bytes(), salt);
                    server.say(&message(b'p', &[b"md5", proof.as_bytes(), b"\0"])).await?;
                }
                (b'R', [0, 0, 0, 10, offered @ ..])
                    if offered.split(|byte| *byte == 0).any(|name| name == SCRAM) =>
                {
                    self.scram(server).await?;
                }
                (b'R', _) => return Err(obstacle("the authentication method is not supported")),
                (b'E', body) if wire::error_code(body) == CANNOT_CONNECT_NOW => return Ok(None),
                (b'E', body) => return Err(refused(body)),
                (b'K', body) => key = body.to_vec(),
                (b'Z', _) => return Ok(Some(key)),
                _ => {}
            }
        }
    }

    fn password(&self) -> io::Result<&[u8]> {
        let missing =
            || io::Error::new(io::ErrorKind::PermissionDenied, "the server requires a password");
        self.password.ok_or_else(missing)
    }

    async fn scram(&self, server: &mut Side<UpstreamIo>) -> io::Result<()> {
        let password = self.password()?;
        let random = generate::<[u8; 18]>(&SystemRandom::new());
        let nonce = BASE64
            .encode(&random.map_err(|_none| obstacle("cannot generate a random number"))?.expose());
        let first = format!("n,,n=,r={nonce}");
        let length = wire::length(first.len());
        server.say(&message(b'p', &[SCRAM, b"\0", &length, first.as_bytes()])).await?;

        let said = scram_step(server, 11).await?;
        let challenge = Challenge::read(&said, &nonce)
            .ok_or_else(|| obstacle("the server's SCRAM challenge is invalid"))?;
        let salted = self.salted(password, &challenge);
        let last = format!("c=biws,r={}", challenge.nonce);
        let exchange = format!("{},{},{last}", &first[3..], challenge.text);
        let client_key = sign(&*salted, b"Client Key");
        let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());
        let signature = sign(stored_key.as_ref(), exchange.as_bytes());
        let proof: Vec<u8> =
            client_key.as_ref().iter().zip(signature.as_ref()).map(|(a, b)| a ^ b).collect();
        let last = format!("{last},p={}", BASE64.encode(&proof));
        server.say(&message(b'p', &[last.as_bytes()])).await?;

        let expected = sign(sign(&*salted, b"Server Key").as_ref(), exchange.as_bytes());
        let expected = format!("v={}", BASE64.encode(expected.as_ref()));
        if scram_step(server, 12).await? != expected.as_bytes() {
            return Err(obstacle("the server's SCRAM signature is invalid"));
        }
        Ok(())
    }

    fn salted(&self, password: &[u8], challenge: &Challenge<'_>) -> Zeroizing<[u8; 32]> {
        let Challenge { salt, iterations, .. } = challenge;
        let mut inputs = [0; 32];
        let tag = sign(password, &[&iterations.get().to_be_bytes(), &salt[..]].concat());
        inputs.copy_from_slice(tag.as_ref());
        let mut cached = locked(&self.sessions.salted_password);
        cached.take_if(|(known, _)| *known != inputs);
        let derive = || {
            let mut salted = Zeroizing::new([0; 32]);
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, *iterations, salt, password, &mut *salted);
            (inputs, salted)
        };
        cached.get_or_insert_with(derive).1.clone()
    }
}

/// The data of the server's next message, which must be this step of SASL.
async fn scram_step(server: &mut Side<UpstreamIo>, step: u8) -> io::Result<Vec<u8>> {
    let (kind, said) = server.next(wire::whole).await?;
    match said[5..].strip_prefix(&[0, 0, 0, step]) {
        Some(data) if kind == b'R' => Ok(data.to_vec()),
        _ => Err(refused(&said[5..])),
    }
}

fn refused(body: &[u8]) -> io::Error {
    let code = wire::error_code(body);
    // Class 28 is "invalid authorization specification".
    let kind =
        if code.starts_with("28") { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other };
    io::Error::new(kind, format!("the server refused the login (SQLSTATE {code})"))
}
