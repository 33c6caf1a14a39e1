//! A receiver's address, and one request to it. No error contains more of it than its host. Redirects
//! are not followed, and a response's body is not read.

use std::net::Ipv6Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use http::header::{AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use http::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use crate::agent::node::outbound;
use crate::api::ReceiverKind;
use crate::task::spawn_blocking;

const MAX_URL: usize = 2048;
/// The time to connect, and again to respond.
const TIMEOUT: Duration = Duration::from_secs(10);

type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

#[derive(PartialEq, Eq)]
pub(super) struct Address {
    pub(super) host: String,
    port: u16,
    is_tls: bool,
    authority: HeaderValue,
    target: Uri,
    login: Option<HeaderValue>,
}

impl Address {
    pub(super) fn parse(url: &[u8]) -> Result<Self> {
        ensure!(url.len() <= MAX_URL, "it is longer than {MAX_URL} bytes");
        ensure!(
            url.iter().all(u8::is_ascii_graphic),
            "it contains a space, a control character or a character that is not ASCII"
        );
        let is_tls = url.starts_with(b"https://");
        ensure!(is_tls || url.starts_with(b"http://"), "it must begin with https:// or http://");
        let uri = Uri::try_from(url)?;
        let authority = uri.authority().context("it has no host")?.as_str();
        let (login, authority) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(login, rest)| (Some(login), rest));
        let written = uri.host().unwrap_or_default();
        let host = written.trim_matches(['[', ']']).to_ascii_lowercase();
        let is_host = if written.starts_with('[') {
            host.parse::<Ipv6Addr>().is_ok()
        } else {
            ServerName::try_from(host.as_str()).is_ok()
        };
        ensure!(is_host, "its host is neither a name nor an IP address");
        let port = match uri.port_u16() {
            _ if authority == written => {
                if is_tls {
                    443
                } else {
                    80
                }
            }
            Some(port @ 1..) => port,
            _ => bail!("its port must be from 1 to 65535"),
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let target = format!("{}{query}", uri.path()).parse()?;
        Ok(Self {
            host,
            port,
            is_tls,
            authority: authority.parse()?,
            target,
            login: login.map(basic).transpose()?,
        })
    }

    pub(super) fn usual_kind(&self) -> ReceiverKind {
        match self.host.as_str() {
            "hooks.slack.com" => ReceiverKind::Slack,
            host if host.starts_with("ntfy.") => ReceiverKind::Ntfy,
            _ => ReceiverKind::Webhook,
        }
    }

    pub(super) async fn connect(&self) -> Result<Stream> {
        let connecting = async {
            let stream = outbound::connect(&self.host, self.port).await?;
            if !self.is_tls {
                return anyhow::Ok(Either::Left(stream));
            }
            let tls = spawn_blocking(|| outbound::tls(None)).await??;
            Ok(Either::Right(Box::new(
                tls.connect(ServerName::try_from(self.host.clone())?, stream).await?,
            )))
        };
        let stream = timeout(TIMEOUT, connecting).await.ok().context("timed out").flatten();
        stream.with_context(|| format!("cannot connect to {}", self.host))
    }

    pub(super) async fn send(&self, stream: Stream, mut request: Request<String>) -> Result<()> {
        request.uri_mut().clone_from(&self.target);
        let headers = request.headers_mut();
        headers.insert(HOST, self.authority.clone());
        headers.insert(USER_AGENT, HeaderValue::from_static("flocker"));
        headers.extend(self.login.clone().map(|login| (AUTHORIZATION, login)));
        let mut builder = hyper::client::conn::http1::Builder::new();
        let (mut sender, connection) =
            builder.title_case_headers(true).handshake(TokioIo::new(stream)).await?;
        // The connection's errors reach the request.
        let driving = async {
            drop(connection.await);
            std::future::pending::<()>().await;
        };
        let status = tokio::select! {
            response = sender.send_request(request) => response?.status(),
            _ = timeout(TIMEOUT, driving) => bail!("{} did not respond within {TIMEOUT:?}", self.host),
        };
        ensure!(status.is_success(), "{} responded with {status}", self.host);
        Ok(())
    }
}

/// The header for `user:password`, which is percent-encoded in a URL.
fn basic(login: &str) -> Result<HeaderValue> {
    let mut parts = login.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let byte =
            part.get(..2).and_then(|digits| HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok());
        bytes.extend(byte.context("a '%' in its password must be written as %25")?);
        bytes.extend(part.bytes().skip(2));
    }
    bytes.extend((!login.contains(':')).then_some(b':'));
    Ok(format!("Basic {}", BASE64.encode(&bytes)).parse()?)
}
