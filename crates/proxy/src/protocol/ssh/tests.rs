//! Both sides of the transport with each other, without a socket, and what strangers say to one.

use bytes::BytesMut;
use data_encoding::BASE64;
use proptest::prelude::*;
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use crate::codec::ssh::key::{self, SshKey, SshKeyError};
use crate::codec::ssh::packet;
use crate::codec::ssh::transport::Transport;
use crate::codec::ssh::wire::{Put as _, message};

const LINE: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOpKbGPinFIKvvVQexMuxfmVR3auvr57kkIe6mkURtIs";
const FINGERPRINT: &str = "SHA256:z/fSv0Z0RZS+Lccbc6ZoOWwt/fbj1VFJGSBKQbo4icE";

/// A private key as `ssh-keygen` writes it.
fn written(cipher: &[u8], kind: &[u8]) -> String {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key");
    let public = pair.public_key().as_ref();
    let both = Vec::new().put_bytes(kind).put_bytes(public);
    let secret = Vec::new().put_number(5).put_number(5).put(&both);
    let secret =
        secret.put_bytes(&[&[7; 32], public].concat()).put_bytes(b"anna@home").put(&[1, 2, 3]);
    let text = b"openssh-key-v1\0".to_vec().put_bytes(cipher).put_bytes(cipher).put_bytes(b"");
    let text = BASE64.encode(&text.put_number(1).put_bytes(&both).put_bytes(&secret));
    let lines: Vec<_> = text.as_bytes().chunks(70).map(String::from_utf8_lossy).collect();
    let name = "OPENSSH PRIVATE KEY";
    format!("-----BEGIN {name}-----\n{}\n-----END {name}-----\n", lines.join("\n"))
}

fn own() -> SshKey {
    SshKey::from_openssh(written(b"none", b"ssh-ed25519").as_bytes()).expect("a key")
}

/// One end of a wire in memory.
struct End {
    transport: Transport,
    read: BytesMut,
    heard: Vec<Vec<u8>>,
}

impl End {
    fn new(transport: std::io::Result<Transport>) -> Self {
        Self { transport: transport.expect("made"), read: BytesMut::new(), heard: Vec::new() }
    }

    fn hear(&mut self) -> std::io::Result<()> {
        while let Some(message) = self.transport.hear(&mut self.read)? {
            self.heard.push(message.to_vec());
        }
        Ok(())
    }
}

fn pair() -> [End; 2] {
    [End::new(Transport::client()), End::new(Transport::server(own()))]
}

