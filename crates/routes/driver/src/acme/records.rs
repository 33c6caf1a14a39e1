//! What the map says about automatic HTTPS. The ACME account and the certificates are ordinary secrets, so
//! every node has them. A host with an `https://` route of its own is never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use flocker_api::https::{DnsChallenge, HttpsSettings, is_public};
use flocker_base::WallTime;
use flocker_gossip::map::MapView;
use flocker_gossip::model::SecretName;
use flocker_gossip::sealing::SealingKey;
use flocker_proxy::{AcmeHost, Certificate, RouteTable};
use serde::{Deserialize, Serialize};

/// The start of the names of these secrets.
pub const PREFIX: &str = "flocker-acme.";

/// The cluster's account with an authority.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) settings: HttpsSettings,
    pub(crate) thumbprint: String,
    /// Its URL and private key, as the ACME library keeps them.
    pub(crate) credentials: serde_json::Value,
    /// When the user last asked for it. A new value ends every back-off.
    pub(crate) enabled: WallTime,
    pub(crate) dns: Option<DnsChallenge>,
    /// The key id of its external account binding.
    pub(crate) binding: Option<String>,
}

impl Account {
    pub(crate) fn dns_for(&self, host: &str) -> Option<&DnsChallenge> {
        self.dns.as_ref().filter(|dns| dns.covers(host))
    }

    /// Only a DNS challenge can validate a wildcard.
    pub(crate) fn can_validate(&self, host: &str) -> bool {
        !host.starts_with("*.") || self.dns_for(host).is_some()
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// A host's certificate. Its secret is the directory's URL on a line, then the chain and the key as PEM.
#[derive(Clone, Debug)]
pub struct Issued {
    certificate: Certificate,
    pub(crate) directory: String,
    pub(crate) not_before: WallTime,
    pub not_after: WallTime,
}

impl Issued {
    pub(crate) fn parse(host: &str, secret: &[u8]) -> Result<Self, String> {
        let certificate = Certificate::from_pem(secret).map_err(|error| error.to_string())?;
        if !certificate.is_for(host) {
            return Err(format!("it is not valid for {host}"));
        }
        let (_, first) = x509_parser::pem::parse_x509_pem(secret).map_err(|it| it.to_string())?;
        let validity = first.parse_x509().map_err(|it| it.to_string())?.validity().clone();
        let [not_before, not_after] = [validity.not_before, validity.not_after].map(|time| {
            WallTime::from_millis(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000))
        });
        let directory = secret.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let directory = String::from_utf8_lossy(directory).into_owned();
        Ok(Self { certificate, directory, not_before, not_after })
    }

    /// Whether a third of its lifetime or less is left, or the user has chosen another authority.
    pub(crate) fn is_due(&self, directory: &str, now: WallTime) -> bool {
        let lifetime = self.not_after.saturating_since(self.not_before);
        self.directory != directory || self.not_after.saturating_since(now) <= lifetime / 3
    }

    /// Whether half of the time for its renewal has passed.
    pub(crate) fn is_overdue(&self, now: WallTime) -> bool {
        self.not_after.saturating_since(now) <= self.not_after.saturating_since(self.not_before) / 6
    }
}

/// The secret of the account.
pub fn account_secret() -> Option<SecretName> {
    SecretName::new(format!("{PREFIX}account")).ok()
}

/// The secret of a host's certificate. A name that is too long ends with a hash.
pub fn host_secret(host: &str) -> Option<SecretName> {
    // A route's key may have a path.
    let host = host.split('/').next()?.replace('*', "_");
    let mut name = format!("{PREFIX}{host}");
    if name.len() > SecretName::MAX_LEN {
        let hash = blake3::hash(host.as_bytes()).to_hex();
        name = format!("{}_{}", name.get(..SecretName::MAX_LEN - 17)?, &hash[..16]);
    }
    SecretName::new(name).ok()
}

/// Whether automatic HTTPS is on.
pub(crate) fn has_account(view: &MapView) -> bool {
    account_secret().is_some_and(|name| view.secret(&name).is_some())
}

/// The hosts that get certificates; none while automatic HTTPS is off.
pub(crate) fn hosts(view: &MapView) -> Vec<String> {
    let all = if has_account(view) { crate::sites::hosts(view) } else { BTreeSet::new() };
    let is_wanted = |host: &String| {
        is_public(host.trim_start_matches("*.")) && !all.contains(&(host.clone(), true))
    };
    all.iter().map(|(host, _)| host.clone()).filter(is_wanted).collect()
}

/// The secrets, decrypted once for each value that they have.
#[derive(Debug, Default)]
pub struct Acme {
    account: Option<(Vec<u8>, Arc<Account>)>,
    hosts: BTreeMap<String, Option<(Vec<u8>, Issued)>>,
}

impl Acme {
    /// Reads what has changed. A secret that cannot be used counts as missing.
    pub fn refresh(&mut self, view: &MapView, key: impl Fn() -> Result<SealingKey, String>) {
        self.account = read(view, account_secret(), self.account.take(), &key, |secret| {
            serde_json::from_slice(secret).ok().map(Arc::new)
        });
        let mut former = std::mem::take(&mut self.hosts);
        let Some(account) = self.account() else { return };
        for host in &hosts(view) {
            let (name, known) = (host_secret(host), former.remove(host).flatten());
            let issued = read(view, name, known, &key, |secret| Issued::parse(host, secret).ok());
            let may_order = account.dns.is_some() || account.can_validate(host);
            if issued.is_some() || (may_order && !account.settings.refuses(host)) {
                self.hosts.insert(host.to_owned(), issued);
            }
        }
    }

