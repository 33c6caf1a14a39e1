//! `flocker ui`: serves a live page of the cluster on loopback. The page is static, and the data behind
//! it needs a token of this run. Without `--admin`, no request changes anything.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_api::server::Role;
use flocker_api::{ApiError, Envelope, ErrorCode, Schema};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rand::TryRng as _;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore};

mod access;
mod actions;
mod data;
mod log;

use super::{Context, READING};
use crate::args::remote::Ui;
use crate::output::{self, Ended};
use access::Access;
use actions::Action;

/// The most connections that are served at once.
const MAX_CONNECTIONS: usize = 32;
/// The largest head of a request, in bytes, and the time for it.
const MAX_HEAD: usize = 16 * 1024;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest body of a request, in bytes. It has as much time as the head.
const MAX_BODY: usize = 4096;
/// The most calls to the agent at once, however many pages are open. By default, OpenSSH allows ten
/// sessions on a connection.
const MAX_READS: usize = 4;
const MAX_ACTIONS: usize = 2;
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(60);
const ACTION_TIMEOUT: Duration = Duration::from_secs(3600);

const TEXT: &str = "text/plain; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 14] = [
    ("/", "text/html; charset=utf-8", include_str!("ui/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("ui/page.css")),
    ("/page.js", SCRIPT, include_str!("ui/page.js")),
    ("/actions.js", SCRIPT, include_str!("ui/actions.js")),
    ("/details.js", SCRIPT, include_str!("ui/details.js")),
    ("/dom.js", SCRIPT, include_str!("ui/dom.js")),
    ("/graphs.js", SCRIPT, include_str!("ui/graphs.js")),
    ("/routes.js", SCRIPT, include_str!("ui/routes.js")),
    ("/timeline.js", SCRIPT, include_str!("ui/timeline.js")),
    // The chart library uPlot 1.6.32, unchanged from its npm package.
    ("/uplot/uplot.min.js", SCRIPT, include_str!("ui/uplot/uplot.min.js")),
    ("/uplot/uplot.min.css", "text/css; charset=utf-8", include_str!("ui/uplot/uplot.min.css")),
    ("/uplot/LICENSE", TEXT, include_str!("ui/uplot/LICENSE")),
    ("/projects.js", SCRIPT, include_str!("ui/projects.js")),
    ("/store.js", SCRIPT, include_str!("ui/store.js")),
];

const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
         frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Where the page is.
#[derive(Serialize)]
struct Address {
    /// With `--admin`, it has the admin token.
    url: String,
    read_only_url: String,
}

impl Schema for Address {
    const SCHEMA: &'static str = "flocker.ui/1";
}

struct Server<'a> {
    context: &'a Context,
    access: Access,
    reads: Semaphore,
    actions: Semaphore,
    reconnecting: Mutex<()>,
}

pub(crate) async fn run(context: &Context, args: &Ui) -> Result<(), Ended> {
    context.client(READING).version().await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let (port, listener) =
        listener.and_then(|it| Ok((it.local_addr()?.port(), it))).map_err(|error| {
            let text = format!("cannot listen on 127.0.0.1:{}: {error}", args.port);
            ApiError::new(ErrorCode::AddressInUse, text).hint("choose another with --port")
        })?;
    let (read, admin) = (new_token()?, args.admin.then(new_token).transpose()?);
    // A browser does not send the fragment to anyone.
    let [url, read_only_url] = [admin.as_ref().unwrap_or(&read), &read]
        .map(|token| format!("http://127.0.0.1:{port}/#{token}"));
    if context.json() {
        output::document(Address { url, read_only_url })?;
    } else {
        output::note("Open this address; it is valid until Ctrl-C:");
        output::result(&format!("{url}\n"))?;
        if args.admin {
            output::note(&format!(
                "It can change the cluster. This one only reads: {read_only_url}"
            ));
        }
    }
    let server = Server {
        context,
        access: Access::new(port, &read, admin.as_deref()),
        reads: Semaphore::new(MAX_READS),
        actions: Semaphore::new(MAX_ACTIONS),
        reconnecting: Mutex::new(()),
    };
    let (mut connections, mut interrupted) =
        (FuturesUnordered::new(), std::pin::pin!(tokio::signal::ctrl_c()));
    loop {
        tokio::select! {
            _ = &mut interrupted => return Ok(()),
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.extend(accepted.map(|(stream, _)| Box::pin(server.serve(stream))));
            }
            Some(()) = connections.next() => {}
        }
    }
}

