//! Serves the API over TLS to the holders of tokens. The token is checked for each request before its body is read,
//! and again every second while its connection lasts.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use flocker_base::sync::locked;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::{LazyConfigAcceptor, rustls};
use tokio_util::sync::CancellationToken;

use super::access::{Permission, Role};
use super::anonymous::{self, Anonymous};
use super::{
    ACCEPT_PAUSE, Envelopeless, LINGER, Server, ServerConfig, answer, connection, dispatch, router,
};
use crate::access::TokenRole;
use crate::call::{self, Call};
use crate::error::{ApiError, ErrorCode};
use crate::{Duplex, Operations};

const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The bytes that wait between a connection and its requests.
const BUFFER_BYTES: usize = 64 * 1024;

/// The certificate and the tokens of a TLS listener. Both may change while it runs.
pub trait Credentials: Send + Sync {
    /// The TLS settings for a new connection.
    fn tls(&self) -> Arc<rustls::ServerConfig>;

    /// The same for a client that asks for this server name.
    fn tls_for(&self, _server_name: Option<&str>) -> Arc<rustls::ServerConfig> {
        self.tls()
    }

    /// The role of a token, if it is valid and not limited to projects.
    fn role(&self, token: &str) -> Option<Role>;

    /// The name of a valid token.
    fn name(&self, _token: &str) -> Option<String> {
        None
    }

    /// Who holds a token, if it is valid.
    fn bearer(&self, token: &str) -> Option<Bearer> {
        Some(Bearer::new(self.name(token), self.role(token)?.into()))
    }
}

/// The holder of a valid token.
pub struct Bearer {
    name: Option<String>,
    role: TokenRole,
    scoped: Option<Arc<dyn Operations>>,
}

impl Bearer {
    /// One whose calls go to the server's own operations. Those know no projects, so `deploy` counts as `read`.
    #[must_use]
    pub const fn new(name: Option<String>, role: TokenRole) -> Self {
        Self { name, role, scoped: None }
    }

    /// Limits it to projects: its calls go to these operations, which enforce that.
    #[must_use]
    pub fn scoped(self, operations: Arc<dyn Operations>) -> Self {
        Self { scoped: Some(operations), ..self }
    }

    fn permission(&self) -> Permission {
        let is_scoped = self.scoped.is_some();
        let lacks_scope = self.role == TokenRole::Deploy && !is_scoped;
        Permission { role: if lacks_scope { TokenRole::Read } else { self.role }, is_scoped }
    }
}

struct Listener {
    server: Arc<Server>,
    credentials: Arc<dyn Credentials>,
    anonymous: Mutex<Anonymous<oneshot::Sender<()>>>,
    /// One for each connection that has shown a valid token.
    slots: Arc<Semaphore>,
}

/// As [`super::serve`], with limits of its own: nothing here can keep the unix socket from responding.
pub async fn serve_tls(
    listener: TcpListener,
    credentials: Arc<dyn Credentials>,
    operations: Arc<dyn Operations>,
    config: ServerConfig,
    shutdown: CancellationToken,
) {
    let state = Listener::new(credentials, operations, config, shutdown.clone());
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    let (state, from) = (Arc::clone(&state), from.ip().to_canonical());
                    let handshake = handshake(stream, Arc::clone(&state.credentials));
                    connections.spawn(async move { Box::pin(state.serve(handshake, from)).await });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection on the API's TLS port");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    state.server.finish().await;
    // The call that has closed this listener has yet to send its response.
    let _in_time =
        timeout(LINGER, async { while connections.join_next().await.is_some() {} }).await;
    connections.shutdown().await;
}

/// Serves one connection that is already private, as [`serve_tls`] does after its handshake.
#[doc(hidden)]
pub async fn serve_with_tokens(
    stream: Box<dyn Duplex>,
    from: IpAddr,
    credentials: Arc<dyn Credentials>,
    operations: Arc<dyn Operations>,
) {
    let config = ServerConfig::default();
    let state = Listener::new(credentials, operations, config, CancellationToken::new());
    Box::pin(state.serve(async { Some(stream) }, from)).await;
}

async fn handshake(
    stream: TcpStream,
    credentials: Arc<dyn Credentials>,
) -> Option<Box<dyn Duplex>> {
    crate::socket::tune(&stream);
    let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await.ok()?;
    let config = credentials.tls_for(start.client_hello().server_name());
    Some(Box::new(start.into_stream(config).await.ok()?))
}

