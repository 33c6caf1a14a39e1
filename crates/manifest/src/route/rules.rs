//! The rules of HTTP and HTTPS routes.
//!
//! All rules of a service are in one label, so they change together. A route that depends on the label has a key that
//! ends with `/`. Older releases never match such a key, and this one serves it only with its entry in the label. So a route
//! is never served without its rule, in whichever order the two records arrive.
//!
//! A route that an operator adds to a restricted service has no entry in the label. Its key ends with `//`, and it
//! [inherits] the restrictions of the service's other routes. Release 0.4 finds no rule for it, and closes it.
//!
//! Release 0.5 closes all routes of a label that has an unknown field. So the label has each of a rule's
//! [lifts](Rule::lifts) as an empty entry of its own, such as `http://example.com/health basic-auth`, which no route
//! matches.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flocker_base::Name;
use flocker_model::{ContainerOptions, EngineKind, RouteKey, SecretName};
use serde::{Deserialize, Serialize};

/// What to do about an invalid password file.
pub const PASSWORD_FILE_HINT: &str =
    "'basic-auth' needs a file as 'htpasswd -cB FILE USER' writes it";

/// What an HTTP or HTTPS route matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address<'a> {
    /// A name, or `*.` and a domain.
    pub host: &'a str,
    /// Whether the scheme is `https`.
    pub is_tls: bool,
    /// The prefix without a final `/`. It is empty for the whole host.
    pub path: &'a str,
}

impl<'a> Address<'a> {
    /// `None` for other protocols.
    #[must_use]
    pub fn of(key: &'a RouteKey) -> Option<Self> {
        match key {
            RouteKey::HttpHost(text) => Some(Self::split(text, false)),
            RouteKey::TlsName(text) => Some(Self::split(text, true)),
            RouteKey::TcpPort(_) | RouteKey::Said { .. } => None,
        }
    }

    /// Splits a URL, and checks only its scheme.
    #[must_use]
    pub fn of_url(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        matches!(scheme, "http" | "https").then(|| Self::split(rest, scheme == "https"))
    }

    fn split(text: &'a str, is_tls: bool) -> Self {
        let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        Self { host, is_tls, path: path.trim_end_matches('/') }
    }

    /// Whether its host is a wildcard that matches this other host.
    #[must_use]
    pub fn is_wildcard_of(&self, host: &str) -> bool {
        self.host.strip_prefix("*.").is_some_and(|domain| {
            host.split_once('.').is_some_and(|(first, rest)| first != "*" && rest == domain)
        })
    }

    /// Whether it matches every request that the other matches.
    #[must_use]
    pub fn covers(&self, other: &Address<'_>) -> bool {
        self.is_tls == other.is_tls
            && (self.host == other.host || self.is_wildcard_of(other.host))
            && is_prefix(self.path, other.path)
    }
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.host, self.path)
    }
}

fn is_prefix(prefix: &str, path: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether a route may be served only with its entry in its service's [`Rules`].
#[must_use]
pub fn needs_rule(key: &RouteKey) -> bool {
    matches!(key, RouteKey::HttpHost(text) | RouteKey::TlsName(text) if text.ends_with('/'))
}

/// Whether a route has a path, a wildcard or a rule. Older releases ignore it.
#[must_use]
pub fn is_extended(key: &RouteKey) -> bool {
    matches!(key, RouteKey::HttpHost(text) | RouteKey::TlsName(text) if text.contains(['/', '*']))
}

/// The key of the same address, for which [`needs_rule`] holds.
#[must_use]
pub fn with_rule(key: &RouteKey) -> RouteKey {
    let mut key = key.clone();
    if let RouteKey::HttpHost(text) | RouteKey::TlsName(text) = &mut key
        && !text.ends_with('/')
    {
        text.push('/');
    }
    key
}

/// Whether an operator has added the route to a service with restrictions, which then apply to it too.
#[must_use]
pub fn inherits(key: &RouteKey) -> bool {
    matches!(key, RouteKey::HttpHost(text) | RouteKey::TlsName(text) if text.ends_with("//"))
}

/// Whether a route is served with the rule that a file has given it. Only that file's deployment can keep it.
#[must_use]
pub fn has_own_rule(key: &RouteKey) -> bool {
    needs_rule(key) && !inherits(key)
}

/// The key of the same address, for which [`inherits`] holds.
#[must_use]
pub fn inheriting(key: &RouteKey) -> RouteKey {
    let mut key = with_rule(key);
    if let RouteKey::HttpHost(text) | RouteKey::TlsName(text) = &mut key
        && !text.ends_with("//")
    {
        text.push('/');
    }
    key
}

/// A route as users write it. It is the same with and without a rule.
#[must_use]
pub fn url(key: &RouteKey) -> String {
    Address::of(key).map_or_else(|| key.to_string(), |address| address.to_string())
}

/// What a route does with a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RouteRule"))]
#[serde(default)]
#[non_exhaustive]
pub struct Rule {
    /// Whether the route's path is removed from the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub strip_prefix: bool,
    /// The response that replaces the service's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Redirect>,
    /// The secret that contains the password file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<SecretName>,
    /// The networks of permitted clients. If there are none, all clients are permitted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// The networks of proxies whose `X-Forwarded-For` is trusted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<String>,
    /// The projects that may add routes under this host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub share_with: Vec<Name>,
    /// The service that is asked about each request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<ForwardAuth>,
    /// The restrictions that are set to `false`, and so are not inherited from the routes above.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub lifts: BTreeSet<Restriction>,
}

/// A kind of rule that turns some clients away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RouteRestriction"))]
#[serde(rename_all = "kebab-case")]
pub enum Restriction {
    /// The client needs a password.
    BasicAuth,
    /// The client needs a listed address.
    Allow,
    /// Another service decides.
    ForwardAuth,
}

impl Restriction {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::BasicAuth, Self::Allow, Self::ForwardAuth];

    /// Its key in a Compose file.
    #[must_use]
    pub const fn key(self) -> &'static str {
        match self {
            Self::BasicAuth => "basic-auth",
            Self::Allow => "allow",
            Self::ForwardAuth => "forward-auth",
        }
    }
}

