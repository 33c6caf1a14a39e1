//! A receiver's address, and one request to it. No error contains more of it than its host. Redirects
//! are not followed, and a response's body is not read.

use std::net::Ipv6Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use flocker_agent::node::outbound;
use flocker_api::ReceiverKind;
use flocker_tasks::spawn_blocking;
use http::header::{AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use http::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

const MAX_URL: usize = 2048;
/// The time to connect, and again to respond.
const TIMEOUT: Duration = Duration::from_secs(10);
const MONITOR_HOSTS: [&str; 4] =
    ["hc-ping.com", "hchk.io", "heartbeat.uptimerobot.com", "nosnch.in"];
/// Those of a self-hosted Healthchecks, of Uptime Kuma and of Better Stack.
const MONITOR_PATHS: [&str; 3] = ["/ping/", "/api/push/", "/api/v1/heartbeat/"];

pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

#[derive(PartialEq, Eq)]
pub struct Address {
    pub host: String,
    port: u16,
    is_tls: bool,
    authority: HeaderValue,
    target: Uri,
    login: Option<HeaderValue>,
}

impl Address {
    pub fn parse(url: &[u8]) -> Result<Self> {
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
            login: login.map(outbound::basic_login).transpose()?,
        })
    }

    pub fn usual_kind(&self) -> ReceiverKind {
        match self.host.as_str() {
            "hooks.slack.com" => ReceiverKind::Slack,
            _ if self.has_slack_suffix() => ReceiverKind::Slack,
            host if host.starts_with("ntfy.") => ReceiverKind::Ntfy,
            _ if self.is_monitor() => ReceiverKind::Heartbeat,
            _ => ReceiverKind::Webhook,
        }
    }

    /// Whether a monitoring service takes every request to this address for a sign of life.
    fn is_monitor(&self) -> bool {
        let path = self.target.path().trim_end_matches('/');
        let is_known = MONITOR_HOSTS.contains(&self.host.as_str())
            || MONITOR_PATHS.iter().any(|start| path.starts_with(start));
        is_known && !path.ends_with("/fail") && !path.ends_with("/log")
    }

    /// Whether this is a webhook of Discord's that accepts only Discord's own format.
    pub(super) fn is_discord(&self) -> bool {
        let host = self.host.trim_start_matches("ptb.").trim_start_matches("canary.");
        matches!(host, "discord.com" | "discordapp.com") && !self.has_slack_suffix()
    }

    fn has_slack_suffix(&self) -> bool {
        self.target.path().starts_with("/api/")
            && self.target.path().contains("/webhooks/")
            && self.target.path().ends_with("/slack")
    }

    pub async fn connect(&self) -> Result<Stream> {
        let connecting = async {
            if !self.is_tls {
                return anyhow::Ok(Either::Left(outbound::connect(&self.host, self.port).await?));
            }
            let stream = outbound::connect_for_https(&self.host, self.port).await?;
            let tls = spawn_blocking(|| outbound::tls(None)).await??;
            Ok(Either::Right(Box::new(
                tls.connect(ServerName::try_from(self.host.clone())?, stream).await?,
            )))
        };
        let stream = timeout(TIMEOUT, connecting).await.ok().context("timed out").flatten();
        stream.with_context(|| format!("cannot connect to {}", self.host))
    }

    pub async fn send(&self, stream: Stream, mut request: Request<String>) -> Result<()> {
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
