//! A certificate and private key with which this node terminates TLS for a name. The key is never
//! displayed.

use std::sync::{Arc, OnceLock};

use flocker_base::Protocol;
use rustls::client::verify_server_name;
use rustls::crypto::ring;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WantsServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ConfigBuilder, ServerConfig};

/// What is offered to clients, the preferred first.
const PROTOCOLS: [&[u8]; 2] = [HTTP2, b"http/1.1"];
/// HTTP/2 as TLS names it (RFC 9113, section 3.2).
pub(crate) const HTTP2: &[u8] = b"h2";
/// The most that a chain and a key may be, in bytes.
pub const MAX_PEM_BYTES: usize = 256 * 1024;

/// A certificate, the chain above it, and its key. Clones are the same one.
#[derive(Clone)]
pub struct Certificate {
    pub(crate) own: CertificateDer<'static>,
    key: Arc<CertifiedKey>,
    pub(crate) config: Arc<ServerConfig>,
}

/// Takes the certificate that is for the name that a client asks for, else the first.
#[derive(Debug)]
struct Fitting(Vec<Certificate>);

impl ResolvesServerCert for Fitting {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        fitting(&self.0, hello.server_name()).map(|one| Arc::clone(&one.key))
    }
}

pub(crate) fn fitting<'a>(all: &'a [Certificate], name: Option<&str>) -> Option<&'a Certificate> {
    name.and_then(|name| all.iter().find(|one| one.is_for(name))).or(all.first())
}

/// How TLS is ended for clients of protocols other than HTTP, who may ask for no name.
pub(crate) fn for_callers(
    protocol: Protocol,
    own: &[Certificate],
) -> Result<Option<Arc<ServerConfig>>, rustls::Error> {
    if own.is_empty() {
        return Ok(None);
    }
    let mut config = server()?.with_cert_resolver(Arc::new(Fitting(own.to_vec())));
    config.ticketer = ring::Ticketer::new()?;
    if protocol == Protocol::Postgres {
        // Its clients insist on it where TLS begins at once.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(Some(Arc::new(config)))
}

/// A certificate that the node presents to MySQL clients in place of their server.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) config: Arc<ServerConfig>,
}

impl Identity {
    /// The node's own, created at its first use.
    pub(crate) fn self_signed() -> Option<Self> {
        static OWN: OnceLock<Option<Identity>> = OnceLock::new();
        let create = || {
            let made = rcgen::generate_simple_self_signed(["flocker.invalid".to_owned()]);
            let failed =
                |error| tracing::error!(%error, "cannot create a certificate for MySQL clients");
            let made = made.map_err(failed).ok()?;
            Self::from_pem_key(
                vec![made.cert.der().clone()],
                made.signing_key.serialize_pem().as_bytes(),
            )
        };
        OWN.get_or_init(create).clone()
    }

    /// `None` unless the key belongs to the first certificate.
    pub(crate) fn from_pem_key(chain: Vec<CertificateDer<'static>>, key: &[u8]) -> Option<Self> {
        let certificate = chain.first()?.clone();
        let key = PrivateKeyDer::from_pem_slice(key).ok()?;
        let config = server().ok()?.with_single_cert(chain, key).ok()?;
        Some(Self { certificate, config: Arc::new(config) })
    }
}