/// A service that decides whether a request is admitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ForwardAuth {
    /// The service, which is asked at its main port.
    pub service: Name,
    /// Its project, if that is not the route's. The agent sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// The path that is requested there, with its query.
    pub path: String,
    /// The headers of an approval that are added to the request, in lower case.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
}

/// A redirect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Redirect {
    /// A URL, or a path on the same host.
    pub to: String,
    /// The HTTP status.
    pub status: u16,
    /// Whether the rest of the path and the query are appended.
    pub keep_path: bool,
}

impl Rule {
    /// Whether it turns some clients away.
    #[must_use]
    pub const fn restricts(&self) -> bool {
        self.basic_auth.is_some() || !self.allow.is_empty() || self.forward_auth.is_some()
    }

    /// This rule, admitting the clients that the other admits.
    #[must_use]
    pub fn restricted_like(&self, other: &Self) -> Self {
        Self {
            basic_auth: other.basic_auth.clone(),
            allow: other.allow.clone(),
            forward_auth: other.forward_auth.clone(),
            trusted_proxies: other.trusted_proxies.clone(),
            lifts: &self.lifts & &other.lifts,
            ..self.clone()
        }
    }

    const fn has(&self, restriction: Restriction) -> bool {
        match restriction {
            Restriction::BasicAuth => self.basic_auth.is_some(),
            Restriction::Allow => !self.allow.is_empty(),
            Restriction::ForwardAuth => self.forward_auth.is_some(),
        }
    }

    /// This rule, with what the one above it says of each restriction that it neither sets nor lifts.
    ///
    /// A check of the client's address comes with its own trusted proxies. Others could let a client claim any address.
    #[must_use]
    pub fn below(&self, above: &Self) -> Self {
        let mut rule = self.clone();
        let is_undecided = |kind: &Restriction| !self.has(*kind) && !self.lifts.contains(kind);
        for kind in Restriction::ALL.into_iter().filter(is_undecided) {
            match kind {
                _ if !above.has(kind) => rule.lifts.extend(above.lifts.get(&kind)),
                Restriction::BasicAuth => rule.basic_auth.clone_from(&above.basic_auth),
                Restriction::Allow => {
                    rule.allow.clone_from(&above.allow);
                    rule.trusted_proxies.clone_from(&above.trusted_proxies);
                }
                Restriction::ForwardAuth => {
                    rule.forward_auth.clone_from(&above.forward_auth);
                    if rule.allow.is_empty() {
                        rule.trusted_proxies.clone_from(&above.trusted_proxies);
                    }
                }
            }
        }
        rule
    }

