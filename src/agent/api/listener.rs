//! The API's optional TLS listener: its port, its certificate and its tokens.

use std::fs::File;
use std::io::Read as _;
use std::net::TcpListener as StdListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use flocker_agent::context::Context;
use flocker_base::sync::locked;
use flocker_protocol::api_token::{TokenId, hash};
use flocker_protocol::config::ApiListener;
use flocker_proxy::MAX_PEM_BYTES;
use flocker_tasks::supervisor::Supervisor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use zeroize::Zeroizing;

use super::AgentOperations;
use crate::api::server::{Credentials, Role, ServerConfig, serve_tls};
use crate::api::{ApiError, ErrorCode};

/// A bound port with a usable certificate.
pub(crate) struct Listener {
    socket: StdListener,
    certificate: Certificate,
}

/// A PEM file, which is read again when it changes.
struct Certificate {
    path: PathBuf,
    loaded: Mutex<(Option<SystemTime>, Arc<rustls::ServerConfig>)>,
}

struct Access {
    cx: Arc<Context>,
    certificate: Certificate,
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|it| it.modified()).ok()
}

fn load(path: &Path) -> Result<Arc<rustls::ServerConfig>> {
    let mut pem = Zeroizing::new(Vec::new());
    File::open(path)?.take(MAX_PEM_BYTES as u64 + 1).read_to_end(&mut pem)?;
    // Its errors name the fault, and show nothing of the key.
    flocker_proxy::Certificate::from_pem(&pem)?;
    let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>()?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(&pem)?)?;
    Ok(Arc::new(config))
}

impl Listener {
    pub(crate) fn bind(ApiListener { address, certificate: path }: ApiListener) -> Result<Self> {
        let changed = modified(&path);
        let config = load(&path).map_err(|error| {
            ApiError::new(ErrorCode::Usage, format!("cannot use {}: {error}", path.display()))
                .hint("--api-cert must be a PEM file with the certificate, its chain and its key")
        })?;
        let socket = StdListener::bind(address).map_err(|error| {
            let is_taken = error.kind() == std::io::ErrorKind::AddrInUse;
            let code = if is_taken { ErrorCode::AddressInUse } else { ErrorCode::Internal };
            ApiError::new(code, format!("cannot listen on {address} for the API: {error}"))
                .hint("choose another address with --api-listen")
        })?;
        socket.set_nonblocking(true).context("cannot use the API's port")?;
        Ok(Self {
            socket,
            certificate: Certificate { path, loaded: Mutex::new((changed, config)) },
        })
    }

    pub(crate) fn spawn(self, supervisor: &Supervisor, operations: Arc<AgentOperations>) {
        let Self { socket, certificate } = self;
        let access = Arc::new(Access { cx: Arc::clone(&operations.cx), certificate });
        supervisor.spawn("api over tls", move |stop| {
            let listener = socket.try_clone().and_then(TcpListener::from_std);
            let (access, operations) = (Arc::clone(&access), Arc::clone(&operations));
            async move {
                serve_tls(listener?, access, operations, ServerConfig::default(), stop).await;
                Ok(())
            }
        });
    }
}

impl Credentials for Access {
    fn tls(&self) -> Arc<rustls::ServerConfig> {
        let (path, mut loaded) = (&self.certificate.path, locked(&self.certificate.loaded));
        let changed = modified(path);
        if std::mem::replace(&mut loaded.0, changed) != changed {
            match load(path) {
                Ok(config) => loaded.1 = config,
                Err(error) => tracing::warn!(%error, "the API keeps its previous certificate"),
            }
        }
        Arc::clone(&loaded.1)
    }

    fn name(&self, token: &str) -> Option<String> {
        Some(TokenId::of_token(token)?.name.to_string())
    }

    fn role(&self, token: &str) -> Option<Role> {
        let (id, view) = (TokenId::of_token(token)?, self.cx.map_view());
        let (name, key) = (id.secret()?, self.cx.certificate.sealing_key().ok()?);
        let stored = key.open(&name, &view.secret(&name)?.spec.sealed).ok()?;
        // A removed node hears of no revocation.
        (hash(token) == stored[..] && !self.cx.removed.is_set()).then_some(id.role)
    }
}