impl Server<'_> {
    async fn serve(&self, stream: TcpStream) {
        let service = service_fn(|request| async move {
            Ok::<_, Infallible>(Box::pin(self.answer(request)).await)
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD);
        // A browser that goes away is no error of this command.
        drop(http.serve_connection(TokioIo::new(stream), service).await);
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let file = FILES.iter().find(|(path, ..)| *path == request.uri().path());
        let (status, kind, body) = match (self.access.check(&request, file.is_none()), file) {
            (Err((status, why)), _) => (status, TEXT, why.into()),
            (Ok(_), Some((_, kind, text))) => (StatusCode::OK, *kind, Bytes::from(*text)),
            (Ok(role), None) => match self.call(request, role).await {
                Ok(json) => (StatusCode::OK, "application/json", json),
                Err(error) => {
                    let status = match error.code {
                        ErrorCode::NotFound => StatusCode::NOT_FOUND,
                        ErrorCode::Usage => StatusCode::BAD_REQUEST,
                        _ => StatusCode::BAD_GATEWAY,
                    };
                    let separator = if error.hint.is_empty() { "" } else { "; " };
                    (status, TEXT, [error.message, error.hint].join(separator).into())
                }
            },
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn call(&self, request: Request<Incoming>, role: Role) -> Result<Bytes, ApiError> {
        let (head, body) = request.into_parts();
        match (head.method, head.uri.path()) {
            (Method::GET, path) => self.read(path, role).await,
            (Method::POST, "/preview") => {
                let action = parse(body).await?;
                let _turn = self.reads.acquire().await;
                json(Box::pin(action.run(self.context, PREVIEW_TIMEOUT, true)).await?)
            }
            (Method::POST, "/apply") => {
                let action = parse(body).await?;
                // A queued action would run long after its confirmation.
                let _turn = self.actions.try_acquire().map_err(|_full| {
                    let text = format!("{MAX_ACTIONS} other actions are in progress");
                    ApiError::new(ErrorCode::Busy, text).hint(super::NOTHING_CHANGED)
                })?;
                json(Box::pin(action.run(self.context, ACTION_TIMEOUT, false)).await?)
            }
            _ => Err(ApiError::not_found("page not found")),
        }
    }

    async fn read(&self, path: &str, role: Role) -> Result<Bytes, ApiError> {
        let _turn = self.reads.acquire().await;
        let used = self.context.remote();
        let outcome = Box::pin(data::read(self.context, path, role)).await;
        if outcome.as_ref().is_err_and(|error| error.code == ErrorCode::NoAgent) {
            let _alone = self.reconnecting.lock().await;
            if used.zip(self.context.remote()).is_some_and(|(used, now)| Arc::ptr_eq(&used, &now)) {
                // Another node of the context may answer the page's next request.
                drop(self.context.connect().await);
            }
        }
        outcome
    }
}

async fn parse(body: Incoming) -> Result<Action, ApiError> {
    let invalid = |why: String| ApiError::new(ErrorCode::Usage, format!("invalid action: {why}"));
    let reading = tokio::time::timeout(HEAD_TIMEOUT, Limited::new(body, MAX_BODY).collect());
    let read = reading.await.map_err(|late| invalid(late.to_string()))?;
    let bytes = read.map_err(|error| invalid(error.to_string()))?.to_bytes();
    serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))
}

fn new_token() -> Result<String, ApiError> {
    let mut secret = [0; 24];
    rand::rngs::SysRng
        .try_fill_bytes(&mut secret)
        .map_err(|error| ApiError::internal(format!("cannot generate a token: {error}")))?;
    Ok(data_encoding::HEXLOWER.encode(&secret))
}

fn unexpected() -> ApiError {
    ApiError::internal("unexpected response from the agent")
}

fn json<T: Serialize + Schema>(body: T) -> Result<Bytes, ApiError> {
    let text = serde_json::to_vec(&Envelope::new(body));
    text.map(Bytes::from).map_err(|error| ApiError::internal(error.to_string()))
}