    pub(crate) fn account(&self) -> Option<Arc<Account>> {
        self.account.as_ref().map(|(_, account)| Arc::clone(account))
    }

    pub fn hosts(&self) -> impl Iterator<Item = (&String, Option<&Issued>)> {
        self.hosts.iter().map(|(host, issued)| (host, issued.as_ref().map(|it| &it.1)))
    }

    /// Adds the certificates to the proxy's table, and returns the challenges and redirects.
    pub fn apply(&self, table: &mut RouteTable) -> Vec<(String, AcmeHost)> {
        let mut hosts = Vec::new();
        let Some((_, account)) = &self.account else { return hosts };
        for (host, issued) in self.hosts() {
            let redirect = account.settings.redirect && issued.is_some();
            let thumbprint = account.thumbprint.clone();
            hosts.push((host.clone(), AcmeHost { thumbprint, redirect }));
            if let Some((issued, service)) = issued.zip(table.hosts.get(host)) {
                table.tls_names.insert(host.clone(), *service);
                table.certificates.insert(host.clone(), issued.certificate.clone());
            }
        }
        hosts
    }
}

fn read<T>(
    view: &MapView,
    name: Option<SecretName>,
    known: Option<(Vec<u8>, T)>,
    key: impl Fn() -> Result<SealingKey, String>,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Option<(Vec<u8>, T)> {
    let name = name?;
    let sealed = &view.secret(&name)?.spec.sealed;
    known.filter(|(former, _)| former == sealed).or_else(|| {
        let secret = key().ok()?.open(&name, sealed).ok()?;
        Some((sealed.clone(), parse(&secret)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_names_get_certificates() {
        assert!(is_public("shop.example.com"));
        for host in ["shop", "10.0.0.1", "[::1]", "a.localhost", "db.internal", "a_b.example.com"] {
            assert!(!is_public(host), "{host}");
        }
    }

    #[test]
    fn a_wildcard_needs_a_dns_challenge_for_its_domain() {
        let stored = r#"{"settings": {"directory": "", "redirect": true}, "thumbprint": "",
            "credentials": {}, "enabled": 1}"#;
        let mut account: Account = serde_json::from_str(stored).expect("release 0.3's format");
        assert!(account.can_validate("a.example") && !account.can_validate("*.a.example"));
        let dns =
            r#"{"provider": "", "credentials": "", "resolvers": [], "domains": ["a.example"]}"#;
        account.dns = serde_json::from_str(dns).expect("a challenge");
        assert!(account.can_validate("*.a.example") && !account.can_validate("*.aa.example"));
        assert_eq!(host_secret("*.a.example/").unwrap().as_str(), "flocker-acme._.a.example");
    }

    #[test]
    fn long_names_have_distinct_secrets() {
        let [a, b] = ["com", "org"].map(|end| host_secret(&format!("{}.{end}", "x".repeat(60))));
        assert!(a.is_some() && b.is_some() && a != b);
    }

    #[test]
    fn a_certificate_is_due_after_two_thirds_of_its_life_or_with_another_authority() {
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(["a.example".to_owned()]).expect("a name");
        params.not_before = rcgen::date_time_ymd(1970, 1, 11);
        params.not_after = rcgen::date_time_ymd(1970, 4, 11);
        let pem = params.self_signed(&key).expect("a certificate").pem();
        let secret = format!("https://ca\n{pem}{}", key.serialize_pem());
        let issued = Issued::parse("a.example", secret.as_bytes()).expect("usable");
        let day = |day: u64| WallTime::from_millis(day * 86_400_000);
        assert!(!issued.is_due("https://ca", day(69)));
        assert!(issued.is_due("https://ca", day(70)) && issued.is_due("https://other", day(11)));
        assert!(!issued.is_overdue(day(84)) && issued.is_overdue(day(85)));
        assert!(Issued::parse("b.example", secret.as_bytes()).is_err());
    }

    #[test]
    fn only_a_private_authority_is_asked_for_names_outside_the_public_dns() {
        for (authority, refuses) in [("acme-v02.api.letsencrypt.org", true), ("ca.lan", false)] {
            let directory = format!("https://{authority}/directory");
            let settings = HttpsSettings { directory, email: None, roots: None, redirect: true };
            assert_eq!(
                ["a.lan", "a.home", "a.example"].map(|host| settings.refuses(host)),
                [refuses; 3]
            );
            assert!(!settings.refuses("lan.example.com"));
        }
    }
}
