//! One request and its response, on a connection of their own.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Client, Effect, MAX_DOCUMENT, Transport};
use crate::error::{ApiError, ErrorCode};
use crate::{Duplex, Envelope, Schema};

/// Time for the agent to accept a connection.
const CONNECT: Duration = Duration::from_secs(3);

impl Client {
    /// Reads an answer line by line until `end` finds its end in one.
    pub(super) async fn follow<B: Serialize, E: DeserializeOwned, T>(
        &self,
        path: &str,
        request: &B,
        longest: usize,
        mut end: impl FnMut(E) -> Option<Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let until = Instant::now() + self.deadline;
        let late = |_elapsed| self.late(Effect::Changes);
        let sending = self.send(Method::POST, path, Some(request));
        let mut reply = timeout_at(until, sending).await.map_err(late)??;
        if reply.response.status() != StatusCode::OK {
            return Err(timeout_at(until, self.refusal(reply)).await.map_err(late)?);
        }
        let (mut unread, mut looked_at) = (BytesMut::new(), 0);
        loop {
            while let Some(more) = unread[looked_at..].iter().position(|byte| *byte == b'\n') {
                let line = unread.split_to(looked_at + more + 1);
                looked_at = 0;
                let event: Envelope<E> =
                    serde_json::from_slice(&line).map_err(|error| self.garbled(&error))?;
                if let Some(ended) = end(event.body) {
                    return ended;
                }
            }
            looked_at = unread.len();
            if unread.len() > longest {
                return Err(self.garbled(&"a line of the response is too long"));
            }
            let frame = timeout_at(until, reply.response.body_mut().frame()).await.map_err(late)?;
            match frame {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        unread.extend_from_slice(&data);
                    }
                }
                Some(Err(_)) | None => return Err(self.cut_off()),
            }
        }
    }

    pub(super) async fn call<B: Serialize, T: DeserializeOwned + Schema>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        effect: Effect,
    ) -> Result<T, ApiError> {
        let work = async {
            let reply = self.send(method, path, body).await?;
            self.document(reply).await
        };
        timeout(self.deadline, work).await.map_err(|_elapsed| self.late(effect))?
    }

    pub(super) async fn send<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
    ) -> Result<Reply, ApiError> {
        self.exchange(method, path, body, None).await
    }

    async fn connect(&self) -> Result<Box<dyn Duplex>, ApiError> {
        let stream = match &self.transport {
            Transport::Tls(endpoint) => {
                return endpoint.connect(&self.socket.to_string_lossy()).await;
            }
            Transport::Dialer(dialer) => dialer.dial().await?,
            Transport::Socket => timeout(CONNECT, UnixStream::connect(&self.socket))
                .await
                .map_err(|_elapsed| self.unreachable(&io::ErrorKind::TimedOut.into()))?
                .map_err(|error| self.unreachable(&error))?,
        };
        Ok(Box::new(stream))
    }

    /// Sends a request; the connection may be to become another protocol.
    pub(super) async fn exchange<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        protocol: Option<&str>,
    ) -> Result<Reply, ApiError> {
        let stream = self.connect().await?;
        let body = match body {
            Some(body) => serde_json::to_vec(body).map_err(|error| {
                ApiError::internal(format!("cannot encode the request as JSON: {error}"))
            })?,
            None => Vec::new(),
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "flocker")
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(caller) = &self.caller {
            request = request.header(crate::call::HEADER, caller);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        if let Some(protocol) = protocol {
            request =
                request.header(header::CONNECTION, "upgrade").header(header::UPGRADE, protocol);
        }
        let request = request
            .body(Full::new(Bytes::from(body)))
            .map_err(|error| ApiError::internal(format!("the request is malformed: {error}")))?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.garbled(&error))?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "the connection to the agent failed");
            }
        });
        let response = sender.send_request(request).await.map_err(|_broken| self.cut_off())?;
        Ok(Reply { response, _driver: driver })
    }

    pub(super) async fn document<T: DeserializeOwned + Schema>(
        &self,
        reply: Reply,
    ) -> Result<T, ApiError> {
        if !reply.response.status().is_success() {
            return Err(self.refusal(reply).await);
        }
        let envelope: Envelope<T> = self.parse(reply).await?;
        if envelope.schema == T::SCHEMA {
            Ok(envelope.body)
        } else {
            Err(self.garbled(&format!("{} instead of {}", envelope.schema, T::SCHEMA)))
        }
    }

    /// What the agent says of a request that it refused.
    pub(super) async fn refusal(&self, reply: Reply) -> ApiError {
        self.parse(reply).await.map_or_else(|error| error, |said: Envelope<ApiError>| said.body)
    }

    async fn parse<T: DeserializeOwned>(&self, reply: Reply) -> Result<T, ApiError> {
        let body = Limited::new(reply.response.into_body(), MAX_DOCUMENT)
            .collect()
            .await
            .map_err(|error| self.garbled(&error))?
            .to_bytes();
        serde_json::from_slice(&body).map_err(|error| self.garbled(&error))
    }

    fn unreachable(&self, error: &io::Error) -> ApiError {
        let socket = self.socket.display();
        match error.kind() {
            io::ErrorKind::PermissionDenied => ApiError::new(
                ErrorCode::NotPermitted,
                format!("cannot use the agent's socket {socket}: permission denied"),
            )
            .hint("run this as root or as a member of the socket's group"),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => ApiError::new(
                ErrorCode::NoAgent,
                format!("no agent is running: nothing is listening on {socket}"),
            )
            .hint(
                "start one with 'flocker up', or specify its socket with --socket or \
                 FLOCKER_SOCKET",
            ),
            _ => ApiError::new(
                ErrorCode::NoAgent,
                format!("cannot reach the agent on {socket}: {error}"),
            )
            .hint("check the agent's log"),
        }
    }

    pub(super) fn late(&self, effect: Effect) -> ApiError {
        let span = humantime::format_duration(self.deadline);
        let socket = self.socket.display();
        match effect {
            Effect::Reads => ApiError::new(
                ErrorCode::NoAgent,
                format!("the agent on {socket} did not respond within {span}"),
            )
            .hint("check the agent's log, or increase --timeout"),
            Effect::Changes => ApiError::new(
                ErrorCode::TimedOut,
                format!("timed out after {span}; the operation continues in the agent"),
            )
            .hint("follow its progress with 'flocker status', or increase --timeout"),
        }
    }

    pub(super) fn cut_off(&self) -> ApiError {
        ApiError::new(
            ErrorCode::NoAgent,
            format!("the agent on {} disconnected during the request", self.socket.display()),
        )
        .hint("run 'flocker status' to check whether it restarted and what was completed")
    }

    pub(super) fn garbled(&self, why: &dyn std::fmt::Display) -> ApiError {
        ApiError::internal(format!("invalid response on {}: {why}", self.socket.display())).hint(
            "check that this is an agent's socket, and compare versions with 'flocker version'",
        )
    }
}

/// An answer, with the connection that its body comes over.
pub(super) struct Reply {
    pub(super) response: http::Response<Incoming>,
    pub(super) _driver: JoinSet<()>,
}
