//! Serves the API over TLS to the holders of tokens. The token is checked for each request, before its body
//! is read.

use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::Response;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls;
use tokio_util::sync::CancellationToken;

use super::access::{Role, required};
use super::{ACCEPT_PAUSE, Envelopeless, Server, ServerConfig, answer, connection, router};
use crate::Operations;
use crate::error::{ApiError, ErrorCode};

/// The certificate and the tokens of a TLS listener. Both may change while it runs.
pub trait Credentials: Send + Sync {
    /// The TLS settings for a new connection.
    fn tls(&self) -> Arc<rustls::ServerConfig>;

    /// The role of a token, if it is valid.
    fn role(&self, token: &str) -> Option<Role>;

    /// The name of a valid token.
    fn name(&self, _token: &str) -> Option<String> {
        None
    }
}

/// As [`super::serve`], with limits of its own: nothing here can keep the unix socket from responding.
pub async fn serve_tls(
    listener: TcpListener,
    credentials: Arc<dyn Credentials>,
    operations: Arc<dyn Operations>,
    config: ServerConfig,
    shutdown: CancellationToken,
) {
    let state = Server::new(operations, config, shutdown.clone());
    let guard =
        middleware::from_fn_with_state((Arc::clone(&state), Arc::clone(&credentials)), authorize);
    let (router, mut connections) = (router(Arc::clone(&state)).layer(guard), JoinSet::new());
    let head = state.config.head_deadline;
    loop {
        let full = connections.len() >= state.config.max_connections;
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if !full => match accepted {
                Ok((stream, _)) => {
                    drop(stream.set_nodelay(true));
                    let handshake = TlsAcceptor::from(credentials.tls()).accept(stream);
                    let router = router.clone();
                    connections.spawn(async move {
                        if let Ok(Ok(stream)) = timeout(head, handshake).await {
                            connection(Box::new(stream), router, head).await;
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection on the API's TLS port");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    state.finish().await;
    connections.shutdown().await;
}

async fn authorize(
    State((server, credentials)): State<(Arc<Server>, Arc<dyn Credentials>)>,
    mut request: Request,
    next: Next,
) -> Response {
    let given = request.headers().get(header::AUTHORIZATION).and_then(|it| it.to_str().ok());
    let bearer = given.and_then(|it| it.split_once(' '));
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let Some(role) = bearer.and_then(|(_, token)| credentials.role(token.trim())) else {
        let error =
            ApiError::new(ErrorCode::NotPermitted, "the token is missing, wrong or revoked")
                .hint("send 'Authorization: Bearer TOKEN'; 'flocker api-token create' creates one");
        let mut response = answer::<Envelopeless>(Err(error));
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        server.discard(request);
        return response;
    };
    // A token cannot act under another name.
    let name = bearer.and_then(|(_, token)| credentials.name(token.trim()));
    let caller = name.and_then(|name| HeaderValue::try_from(format!("token {name}")).ok());
    let caller = caller.unwrap_or(HeaderValue::from_static("token"));
    request.headers_mut().insert(crate::caller::HEADER, caller);
    let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
    let text = match required(request.method().as_str(), route) {
        Some(needed) if role >= needed => {
            request.extensions_mut().insert(role);
            return next.run(request).await;
        }
        Some(_) => "this call needs an admin token",
        None => "this call is not served over TLS",
    };
    server.discard(request);
    answer::<Envelopeless>(Err(ApiError::new(ErrorCode::NotPermitted, text)))
}