/// Carries what both have said, in pieces of this size, until neither has more to say.
fn carry(ends: &mut [End; 2], size: usize) -> std::io::Result<()> {
    while ends.iter().any(|end| !end.transport.out.is_empty()) {
        for (from, to) in [(0, 1), (1, 0)] {
            let said = ends[from].transport.out.split();
            for piece in said.chunks(size) {
                ends[to].read.extend_from_slice(piece);
                ends[to].hear()?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_key_is_read_as_it_was_written_and_never_shown() {
    assert_eq!((own().line(), own().fingerprint()), (LINE.to_owned(), FINGERPRINT.to_owned()));
    let text = written(b"none", b"ssh-ed25519");
    let secret = text.lines().nth(3).expect("a line");
    assert!(!format!("{:?}", own()).contains(secret));
    let cases = [
        (String::new(), SshKeyError::NoKey),
        ("-----BEGIN PRIVATE KEY-----".to_owned(), SshKeyError::NoKey),
        ("x".repeat(17 * 1024), SshKeyError::NoKey),
        (text[..text.len() / 2].to_owned(), SshKeyError::Damaged),
        (text.replace(secret, ""), SshKeyError::Damaged),
        (text.replace(secret, "!"), SshKeyError::Damaged),
        (written(b"aes256-ctr", b"ssh-ed25519"), SshKeyError::Locked),
        (written(b"none", b"ssh-rsa"), SshKeyError::OtherKind),
    ];
    for (text, error) in cases {
        assert_eq!(SshKey::from_openssh(text.as_bytes()), Err(error));
    }
}

#[test]
fn a_derived_key_stands_for_one_key_and_never_changes() {
    let derived = |key: &[u8]| own().derive(key).expect("a key").line();
    assert_eq!(
        derived(b"anna"),
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJhH8lQXUW6TpTfBj+rh8wK4pXaE7dhwkye/GUXyWofn"
    );
    assert_ne!(derived(b"anna"), derived(b"ben"));
}

#[test]
fn keys_are_renewed_while_both_speak() {
    for size in [1, 7, 4_096, usize::MAX] {
        let mut ends = pair();
        carry(&mut ends, size).expect("they agree");
        assert_eq!(ends[0].transport.session(), ends[1].transport.session());
        let session = ends[0].transport.session().to_vec();
        assert_eq!(session.len(), 32);
        for end in &mut ends {
            end.transport.trust();
            end.transport.renew_after(5_000);
        }
        let said: Vec<_> = (0..200_u32)
            .map(|at| vec![message::GLOBAL_REQUEST].put_number(at).put(&[7; 150]))
            .collect();
        for (at, message) in said.iter().enumerate() {
            ends.iter_mut().for_each(|end| end.transport.say(message).expect("said"));
            // Now and then both begin to renew the keys at the same time.
            if at % 50 == 0 {
                carry(&mut ends, size).expect("they go on");
            }
        }
        carry(&mut ends, size).expect("they go on");
        for end in &ends {
            assert!(end.heard == said, "each message came once, and in order");
            assert!(end.transport.sealed() < 35_000, "the keys are new ones");
            assert_eq!(end.transport.session(), session, "the session is the same");
        }
    }
}

#[test]
fn who_is_no_client_is_told_apart_at_once() {
    let long = [b"SSH-2.0-".as_slice(), &[b'x'; 300]].concat();
    let plain = |said: &[u8]| {
        let mut out = BytesMut::from(&b"SSH-2.0-x\r\n"[..]);
        packet::Sealer::new().seal(said, &mut out).expect("sealed");
        out.to_vec()
    };
    let hostile = [
        b"GET / HTTP/1.1\r\n".to_vec(),
        b"\x16\x03\x01".to_vec(),
        b"SSH-1.5-old\r\n".to_vec(),
        long,
        b"SSH-2.0-x\r\n\xff\xff\xff\xff\0\0\0\0".to_vec(),
        b"SSH-2.0-x\r\n\0\0\0\x0c\xff\0\0\0\0\0\0\0\0\0\0\0".to_vec(),
        // Log in, take new keys, exchange keys, each before there is an offer; and an empty one.
        plain(&[message::LOGIN]),
        plain(&[message::NEW_KEYS]),
        plain(&[message::EXCHANGE, 0, 0, 0, 0]),
        plain(&[message::OFFER]),
    ];
    for said in hostile {
        let mut server = End::new(Transport::server(own()));
        server.read.extend_from_slice(&said);
        server.hear().expect_err("it is not taken for a client");
    }
    let mut client = End::new(Transport::client());
    client.read.extend_from_slice(&b"a greeting\r\n".repeat(3));
    client.hear().expect("servers may greet");
    client.read.extend_from_slice(&b"a greeting\r\n".repeat(1_000));
    client.hear().expect_err("not for ever");
}

#[test]
fn what_is_put_in_before_there_are_keys_is_found_out() {
    let mut ends = pair();
    let said = ends[0].transport.out.split();
    let line = said.iter().position(|byte| *byte == b'\n').expect("a line") + 1;
    let mut changed = BytesMut::from(&said[..line]);
    packet::Sealer::new().seal(&[message::IGNORE, 0, 0, 0, 0], &mut changed).expect("sealed");
    ends[1].read.extend_from_slice(&[&changed[..], &said[line..]].concat());
    ends[1].hear().expect_err("the offer is not the first");
}

proptest! {
    #[test]
    fn a_changed_packet_is_refused(at in 0_usize..2_000, flip in 1_u8..=255) {
        let mut ends = pair();
        carry(&mut ends, usize::MAX).expect("they agree");
        for _ in 0..4 {
            ends[0].transport.say(&[message::GLOBAL_REQUEST; 600]).expect("said");
        }
        let mut said = ends[0].transport.out.split();
        let at = at % said.len();
        said[at] ^= flip;
        ends[1].read.extend_from_slice(&said);
        let heard = ends[1].hear();
        // A length that was changed may have it wait for more.
        prop_assert!(heard.is_err() || ends[1].heard.len() < 4);
        prop_assert!(ends[1].heard.iter().all(|it| *it == [message::GLOBAL_REQUEST; 600]));
    }

    #[test]
    fn hostile_bytes_do_not_panic(bytes: Vec<u8>) {
        super::read_any(&bytes);
    }
}

#[test]
fn a_signature_is_of_one_message_by_one_key() {
    let (own, message) = (own(), b"a message");
    let signature = own.sign(message);
    crate::codec::ssh::signature::check(key::KIND, own.public(), &signature, message)
        .expect("it is");
    crate::codec::ssh::signature::check(key::KIND, own.public(), &signature, b"another")
        .expect_err("it is not");
    crate::codec::ssh::signature::check("rsa-sha2-256", own.public(), &signature, message)
        .expect_err("no RSA");
    crate::codec::ssh::signature::check("ssh-dss", own.public(), &signature, message)
        .expect_err("unknown");
}
