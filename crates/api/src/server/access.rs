//! Which role may make which call over TLS. A call that is not listed is denied. Pure.

/// What a token allows. Callers on the unix socket have no role, and may do everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Calls that change nothing, and show no variable, log or file.
    Read,
    /// All calls but those that write to a path of the node.
    Admin,
}

const READ: &[(&str, &str)] = &[
    ("GET", "/v1/status"),
    ("GET", "/v1/cluster"),
    ("GET", "/v1/version"),
    ("GET", "/v1/openapi.json"),
    ("GET", "/v1/events"),
    ("GET", "/v1/services"),
    ("GET", "/v1/volumes"),
    ("GET", "/v1/nodes"),
    ("GET", "/v1/nodes/by/{node}"),
    ("GET", "/v1/recovery"),
    ("GET", "/v1/projects"),
    ("GET", "/v1/local-data"),
    ("GET", "/v1/backups"),
    ("GET", "/v1/network"),
    ("GET", "/v1/names"),
    ("POST", "/v1/forecasts"),
];

const ADMIN: &[(&str, &str)] = &[
    ("GET", "/v1/tokens"),
    ("POST", "/v1/tokens"),
    ("POST", "/v1/tokens/revoke"),
    ("POST", "/v1/nodes/remove"),
    ("POST", "/v1/nodes/label"),
    ("POST", "/v1/placement"),
    ("POST", "/v1/projects"),
    ("POST", "/v1/projects/down"),
    ("GET", "/v1/projects/{name}/history"),
    ("POST", "/v1/bundles"),
    ("POST", "/v1/deploy"),
    ("POST", "/v1/plan"),
    ("POST", "/v1/services"),
    ("DELETE", "/v1/services/{name}"),
    ("POST", "/v1/revisions"),
    ("POST", "/v1/rollbacks"),
    ("POST", "/v1/attach"),
    ("POST", "/v1/secrets"),
    ("POST", "/v1/https"),
    ("POST", "/v1/https/account"),
    ("POST", "/v1/dns"),
    ("POST", "/v1/maintenance"),
    ("POST", "/v1/addresses"),
    ("POST", "/v1/notifications"),
    ("POST", "/v1/network"),
    ("POST", "/v1/network/trust"),
    ("POST", "/v1/replacements"),
    ("POST", "/v1/routes"),
    ("POST", "/v1/moves"),
    ("POST", "/v1/moves/forced"),
    ("POST", "/v1/promotions"),
    ("POST", "/v1/promotions/empty"),
    ("POST", "/v1/map"),
    ("POST", "/v1/volumes"),
    ("POST", "/v1/volumes/edits"),
    ("POST", "/v1/files"),
];

/// The least role for a method and a route's pattern; `None` if only the unix socket serves it.
pub(super) fn required(method: &str, route: &str) -> Option<Role> {
    let lists = [(READ, Role::Read), (ADMIN, Role::Admin)];
    lists.into_iter().find(|(list, _)| list.contains(&(method, route))).map(|(_, role)| role)
}
