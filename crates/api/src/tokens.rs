//! The operations on join tokens, with their documents.

use async_trait::async_trait;

use super::error::ApiError;

pub use flocker_documents::tokens::{
    TokenCreate, TokenCreated, TokenList, TokenRevoke, TokenState, TokenStatus, TokensRevoked,
};

/// What can be asked about join tokens.
#[async_trait]
pub trait TokenOperations: Send + Sync + 'static {
    /// Makes a join token, with the line to run on the next node.
    async fn create_token(&self, request: TokenCreate) -> Result<TokenCreated, ApiError>;

    /// The tokens, those that ended not long ago among them.
    async fn tokens(&self) -> Result<TokenList, ApiError>;

    /// Revokes tokens, all or none. One that is revoked already stays so.
    async fn revoke_tokens(&self, request: TokenRevoke) -> Result<TokensRevoked, ApiError>;
}
