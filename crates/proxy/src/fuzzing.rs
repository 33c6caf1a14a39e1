//! What clients and servers say to the proxy by protocols of their own, as functions of bytes that assert what
//! must hold whatever they are. For the fuzzer and for tests; never part of a running node.

use flocker_base::StoreId;

use crate::codec::http_headers::Origin;
use crate::codec::http_start;
use crate::codec::smtp::{command, content};
use crate::codec::{imap, postgres};
use crate::config::ForwardedPolicy;
use crate::http::fast_path::equivalence;
use crate::protocol;
use crate::tunnel::drain;

/// HTTP/1.1 by the short way, which must make of it what the long one does.
pub fn http(bytes: &[u8]) {
    let from = std::net::SocketAddr::from(([10, 0, 0, 9], 1000));
    equivalence::request(bytes, &Origin::client(from, &ForwardedPolicy::Replace));
    equivalence::request(bytes, &Origin::Peer(StoreId::from_bytes([1; 16])));
    equivalence::response(bytes);
    crate::http::grpc_stream::read_any(bytes);
    assert!(http_start::Kind::of(bytes).is_none_or(|(_, length)| length <= bytes.len()));
}

/// What [`http()`] begins with.
#[must_use]
pub fn http_seeds() -> Vec<Vec<u8>> {
    let asked = b"POST /a?b=c HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\nconnection: keep-alive\r\n\r\nbody";
    let sent_on =
        b"GET / HTTP/1.1\r\nhost: x\r\nflocker-service: 07\r\nx-forwarded-for: 10.0.0.1\r\n\r\n";
    let told = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: x-a\r\nx-a: 1\r\n\r\nbody";
    let pieces =
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4;a=b\r\nbody\r\n0\r\nx: 1\r\n\r\n";
    let grpc = b"\0\0\0\0\x02hi\x01\0\0\0\0";
    [&asked[..], sent_on, told, pieces, grpc].map(<[u8]>::to_vec).to_vec()
}

/// FTP's control connection, from both sides.
pub fn ftp(bytes: &[u8]) {
    protocol::ftp::read_any(bytes);
}

/// What [`ftp`] begins with.
#[must_use]
pub fn ftp_seeds() -> Vec<Vec<u8>> {
    let passive = b"USER anna\r\n220 Hi\r\n331 Password\r\nPASS x\r\n230 In\r\nEPSV\r\n229 At (|||50000|)\r\n";
    let active =
        b"OPTS UTF8 ON\r\nUSER anna\r\n220 Hi\r\n200 Yes\r\n331 Yes\r\nPORT 10,0,0,1,195,80\r\n\
        500 What?\r\n227 At (10,0,0,2,195,80).\r\nEPRT |1|10.0.0.9|50000|\r\n";
    let features = b"FEAT\r\nUSER anna\r\n220-Hi\r\n220 Hi\r\n331 Yes\r\nFEAT\r\n211-Has:\r\n MDTM\r\n AUTH TLS\r\n211 End\r\n";
    [&passive[..], active, features].map(<[u8]>::to_vec).to_vec()
}

/// PostgreSQL's first messages, from both sides. And what is followed of its sessions and of other protocols'.
pub fn postgres(bytes: &[u8]) {
    postgres::read_any(bytes);
    protocol::session::read_any(bytes);
}

/// What [`postgres`] begins with.
#[must_use]
pub fn postgres_seeds() -> Vec<Vec<u8>> {
    let start = b"\0\0\0\x21\0\x03\0\0user\0anna\0database\0shop\0\0";
    let answer = b"R\0\0\0\x08\0\0\0\0K\0\0\0\x0c12345678Z\0\0\0\x05I";
    let cancel = b"\0\0\0\x10\x04\xd2\x16\x2e12345678";
    let tls = b"\0\0\0\x08\x04\xd2\x16\x2f";
    let set = b"Q\0\0\0\x10SET a.b = 1\0P\0\0\0\x10\0SELECT 1\0\0\0S\0\0\0\x04";
    let scram = b"r=abc,s=c2FsdA==,i=4096";
    let redis = b"*2\r\n$6\r\nSELECT\r\n$1\r\n1\r\n%1\r\n+a\r\n*2\r\n:1\r\n$3\r\nabc\r\n";
    let http = b"PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    [&start[..], answer, cancel, tls, set, scram, redis, http].map(<[u8]>::to_vec).to_vec()
}

