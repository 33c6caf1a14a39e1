//! The node's real Docker socket, extended by the containers of the other nodes. It is for the partners of
//! a reverse proxy, which also read logs, send signals and run commands. It allows nothing that the mounted
//! socket does not.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::view::{Response, View, split_target};
use super::{Request, merge, request, send_events, send_whole};
use crate::runtime_file::DirectoryFile;

/// The largest list or description of containers.
const MAX_DOCUMENT_BYTES: u64 = 32 << 20;

pub(super) async fn respond(
    mut stream: UnixStream,
    file: &DirectoryFile,
    (address, own_id): &(Ipv4Addr, String),
    docker: &Path,
) -> io::Result<()> {
    let request = request(&mut stream).await?;
    let (directory, target) = (file.get(), request.target.as_str());
    let (view, (path, query)) = (View::of_cluster(&directory), split_target(target));
    let document = match (request.method.as_str(), &path[..]) {
        ("GET", ["events"]) => match open(docker, target).await? {
            Some(local) => {
                return send_events(stream, file, &View::of_cluster, Some(local.lines())).await;
            }
            None => None,
        },
        ("GET", ["containers", "json"]) => match get(docker, target).await? {
            Some(Value::Array(local)) => Some(merge::list(&directory, &view, query, local)),
            _ => return pass(stream, &request, docker).await,
        },
        ("GET", ["containers", name, "json"]) => {
            // Under Docker, a container's host name is the start of its id.
            let is_own = directory.endpoint(*address).is_some_and(|own| own.hostname == *name);
            let by_id = is_own.then(|| format!("/containers/{own_id}/json"));
            let mut found = get(docker, by_id.as_deref().unwrap_or(target)).await?;
            if let Some(local) = &mut found {
                merge::inspect(&view, local);
                if local["Id"] == *own_id
                    && directory.owner(*address).is_some_and(|(_, own)| own.has_volume)
                    && let Some(Value::Array(running)) = get(docker, "/containers/json").await?
                {
                    merge::add_volumes_from(local, &running);
                }
            }
            found
        }
        ("GET", ["networks", _]) => get(docker, target).await?,
        _ => return pass(stream, &request, docker).await,
    };
    let whole = |document: Value| Response::Whole("200 OK", document.to_string());
    match document.map_or_else(|| view.respond("GET", target), whole) {
        Response::Whole("200 OK", body) => send_whole(&mut stream, "GET", "200 OK", &body).await,
        // Docker words the error.
        _ => pass(stream, &request, docker).await,
    }
}

/// The body of Docker's response, unless that is an error. HTTP/1.0 has no chunks.
async fn open(docker: &Path, target: &str) -> io::Result<Option<BufReader<UnixStream>>> {
    let mut stream = BufReader::new(UnixStream::connect(docker).await?);
    stream.write_all(format!("GET {target} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes()).await?;
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    Ok((head.split(' ').nth(1) == Some("200")).then_some(stream))
}

async fn get(docker: &Path, target: &str) -> io::Result<Option<Value>> {
    let Some(stream) = open(docker, target).await? else { return Ok(None) };
    let mut body = Vec::new();
    stream.take(MAX_DOCUMENT_BYTES).read_to_end(&mut body).await?;
    Ok(Some(serde_json::from_slice(&body)?))
}

/// Leaves one request to Docker, which then closes the connection: the next may be one for the cluster.
async fn pass(mut stream: UnixStream, request: &Request, docker: &Path) -> io::Result<()> {
    let mut daemon = UnixStream::connect(docker).await?;
    let line_end = request.bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let (line, rest) = request.bytes.split_at(line_end);
    let close = if request.is_upgrade { "" } else { "Connection: close\r\n" };
    daemon.write_all(&[line, close.as_bytes(), rest].concat()).await?;
    tokio::io::copy_bidirectional(&mut stream, &mut daemon).await.map(drop)
}
