//! The PROXY protocol, versions 1 and 2
//! (<https://www.haproxy.org/download/2.9/doc/proxy-protocol.txt>). The header is read from trusted
//! proxies, and written to services that ask for it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flocker_base::ProxyProtocol;
use proxy_header::{Error, ParseConfig, ProxiedAddress, ProxyHeader};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::io::peek;

/// The longest header that is taken: addresses, and what proxies add to them.
const MAX_BYTES: usize = 2048;
const TAKEN: ParseConfig = ParseConfig { include_tlvs: false, allow_v1: true, allow_v2: true };

/// Takes the header that a connection begins with, and nothing behind it. Whose connection it is; nothing if
/// the proxy speaks for itself.
pub(crate) async fn read(
    client: &mut TcpStream,
    within: Duration,
) -> io::Result<Option<SocketAddr>> {
    let mut said = [0; MAX_BYTES];
    let found = peek::until(client, &mut said, parse);
    let (from, length) = tokio::time::timeout(within, found).await??;
    client.read_exact(&mut said[..length]).await?;
    Ok(from)
}

/// Whose connection it is, and how long the header is; nothing yet if it is not whole.
fn parse(said: &[u8]) -> io::Result<Option<(Option<SocketAddr>, usize)>> {
    match ProxyHeader::parse(said, TAKEN) {
        Ok((header, length)) => {
            Ok(Some((header.proxied_address().map(|address| address.source), length)))
        }
        Err(Error::BufferTooShort) if said.len() < MAX_BYTES => Ok(None),
        Err(_) => {
            let text = "the connection does not begin with a PROXY protocol header";
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
    }
}

/// The header for a client's connection to this node.
pub(crate) fn header(from: SocketAddr, to: SocketAddr, version: ProxyProtocol) -> Vec<u8> {
    // Both of one family: a socket for both takes IPv4 as a part of IPv6.
    let (from, to) = (canonical(from), canonical(to));
    let header = if from.is_ipv4() == to.is_ipv4() {
        ProxyHeader::with_address(ProxiedAddress::stream(from, to))
    } else {
        ProxyHeader::with_local()
    };
    let mut bytes = Vec::new();
    let written = match version {
        ProxyProtocol::V1 => header.encode_v1(&mut bytes),
        ProxyProtocol::V2 => header.encode_v2(&mut bytes),
    };
    if let Err(error) = written {
        tracing::error!(?error, "cannot encode the PROXY protocol header");
    }
    bytes
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again_with_nothing_behind_it() {
        for (from, to) in [
            ("192.0.2.7:40000", "10.0.0.1:25"),
            ("[::ffff:192.0.2.7]:40000", "10.0.0.1:25"),
            ("[2001:db8::7]:40000", "[2001:db8::1]:25"),
        ] {
            let (from, to): (SocketAddr, SocketAddr) = (from.parse().unwrap(), to.parse().unwrap());
            for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
                let mut bytes = header(from, to, version);
                assert_eq!(bytes.starts_with(b"PROXY "), version == ProxyProtocol::V1);
                let length = bytes.len();
                bytes.extend(b"EHLO");
                let found = parse(&bytes).expect("a header");
                assert_eq!(found, Some((Some(canonical(from)), length)));
                for cut in 0..length {
                    assert_eq!(parse(&bytes[..cut]).expect("a beginning"), None);
                }
            }
        }
    }

    #[test]
    fn the_text_form_is_read_and_whatever_else_refused() {
        let text = b"PROXY TCP4 192.0.2.7 10.0.0.1 40000 25\r\nEHLO";
        let from = "192.0.2.7:40000".parse().expect("an address");
        assert_eq!(parse(text).expect("a header"), Some((Some(from), text.len() - 4)));
        assert_eq!(parse(b"PROXY UNKNOWN\r\n").expect("a header"), Some((None, 15)));
        for other in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PROXY TCP4 x y\r\n", &[b'P'; MAX_BYTES]] {
            parse(other).expect_err("no header");
        }
    }
}