    /// Whether any client reaches the service.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        !self.restricts() && self.redirect.is_none()
    }

    /// Whether the nodes must read the requests to apply it.
    #[must_use]
    pub const fn reads_requests(&self) -> bool {
        !self.is_open() || self.strip_prefix || !self.trusted_proxies.is_empty()
    }

    /// Whether this rule at `path` lets further clients reach what another route of its service restricts.
    #[must_use]
    pub fn exposes(&self, path: &str, other: &Self, other_path: &str) -> bool {
        let own = if self.strip_prefix { "" } else { path };
        let theirs = if other.strip_prefix { "" } else { other_path };
        // Two ways to one path may each have their own restriction.
        let is_alike = self.basic_auth == other.basic_auth
            && self.allow == other.allow
            && self.forward_auth == other.forward_auth;
        let differs = own != theirs && !is_alike;
        (differs || !self.restricts())
            && other.restricts()
            && self.redirect.is_none()
            && other.redirect.is_none()
            && is_prefix(own, theirs)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.strip_prefix.then(|| "strip-prefix".to_owned()));
        if let Some(Redirect { to, status, keep_path }) = &self.redirect {
            let path = if *keep_path { "" } else { " without the path" };
            parts.push(format!("redirect {status} to {to}{path}"));
        }
        parts.extend(self.basic_auth.iter().map(|secret| format!("basic-auth {secret}")));
        if let Some(ForwardAuth { service, path, headers, .. }) = &self.forward_auth {
            let copied = if headers.is_empty() { "" } else { " copying " };
            parts.push(format!("forward-auth {service}{path}{copied}{}", headers.join(" ")));
        }
        let projects = Vec::from_iter(self.share_with.iter().map(Name::to_string));
        for (key, list) in [
            ("allow", &self.allow),
            ("trusted-proxies", &self.trusted_proxies),
            ("share-with", &projects),
        ] {
            parts.extend((!list.is_empty()).then(|| format!("{key} {}", list.join(" "))));
        }
        parts.extend(self.lifts.iter().map(|lifted| format!("{} false", lifted.key())));
        f.write_str(&parts.join("; "))
    }
}

/// A service's rules, by [`url`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(pub BTreeMap<String, Rule>);

impl Rules {
    /// The Docker label that holds them.
    pub const LABEL: &str = "org.flocker.routes";

    /// Those of a container. A label that is not understood in full has none, which closes its routes.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Self {
        let Some(text) = options.label(Self::LABEL) else { return Self::default() };
        let mut rules = Self(serde_json::from_str(text).unwrap_or_default());
        let lifts = Vec::from_iter(rules.0.extract_if(.., |key, _| key.contains(' ')));
        for (url, key) in lifts.iter().filter_map(|(entry, _)| entry.split_once(' ')) {
            let lifted = Restriction::ALL.into_iter().find(|kind| kind.key() == key);
            rules.0.entry(url.to_owned()).or_default().lifts.extend(lifted);
        }
        if rules.encode().as_deref() == Some(text) { rules } else { Self::default() }
    }

    fn encode(&self) -> Option<String> {
        let mut entries = BTreeMap::new();
        for (url, rule) in &self.0 {
            entries.insert(url.clone(), Rule { lifts: BTreeSet::new(), ..rule.clone() });
            for lifted in &rule.lifts {
                entries.insert(format!("{url} {}", lifted.key()), Rule::default());
            }
        }
        serde_json::to_string(&entries).ok().filter(|_| !entries.is_empty())
    }

    /// Replaces those of a container.
    pub fn store(&self, engine: &mut EngineKind) {
        if let Some(options) = engine.options_mut() {
            options.set_label(Self::LABEL, self.encode());
        }
    }

    /// The entry for a route.
    #[must_use]
    pub fn get(&self, key: &RouteKey) -> Option<&Rule> {
        if self.0.is_empty() { None } else { self.0.get(&url(key)) }
    }

    /// The addresses that turn some clients away.
    pub fn restricted(&self) -> impl Iterator<Item = Address<'_>> {
        let found = self.0.iter().filter(|(_, rule)| rule.restricts());
        found.filter_map(|(url, _)| Address::of_url(url))
    }

    /// Whether the service may have a route with this key. On a host that it restricts, every route needs a rule.
    #[must_use]
    pub fn fits(&self, key: &RouteKey) -> bool {
        let Some(address) = Address::of(key) else { return true };
        let matches =
            |other: Address<'_>| other.host == address.host || address.is_wildcard_of(other.host);
        match self.get(key) {
            _ if inherits(key) => true,
            Some(_) => needs_rule(key),
            None => !needs_rule(key) && !self.restricted().any(matches),
        }
    }

    /// The secrets with a container's password files.
    #[must_use]
    pub fn secrets(options: &ContainerOptions) -> Vec<SecretName> {
        Self::of(options).0.into_values().filter_map(|rule| rule.basic_auth).collect()
    }

    /// The names of the secrets, for renaming.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut SecretName> {
        self.0.values_mut().filter_map(|rule| rule.basic_auth.as_mut())
    }

    /// The names of the services that are asked about requests, for renaming.
    pub fn services_mut(&mut self) -> impl Iterator<Item = &mut Name> {
        self.0.values_mut().filter_map(|rule| Some(&mut rule.forward_auth.as_mut()?.service))
    }
}
