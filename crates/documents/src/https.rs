//! Automatic HTTPS: certificates that the cluster obtains by ACME for its `http://` routes.

use std::net::IpAddr;

use flocker_base::{Name, WallTime};
use flocker_manifest::SecretValue;
use serde::{Deserialize, Serialize};

use super::Schema;

/// Domains that no authority on the Internet can validate.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".test"];
/// Domains outside the public DNS, for which a private authority may still issue certificates.
const UNDELEGATED_DOMAINS: [&str; 10] = [
    ".alt",
    ".corp",
    ".example",
    ".home",
    ".intranet",
    ".invalid",
    ".lan",
    ".localdomain",
    ".onion",
    ".private",
];

/// Whether a host name can get a certificate.
#[must_use]
pub fn is_public(host: &str) -> bool {
    host.contains('.')
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
        && host.parse::<IpAddr>().is_err()
        && !PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain))
}

/// An automatic HTTPS operation. Each returns the resulting [`HttpsStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum HttpsRequest {
    /// Return the current status.
    Status,
    /// Register an account, accepting the certificate authority's terms of service, and order
    /// certificates.
    Enable(HttpsSettings),
    /// Stop serving and renewing the certificates.
    Disable,
}

/// Enables automatic HTTPS, and accepts the certificate authority's terms of service.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HttpsAccount {
    /// The settings.
    pub settings: HttpsSettings,
    /// How names are validated. By default, as before.
    pub challenge: Option<Challenge>,
    /// Ties the account to one that the user has with the authority.
    pub binding: Option<AccountBinding>,
}

/// How the authority validates names.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Challenge {
    /// HTTP-01.
    Http,
    /// DNS-01.
    Dns(DnsChallengeRequest),
}

/// The settings of DNS challenges. Those that are left out stay as they are.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "DnsChallenge"))]
pub struct DnsChallengeRequest {
    /// lego's code for the DNS provider.
    pub provider: String,
    /// The provider's variables, as `NAME=VALUE` lines. Those of another provider are not kept.
    pub credentials: Option<SecretValue>,
    /// The resolvers that lego asks, as `HOST[:PORT]`. If empty, the node's.
    pub resolvers: Option<Vec<String>>,
    /// Names outside these domains are validated by HTTP. If empty, none is.
    pub domains: Option<Vec<String>>,
}

impl DnsChallengeRequest {
    /// The stored settings with this change.
    #[must_use]
    pub fn onto(&self, stored: Option<&DnsChallenge>) -> DnsChallenge {
        let same = stored.filter(|old| old.provider == self.provider);
        let credentials = self.credentials.as_ref().or(same.map(|old| &old.credentials));
        let resolvers = self.resolvers.as_ref().or(stored.map(|old| &old.resolvers));
        let domains = self.domains.as_ref().or(stored.map(|old| &old.domains));
        DnsChallenge {
            provider: self.provider.clone(),
            credentials: credentials.cloned().unwrap_or_else(|| SecretValue::new(Vec::new())),
            resolvers: resolvers.cloned().unwrap_or_default(),
            domains: domains.cloned().unwrap_or_default(),
        }
    }
}

/// The settings of DNS challenges, which the program `lego` answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsChallenge {
    /// lego's code for the DNS provider.
    pub provider: String,
    /// The provider's variables, as `NAME=VALUE` lines.
    pub credentials: SecretValue,
    /// The resolvers that lego asks, as `HOST[:PORT]`. If empty, the node's.
    pub resolvers: Vec<String>,
    /// Names outside these domains are validated by HTTP. If empty, none is.
    pub domains: Vec<String>,
}

impl DnsChallenge {
    /// Whether it is used for this host name or wildcard.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let mut fronts =
            self.domains.iter().filter_map(|domain| host.strip_suffix(domain.as_str()));
        self.domains.is_empty() || fronts.any(|front| front.is_empty() || front.ends_with('.'))
    }
}

/// An external account binding (RFC 8555, section 7.3.4).
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AccountBinding {
    /// The key's identifier.
    pub key_id: String,
    /// The MAC key as the authority shows it, in Base64. It is not stored.
    pub key: SecretValue,
}

