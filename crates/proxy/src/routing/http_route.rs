//! A route for a path prefix, with its rules. Pure: it reads no request and verifies no password.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use flocker_base::ServiceId;
use hyper::header::HeaderName;
use hyper::http::uri::PathAndQuery;

use crate::codec::forwarding;
use crate::config::TrustedNet;
use crate::routing::htpasswd::Htpasswd;

/// The requests for one host and path prefix. See [`crate::Proxy::set_routes_with`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HttpRoute {
    /// A host name, or `*.example.com` for any one label before the domain.
    pub host: String,
    /// Whole segments, case-sensitive. The longest prefix wins, so it must repeat the rules that it inherits.
    /// A prefix with a percent-escape, or with an empty or dot segment, closes the host's root instead.
    pub path: String,
    /// The service that gets the requests.
    pub service: ServiceId,
    /// Whether it is for HTTPS that ends at this node, and not for plain HTTP.
    pub is_tls: bool,
    /// Whether the service gets the path without the prefix, and the prefix in `X-Forwarded-Prefix`.
    pub strip_prefix: bool,
    /// The response that replaces the service's.
    pub redirect: Option<Redirect>,
    /// The only networks whose clients are admitted.
    pub allow: Option<Vec<TrustedNet>>,
    /// The only users who are admitted. Without any user, the response is 503.
    pub users: Option<Htpasswd>,
    /// Proxies whose forwarding headers are believed, besides those of [`crate::ProxyConfig::forwarded`].
    pub trusted_proxies: Vec<TrustedNet>,
    /// The service that must admit each request, after `allow` and `users` have.
    pub forward_auth: Option<ForwardAuth>,
    /// The page that clients get instead of the service.
    pub maintenance: Option<Maintenance>,
    /// Whether nobody is admitted. The response is 404, and the path does not fall to a shorter route.
    pub is_closed: bool,
}

impl HttpRoute {
    /// A route for plain HTTP, without rules.
    #[must_use]
    pub fn new(host: &str, path: &str, service: ServiceId) -> Self {
        Self {
            host: host.to_owned(),
            path: path.to_owned(),
            service,
            is_tls: false,
            strip_prefix: false,
            redirect: None,
            allow: None,
            users: None,
            trusted_proxies: Vec::new(),
            forward_auth: None,
            maintenance: None,
            is_closed: false,
        }
    }

    /// The path without a final slash, so the root's is empty.
    pub(crate) fn prefix(&self) -> &str {
        self.path.strip_suffix('/').unwrap_or(&self.path)
    }

    pub(crate) const fn is_restricted(&self) -> bool {
        self.allow.is_some()
            || self.users.is_some()
            || self.forward_auth.is_some()
            || self.is_closed
    }

    /// Whether an admitted request is treated otherwise than on a plain route.
    pub(crate) fn rewrites(&self) -> bool {
        self.strip_prefix
            || self.redirect.is_some()
            || !self.trusted_proxies.is_empty()
            || self.maintenance.is_some()
    }

    /// The nearest address that is not a trusted proxy's; anything before it may be forged.
    /// `None` if a trusted proxy names something that is not an address.
    pub(crate) fn client(
        &self,
        sender: IpAddr,
        forwarded_for: &[&[u8]],
        also_trusted: &[TrustedNet],
    ) -> Option<IpAddr> {
        forwarding::client_behind(sender, forwarded_for, [&self.trusted_proxies, also_trusted])
    }
}

/// A service that is asked whether a request is admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardAuth {
    pub(crate) service: ServiceId,
    pub(crate) path: PathAndQuery,
    pub(crate) headers: Vec<HeaderName>,
}

impl ForwardAuth {
    /// It is asked at this path, and these headers of its approval are added to the request. `None` if the path or
    /// a name is invalid.
    #[must_use]
    pub fn new(service: ServiceId, path: &str, headers: &[String]) -> Option<Self> {
        let headers = headers.iter().map(|name| name.parse().ok()).collect::<Option<_>>()?;
        Some(Self { service, path: path.parse().ok().filter(|_| path.starts_with('/'))?, headers })
    }
}

/// A page that is served with the status 503.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    pub(crate) html: Bytes,
    pub(crate) retry_after: Duration,
}

impl Page {
    /// `retry_after` is sent in whole seconds.
    #[must_use]
    pub fn new(html: String, retry_after: Duration) -> Self {
        Self { html: html.into(), retry_after }
    }
}

/// The page of a route that is in maintenance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Maintenance {
    pub(crate) page: Page,
    pub(crate) allow: Vec<TrustedNet>,
}

impl Maintenance {
    /// Clients in the networks of `allow` do not get the page, and must still pass the route's access rules.
    #[must_use]
    pub const fn new(page: Page, allow: Vec<TrustedNet>) -> Self {
        Self { page, allow }
    }
}

/// Where a route sends its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub(crate) location: String,
    pub(crate) status: u16,
    pub(crate) keeps_path: bool,
}

impl Redirect {
    /// A redirect to a URL or an absolute path. `keeps_path` appends the request's query, and its path
    /// after the route's prefix.
    #[must_use]
    pub fn new(location: &str, status: u16, keeps_path: bool) -> Self {
        Self { location: location.to_owned(), status, keeps_path }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_nearest_untrusted_address() {
        let mut route = HttpRoute::new("a", "/", ServiceId::from_bytes([1; 16]));
        route.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
        let of_node: [TrustedNet; 1] = ["fd00::/8".parse().unwrap()];
        for (sender, lines, client) in [
            ("192.0.2.1", "10.0.0.2", "192.0.2.1"),
            ("192.0.2.1", "nonsense", "192.0.2.1"),
            ("10.0.0.1", "", "10.0.0.1"),
            ("10.0.0.1", "192.0.2.9, 192.0.2.1", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9\n192.0.2.1:80,fd00::1", "192.0.2.1"),
            ("fd00::1", "::ffff:192.0.2.1", "192.0.2.1"),
            ("10.0.0.1", "192.0.2.9, unknown", "none"),
            ("10.0.0.1", "192.0.2.9,", "none"),
        ] {
            let headers: Vec<_> = lines.lines().map(str::as_bytes).collect();
            let found = route.client(sender.parse().unwrap(), &headers, &of_node);
            assert_eq!(found, client.parse().ok(), "{lines}");
        }
    }
}
