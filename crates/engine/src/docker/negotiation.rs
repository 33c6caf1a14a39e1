//! Agrees with Docker on a version of its API.
//!
//! The answer to a ping names it. `/version` does too, but Docker runs several programs for that answer, and the agent
//! connects every few seconds.

use std::path::Path;
use std::time::Duration;

use bollard::errors::Error;
use bollard::{API_DEFAULT_VERSION, ClientVersion, Docker as Client};

/// Returns a client whose requests may each take so many seconds.
pub(super) async fn connect(socket: &Path, seconds: u64) -> Result<Client, Error> {
    let path = socket.display().to_string();
    let limit = Duration::from_secs(seconds);
    // This client names no version, so no Docker refuses it.
    let unversioned = Client::connect_with_host(&format!("unix://{path}"))?.with_timeout(limit);
    // A ping that fails is repeated with another method, which must not double the wait.
    let ping = tokio::time::timeout(limit, Box::pin(unversioned.ping_info())).await;
    let ping = ping.unwrap_or(Err(Error::RequestTimeoutError))?;
    let newest = *API_DEFAULT_VERSION;
    match ping.api_version.as_deref().and_then(parse) {
        Some(theirs) if theirs < newest => Client::connect_with_unix(&path, seconds, &theirs),
        Some(_) => Client::connect_with_unix(&path, seconds, &newest),
        // A proxy in front of Docker may leave out the header.
        None => Box::pin(unversioned.negotiate_version()).await,
    }
}

fn parse(version: &str) -> Option<ClientVersion> {
    let (major, minor) = version.split_once('.')?;
    Some(ClientVersion { major_version: major.parse().ok()?, minor_version: minor.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    /// Answers with this header, and notes each request's path.
    async fn docker(listener: UnixListener, header: &str, paths: &mut Vec<String>) {
        let body = r#"{"ApiVersion":"1.40"}"#;
        let answer = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n{header}\r\n{body}");
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await.expect("a line") > 2 {}
            paths.extend(head.split(' ').nth(1).map(str::to_owned));
            stream.write_all(answer.as_bytes()).await.ok();
        }
    }

    #[tokio::test]
    async fn the_version_is_asked_for_only_if_a_ping_does_not_name_it() {
        for (header, version, requests) in [
            ("Api-Version: 1.41\r\n", "1.41".to_owned(), "/_ping"),
            ("Api-Version: 1.999\r\n", API_DEFAULT_VERSION.to_string(), "/_ping"),
            ("", "1.40".to_owned(), "/_ping /version"),
        ] {
            let directory = tempfile::tempdir().expect("a directory");
            let socket = directory.path().join("docker.sock");
            let listener = UnixListener::bind(&socket).expect("listens");
            let mut paths = Vec::new();
            let client = tokio::select! {
                () = docker(listener, header, &mut paths) => panic!("the mock has ended"),
                client = connect(&socket, 60) => client.expect("connects"),
            };
            assert_eq!(client.client_version().to_string(), version);
            assert_eq!(paths.join(" "), requests);
        }
    }
}
