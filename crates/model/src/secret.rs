//! A secret as the map has it: sealed, so that nobody reads it who has the map alone.

use std::fmt;
use std::str::FromStr;

use flocker_base::WallTime;
use serde::{Deserialize, Serialize};

/// The largest secret, in bytes: some values of one that was set on many sides of a partition still fit
/// into one record.
pub const MAX_SECRET: usize = 24 * 1024;
/// The variable that names the directory with a process's secrets.
pub const SECRETS_VARIABLE: &str = "FLOCKER_SECRETS";

/// A secret's name: 1 to 64 ASCII letters, digits, `.`, `_` and `-`, starting with a letter or
/// digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct SecretName(String);

/// A text that is no secret's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a secret name must be 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter or \
     digit"
)]
pub struct NoSecretName;

impl SecretName {
    /// The longest name, in bytes.
    pub const MAX_LEN: usize = 64;

    /// Checks the text and makes a name of it.
    ///
    /// # Errors
    /// [`NoSecretName`].
    pub fn new(text: impl Into<String>) -> Result<Self, NoSecretName> {
        let text = text.into();
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let good = text.len() <= Self::MAX_LEN
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(plain);
        if good { Ok(Self(text)) } else { Err(NoSecretName) }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for SecretName {
    type Err = NoSecretName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::new(text)
    }
}

impl TryFrom<String> for SecretName {
    type Error = NoSecretName;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::new(text)
    }
}

impl From<SecretName> for String {
    fn from(name: SecretName) -> Self {
        name.0
    }
}

/// A secret that services read.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretSpec {
    /// Its name: the record's key.
    pub name: SecretName,
    /// What `flocker_gossip::sealing::SealingKey::seal` made of its value.
    pub sealed: Vec<u8>,
    /// When somebody gave it this value.
    pub changed: WallTime,
}

impl fmt::Debug for SecretSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, changed, .. } = self;
        let mut shown = f.debug_struct("SecretSpec");
        shown.field("name", name).field("changed", changed).finish_non_exhaustive()
    }
}

/// A service's use of a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SecretUse {
    /// The secret's name.
    pub secret: SecretName,
    /// The file that holds the secret: an absolute path for a container, or a file name in the
    /// directory `$FLOCKER_SECRETS` for a process.
    pub target: String,
    /// The file's owner. Defaults to the agent's user.
    pub uid: Option<u32>,
    /// The file's group. Defaults to the agent's group.
    pub gid: Option<u32>,
    /// The file's permission bits, as for `chmod`.
    pub mode: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_that_compose_files_have() {
        for good in ["a", "0", "db_password", "TLS.key", "a-b", &"x".repeat(64)] {
            assert_eq!(SecretName::new(good).expect(good).as_str(), good);
        }
        for bad in ["", ".", "..", "-a", "_a", "a/b", "a b", "a\n", "é", "a\0", &"x".repeat(65)] {
            assert!(SecretName::new(bad).is_err(), "{bad:?}");
        }
    }
}
