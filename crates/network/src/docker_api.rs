//! A read-only Docker socket for reverse proxies. It shows the containers of the caller's networks on all
//! nodes, and runs in the caller's shim. Their partners get the real socket, `extended` by that view.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Clock as _, SystemClock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

mod extended;
mod merge;
pub(crate) mod view;

pub use flocker_model::extended_socket;

use crate::Directory;
use crate::runtime_file::DirectoryFile;
use view::{API_VERSION, Response, View};

/// The label with a container's address, by which Docker's list is matched with the cluster's.
pub const ADDRESS_LABEL: &str = "org.flocker.address";

/// A log viewer behind a socket proxy keeps one or two for each container.
const MAX_CONNECTIONS: usize = 384;
const MAX_HEAD_BYTES: usize = 16 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The variables by which nginx-proxy and acme-companion are configured. Any other may hold a password.
const PUBLIC_VARIABLES: [&str; 33] = [
    "ACME_CA_URI",
    "ACME_CHALLENGE",
    "ACME_EMAIL",
    "ACME_HOST",
    "ACME_HTTP_CHALLENGE_LOCATION",
    "ACME_KEYSIZE",
    "ACME_OCSP",
    "ACME_PREFERRED_CHAIN",
    "ACME_RENEW_AFTER",
    "ACME_SINGLE_DOMAIN_CERTS",
    "CERT_NAME",
    "ENABLE_HTTP_ON_MISSING_CERT",
    "EXTERNAL_HTTPS_PORT",
    "EXTERNAL_HTTP_PORT",
    "HSTS",
    "HTTPS_METHOD",
    "LETSENCRYPT_EMAIL",
    "LETSENCRYPT_HOST",
    "LETSENCRYPT_KEYSIZE",
    "LETSENCRYPT_SINGLE_DOMAIN_CERTS",
    "LETSENCRYPT_TEST",
    "NETWORK_ACCESS",
    "NON_GET_REDIRECT",
    "SERVER_TOKENS",
    "SSL_POLICY",
    "VIRTUAL_DEST",
    "VIRTUAL_HOST",
    "VIRTUAL_HOST_MULTIPORTS",
    "VIRTUAL_INDEX",
    "VIRTUAL_PATH",
    "VIRTUAL_PORT",
    "VIRTUAL_PROTO",
    "VIRTUAL_ROOT",
];

/// Whether the socket shows this environment variable.
#[must_use]
pub fn is_public(variable: &str) -> bool {
    PUBLIC_VARIABLES.contains(&variable)
}

/// Serves the container with this address and Docker id, for ever.
pub async fn serve(
    listener: UnixListener,
    directory: Arc<DirectoryFile>,
    caller: (Ipv4Addr, String),
) {
    serve_with(listener, directory, caller, None).await;
}

/// The same. With the real socket `docker`, it serves an [`extended_socket`].
pub async fn serve_with(
    listener: UnixListener,
    directory: Arc<DirectoryFile>,
    caller: (Ipv4Addr, String),
    docker: Option<PathBuf>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            Ok((stream, _)) = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(respond(stream, Arc::clone(&directory), caller.clone(), docker.clone()));
            }
            else => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn respond(
    mut stream: UnixStream,
    file: Arc<DirectoryFile>,
    caller: (Ipv4Addr, String),
    docker: Option<PathBuf>,
) -> io::Result<()> {
    if let Some(docker) = docker {
        return extended::respond(stream, &file, &caller, &docker).await;
    }
    let Request { method, target, .. } = request(&mut stream).await?;
    let view_of = |directory: &Directory| View::of(directory, &caller);
    let response = view_of(&file.get()).respond(&method, &target);
    match response {
        Response::Whole(status, body) => send_whole(&mut stream, &method, status, &body).await,
        Response::Events => send_events(stream, &file, &view_of, None).await,
    }
}

fn head(status: &str, framing: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nApi-Version: {API_VERSION}\r\nOstype: linux\r\nConnection: close\r\n\
         Content-Type: application/json\r\n{framing}\r\n\r\n"
    )
}

async fn send_whole(
    stream: &mut UnixStream,
    method: &str,
    status: &str,
    body: &str,
) -> io::Result<()> {
    let head = head(status, &format!("Content-Length: {}", body.len()));
    stream.write_all((head + if method == "HEAD" { "" } else { body }).as_bytes()).await
}

/// Sends the view's changes, and the `local` events of the node's Docker until they end.
async fn send_events(
    mut stream: UnixStream,
    file: &DirectoryFile,
    view_of: &(dyn Fn(&Directory) -> View + Sync),
    mut local: Option<Lines<BufReader<UnixStream>>>,
) -> io::Result<()> {
    let chunk = |event: String| format!("{:x}\r\n{event}\n\r\n", event.len() + 1);
    stream.write_all(head("200 OK", "Transfer-Encoding: chunked").as_bytes()).await?;
    // A client lists before it subscribes, and would miss a change in between.
    let mut before = View::default();
    loop {
        let directory = file.get();
        let view = view_of(&directory);
        for event in view.events_since(&before, SystemClock.wall()) {
            stream.write_all(chunk(event).as_bytes()).await?;
        }
        before = view;
        while Arc::ptr_eq(&directory, &file.get()) {
            // Both reads are cancel safe.
            let event = tokio::select! {
                closed = stream.read_u8() => return closed.map(drop),
                Some(line) = async { Some(local.as_mut()?.next_line().await) } => line?,
                () = tokio::time::sleep(POLL_INTERVAL) => continue,
            };
            let Some(event) = event else { return stream.write_all(b"0\r\n\r\n").await };
            stream.write_all(chunk(event).as_bytes()).await?;
        }
    }
}

struct Request {
    method: String,
    target: String,
    is_upgrade: bool,
    /// All that has been read: the head, and perhaps some of the body.
    bytes: Vec<u8>,
}

async fn request(stream: &mut UnixStream) -> io::Result<Request> {
    let mut bytes = Vec::with_capacity(1024);
    while bytes.len() < MAX_HEAD_BYTES && stream.read_buf(&mut bytes).await? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&bytes).map_err(io::Error::other)?.is_complete() {
            return Ok(Request {
                method: request.method.unwrap_or_default().to_owned(),
                target: request.path.unwrap_or_default().to_owned(),
                is_upgrade: request
                    .headers
                    .iter()
                    .any(|own| own.name.eq_ignore_ascii_case("upgrade")),
                bytes,
            });
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
