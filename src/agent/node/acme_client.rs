//! Talks to a certificate authority by ACME. Every request is over verified TLS, and bounded in time and
//! size. Errors never contain a key.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use flocker_base::WallTime;
use http::header::{HOST, HeaderValue};
use http::{Request, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper_util::rt::TokioIo;
use instant_acme::{
    AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, HttpClient,
    Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rustls::pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::outbound::{connect_for_https, tls};
use crate::agent::routing::acme::Account;
use crate::api::HttpsSettings;

/// Time for one request, and for a whole order.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// The largest response, in bytes.
const MAX_RESPONSE: usize = 256 * 1024;
/// With pauses that double, the last poll would come at half of the timeout.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.25).timeout(Duration::from_secs(75));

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
            Ok(BytesResponse { parts, body: Box::new(body.to_bytes()) })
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
            outcome.map_err(|error| instant_acme::Error::Other(format!("{error:#}").into()))
        })
    }
}

fn builder(settings: &HttpsSettings) -> Result<AccountBuilder> {
    Ok(instant_acme::Account::builder_with_http(Box::new(Https(tls(settings.roots.as_deref())?))))
}

/// Creates an account, which agrees to the authority's terms of service.
pub(crate) async fn register(settings: HttpsSettings, now: WallTime) -> Result<Account> {
    let contact = settings.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact: Vec<&str> = contact.as_deref().into_iter().collect();
    let new = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (account, credentials) =
        builder(&settings)?.create(&new, settings.directory.clone(), None).await?;
    let thumbprint = account.key_thumbprint().to_owned();
    Ok(Account {
        settings,
        thumbprint,
        credentials: serde_json::to_value(credentials)?,
        enabled: now,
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
