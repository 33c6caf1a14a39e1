//! Connections to servers outside the cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use http::HeaderValue;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

mod proxy;

pub use proxy::connect_for_https;

/// The head start of each address over the next (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Verifies servers against these roots in PEM, or else against the system's.
pub fn tls(roots: Option<&str>) -> Result<TlsConnector> {
    let mut store = RootCertStore::empty();
    let (trusted, _unusable) = store.add_parsable_certificates(match roots {
        Some(pem) => CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect(),
        None => rustls_native_certs::load_native_certs().certs,
    });
    ensure!(trusted > 0 || roots.is_none(), "the given roots contain no certificate");
    ensure!(trusted > 0, "this node has no root certificates: install ca-certificates");
    let provider = Arc::new(flocker_base::tls::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(store)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Races the host's addresses, so that IPv6 that drops packets does not use up the time.
pub async fn connect(host: &str, port: u16) -> Result<TcpStream> {
    let attempt = |(rank, address): (u32, std::net::SocketAddr)| {
        Box::pin(async move {
            tokio::time::sleep(ATTEMPT_DELAY * rank).await;
            TcpStream::connect(address).await
        })
    };
    let attempts: Vec<_> =
        (0..).zip(tokio::net::lookup_host((host, port)).await?).map(attempt).collect();
    ensure!(!attempts.is_empty(), "the name has no address");
    Ok(futures_util::future::select_ok(attempts).await?.0)
}

/// The header for `user:password`, which is percent-encoded in a URL.
pub fn basic_login(login: &str) -> Result<HeaderValue> {
    let mut parts = login.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let byte =
            part.get(..2).and_then(|digits| HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok());
        bytes.extend(byte.context("a '%' in its password must be written as %25")?);
        bytes.extend(part.bytes().skip(2));
    }
    bytes.extend((!login.contains(':')).then_some(b':'));
    Ok(format!("Basic {}", BASE64.encode(&bytes)).parse()?)
}
