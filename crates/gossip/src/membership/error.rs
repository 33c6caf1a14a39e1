//! The errors of membership.

use super::{MAX_ANNOUNCED_BYTES, MAX_KEY_BYTES, MAX_KEYS, MAX_VALUE_BYTES};
use crate::addresses::AddressError;

/// Why membership could not start or go on.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The configuration does not hold together.
    #[error("the membership configuration can't be used: {0}")]
    Config(&'static str),
    /// The incarnation can't be announced.
    #[error(
        "this store's count of starts ({0}) is beyond what can be announced: the state database is damaged; move the state folder away and join as a new node"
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
        "membership gossip ended by itself ({0}): this node no longer knows who is alive; it must be started again"
    )]
    Ended(String),
    /// It runs already.
    #[error("membership runs already: it can't be run twice at once")]
    Running,
    /// The address book could not be written.
    #[error(transparent)]
    Book(#[from] AddressError),
}

/// Why a value can't be announced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The key is reserved, empty, too long or has other characters.
    #[error("'{0}' can't be announced as a key: use 2 to {MAX_KEY_BYTES} of a-z, 0-9 and '_'")]
    Key(String),
    /// The value is too long.
    #[error(
        "the value of '{key}' has {len} bytes and may have {MAX_VALUE_BYTES}: announce a digest of it, and let peers pull it"
    )]
    Long {
        /// The key.
        key: String,
        /// The value's length in bytes.
        len: usize,
    },
    /// All values together are too long.
    #[error(
        "with '{key}' this node would announce {len} bytes in {keys} keys, and may announce {MAX_ANNOUNCED_BYTES} in {MAX_KEYS}"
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
