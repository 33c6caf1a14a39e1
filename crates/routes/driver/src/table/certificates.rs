//! Caches the certificates and SSH host keys that routes read from secrets. It must never reveal
//! one, or let a route be served without the credential that it names.

use std::collections::{BTreeMap, HashMap};

use flocker_base::Protocol;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{RouteKey, SecretName};
use flocker_gossip::sealing::SealingKey;
use flocker_proxy::{Certificate, SshKey, SshKeyError};

/// Something that nodes prove themselves with.
#[derive(Clone, Debug)]
pub enum Credential {
    Tls(Certificate),
    Ssh(SshKey),
}

impl Credential {
    /// Whether it is of the kind that the route's clients understand.
    fn suits(&self, route: &RouteKey) -> bool {
        let is_ssh = matches!(route, RouteKey::Said { protocol: Protocol::Ssh, .. });
        is_ssh == matches!(self, Self::Ssh(_))
    }

    fn read(text: &[u8]) -> Result<Self, String> {
        match SshKey::from_openssh(text) {
            Err(SshKeyError::NoKey) => {
                Certificate::from_pem(text).map(Self::Tls).map_err(|e| e.to_string())
            }
            key => key.map(Self::Ssh).map_err(|error| error.to_string()),
        }
    }
}

/// What became of the secrets that routes name.
#[derive(Debug, Default)]
pub struct Certificates(BTreeMap<SecretName, Read>);

#[derive(Debug)]
struct Read {
    /// What it was read from.
    sealed: Vec<u8>,
    outcome: Result<Credential, String>,
}

impl Certificates {
    /// Those of the routes as they are now, by secret; one that can't be used is left out, and noted.
    pub fn of(
        &mut self,
        view: &MapView,
        key: impl Fn() -> Result<SealingKey, String>,
    ) -> HashMap<SecretName, Credential> {
        let known = &mut self.0;
        let mut former = std::mem::take(known);
        let dormant = crate::maintenance::dormant_routes(view);
        let routes = view.routes().map(|route| &route.spec).chain(&dormant);
        for name in routes.filter_map(|route| route.certificate.as_ref()) {
            let Some(secret) = view.secret(name) else { continue };
            if known.contains_key(name) {
                continue;
            }
            let same = former.remove(name).filter(|read| read.sealed == secret.spec.sealed);
            let read = same.unwrap_or_else(|| {
                let outcome = open(name, &secret.spec.sealed, &key);
                if let Err(why) = &outcome {
                    tracing::warn!(
                        secret = %name,
                        why,
                        "cannot use a secret as a certificate or host key"
                    );
                }
                Read { sealed: secret.spec.sealed.clone(), outcome }
            });
            known.insert(name.clone(), read);
        }
        let usable = known
            .iter()
            .filter_map(|(name, read)| Some((name.clone(), read.outcome.as_ref().ok()?.clone())));
        usable.collect()
    }

    /// Why clients of some names are turned away here, a sentence each.
    pub fn trouble(&self, view: &MapView) -> Vec<(String, String)> {
        let trouble = |(key, name): (&RouteKey, &SecretName)| match self.0.get(name) {
            Some(Read { outcome: Ok(own), .. }) if own.suits(key) => None,
            Some(Read { outcome: Ok(_), .. }) => {
                Some(format!("{key}: secret {name} has the wrong type"))
            }
            Some(Read { outcome: Err(why), .. }) => Some(format!("{key}: secret {name}: {why}")),
            None => Some(format!("{key}: there is no secret {name}")),
        };
        let routes = view.routes().map(|route| &route.spec);
        let secured = routes.filter_map(|route| Some((&route.key, route.certificate.as_ref()?)));
        secured.filter_map(|route| Some((route.0.to_string(), trouble(route)?))).collect()
    }
}

fn open(
    name: &SecretName,
    sealed: &[u8],
    key: impl Fn() -> Result<SealingKey, String>,
) -> Result<Credential, String> {
    Credential::read(&key()?.open(name, sealed).map_err(|error| error.to_string())?)
}
