//! Switches automatic HTTPS on and off. Nothing is stored unless the authority has accepted the account.

use flocker_base::sync::locked;
use flocker_gossip::map::Edit;
use zeroize::Zeroizing;

use crate::agent::context::Context;
use crate::agent::context::lookup::require_member;
use crate::agent::context::nodes::is_old_release;
use crate::agent::maintenance::acme::{orderer, put};
use crate::agent::node::acme_client;
use crate::agent::operations::secrets;
use crate::agent::routing::acme::{self, Account};
use crate::api::{ApiError, ErrorCode, HttpsHost, HttpsRequest, HttpsSettings, HttpsStatus};

/// The longest URL and e-mail address, and the largest file of roots, in bytes.
const MAX_TEXT: usize = 254;
const MAX_ROOTS: usize = 16 * 1024;

pub(crate) async fn handle(cx: &Context, request: HttpsRequest) -> Result<HttpsStatus, ApiError> {
    require_member(cx)?;
    let name = acme::account_secret()
        .ok_or_else(|| ApiError::internal("invalid name for the ACME account secret"))?;
    match request {
        HttpsRequest::Status => {}
        HttpsRequest::Disable if cx.map_view().secret(&name).is_none() => {}
        HttpsRequest::Disable => secrets::write(cx, vec![Edit::DeleteSecret(name)])?,
        HttpsRequest::Enable(settings) => {
            let account = account(cx, settings).await?;
            let url = account.credentials["id"].as_str().unwrap_or_default().escape_debug();
            let text = format!("certificates are ordered with the account {url}");
            let account = serde_json::to_vec(&account).map(Zeroizing::new);
            let edit = account.map_err(Into::into).and_then(|account| put(cx, name, &account));
            let edit = edit.map_err(|error| ApiError::internal(error.to_string()))?;
            secrets::write(cx, vec![edit])?;
            cx.events.add_news(cx.clock.wall(), "certificate.account", cx.name.as_str(), text);
        }
    }
    cx.refresh_routes();
    let ordered_by = orderer(cx);
    let state = locked(&cx.ingress.acme);
    let settings = state.account().map(|account| account.settings.clone());
    let hosts = state.hosts().map(|(host, issued)| HttpsHost {
        host: host.clone(),
        expires: issued.map(|it| it.not_after),
    });
    Ok(HttpsStatus {
        ordered_by: settings.is_some().then_some(ordered_by),
        settings,
        hosts: hosts.collect(),
    })
}

/// The present account if it suits these settings, or else a new one.
async fn account(cx: &Context, settings: HttpsSettings) -> Result<Account, ApiError> {
    check(&settings).map_err(|text| ApiError::new(ErrorCode::Usage, text))?;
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
        .filter(|old| old.settings.directory == directory && old.settings.roots == settings.roots);
    let registered = async {
        let Some(present) = present else { return acme_client::register(settings, enabled).await };
        let account = Account { settings, enabled, ..Account::clone(&present) };
        if account.settings.email != present.settings.email {
            acme_client::update_contact(&account).await?;
        }
        Ok(account)
    };
    Box::pin(registered).await.map_err(|error| {
        ApiError::internal(format!("node {} cannot register with {directory}: {error}", cx.name))
            .hint("nothing was changed")
    })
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
