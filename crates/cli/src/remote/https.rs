//! Reaches an agent through its HTTPS listener, with the token that the environment has.

use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::client::{Client, TlsEndpoint};
use flocker_api::{ApiError, ErrorCode};
use flocker_protocol::api_token::{TokenId, fingerprint};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use super::Host;
use crate::error;

pub(crate) const TOKEN: &str = "FLOCKER_API_TOKEN";
const TOKEN_FILE: &str = "FLOCKER_API_TOKEN_FILE";
/// A PEM file with the authorities to trust, in place of the fingerprint in the token.
const AUTHORITIES: &str = "FLOCKER_API_CA";
const MAX_TOKEN_BYTES: u64 = 1024;

pub(crate) struct Session {
    host: Host,
    endpoint: TlsEndpoint,
    token: Zeroizing<String>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.host.fmt(f)
    }
}

fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn token() -> Result<Zeroizing<String>, ApiError> {
    let mut text = Zeroizing::new(String::new());
    let source = match (variable(TOKEN), variable(TOKEN_FILE).map(PathBuf::from)) {
        (Some(given), _) => {
            text.push_str(&given.to_string_lossy());
            TOKEN
        }
        (None, Some(path)) => {
            let read = std::fs::File::open(&path)
                .and_then(|file| file.take(MAX_TOKEN_BYTES).read_to_string(&mut text));
            read.map_err(|it| error::of_io(format!("cannot read {}: {it}", path.display()), &it))?;
            TOKEN_FILE
        }
        (None, None) => {
            return Err(ApiError::new(ErrorCode::Usage, "an https:// host needs a token").hint(
                format!("set {TOKEN} or {TOKEN_FILE}; 'flocker api-token create' creates one"),
            ));
        }
    };
    cleaned(&text).ok_or_else(|| {
        ApiError::new(ErrorCode::Usage, format!("{source} does not have an API token"))
            .hint("a token is one line that begins with 'flocker-api.'")
    })
}

/// Editors and the forms of CI services add a byte order mark or white space.
fn cleaned(text: &str) -> Option<Zeroizing<String>> {
    let token = text.trim_start_matches('\u{feff}').trim();
    let is_token =
        TokenId::of_token(token).is_some() && token.bytes().all(|byte| byte.is_ascii_graphic());
    is_token.then(|| Zeroizing::new(token.to_owned()))
}

/// Trusts the authorities in a file, or else the system's.
fn trusting(file: Option<PathBuf>) -> Result<Arc<rustls::ClientConfig>, ApiError> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(match &file {
        Some(path) => CertificateDer::pem_file_iter(path).into_iter().flatten().flatten().collect(),
        None => rustls_native_certs::load_native_certs().certs,
    });
    if let Some(path) = file.filter(|_| roots.is_empty()) {
        let text = format!("{AUTHORITIES}: cannot read a certificate from {}", path.display());
        return Err(ApiError::new(ErrorCode::Usage, text).hint("it must be a PEM file"));
    }
    let provider = Arc::new(flocker_base::tls::provider());
    let builder =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

impl Session {
    /// It does not connect: each request does.
    pub(super) fn new(host: &Host, port: u16) -> Result<Self, ApiError> {
        let token = token()?;
        let endpoint = match (variable(AUTHORITIES).map(PathBuf::from), fingerprint(&token)) {
            (None, Some(cluster)) => TlsEndpoint::of_cluster(host.name(), port, cluster)?,
            (file, _) => TlsEndpoint::with_config(host.name(), port, trusting(file)?),
        };
        Ok(Self { host: host.clone(), endpoint, token })
    }

    pub(super) const fn host(&self) -> &Host {
        &self.host
    }

    pub(super) fn client(&self, deadline: Duration) -> Client {
        Client::new(self.host.to_string().into(), deadline)
            .over_tls(self.endpoint.clone())
            .with_token(&self.token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_people_save_it() {
        let token = "flocker-api.limited.ci.00_11";
        for text in [token.to_owned(), format!("\u{feff}{token}\r\n"), format!(" {token}\n\n")] {
            assert_eq!(cleaned(&text).as_deref().map(String::as_str), Some(token), "{text:?}");
        }
        for text in ["", "***", &format!("{token}\nHost: a")] {
            assert!(cleaned(text).is_none(), "{text:?}");
        }
    }
}
