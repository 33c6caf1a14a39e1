//! The secrets that nodes prove themselves with to the clients of a service's routes, as its section names them. No
//! secret is read here.

use flocker_base::Protocol;
use flocker_model::{RouteKey, SecretName};

use super::error::Problem;
use super::read::{self, Fields};
use super::route::{is_ssh, may_be_tls};
use super::{RouteDraft, secrets};

/// Those of one service.
#[derive(Debug, Default)]
pub(super) struct Credentials {
    /// With the certificate of its routes that are TLS.
    pub(super) certificate: Option<SecretName>,
    /// With the key of those that are SSH.
    ssh_key: Option<SecretName>,
}

impl Credentials {
    /// Takes them from a service's `x-flocker`, whose routes are these, each with its line and its path.
    pub(super) fn take(
        fields: &mut Fields,
        routes: &[(RouteKey, usize, String)],
        path: &str,
    ) -> Result<Self, Problem> {
        let mut secret = |key: &str, is_for: fn(&RouteKey) -> bool, such: &str| {
            let Some(entry) = fields.take(key) else { return Ok(None) };
            let path = format!("{path}.{key}");
            if !routes.iter().any(|(route, ..)| is_for(route)) {
                return Err(Problem::new(entry.line, &path, "no route uses this setting")
                    .hint(format!("add one such as '{such}' to 'routes'")));
            }
            secrets::name(read::text(&entry.value, &path)?, entry.line, &path).map(Some)
        };
        let certificate = secret("certificate", may_be_tls, "https://shop.example.com")?;
        let ssh_key = secret("ssh-key", is_ssh, "ssh://anna@")?;
        match routes.iter().find(|(route, ..)| is_ssh(route)) {
            Some((route, line, path)) if ssh_key.is_none() => {
                let what = format!("{route} requires an SSH key for the nodes");
                Err(Problem::new(*line, path, what).hint(
                    "create one with 'ssh-keygen -t ed25519 -N \"\" -f cluster', store it with \
                     'flocker secret set cluster-ssh < cluster', and add 'ssh-key: cluster-ssh' next to \
                     'routes'",
                ))
            }
            _ => Ok(Self { certificate, ssh_key }),
        }
    }

    /// The one for this route.
    pub(super) fn of(&self, route: &RouteKey) -> Option<SecretName> {
        if is_ssh(route) {
            return self.ssh_key.clone();
        }
        self.certificate.clone().filter(|_| may_be_tls(route))
    }
}

/// Refuses a route of SSH whose clients would see another key than those of its port's other routes: they see it
/// before they say whom they want.
pub(super) fn check_key<'a>(
    route: &RouteKey,
    secret: Option<&SecretName>,
    mut others: impl Iterator<Item = &'a RouteDraft>,
    (line, path): (usize, &str),
) -> Result<(), Problem> {
    let RouteKey::Said { protocol: Protocol::Ssh, port, .. } = route else { return Ok(()) };
    let is_there =
        |key: &RouteKey| matches!(key, RouteKey::Said { port: other, .. } if other == port);
    match others.find(|it| is_there(&it.key) && it.certificate.as_ref() != secret) {
        Some(other) => {
            let what = format!("clients of port {port} would see two different host keys");
            Err(Problem::new(line, path, what).hint(format!(
                "use the same 'ssh-key' as {}, or another port, such as 'ssh://anna@:2222'",
                other.key
            )))
        }
        None => Ok(()),
    }
}
