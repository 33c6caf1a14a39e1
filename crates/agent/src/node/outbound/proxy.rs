//! Honours `HTTPS_PROXY` and `NO_PROXY`. TLS runs inside the tunnel. No error contains the proxy's login.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use http::{StatusCode, Uri};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{basic_login, connect};

const MAX_RESPONSE_BYTES: usize = 16 << 10;

/// Connects directly, or through the proxy that the environment names. The caller limits the time.
pub async fn connect_for_https(host: &str, port: u16) -> Result<TcpStream> {
    let variable = |names: [&str; 2]| {
        names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    };
    let exceptions = variable(["NO_PROXY", "no_proxy"]).unwrap_or_default();
    match variable(["HTTPS_PROXY", "https_proxy"]) {
        Some(proxy) if !is_exempt(&exceptions, host, port) => {
            tunnel(&proxy, host, port).await.context("HTTPS_PROXY")
        }
        _ => connect(host, port).await,
    }
}

fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// An exception is `*`, a domain, an address or a network. Loopback is always one.
fn is_exempt(exceptions: &str, host: &str, port: u16) -> bool {
    let exceptions = format!("localhost,127.0.0.0/8,::1,{exceptions}").to_ascii_lowercase();
    let names = [host, &authority(host, port)].map(|name| format!(".{name}").to_ascii_lowercase());
    exceptions.split([',', ' ']).filter(|entry| !entry.is_empty()).any(|entry| {
        let domain = format!(".{}", entry.trim_start_matches(['*', '.']));
        entry == "*"
            || names.iter().any(|name| name.ends_with(&domain))
            || is_in_network(host, entry) == Some(true)
    })
}

fn is_in_network(host: &str, network: &str) -> Option<bool> {
    let (network, prefix) = network.split_once('/')?;
    let common_bits = match (host.parse::<IpAddr>().ok()?, network.parse::<IpAddr>().ok()?) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common_bits >= prefix.parse::<u32>().ok()?)
}

async fn tunnel(proxy: &str, host: &str, port: u16) -> Result<TcpStream> {
    let url = proxy
        .trim()
        .parse::<Uri>()
        .ok()
        .filter(|url| url.scheme_str().is_none_or(|scheme| scheme == "http"));
    let proxy = url
        .as_ref()
        .and_then(Uri::authority)
        .context("it must be http://[USER:PASSWORD@]HOST:PORT")?;
    let login = match proxy.as_str().rsplit_once('@') {
        Some((login, _)) => format!("Proxy-Authorization: {}\r\n", basic_login(login)?.to_str()?),
        None => String::new(),
    };
    let target = authority(host, port);
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n");
    let mut stream =
        connect(proxy.host().trim_matches(['[', ']']), proxy.port_u16().unwrap_or(80)).await?;
    stream.write_all(request.as_bytes()).await?;
    // Byte by byte, so that nothing of the tunnel is consumed.
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        ensure!(response.len() < MAX_RESPONSE_BYTES, "the response is too long");
        response.push(stream.read_u8().await?);
    }
    let status =
        StatusCode::from_bytes(response.split(u8::is_ascii_whitespace).nth(1).unwrap_or_default())?;
    ensure!(status.is_success(), "the proxy responded with {status}");
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn exceptions_match_whole_labels_ports_and_networks() {
        let list = "A.test, .b.test,c.test:8443,10.0.0.0/8,fd00::/8,";
        for host in ["a.test", "x.a.test", "x.b.test", "10.1.2.3", "fd00::1", "127.0.0.2", "::1"] {
            assert!(is_exempt(list, host, 443), "{host}");
        }
        for host in ["xa.test", "c.test", "192.0.2.1"] {
            assert!(!is_exempt(list, host, 443) && is_exempt("*", host, 443), "{host}");
        }
        assert!(is_exempt(list, "c.test", 8443));
    }

    #[tokio::test]
    async fn a_tunnel_opens_only_if_the_proxy_agrees() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://me:p%40ss@{}/", listener.local_addr().unwrap());
        let request = "CONNECT ca.test:443 HTTP/1.1\r\nHost: ca.test:443\r\n\
                       Proxy-Authorization: Basic bWU6cEBzcw==\r\n\r\n";
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\nx", Ok(b'x')),
            ("HTTP/1.1 403 No\r\n\r\n", Err("the proxy responded with 403 Forbidden")),
            (&"x".repeat(MAX_RESPONSE_BYTES), Err("the response is too long")),
        ] {
            let proxy = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut received = vec![0; request.len()];
                stream.read_exact(&mut received).await.unwrap();
                assert_eq!(received, request.as_bytes());
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let client = async { anyhow::Ok(tunnel(&url, "ca.test", 443).await?.read_u8().await?) };
            let ((), outcome) = tokio::join!(proxy, client);
            assert_eq!(outcome.map_err(|error| error.to_string()), expected.map_err(str::to_owned));
        }
    }
}
