//! Switches automatic HTTPS on and off. Nothing is stored unless the authority has accepted the account.

use flocker_agent::context::capabilities::{Capability, require};
use flocker_agent::context::lookup::require_member;
use flocker_agent::context::nodes::is_old_release;
use flocker_agent::node::program::Credentials;
use flocker_agent::secrets;
use flocker_agent::state::events::About;
use flocker_api::https::{AccountBinding, Challenge, DnsChallenge, HttpsAccount};
use flocker_api::{ApiError, ErrorCode, HttpsHost, HttpsRequest, HttpsSettings, HttpsStatus};
use flocker_base::sync::locked;
use flocker_gossip::map::Edit;
use flocker_gossip::model::SecretName;
use flocker_routes_core::dns::host_name;
use zeroize::Zeroizing;

use crate::acme::records::{self, Account};
use crate::acme::{client, lego, orderer, put};
use crate::context::RouteContext;
use crate::dns::provider;

/// The longest URL and e-mail address, and the largest file of roots, in bytes.
const MAX_TEXT: usize = 254;
const MAX_ROOTS: usize = 16 * 1024;
const MAX_LISTED: usize = 32;

pub async fn handle(cx: &RouteContext, request: HttpsRequest) -> Result<HttpsStatus, ApiError> {
    require_member(cx)?;
    let name = secret_name()?;
    match request {
        HttpsRequest::Status => {}
        HttpsRequest::Disable if cx.map_view().secret(&name).is_none() => {}
        HttpsRequest::Disable => secrets::write(cx, vec![Edit::DeleteSecret(name)])?,
        HttpsRequest::Enable(settings) => {
            return enable(cx, HttpsAccount { settings, challenge: None, binding: None }).await;
        }
    }
    Ok(status(cx))
}

pub async fn enable(cx: &RouteContext, request: HttpsAccount) -> Result<HttpsStatus, ApiError> {
    require_member(cx)?;
    let (name, present) = (secret_name()?, locked(&cx.ingress.acme).account());
    let is_new_provider = matches!(request.challenge, Some(Challenge::Dns(_)));
    let unusable = |dns: &DnsChallenge, why: anyhow::Error| {
        usage(format!("node {} cannot use the provider {}: {why}", cx.name, dns.provider)).hint(
            "install a current lego on every node; 'lego dnshelp' lists its providers and their variables",
        )
    };
    let settings = request.settings.onto(present.as_ref().map(|account| &account.settings));
    let stored = present.as_ref().and_then(|account| account.dns.as_ref());
    let dns = match request.challenge {
        None => stored.cloned(),
        Some(Challenge::Http) => None,
        Some(Challenge::Dns(change)) => {
            let mut dns = change.onto(stored);
            check_challenge(&mut dns).map_err(usage)?;
            require(cx, Capability::Dns)?;
            lego::check_installed(&cx.programs, &dns).await.map_err(|why| unusable(&dns, why))?;
            Some(dns)
        }
    };
    let account = Account { dns, ..account(cx, settings, request.binding).await? };
    if let Some(dns) = account.dns.as_ref().filter(|_| is_new_provider) {
        let checked = Box::pin(lego::check_usable(&cx.programs, &account, dns)).await;
        checked.map_err(|why| unusable(dns, why))?;
    }
    let url = account.credentials["id"].as_str().unwrap_or_default().escape_debug();
    let text = format!("certificates are ordered with the account {url}");
    let account = serde_json::to_vec(&account).map(Zeroizing::new);
    let edit = account.map_err(Into::into).and_then(|account| put(cx, name, &account));
    let edit = edit.map_err(|error| ApiError::internal(error.to_string()))?;
    secrets::write(cx, vec![edit])?;
    cx.events.add_news(
        cx.clock.wall(),
        "certificate.account",
        About::Cluster(cx.name.as_str()),
        text,
    );
    Ok(status(cx))
}

fn secret_name() -> Result<SecretName, ApiError> {
    records::account_secret()
        .ok_or_else(|| ApiError::internal("invalid name for the ACME account secret"))
}

fn usage(text: String) -> ApiError {
    ApiError::new(ErrorCode::Usage, text)
}

fn status(cx: &RouteContext) -> HttpsStatus {
    cx.refresh_routes();
    let ordered_by = orderer(cx);
    let state = locked(&cx.ingress.acme);
    let settings = state.account().map(|account| account.settings.clone());
    let hosts = state.hosts().map(|(host, issued)| HttpsHost {
        host: host.clone(),
        expires: issued.map(|it| it.not_after),
    });
    HttpsStatus {
        ordered_by: settings.is_some().then_some(ordered_by),
        settings,
        hosts: hosts.collect(),
    }
}

