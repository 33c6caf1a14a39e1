//! The stored form of an API token.

use std::time::Duration;

use flocker_base::{Name, WallTime};
use flocker_documents::access::{ApiTokenStatus, TokenRole};
use flocker_documents::finding::{self, Finding};
use flocker_documents::{ApiError, ErrorCode};
use flocker_gossip::map::{Annotation, MapView};
use flocker_protocol::api_token::{Kind, TokenId};
use serde::{Deserialize, Serialize};

use crate::annotations::{TOKEN_GRANT, TOKEN_USE};
use crate::grants::Grant;
use crate::rights::Rights;

pub const MAX_TOKENS: usize = 1000;
pub const MAX_GRANTS: usize = 100;
const MAX_PROJECTS: usize = 100;
const DAY: Duration = Duration::from_secs(24 * 3600);
const MAX_LIFETIME: Duration = DAY.saturating_mul(3660);
/// Status warns so long before a token in use expires, and as long afterwards.
const NOTICE: Duration = DAY.saturating_mul(7);
/// A token is in use if it was seen within this time.
const IN_USE: Duration = DAY.saturating_mul(30);
/// A node notes a token's use at most so often.
pub const USE_INTERVAL: Duration = Duration::from_secs(300);

/// An agent refuses a token with a limit that it does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    pub role: TokenRole,
    /// Names and patterns. Empty for the whole cluster.
    pub projects: Vec<String>,
    pub expires: Option<WallTime>,
}

impl Limits {
    pub fn new(
        role: TokenRole,
        projects: &[String],
        valid_for: Option<Duration>,
        now: WallTime,
    ) -> Result<Self, ApiError> {
        let usage = |text: &str| ApiError::new(ErrorCode::Usage, text);
        if role == TokenRole::Admin && !projects.is_empty() {
            return Err(
                usage("an admin token cannot be limited to projects").hint("use --role deploy")
            );
        }
        if role == TokenRole::Deploy && projects.is_empty() {
            return Err(usage("a deploy token needs its projects")
                .hint("add --projects NAME, or --projects '*' for all"));
        }
        if projects.len() > MAX_PROJECTS {
            return Err(usage(&format!(
                "a token has at most {MAX_PROJECTS} projects and patterns"
            )));
        }
        if valid_for.is_some_and(|time| time.is_zero() || time > MAX_LIFETIME) {
            return Err(usage("a token's lifetime must be between 1 millisecond and 10 years"));
        }
        let projects = projects.iter().map(|text| pattern(text)).collect::<Result<_, _>>()?;
        Ok(Self { role, projects, expires: valid_for.map(|time| now + time) })
    }

    pub fn kind(&self) -> Kind {
        match self.role {
            _ if !self.projects.is_empty() || self.expires.is_some() => Kind::Limited,
            TokenRole::Read => Kind::Read,
            TokenRole::Admin => Kind::Admin,
            _ => Kind::Limited,
        }
    }
}

/// A name or pattern in the spelling that projects have in the cluster.
fn pattern(text: &str) -> Result<String, ApiError> {
    let pattern = text.trim().to_ascii_lowercase().replace(['_', '.'], "-");
    match Name::new(pattern.replace('*', "a")) {
        Ok(_) => Ok(pattern),
        Err(_) => {
            let text =
                format!("'{:.80}' is not a project's name or a pattern", text.escape_debug());
            Err(ApiError::new(ErrorCode::Usage, text)
                .hint("use 1 to 63 letters, digits and '-', and '*' for any text"))
        }
    }
}

#[derive(Clone, Debug)]
pub struct Token {
    pub name: Name,
    pub hash: blake3::Hash,
    pub limits: Limits,
}

