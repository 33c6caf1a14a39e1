//! The cryptography that every TLS and QUIC connection uses.

use rustls::crypto::CryptoProvider;

/// The provider of *ring*, with its default algorithms.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it is the only provider (docs/adr/0001)"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
