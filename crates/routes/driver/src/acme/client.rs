//! Talks to a certificate authority by ACME. Every request is over verified TLS, and bounded in time and
//! size. Errors never contain a key.

use std::pin::Pin;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use flocker_agent::node::outbound::{connect_for_https, tls};
use flocker_api::https::{AccountBinding, HttpsSettings};
use flocker_base::WallTime;
use http::header::{HOST, HeaderValue, RETRY_AFTER};
use http::{Request, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use instant_acme::{
    AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType,
    ExternalAccountKey, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use rustls::pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use crate::acme::records::Account;

/// Time for one request, and for a whole order.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// The largest response, in bytes.
const MAX_RESPONSE: usize = 256 * 1024;
const MAX_BINDING: usize = 1024;
/// With pauses that double, the last poll would come at half of the timeout.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.25).timeout(Duration::from_secs(75));

/// A refusal with which the authority has said when to ask again.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct RetryAfter {
    pub(super) reason: String,
    /// A number of seconds, or a date.
    pub(super) time: String,
}

impl RetryAfter {
    /// The pause that an order's error asks for.
    pub(crate) fn pause(error: &anyhow::Error, now: WallTime) -> Option<Duration> {
        let refusal: &Self = match error.downcast_ref::<instant_acme::Error>() {
            Some(instant_acme::Error::Other(inner)) => inner.downcast_ref()?,
            _ => error.downcast_ref()?,
        };
        let time = refusal.time.trim();
        if let Ok(seconds) = time.parse() {
            return Some(Duration::from_secs(seconds));
        }
        let date = httpdate::parse_http_date(time).or_else(|_| humantime::parse_rfc3339_weak(time));
        date.ok()?.duration_since(UNIX_EPOCH + Duration::from_millis(now.as_millis())).ok()
    }

    /// The library reads the header only while it polls.
    fn of(head: &http::response::Parts, body: &[u8]) -> Option<Self> {
        let header =
            head.headers.get(RETRY_AFTER).filter(|_| matches!(head.status.as_u16(), 429 | 503));
        let time = header?.to_str().ok()?.to_owned();
        let problem = serde_json::from_slice::<instant_acme::Problem>(body);
        let reason =
            problem.map_or_else(|_| head.status.to_string(), |problem| problem.to_string());
        Some(Self { reason, time })
    }
}

fn library_error(error: anyhow::Error) -> instant_acme::Error {
    match error.downcast::<RetryAfter>() {
        Ok(refusal) => instant_acme::Error::Other(Box::new(refusal)),
        Err(error) => instant_acme::Error::Other(format!("{error:#}").into()),
    }
}

#[derive(Clone)]
struct Https(TlsConnector);

impl Https {
    async fn send(self, mut request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse> {
        let uri = std::mem::take(request.uri_mut());
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https"));
        let authority = authority.with_context(|| format!("{uri} is not an https:// URL"))?;
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        request.headers_mut().insert(HOST, HeaderValue::from_str(authority.as_str())?);
        let host = authority.host().trim_matches(['[', ']']);
        let stream = connect_for_https(host, authority.port_u16().unwrap_or(443)).await;
        let stream = stream.with_context(|| format!("cannot connect to {authority}"))?;
        let stream = self.0.connect(ServerName::try_from(host.to_owned())?, stream).await;
        let stream = stream.with_context(|| format!("TLS with {authority} failed"))?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let exchange = async move {
            let (parts, body) = sender.send_request(request).await?.into_parts();
            let body =
                Limited::new(body, MAX_RESPONSE).collect().await.map_err(|it| anyhow!(it))?;
            let body = body.to_bytes();
            if let Some(refusal) = RetryAfter::of(&parts, &body) {
                return Err(anyhow::Error::new(refusal));
            }
            Ok(BytesResponse { parts, body: Box::new(body) })
        };
        // The connection ends when the sender is dropped, and its errors reach the exchange.
        tokio::join!(exchange, connection).0
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let sending = timeout(REQUEST_TIMEOUT, self.clone().send(request));
        Box::pin(async move {
            let late = || Err(anyhow!("no response within {REQUEST_TIMEOUT:?}"));
            let outcome = sending.await.unwrap_or_else(|_elapsed| late());
            outcome.map_err(library_error)
        })
    }
}

fn builder(settings: &HttpsSettings) -> Result<AccountBuilder> {
    Ok(instant_acme::Account::builder_with_http(Box::new(Https(tls(settings.roots.as_deref())?))))
}

/// Authorities show the key in either alphabet of Base64, with or without padding.
pub(crate) fn binding_key(binding: &AccountBinding) -> Result<ExternalAccountKey, String> {
    let text = String::from_utf8_lossy(binding.key.bytes()).replace('+', "-").replace('/', "_");
    let key =
        BASE64URL_NOPAD.decode(text.trim().trim_end_matches('=').as_bytes()).unwrap_or_default();
    if [key.len(), binding.key_id.len()].iter().any(|length| !(1..=MAX_BINDING).contains(length)) {
        return Err(format!(
            "an account binding needs an id and a key in Base64, of at most {MAX_BINDING} bytes each"
        ));
    }
    Ok(ExternalAccountKey::new(binding.key_id.clone(), &key))
}

/// Creates an account, which agrees to the authority's terms of service.
pub(crate) async fn register(
    settings: HttpsSettings,
    binding: Option<&ExternalAccountKey>,
    now: WallTime,
) -> Result<Account> {
    let contact = settings.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact: Vec<&str> = contact.as_deref().into_iter().collect();
    let new = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (account, credentials) =
        builder(&settings)?.create(&new, settings.directory.clone(), binding).await?;
    let thumbprint = account.key_thumbprint().to_owned();
    Ok(Account {
        settings,
        thumbprint,
        credentials: serde_json::to_value(credentials)?,
        enabled: now,
        dns: None,
        binding: None,
    })
}

async fn client(account: &Account) -> Result<instant_acme::Account> {
    let credentials = serde_json::from_value(account.credentials.clone());
    let credentials = credentials.ok().context("the account's credentials are damaged")?;
    Ok(builder(&account.settings)?.from_credentials(credentials).await?)
}

/// Tells the authority the account's e-mail address.
pub(crate) async fn update_contact(account: &Account) -> Result<()> {
    let contact = account.settings.email.as_ref().map(|email| format!("mailto:{email}"));
    Ok(client(account).await?.update_contacts(contact.as_deref().as_slice()).await?)
}

/// Orders a certificate with a new key, and returns the value of its secret.
pub(crate) async fn order(account: &Account, host: &str) -> Result<Zeroizing<String>> {
    let work = async {
        let client = client(account).await?;
        let mut order = client.new_order(&NewOrder::new(&[Identifier::Dns(host.into())])).await?;
        authorize(&mut order).await?;
        let key = rcgen::KeyPair::generate()?;
        let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        order.finalize_csr(params.serialize_request(&key)?.der()).await?;
        let (chain, key) = (order.poll_certificate(&POLLING).await?, key.serialize_pem());
        Ok(Zeroizing::new(format!("{}\n{chain}\n{key}", account.settings.directory)))
    };
    timeout(ORDER_TIMEOUT, Box::pin(work)).await.context("the order was not completed in time")?
}

/// Fails if the authority refuses to begin an order for now. It gives the same order to whoever asks next. Other
/// failures are left for that to report.
pub(crate) async fn check_rate_limit(account: &Account, host: &str) -> Result<()> {
    let work = async {
        let identifiers = [Identifier::Dns(host.into())];
        client(account).await?.new_order(&NewOrder::new(&identifiers)).await?;
        anyhow::Ok(())
    };
    match timeout(ORDER_TIMEOUT, Box::pin(work)).await {
        Ok(Err(error)) if RetryAfter::pause(&error, WallTime::from_millis(0)).is_some() => {
            Err(error)
        }
        _ => Ok(()),
    }
}

/// Has the authority validate the host. The proxy of every node answers its challenge.
async fn authorize(order: &mut Order) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge.context("the CA offers no HTTP challenge")?.set_ready().await?;
        }
    }
    if order.poll_ready(&POLLING).await? == OrderStatus::Ready {
        return Ok(());
    }
    // The reason is in the challenge, not in the order.
    if let Some(authorization) = order.authorizations().next().await {
        let mut authorization = authorization?;
        let challenges = &authorization.refresh().await?.challenges;
        if let Some(problem) = challenges.iter().find_map(|it| it.error.as_ref()) {
            bail!("{problem}");
        }
    }
    bail!("the CA could not validate the name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_from_refusals_as_seconds_or_a_date() {
        for (status, header, expected) in [
            (429_u16, "3600", Some(3600)),
            (503, "Thu, 01 Jan 1970 01:00:00 GMT", Some(3000)),
            (429, "soon", None),
            (200, "3", None),
        ] {
            let response = http::Response::builder().status(status).header(RETRY_AFTER, header);
            let (head, ()) = response.body(()).unwrap().into_parts();
            let pause = RetryAfter::of(&head, b"").and_then(|refusal| {
                let error = anyhow::Error::new(library_error(refusal.into()));
                RetryAfter::pause(&error, WallTime::from_millis(600_000))
            });
            assert_eq!(pause, expected.map(Duration::from_secs), "{header}");
        }
    }
}
