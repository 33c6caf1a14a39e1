//! The API's TLS listeners: the one that `flocker api enable` opens on all nodes, and the one that an operator
//! configures with a certificate. Both accept the same tokens.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, TcpListener as StdListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use flocker_access::annotations::{API_LISTENER, API_PORT};
use flocker_agent::context::{Context, edits};
use flocker_agent::state::changes::Changes;
use flocker_base::sync::locked;
use flocker_protocol::config::ApiListener;
use flocker_proxy::MAX_PEM_BYTES;
use flocker_quic::https;
use flocker_tasks::supervisor::Supervisor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use super::scoped::Scoped;
use super::tokens;
use crate::agent::api::AgentOperations;
use crate::api::server::{Bearer, Credentials, Role, ServerConfig, serve_tls};
use crate::api::{ApiError, ErrorCode};

/// The pause before a port that is taken is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A bound port with a usable certificate.
pub(crate) struct Listener {
    socket: StdListener,
    certificate: Certificate,
}

/// A PEM file, which is read again when it changes.
pub(crate) struct Certificate {
    path: PathBuf,
    loaded: Mutex<(Option<SystemTime>, Arc<rustls::ServerConfig>)>,
}

pub(crate) struct Access {
    operations: AgentOperations,
    /// The operator's, for the clients that do not ask for the cluster's.
    certificate: Option<Arc<Certificate>>,
    /// The node's certificate, and the settings that present it.
    of_node: Mutex<(Vec<u8>, Arc<rustls::ServerConfig>)>,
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
    let provider = Arc::new(flocker_base::tls::provider());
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

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.socket.local_addr().ok()
    }

    pub(crate) fn spawn(self, supervisor: &Supervisor, operations: &Arc<AgentOperations>) {
        let Self { socket, certificate } = self;
        let (certificate, operations) = (Arc::new(certificate), Arc::clone(operations));
        supervisor.spawn("api over tls", move |stop| {
            let listener = socket.try_clone().and_then(TcpListener::from_std);
            let access = Access::new(&operations, Some(Arc::clone(&certificate)));
            let operations = Arc::clone(&operations);
            async move {
                serve_tls(listener?, access?, operations, ServerConfig::default(), stop).await;
                Ok(())
            }
        });
    }
}

/// Keeps the port open that the cluster has enabled. `configured` is that of this node's [`Listener`].
pub(crate) async fn follow_cluster(
    operations: Arc<AgentOperations>,
    (address, configured): (IpAddr, Option<SocketAddr>),
    stop: CancellationToken,
) -> Result<()> {
    let cx = &operations.cx;
    let wanted = || API_PORT.readable(&cx.map_view(), &());
    // Clients reach the node at the address that it advertises.
    let is_served = |port| {
        let own = cx.members.borrow().nodes.get(&cx.me).map(|member| member.facts.control.ip());
        configured.is_some_and(|at| {
            at.port() == port
                && (at.ip().is_unspecified() || [Some(address), own].contains(&Some(at.ip())))
        })
    };
    let mut changes = Changes::of(cx.map.watch());
    while !stop.is_cancelled() {
        let port = wanted();
        let bound = match port.filter(|port| !is_served(*port)) {
            Some(port) => Some(TcpListener::bind(SocketAddr::new(address, port)).await),
            None => None,
        };
        let error = bound.as_ref().and_then(|bound| bound.as_ref().err());
        report(
            cx,
            port.map(|port| {
                (port, error.map(|why| format!("cannot listen on port {port}: {why}")))
            }),
        )
        .await;
        let closing = stop.child_token();
        let changed = async {
            closing
                .run_until_cancelled(changes.wait_for(|| (wanted() != port).then_some(())))
                .await;
            closing.cancel();
        };
        match bound {
            None => changed.await,
            Some(Err(_)) => drop(tokio::time::timeout(RETRY_INTERVAL, changed).await),
            Some(Ok(listener)) => {
                let (access, config) = (Access::new(&operations, None)?, ServerConfig::default());
                let serving = serve_tls(
                    listener,
                    access,
                    Arc::clone(&operations) as _,
                    config,
                    closing.clone(),
                );
                tokio::join!(Box::pin(serving), changed);
            }
        }
    }
    Ok(())
}

async fn report(cx: &Context, state: Option<(u16, Option<String>)>) {
    let view = cx.map_view();
    let change = match state {
        Some(state) => API_LISTENER.update(&view, &cx.me, &state),
        None => API_LISTENER.contains(&view, &cx.me).then(|| API_LISTENER.remove(&cx.me)),
    };
    if let Err(error) = edits::store(cx, Vec::from_iter(change)).await {
        tracing::warn!(%error, "cannot report the state of the API's listener");
    }
}

impl Certificate {
    fn current(&self) -> Arc<rustls::ServerConfig> {
        let (changed, mut loaded) = (modified(&self.path), locked(&self.loaded));
        if std::mem::replace(&mut loaded.0, changed) != changed {
            match load(&self.path) {
                Ok(config) => loaded.1 = config,
                Err(error) => tracing::warn!(%error, "the API keeps its previous certificate"),
            }
        }
        Arc::clone(&loaded.1)
    }
}

impl Access {
    pub(crate) fn new(
        operations: &AgentOperations,
        certificate: Option<Arc<Certificate>>,
    ) -> Result<Arc<Self>> {
        let identity = operations.cx.certificate.identity();
        let of_node = Mutex::new((identity.cert_der.clone(), https::server(&identity)?));
        Ok(Arc::new(Self { operations: operations.clone(), certificate, of_node }))
    }
}

impl Credentials for Access {
    fn tls(&self) -> Arc<rustls::ServerConfig> {
        self.tls_for(None)
    }

    fn tls_for(&self, server_name: Option<&str>) -> Arc<rustls::ServerConfig> {
        if let Some(own) =
            self.certificate.as_ref().filter(|_| server_name != Some(https::SERVER_NAME))
        {
            return own.current();
        }
        let (identity, mut shown) =
            (self.operations.cx.certificate.identity(), locked(&self.of_node));
        if identity.cert_der != shown.0
            && let Ok(config) = https::server(&identity)
        {
            *shown = (identity.cert_der.clone(), config);
        }
        Arc::clone(&shown.1)
    }

    /// The server asks [`Self::bearer`], which this one cannot express.
    fn role(&self, _token: &str) -> Option<Role> {
        None
    }

    fn bearer(&self, text: &str) -> Option<Bearer> {
        let cx = &self.operations.cx;
        let token = tokens::authenticate(cx, text)?;
        let bearer = Bearer::new(Some(token.name.to_string()), token.limits.role);
        Some(match token.rights(&cx.map_view()) {
            Some(rights) => bearer.scoped(Arc::new(Scoped::new(self.operations.clone(), rights))),
            None => bearer,
        })
    }
}
