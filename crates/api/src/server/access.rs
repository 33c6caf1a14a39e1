//! Which token may make which call over TLS. A call that is not listed is denied. Pure.

use crate::access::TokenRole::{self, Admin, Deploy, Read};
use crate::error::{ApiError, ErrorCode};

/// The roles of tokens that are not limited to projects. Callers on the unix socket have none, and may do everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Calls that change nothing, and show no variable, log or file.
    Read,
    /// All calls but those that write to a path of the node.
    Admin,
}

impl From<Role> for TokenRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Read => Read,
            Role::Admin => Admin,
        }
    }
}

/// What a call is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The cluster as a whole. A token that is limited to projects cannot make it.
    Cluster,
    /// Projects, or nothing that is private. The agent limits it to the token's projects.
    Projects,
}

use Scope::{Cluster, Projects};

const CALLS: &[(&str, &str, TokenRole, Scope)] = &[
    ("GET", "/v1/status", Read, Projects),
    ("GET", "/v1/cluster", Read, Projects),
    ("GET", "/v1/version", Read, Projects),
    ("GET", "/v1/openapi.json", Read, Projects),
    ("GET", "/v1/events", Read, Projects),
    ("GET", "/v1/services", Read, Projects),
    ("GET", "/v1/volumes", Read, Projects),
    ("GET", "/v1/nodes", Read, Projects),
    ("GET", "/v1/projects", Read, Projects),
    ("GET", "/v1/local-data", Read, Projects),
    ("GET", "/v1/backups", Read, Projects),
    ("GET", "/v1/names", Read, Projects),
    ("POST", "/v1/forecasts", Read, Projects),
    ("GET", "/v1/nodes/by/{node}", Read, Cluster),
    ("GET", "/v1/recovery", Read, Cluster),
    ("GET", "/v1/usage/nodes/{node}", Read, Cluster),
    ("GET", "/v1/usage/services/{name}", Read, Projects),
    ("GET", "/v1/network", Read, Cluster),
    ("POST", "/v1/projects", Deploy, Projects),
    ("POST", "/v1/projects/down", Deploy, Projects),
    ("GET", "/v1/projects/{name}/history", Deploy, Projects),
    ("POST", "/v1/bundles", Deploy, Projects),
    ("POST", "/v1/services", Deploy, Projects),
    ("DELETE", "/v1/services/{name}", Deploy, Projects),
    ("POST", "/v1/revisions", Deploy, Projects),
    ("POST", "/v1/rollbacks", Deploy, Projects),
    ("POST", "/v1/attach", Deploy, Projects),
    ("POST", "/v1/sessions", Deploy, Projects),
    ("POST", "/v1/transfers", Deploy, Projects),
    ("POST", "/v1/secrets", Deploy, Projects),
    ("POST", "/v1/maintenance", Deploy, Projects),
    ("POST", "/v1/routes", Deploy, Projects),
    ("POST", "/v1/moves", Deploy, Projects),
    ("POST", "/v1/moves/forced", Deploy, Projects),
    ("POST", "/v1/volumes", Deploy, Projects),
    ("POST", "/v1/volumes/edits", Deploy, Projects),
    ("POST", "/v1/files", Deploy, Projects),
    ("GET", "/v1/audit", Admin, Cluster),
    ("POST", "/v1/access", Admin, Cluster),
    ("GET", "/v1/tokens", Admin, Cluster),
    ("POST", "/v1/tokens", Admin, Cluster),
    ("POST", "/v1/tokens/revoke", Admin, Cluster),
    ("POST", "/v1/nodes/remove", Admin, Cluster),
    ("POST", "/v1/nodes/label", Admin, Cluster),
    ("POST", "/v1/placement", Admin, Cluster),
    ("POST", "/v1/deploy", Admin, Cluster),
    ("POST", "/v1/plan", Admin, Cluster),
    ("POST", "/v1/https", Admin, Cluster),
    ("POST", "/v1/https/account", Admin, Cluster),
    ("POST", "/v1/dns", Admin, Cluster),
    ("POST", "/v1/addresses", Admin, Cluster),
    ("POST", "/v1/notifications", Admin, Cluster),
    ("POST", "/v1/network", Admin, Cluster),
    ("POST", "/v1/network/trust", Admin, Cluster),
    ("POST", "/v1/replacements", Admin, Cluster),
    ("POST", "/v1/promotions", Admin, Cluster),
    ("POST", "/v1/promotions/empty", Admin, Cluster),
    ("POST", "/v1/map", Admin, Cluster),
];

/// The least role and the scope of a method and a route's pattern; `None` if only the unix socket serves it.
pub(super) fn required(method: &str, route: &str) -> Option<(TokenRole, Scope)> {
    let call = CALLS.iter().find(|call| (call.0, call.1) == (method, route));
    call.map(|&(_, _, role, scope)| (role, scope))
}

/// What a token allows, as far as the route decides.
#[derive(Clone, Copy, Debug)]
pub(super) struct Permission {
    pub(super) role: TokenRole,
    pub(super) is_scoped: bool,
}

impl Permission {
    pub(super) fn check(self, method: &str, route: &str) -> Result<(), ApiError> {
        let text = match required(method, route) {
            None => "this call is not served over TLS",
            Some((Admin, _)) if self.role < Admin => "this call needs an admin token",
            Some((needed, _)) if self.role < needed => "this call needs a deploy or an admin token",
            Some((_, Cluster)) if self.is_scoped => {
                "this call is about the whole cluster, and the token is limited to projects"
            }
            Some(_) => return Ok(()),
        };
        Err(ApiError::new(ErrorCode::NotPermitted, text))
    }
}