impl Token {
    /// The value of its secret: the hash, and for a limited token its limits as JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut value = self.hash.as_bytes().to_vec();
        if self.limits.kind() == Kind::Limited {
            value.extend(serde_json::to_vec(&self.limits).unwrap_or_default());
        }
        value
    }

    pub fn decode(id: &TokenId, value: &[u8]) -> Option<Self> {
        let (hash, rest) = value.split_first_chunk()?;
        let unlimited = |role| Limits { role, projects: Vec::new(), expires: None };
        let limits = match (id.kind, rest) {
            (Kind::Read, []) => unlimited(TokenRole::Read),
            (Kind::Admin, []) => unlimited(TokenRole::Admin),
            (Kind::Limited, rest) => serde_json::from_slice(rest).ok()?,
            _ => return None,
        };
        Some(Self { name: id.name.clone(), hash: blake3::Hash::from_bytes(*hash), limits })
    }

    /// Identifies it in annotations, so that a later token of the same name inherits nothing.
    pub fn key(&self) -> String {
        blake3::hash(self.hash.as_bytes()).to_hex()[..24].to_owned()
    }

    pub fn has_expired(&self, now: WallTime) -> bool {
        self.limits.expires.is_some_and(|at| at <= now)
    }

    pub fn grants(&self, view: &MapView) -> Vec<Grant> {
        TOKEN_GRANT.under(view, &self.key()).filter_map(|(text, _)| text.parse().ok()).collect()
    }

    /// `None` if it is not limited to projects.
    pub fn rights(&self, view: &MapView) -> Option<Rights> {
        (!self.limits.projects.is_empty()).then(|| Rights {
            token: self.name.clone(),
            projects: self.limits.projects.clone(),
            grants: self.grants(view),
        })
    }

    fn last_used(&self, view: &MapView) -> Option<WallTime> {
        TOKEN_USE.under(view, &self.key()).filter_map(|(_, at)| at).max()
    }

    /// Removes all that the map notes about it.
    pub fn removals(&self, view: &MapView) -> Vec<Annotation> {
        let key = self.key();
        let grants =
            TOKEN_GRANT.under(view, &key).map(|(own, _)| TOKEN_GRANT.remove(&(key.clone(), own)));
        let uses =
            TOKEN_USE.under(view, &key).map(|(node, _)| TOKEN_USE.remove(&(key.clone(), node)));
        grants.chain(uses).collect()
    }

    pub fn status(&self, view: &MapView, now: WallTime) -> ApiTokenStatus {
        let mut status = ApiTokenStatus::new(self.name.clone(), self.limits.role);
        status.projects.clone_from(&self.limits.projects);
        status.grants = self.grants(view).iter().map(Grant::to_string).collect();
        status.expires = self.limits.expires;
        status.expired = self.has_expired(now);
        status.last_used = self.last_used(view);
        status
    }
}

/// The warning about a token in use that is near its expiry.
pub fn expiry(token: &ApiTokenStatus, now: WallTime) -> Option<Finding> {
    let expires = token.expires?;
    let distance = expires.saturating_since(now).max(now.saturating_since(expires));
    if distance > NOTICE || now.saturating_since(token.last_used?) > IN_USE {
        return None;
    }
    let name = &token.name;
    let at = humantime::format_rfc3339_seconds(
        std::time::UNIX_EPOCH + Duration::from_millis(expires.as_millis()),
    );
    let verb = if token.expired { "has expired" } else { "expires" };
    let text = format!(
        "API token {name} is in use, and {verb} at {at}: create another one, and then revoke it"
    );
    let finding = Finding::warning(finding::Kind::TokenExpiring.of_item(name.as_str()), text);
    Some(finding.command(format!("flocker api-token revoke {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_800_000_000_000);

    fn name() -> Name {
        Name::new("ci").expect("a name")
    }

    #[test]
    fn only_a_token_without_limits_has_the_form_that_older_releases_accept() {
        let shop = ["Shop_PR-*".to_owned()];
        for (role, projects, valid_for, kind) in [
            (TokenRole::Read, &[][..], None, Kind::Read),
            (TokenRole::Admin, &[], None, Kind::Admin),
            (TokenRole::Admin, &[], Some(DAY), Kind::Limited),
            (TokenRole::Read, &shop, None, Kind::Limited),
            (TokenRole::Deploy, &shop, None, Kind::Limited),
        ] {
            let limits = Limits::new(role, projects, valid_for, NOW).expect("valid");
            assert!(limits.projects.iter().all(|pattern| pattern == "shop-pr-*"));
            let token = Token { name: name(), hash: blake3::hash(b"token"), limits };
            let value = token.encode();
            assert_eq!((token.limits.kind(), value.len() > 32), (kind, kind == Kind::Limited));
            let decoded = Token::decode(&TokenId { kind, name: name() }, &value).expect("decodes");
            assert_eq!((decoded.hash, decoded.limits), (token.hash, token.limits));
        }
    }

    #[test]
    fn invalid_limits_are_refused() {
        let one = |text: &str| vec![text.to_owned()];
        for (role, projects, valid_for) in [
            (TokenRole::Admin, one("shop"), None),
            (TokenRole::Deploy, Vec::new(), None),
            (TokenRole::Deploy, one(""), None),
            (TokenRole::Deploy, one("a/b"), None),
            (TokenRole::Deploy, one("shop"), Some(Duration::ZERO)),
            (TokenRole::Deploy, one("shop"), Some(Duration::MAX)),
        ] {
            assert!(Limits::new(role, &projects, valid_for, NOW).is_err(), "{role} {projects:?}");
        }
    }

    #[test]
    fn only_a_token_in_use_is_reported_near_its_expiry() {
        let is_reported = |used_on: Option<u32>, today: u32| {
            let mut token = ApiTokenStatus::new(name(), TokenRole::Read);
            token.expires = Some(NOW + DAY * 90);
            token.last_used = used_on.map(|day| NOW + DAY * day);
            expiry(&token, NOW + DAY * today).is_some()
        };
        assert!(is_reported(Some(80), 84) && is_reported(Some(80), 96));
        assert!(!is_reported(Some(80), 82) && !is_reported(Some(80), 98));
        assert!(!is_reported(None, 84) && !is_reported(Some(10), 84));
    }
}
