//! TLS over TCP with the cluster's own certificates, for clients that know the fingerprint of its authority.

use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};

use crate::error::QuicError;
use crate::identity::Identity;
use crate::tls::{chain, key, pinned_client, ring_provider, unusable};

/// The server name with which a client asks for the node's certificate, and not for one that its operator has set.
pub const SERVER_NAME: &str = "cluster.flocker.invalid";

/// Presents this node's certificate and its authority.
///
/// # Errors
/// If the certificate or its key cannot be used.
pub fn server(identity: &Identity) -> Result<Arc<ServerConfig>, QuicError> {
    let config = ServerConfig::builder_with_provider(ring_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?
        .with_no_client_auth()
        .with_single_cert(chain(identity), key(identity))
        .map_err(unusable)?;
    Ok(Arc::new(config))
}

/// Accepts any node of the cluster whose authority has this SHA-256.
///
/// # Errors
/// If TLS 1.3 is not available.
pub fn client(ca_fingerprint: [u8; 32]) -> Result<Arc<ClientConfig>, QuicError> {
    pinned_client(ca_fingerprint).map(Arc::new)
}