/// How certificates are obtained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HttpsSettings {
    /// The URL of the certificate authority's ACME directory.
    pub directory: String,
    /// The contact email address given to the certificate authority. In a request, null keeps it and an empty one removes it.
    pub email: Option<String>,
    /// PEM root certificates for verifying the ACME server. Defaults to the system roots. In a request, null keeps
    /// those of the same directory, and an empty text removes them.
    pub roots: Option<String>,
    /// Whether HTTP is redirected to HTTPS once a host has its certificate.
    pub redirect: bool,
}

impl HttpsSettings {
    /// The stored settings with this change.
    #[must_use]
    pub fn onto(self, stored: Option<&Self>) -> Self {
        let same = stored.filter(|old| old.directory == self.directory);
        let email = self.email.or_else(|| stored?.email.clone());
        let roots = self.roots.or_else(|| same?.roots.clone());
        Self {
            directory: self.directory,
            email: email.filter(|text| !text.is_empty()),
            roots: roots.filter(|text| !text.is_empty()),
            redirect: self.redirect,
        }
    }

    /// Whether the authority is known to refuse this host name.
    #[must_use]
    pub fn refuses(&self, host: &str) -> bool {
        let authority = self.directory.split('/').nth(2).unwrap_or_default();
        authority.ends_with(".letsencrypt.org")
            && UNDELEGATED_DOMAINS.iter().any(|domain| host.ends_with(domain))
    }
}

/// The state of automatic HTTPS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HttpsStatus {
    /// The settings. `None` if automatic HTTPS is disabled.
    pub settings: Option<HttpsSettings>,
    /// The node currently responsible for ordering certificates.
    pub ordered_by: Option<Name>,
    /// The hosts with managed certificates, ordered by name.
    pub hosts: Vec<HttpsHost>,
}

impl Schema for HttpsStatus {
    const SCHEMA: &'static str = "flocker.https/1";
}

/// A host with a managed certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HttpsHost {
    /// The host name.
    pub host: String,
    /// When the certificate expires. `None` if the host has no certificate yet.
    #[serde(rename = "expires_unix_ms")]
    pub expires: Option<WallTime>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// The stored document with some fields changed.
    fn with(stored: &Value, changes: &Value) -> Value {
        let mut all = stored.as_object().unwrap().clone();
        all.extend(changes.as_object().unwrap().clone());
        all.into()
    }

    #[test]
    fn an_account_keeps_the_settings_that_are_left_out() {
        let stored = json!({"directory": "a", "email": "a@b", "roots": "pem", "redirect": false});
        let old: HttpsSettings = from_value(stored.clone()).unwrap();
        for (given, changed) in [
            (json!({}), json!({})),
            (json!({"email": "c@d"}), json!({"email": "c@d"})),
            (json!({"email": ""}), json!({"email": null})),
            (json!({"roots": ""}), json!({"roots": null})),
            (json!({"directory": "b"}), json!({"directory": "b", "roots": null})),
        ] {
            let request = with(&json!({"directory": "a", "redirect": false}), &given);
            let request: HttpsSettings = from_value(request).unwrap();
            assert_eq!(json!(request.onto(Some(&old))), with(&stored, &changed), "{given}");
        }
    }

    #[test]
    fn a_dns_challenge_keeps_the_settings_that_are_left_out() {
        let stored =
            json!({"provider": "a", "credentials": "QT1i", "resolvers": ["r"], "domains": ["d"]});
        let old: DnsChallenge = from_value(stored.clone()).unwrap();
        for (given, changed) in [
            (json!({}), json!({})),
            (json!({"domains": []}), json!({"domains": []})),
            (json!({"resolvers": ["s"]}), json!({"resolvers": ["s"]})),
            (json!({"credentials": ""}), json!({"credentials": ""})),
            (json!({"provider": "b"}), json!({"provider": "b", "credentials": ""})),
        ] {
            let request = with(&json!({"provider": "a"}), &given);
            let request: DnsChallengeRequest = from_value(request).unwrap();
            assert_eq!(json!(request.onto(Some(&old))), with(&stored, &changed), "{given}");
        }
    }
}