/// The present account if it suits these settings, or else a new one.
async fn account(
    cx: &RouteContext,
    settings: HttpsSettings,
    binding: Option<AccountBinding>,
) -> Result<Account, ApiError> {
    check(&settings).map_err(usage)?;
    let key = binding.as_ref().map(client::binding_key).transpose().map_err(usage)?;
    let binding = binding.map(|binding| binding.key_id);
    let view = cx.map_view();
    if let Some(old) = view.nodes().find(|it| !it.spec.removed && is_old_release(cx, it.spec.store))
    {
        let text = format!(
            "node {} runs release 0.1, which does not support ACME challenges",
            old.spec.name
        );
        return Err(ApiError::new(ErrorCode::NotPermitted, text).hint("upgrade it first"));
    }
    let (present, enabled) = (locked(&cx.ingress.acme).account(), cx.clock.wall());
    let directory = settings.directory.clone();
    // CAA records may name the account, so it stays for as long as the authority does.
    let present = present
        .filter(|old| old.settings.directory == directory && old.settings.roots == settings.roots)
        .filter(|old| binding.is_none() || old.binding == binding);
    let registered = async {
        let Some(present) = present else {
            let account = client::register(settings, key.as_ref(), enabled).await;
            return account.map(|account| Account { binding, ..account });
        };
        let account = Account { settings, enabled, ..Account::clone(&present) };
        if account.settings.email != present.settings.email {
            client::update_contact(&account).await?;
        }
        Ok(account)
    };
    Box::pin(registered).await.map_err(|error| {
        ApiError::internal(format!("node {} cannot register with {directory}: {error}", cx.name))
            .hint("nothing was changed")
    })
}

/// Also brings the domains into their usual form.
fn check_challenge(dns: &mut DnsChallenge) -> Result<(), String> {
    let is_code = (1..=MAX_TEXT).contains(&dns.provider.len())
        && dns.provider.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !is_code || dns.provider == "manual" {
        return Err("the DNS provider must be one of lego's codes, other than 'manual'".to_owned());
    }
    if dns.resolvers.len().max(dns.domains.len()) > MAX_LISTED {
        return Err(format!("at most {MAX_LISTED} resolvers and {MAX_LISTED} domains are allowed"));
    }
    if dns.resolvers.iter().any(|resolver| provider::server(resolver).is_none()) {
        return Err("a resolver must be HOST or HOST:PORT".to_owned());
    }
    for domain in &mut dns.domains {
        let name = host_name(domain).filter(|name| !name.starts_with('*'));
        *domain = name.ok_or("a domain must be a name such as example.com")?;
    }
    Credentials::parse(dns.credentials.bytes()).map(drop)
}

fn check(settings: &HttpsSettings) -> Result<(), String> {
    let is_plain =
        |text: &str| text.len() <= MAX_TEXT && text.bytes().all(|it| it.is_ascii_graphic());
    if !settings.directory.starts_with("https://") || !is_plain(&settings.directory) {
        return Err(format!("the directory must be an https:// URL of at most {MAX_TEXT} bytes"));
    }
    if settings.email.as_deref().is_some_and(|it| !is_plain(it) || !it.contains('@')) {
        return Err("the e-mail address is not valid".to_owned());
    }
    match &settings.roots {
        Some(roots) if roots.len() > MAX_ROOTS => {
            Err(format!("the root certificates exceed {MAX_ROOTS} bytes"))
        }
        Some(roots) if roots.contains("PRIVATE KEY") => {
            Err("the root certificates contain a private key".into())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_refused() {
        let directory = "https://localhost/dir".to_owned();
        let good = HttpsSettings { directory, email: None, roots: None, redirect: true };
        assert_eq!(check(&good), Ok(()));
        for bad in [
            HttpsSettings { directory: "http://localhost/dir".into(), ..good.clone() },
            HttpsSettings { directory: "https://localhost/\nx".into(), ..good.clone() },
            HttpsSettings { email: Some("nobody".into()), ..good.clone() },
            HttpsSettings { roots: Some("x".repeat(MAX_ROOTS + 1)), ..good.clone() },
            HttpsSettings { roots: Some("-----BEGIN PRIVATE KEY-----".into()), ..good },
        ] {
            assert!(check(&bad).is_err(), "{bad:?}");
        }
    }
}