/// Copies in both directions. It ends soon after the server has finished, even if the client never closes.
async fn carry(client: Box<dyn Duplex>, server: DuplexStream) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let mut requests = std::pin::pin!(async {
        tokio::io::copy(&mut from_client, &mut to_server).await?;
        to_server.shutdown().await
    });
    let mut responses = std::pin::pin!(async {
        tokio::io::copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    });
    tokio::select! {
        _ = &mut responses => drop(timeout(LINGER, requests).await),
        sent = &mut requests => match sent {
            Ok(()) => drop(responses.await),
            Err(_) => drop(timeout(LINGER, responses).await),
        },
    }
}

impl Listener {
    fn new(
        credentials: Arc<dyn Credentials>,
        operations: Arc<dyn Operations>,
        config: ServerConfig,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            slots: Semaphore::new(config.max_connections + config.max_attached).into(),
            server: Server::new(operations, config, shutdown),
            credentials,
            anonymous: Mutex::default(),
        })
    }

    /// All bytes pass through this future, also after an upgrade. So its end also ends what is attached.
    async fn serve(
        self: &Arc<Self>,
        opening: impl Future<Output = Option<Box<dyn Duplex>>>,
        from: IpAddr,
    ) {
        let (handle, evicted) = oneshot::channel();
        let Some(number) = locked(&self.anonymous).open(from, handle, Instant::now()) else {
            return;
        };
        let (used, token) = watch::channel(None);
        let slot = Arc::new(Mutex::new(None));
        let serving = async {
            let Some(stream) = opening.await else { return };
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let listener = Arc::clone(self);
            let slot = Arc::clone(&slot);
            let respond = move |request| listener.respond(request, from, &used, &slot);
            let http = connection(Box::new(far), respond, self.server.config.head_deadline);
            tokio::join!(http, carry(stream, near));
        };
        let supervising = async {
            let mut first = token.clone();
            tokio::select! {
                biased;
                Ok(_) = first.wait_for(Option::is_some) => {}
                _ = evicted => return,
                () = sleep(anonymous::DEADLINE) => return,
            }
            locked(&self.anonymous).forget(number);
            while token.borrow().as_deref().is_some_and(|it| self.credentials.bearer(it).is_some())
            {
                sleep(RECHECK_INTERVAL).await;
            }
            // A request that was refused for this token still gets its response.
            sleep(RECHECK_INTERVAL).await;
        };
        tokio::select! {
            () = serving => {}
            () = supervising => {}
        }
        let mut anonymous = locked(&self.anonymous);
        anonymous.forget(number);
        if token.borrow().is_none() {
            anonymous.count_failure(from, Instant::now());
        }
    }

    /// `used` gets the token of each request that has a valid one.
    fn respond(
        &self,
        request: Request,
        from: IpAddr,
        used: &watch::Sender<Option<String>>,
        slot: &Mutex<Option<OwnedSemaphorePermit>>,
    ) -> impl Future<Output = Response> + use<> {
        let token = token_of(&request);
        let bearer = token.and_then(|token| self.credentials.bearer(token));
        let mut slot = locked(slot);
        if bearer.is_some() && slot.is_none() {
            *slot = Arc::clone(&self.slots).try_acquire_owned().ok();
        }
        let has_slot = slot.is_some();
        if bearer.is_some() && has_slot {
            used.send_replace(token.map(str::to_owned));
        }
        // A token cannot act under another name.
        let caller = match &bearer {
            Some(Bearer { name: Some(name), .. }) => format!("token {name}"),
            Some(_) => "token".to_owned(),
            None => "no valid token".to_owned(),
        };
        let server = Arc::clone(&self.server);
        call::serve(Some(caller), from.to_string(), async move {
            let Some(bearer) = bearer else { return unauthorized(&server, request) };
            if !has_slot {
                server.discard(request);
                let error =
                    ApiError::new(ErrorCode::Busy, "this listener has too many connections");
                return answer::<Envelopeless>(Err(error.hint("try again, or use another node")));
            }
            let permission = Some(bearer.permission());
            let operations = bearer.scoped.unwrap_or_else(|| Arc::clone(&server.operations));
            let server = Server { operations, permission, ..Server::clone(&server) };
            dispatch(router(Arc::new(server)), request).await
        })
    }
}

fn token_of(request: &Request) -> Option<&str> {
    let (scheme, token) =
        request.headers().get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn unauthorized(server: &Server, request: Request) -> Response {
    let error =
        ApiError::new(ErrorCode::NotPermitted, "the token is missing, wrong, expired or revoked")
            .hint("send 'Authorization: Bearer TOKEN'; 'flocker api-token create' creates one");
    let path = request.uri().path();
    if request.method() != Method::GET
        && let Some(record) = server.operations.record(Call { route: path, path, body: &[] })
    {
        record.end(Some(&error));
    }
    let mut response = answer::<Envelopeless>(Err(error));
    *response.status_mut() = StatusCode::UNAUTHORIZED;
    let headers = response.headers_mut();
    headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    server.discard(request);
    response
}