fn server() -> Result<ConfigBuilder<ServerConfig, WantsServerCert>, rustls::Error> {
    Ok(ServerConfig::builder_with_provider(Arc::new(flocker_base::tls::provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth())
}

/// Why a text is no certificate that TLS can be ended with.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The text is longer than any certificate with its chain.
    #[error("it is longer than {MAX_PEM_BYTES} bytes")]
    TooLong,
    /// No certificate is in it.
    #[error("it does not contain '-----BEGIN CERTIFICATE-----'")]
    NoCertificate,
    /// No private key is in it.
    #[error("it contains no private key, such as a '-----BEGIN PRIVATE KEY-----' section")]
    NoKey,
    /// A part of it is no PEM.
    #[error("it is not valid PEM: {0}")]
    Malformed(String),
    /// The key is not the certificate's, or of a kind that is not known.
    #[error("its certificate and key cannot be used: {0}")]
    Unusable(#[from] rustls::Error),
}

impl Certificate {
    /// Reads PEM: the certificate, then those above it, and its private key anywhere among them.
    ///
    /// # Errors
    /// [`CertificateError`] says what is wrong with the text, and shows nothing of it.
    pub fn from_pem(text: &[u8]) -> Result<Self, CertificateError> {
        if text.len() > MAX_PEM_BYTES {
            return Err(CertificateError::TooLong);
        }
        let malformed = |error: pem::Error| CertificateError::Malformed(shown(&error));
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
        let chain = chain.map_err(malformed)?;
        let own = chain.first().cloned().ok_or(CertificateError::NoCertificate)?;
        let key = match PrivateKeyDer::from_pem_slice(text) {
            Ok(key) => key,
            Err(pem::Error::NoItemsFound) => return Err(CertificateError::NoKey),
            Err(error) => return Err(malformed(error)),
        };
        let key = Arc::new(CertifiedKey::from_der(chain, key, &flocker_base::tls::provider())?);
        let mut config =
            server()?.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&key))));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        config.ticketer = ring::Ticketer::new()?;
        Ok(Self { own, key, config: Arc::new(config) })
    }

    /// Whether clients that ask for this host take it. They may still not know who signed it.
    #[must_use]
    pub fn is_for(&self, host: &str) -> bool {
        // No certificate names this label, so only a wildcard covers it.
        let any = host.strip_prefix("*.").map(|domain| format!("flocker-any-label.{domain}"));
        let host = any.as_deref().unwrap_or(host);
        let (Ok(own), Ok(name)) =
            (ParsedCertificate::try_from(&self.own), ServerName::try_from(host))
        else {
            return false;
        };
        verify_server_name(&own, &name).is_ok()
    }
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.key, &other.key)
    }
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// What is wrong, without the text around it: that may be a key.
fn shown(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a section has no END line".to_owned(),
        pem::Error::IllegalSectionStart { .. } => "a section's BEGIN line is malformed".to_owned(),
        pem::Error::Base64Decode(_) => "a section is not valid base64".to_owned(),
        _ => "a section cannot be read".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertifiedKey, generate_simple_self_signed};

    use super::*;

    fn pem(host: &str) -> (String, String) {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(vec![host.to_owned()]).expect("a certificate");
        (cert.pem(), signing_key.serialize_pem())
    }

    #[test]
    fn a_certificate_and_its_key_are_read_in_any_order() {
        let (certificate, key) = pem("*.example.com");
        for text in [format!("{certificate}{key}"), format!("{key}\n\n{certificate}")] {
            let read = Certificate::from_pem(text.as_bytes()).expect("a certificate");
            assert!(read.is_for("shop.example.com") && !read.is_for("example.org"));
            assert!(read.is_for("*.example.com") && !read.is_for("*.shop.example.com"));
            assert!(!read.is_for("not a name"));
        }
    }

    #[test]
    fn what_is_missing_or_wrong_is_said_without_showing_it() {
        let ((certificate, key), (_, other)) = (pem("a.example"), pem("a.example"));
        let secret = key.lines().nth(1).expect("a line").to_owned();
        let cases = [
            (String::new(), "BEGIN CERTIFICATE"),
            (key.clone(), "BEGIN CERTIFICATE"),
            (certificate.clone(), "no private key"),
            (format!("{certificate}{other}"), "cannot be used"),
            (format!("{certificate}{}", &key[..key.len() / 2]), "no END line"),
            (format!("{certificate}{}", key.replace(&secret, "!!!!")), "not valid base64"),
            ("x".repeat(MAX_PEM_BYTES + 1), "longer"),
        ];
        for (text, said) in cases {
            let error = Certificate::from_pem(text.as_bytes()).expect_err(said).to_string();
            assert!(error.contains(said) && !error.contains(&secret), "{error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn hostile_bytes_do_not_panic(bytes: Vec<u8>, cut in 0_usize..2_000, flip: u8) {
            let _any = Certificate::from_pem(&bytes);
            let (certificate, key) = pem("a.example");
            let mut text = format!("{certificate}{key}").into_bytes();
            let at = cut % text.len();
            text[at] ^= flip;
            let _any = Certificate::from_pem(&text);
        }
    }
}
