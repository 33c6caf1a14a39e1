//! The node's TLS to a service's database or mail server: some accounts require it, and some
//! clients send their password only inside it. The server's certificate, usually self-signed, is
//! not verified: the agent has identified the container, and nodes authenticate each other.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::io::stream::Stream;
use crate::protocol::{Backend, Side};
use crate::service::activity::{ConnectionKind, ConnectionStatus};
use crate::upstream::connection::UpstreamIo;

/// The certificates that a server has presented, its own first.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// Sends a MySQL server this request for TLS, and goes on within it.
pub(crate) async fn request(mut server: Backend, packet: &[u8]) -> io::Result<(Backend, Chain)> {
    // The service's node learns first that this node can read the connection.
    let kind = ConnectionKind::Mysql;
    server.slot.activity.set(ConnectionStatus { kind, ..ConnectionStatus::default() });
    server.side.io.flush().await?;
    server.side.say(packet).await?;
    Box::pin(begin(server)).await
}

/// Goes on within TLS, which the server has agreed to.
pub(crate) async fn begin(reached: Backend) -> io::Result<(Backend, Chain)> {
    let Backend { side: Side { io, read }, slot, route, instance, kind } = reached;
    if !read.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the server sent data before the TLS handshake",
        ));
    }
    let provider = Arc::new(flocker_base::tls::provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Whoever(provider)))
        .with_no_client_auth();
    let name = ServerName::from(std::net::IpAddr::from(Ipv4Addr::LOCALHOST));
    let io = TlsConnector::from(Arc::new(config)).connect(name, io).await?;
    let chain = io.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let side = Side { io: UpstreamIo::Peer(Box::new(io)), read };
    Ok((Backend { side, slot, route, instance, kind }, chain))
}

impl Stream for TlsStream<UpstreamIo> {
    fn abort(&mut self) {
        self.get_mut().0.abort();
    }
}

/// Takes any certificate. A signature by a key that stands for nobody proves nothing either.
#[derive(Debug)]
struct Whoever(Arc<CryptoProvider>);

impl ServerCertVerifier for Whoever {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
