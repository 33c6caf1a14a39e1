//! A read-only Docker socket for reverse proxies. It shows the containers of the caller's networks on all
//! nodes, and runs in the caller's shim.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Clock as _, SystemClock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

pub(crate) mod view;

use crate::runtime_file::DirectoryFile;
use view::{API_VERSION, Response, View};

const MAX_CONNECTIONS: usize = 64;
const MAX_HEAD_BYTES: usize = 16 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The variables by which nginx-proxy is configured. Any other may hold a password.
const PUBLIC_VARIABLES: [&str; 21] = [
    "ACME_HTTP_CHALLENGE_LOCATION",
    "CERT_NAME",
    "ENABLE_HTTP_ON_MISSING_CERT",
    "EXTERNAL_HTTPS_PORT",
    "EXTERNAL_HTTP_PORT",
    "HSTS",
    "HTTPS_METHOD",
    "LETSENCRYPT_HOST",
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
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            Ok((stream, _)) = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(respond(stream, Arc::clone(&directory), caller.clone()));
            }
            else => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn respond(
    mut stream: UnixStream,
    file: Arc<DirectoryFile>,
    caller: (Ipv4Addr, String),
) -> io::Result<()> {
    let (method, target) = request(&mut stream).await?;
    let mut directory = file.get();
    let mut view = View::of(&directory, &caller);
    let head = |status: &str, framing: &str| {
        format!(
            "HTTP/1.1 {status}\r\nApi-Version: {API_VERSION}\r\nOstype: linux\r\nConnection: close\r\n\
             Content-Type: application/json\r\n{framing}\r\n\r\n"
        )
    };
    if let Response::Whole(status, body) = view.respond(&method, &target) {
        let head = head(status, &format!("Content-Length: {}", body.len()));
        return stream
            .write_all((head + if method == "HEAD" { "" } else { &body }).as_bytes())
            .await;
    }
    stream.write_all(head("200 OK", "Transfer-Encoding: chunked").as_bytes()).await?;
    // A client lists before it subscribes, and would miss a change in between.
    let mut before = View::default();
    loop {
        for event in view.events_since(&before, SystemClock.wall()) {
            stream.write_all(format!("{:x}\r\n{event}\n\r\n", event.len() + 1).as_bytes()).await?;
        }
        while Arc::ptr_eq(&directory, &file.get()) {
            if let Ok(closed) = tokio::time::timeout(POLL_INTERVAL, stream.read_u8()).await {
                return closed.map(drop);
            }
        }
        directory = file.get();
        before = std::mem::replace(&mut view, View::of(&directory, &caller));
    }
}

/// The method and the target.
async fn request(stream: &mut UnixStream) -> io::Result<(String, String)> {
    let mut head = Vec::with_capacity(1024);
    while head.len() < MAX_HEAD_BYTES && stream.read_buf(&mut head).await? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(&head).map_err(io::Error::other)?.is_complete() {
            return Ok((
                request.method.unwrap_or_default().to_owned(),
                request.path.unwrap_or_default().to_owned(),
            ));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
