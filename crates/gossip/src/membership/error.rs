//! The errors of membership.

use super::{MAX_ANNOUNCED_BYTES, MAX_KEY_BYTES, MAX_KEYS, MAX_VALUE_BYTES};
use crate::addresses::AddressError;

/// Why membership could not start or go on.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The configuration does not hold together.
    #[error("invalid membership configuration: {0}")]
    Config(&'static str),
    /// The incarnation can't be announced.
    #[error(
        "this store's start count ({0}) is too large to announce: the state database is damaged; \
         move the state directory aside and join as a new node"
    )]
    Incarnation(u64),
    /// A value can't be announced.
    #[error(transparent)]
    Value(#[from] ValueError),
    /// Gossip could not start.
    #[error("membership gossip could not start: {0}")]
    Start(String),
    /// Gossip ended although no one asked it to.
    #[error(
        "membership gossip stopped unexpectedly ({0}): this node can no longer tell which nodes \
         are alive and must be restarted"
    )]
    Ended(String),
    /// It runs already.
    #[error("membership is already running")]
    Running,
    /// The address book could not be written.
    #[error(transparent)]
    Book(#[from] AddressError),
}

/// Why a value can't be announced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The key is reserved, empty, too long or has other characters.
    #[error(
        "'{0}' cannot be announced as a key: use 2 to {MAX_KEY_BYTES} characters from a-z, 0-9 and \
         '_'"
    )]
    Key(String),
    /// The value is too long.
    #[error(
        "the value of '{key}' is {len} bytes, but the limit is {MAX_VALUE_BYTES}: announce a \
         digest and let peers pull the value"
    )]
    Long {
        /// The key.
        key: String,
        /// The value's length in bytes.
        len: usize,
    },
    /// All values together are too long.
    #[error(
        "with '{key}' this node would announce {len} bytes in {keys} keys; the limit is \
         {MAX_ANNOUNCED_BYTES} bytes in {MAX_KEYS} keys"
    )]
    Total {
        /// The key.
        key: String,
        /// All bytes together.
        len: usize,
        /// All keys together.
        keys: usize,
    },
}
