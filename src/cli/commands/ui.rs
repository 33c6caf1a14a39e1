//! `flocker ui`: serves a live, read-only page of the cluster on loopback. The page is static; the data
//! behind it needs this run's token, and no request changes anything.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use flocker_base::Name;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rand::TryRng as _;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

mod access;
mod log;

use super::{Context, READING};
use crate::api::{ApiError, Envelope, ErrorCode, EventQuery, Schema, VolumeReply, VolumeRequest};
use crate::cli::args::remote::Ui;
use crate::cli::output::{self, Ended};
use access::Access;

/// The most connections that are served at once.
const MAX_CONNECTIONS: usize = 32;
/// The largest head of a request, in bytes, and the time for it.
const MAX_HEAD: usize = 16 * 1024;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The most snapshots on a volume's timeline.
const MAX_SNAPSHOTS: u32 = 500;

const FILES: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("ui/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("ui/page.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("ui/page.js")),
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
    url: String,
}

impl Schema for Address {
    const SCHEMA: &'static str = "flocker.ui/1";
}

struct Server<'a> {
    context: &'a Context,
    access: Access,
    /// The agent is asked one thing at a time, however many pages are open.
    asking: Mutex<()>,
}

pub(in crate::cli) async fn run(context: &Context, args: &Ui) -> Result<(), Ended> {
    context.client(READING).version().await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let (port, listener) =
        listener.and_then(|it| Ok((it.local_addr()?.port(), it))).map_err(|error| {
            let text = format!("cannot listen on 127.0.0.1:{}: {error}", args.port);
            ApiError::new(ErrorCode::AddressInUse, text).hint("choose another with --port")
        })?;
    let mut secret = [0; 24];
    rand::rngs::SysRng
        .try_fill_bytes(&mut secret)
        .map_err(|error| ApiError::internal(format!("cannot generate a token: {error}")))?;
    let token = data_encoding::HEXLOWER.encode(&secret);
    // A browser does not send the fragment to anyone.
    let url = format!("http://127.0.0.1:{port}/#{token}");
    if context.json() {
        output::document(Address { url })?;
    } else {
        output::note("Open this address; it is valid until Ctrl-C:");
        output::result(&format!("{url}\n"))?;
    }
    let server = Server { context, access: Access::new(port, &token), asking: Mutex::new(()) };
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
            Ok::<_, Infallible>(self.answer(&request.map(drop)).await)
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(MAX_HEAD);
        // A browser that goes away is no error of this command.
        drop(http.serve_connection(TokioIo::new(stream), service).await);
    }

    async fn answer(&self, request: &Request<()>) -> Response<Full<Bytes>> {
        let file = FILES.iter().find(|(path, ..)| *path == request.uri().path());
        let (status, kind, body) = match (self.access.check(request, file.is_none()), file) {
            (Err((status, why)), _) => (status, "text/plain; charset=utf-8", why.into()),
            (Ok(()), Some((_, kind, text))) => (StatusCode::OK, *kind, Bytes::from(*text)),
            (Ok(()), None) => match self.data(request.uri().path()).await {
                Ok(json) => (StatusCode::OK, "application/json", json),
                Err(error) => {
                    let missing = error.code == ErrorCode::NotFound;
                    let status =
                        if missing { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY };
                    (status, "text/plain; charset=utf-8", error.message.into())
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

    async fn data(&self, path: &str) -> Result<Bytes, ApiError> {
        let _turn = self.asking.lock().await;
        let client = self.context.client(READING);
        let path = path.strip_prefix("/data/").unwrap_or_default();
        let (kind, name) = path.split_once('/').unwrap_or((path, ""));
        let outcome = match (kind, Name::new(name)) {
            ("status", _) => client.status().await.and_then(json),
            ("backups", _) => client.backups().await.and_then(json),
            ("events", _) => client.events(&EventQuery::default()).await.and_then(json),
            ("logs", Ok(service)) => log::tail(&client, service).await.and_then(json),
            ("snapshots", Ok(volume)) => {
                let request = VolumeRequest::Snapshots { volume, most: MAX_SNAPSHOTS };
                client.volume(&request, |_| {}).await.and_then(|reply| match reply {
                    VolumeReply::Snapshots(list) => json(list),
                    _ => Err(ApiError::internal("the agent did not list snapshots")),
                })
            }
            _ => Err(ApiError::not_found("page not found")),
        };
        if outcome.as_ref().is_err_and(|error| error.code == ErrorCode::NoAgent) {
            // Another node of the context may answer the page's next request.
            drop(self.context.connect().await);
        }
        outcome
    }
}

fn json<T: Serialize + Schema>(body: T) -> Result<Bytes, ApiError> {
    let text = serde_json::to_vec(&Envelope::new(body));
    text.map(Bytes::from).map_err(|error| ApiError::internal(error.to_string()))
}
