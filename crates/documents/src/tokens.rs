//! The documents about join tokens. Only the one for a newly created token may carry a secret.

use flocker_base::{Name, TokenId};
use serde::{Deserialize, Serialize};

use super::Schema;

/// Create a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// How long the token is valid.
    pub valid_for_ms: u64,
    /// The maximum number of nodes that can join with the token. Unlimited by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// The region assigned to nodes that join with the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<Name>,
    /// The name assigned to the joining node. Setting it limits the token to one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// A note on the token's purpose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl TokenCreate {
    /// A token for any number of nodes.
    #[must_use]
    pub const fn lasting(valid_for_ms: u64) -> Self {
        Self { valid_for_ms, uses: None, region: None, name: None, note: None }
    }
}

/// A join token. It is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenCreated {
    /// The token and addresses, in the form that `--join` accepts.
    pub join: String,
    /// How long the token is valid.
    pub valid_for_ms: u64,
    /// Its id.
    #[serde(default)]
    pub id: Option<TokenId>,
    /// The maximum number of uses, if limited. A limited token is valid only on the node that
    /// created it.
    #[serde(default)]
    pub uses: Option<u32>,
    /// Whether a joining node also needs a certificate, because the cluster uses an external
    /// certificate authority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_certificate: bool,
}

impl Schema for TokenCreated {
    const SCHEMA: &'static str = "flocker.token/1";
}

impl std::fmt::Debug for TokenCreated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenCreated")
            .field("valid_for_ms", &self.valid_for_ms)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// The tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenList {
    /// The node that reported this list. A token may be blocked on this node but not on others.
    pub viewed_from: Name,
    /// The tokens, newest first.
    pub tokens: Vec<TokenStatus>,
}

impl Schema for TokenList {
    const SCHEMA: &'static str = "flocker.tokens/1";
}

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenStatus {
    /// Its id.
    pub id: TokenId,
    /// The token's state.
    pub state: TokenState,
    /// The time since the token was created.
    pub made_ms_ago: u64,
    /// The node that created the token.
    pub made_by: Option<Name>,
    /// The time until the token expires, unless it is invalidated earlier. `None` once it has
    /// expired.
    pub expires_in_ms: Option<u64>,
    /// The time since the token became invalid, if it has.
    pub ended_ms_ago: Option<u64>,
    /// The maximum number of uses, if limited.
    pub uses: Option<u32>,
    /// The remaining uses, as last reported by the node that created the token.
    pub uses_left: Option<u32>,
    /// The region assigned to nodes that join with the token.
    pub region: Option<Name>,
    /// The name assigned to the node that joins with the token.
    pub name: Option<Name>,
    /// A note on the token's purpose.
    pub note: Option<String>,
}

/// The state of a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum TokenState {
    /// The token is valid.
    Live,
    /// The token is blocked on the reporting node after too many failed authentication attempts.
    BlockedHere,
    /// The token has expired.
    Expired,
    /// The token has reached its maximum number of uses.
    UsedUp,
    /// The token was revoked.
    Revoked,
    /// The node that created the token was removed.
    Void,
    /// Unknown to the reporting node.
    #[serde(other)]
    Unknown,
}

/// Revoke tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenRevoke {
    /// The tokens, each given as an id or a unique prefix or suffix of one.
    pub tokens: Vec<String>,
}

/// The result of revoking tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokensRevoked {
    /// The tokens revoked by this request.
    pub revoked: Vec<TokenId>,
    /// The tokens that were already revoked.
    pub already: Vec<TokenId>,
}

impl Schema for TokensRevoked {
    const SCHEMA: &'static str = "flocker.tokens-revoked/1";
}