/// What clients of mail say before they are known: IMAP's commands, POP3's, and logins. And what is followed
/// of a conversation behind a login, a database's too.
pub fn mail_login(bytes: &[u8]) {
    imap::read_any(bytes);
    protocol::pop3::read_any(bytes);
    protocol::sasl::read_any(bytes);
    drain::read_any(bytes);
}

/// What [`mail_login`] begins with.
#[must_use]
pub fn mail_login_seeds() -> Vec<Vec<u8>> {
    let login = b"a1 LOGIN anna@example.com \"se\\\"cret\"\r\na2 NOOP\r\n";
    let literals = b"a1 LOGIN {4}\r\nanna {6+}\r\nsecret\r\n";
    let id = b"a1 ID (\"name\" {3}\r\nx\r\n)\r\na2 AUTHENTICATE PLAIN AGFubmEAc2VjcmV0\r\n";
    let pop3 = b"CAPA\r\nSTLS\r\nuser anna@example.com\r\nPASS  a b \nPASS a\rb\r\nAUTH PLAIN =\r\nQUIT\r\n";
    let logins = [&login[..], literals, id, b"anna\0admin\0secret", pop3];
    let followed: [&[u8]; 10] = [
        b"* OK ready\r\n",
        b"* 3 EXISTS\r\na7 OK done\r\n",
        b"a8 idle\r\n",
        b"a9 STARTTLS\r\n",
        b"a9 COMPRESS DEFLATE\r\n",
        b"C\0\0\0\x0aBEGIN\0Z\0\0\0\x05T",
        b"\x09\0\0\0\n10.11.4\0",
        b"\x07\0\0\x01\0\x01\0\x03\0\0\0",
        b"\x0e\0\0\x01\0\x01\0\x02\0\0\0\x06Rows m",
        b"\x8a\x82\0\0\0\0hi",
    ];
    logins.into_iter().chain(followed).map(<[u8]>::to_vec).collect()
}

/// SMTP's commands, line by line, and the content of messages.
pub fn smtp(bytes: &[u8]) {
    bytes.split(|byte| *byte == b'\n').for_each(command::read_any);
    content::read_any(bytes);
}

/// What [`smtp`] begins with.
#[must_use]
pub fn smtp_seeds() -> Vec<Vec<u8>> {
    let message = b"MAIL FROM:<\"a b\"@example.com> SIZE=10 BODY=8BITMIME SMTPUTF8\n\
        RCPT TO:<anna@example.com>\nDATA";
    let content = b"Subject: x\r\n\r\n..a\r\n.b\n.\n\0.\r\r\n.\r\nQUIT\r\n";
    [&message[..], content].map(<[u8]>::to_vec).to_vec()
}

/// MySQL's first packets, from both sides.
pub fn mysql(bytes: &[u8]) {
    protocol::mysql::read_any(bytes);
}

/// What [`mysql`] begins with.
#[must_use]
pub fn mysql_seeds() -> Vec<Vec<u8>> {
    let greeting = b"\n9.6.0\0\n\0\0\0./kd\x18H\x10\x14\0\xff\xff\xe0\x02\0\xff\xdf\x15\
        \0\0\0\0\0\0\0\0\0\0\x01)_?\x16^7dme3f\0caching_sha2_password\0";
    let login =
        b"\x8c\xa2\xbf\0\0\0\0\x10\x21\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x1d\0\0\0anna\0\
        \x0812345678shop\0mysql_native_password\0\x06\x03_os\x01x";
    let kill = b"\x0e\0\0\0\x03\0\x01KILL QUERY 5";
    [&greeting[..], login, kill].map(<[u8]>::to_vec).to_vec()
}

/// SSH: what strangers say, keys, and the messages of those whom keys are agreed upon with.
pub fn ssh(bytes: &[u8]) {
    protocol::ssh::read_any(bytes);
}

/// What [`ssh`] begins with.
#[must_use]
pub fn ssh_seeds() -> Vec<Vec<u8>> {
    protocol::ssh::seeds()
}
