//! The text of an API token: `flocker-api.KIND.NAME.RANDOM_FINGERPRINT`. The cluster stores its hash, in the secret
//! that is named by the first three parts. Pure.

use data_encoding::HEXLOWER;
use flocker_base::Name;
use flocker_gossip::model::SecretName;

const PREFIX: &str = "flocker-api.";
const KINDS: [(Kind, &str); 3] =
    [(Kind::Read, "read"), (Kind::Admin, "admin"), (Kind::Limited, "limited")];

/// How a token is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Its secret is only the hash. Every release accepts it.
    Read,
    /// Likewise.
    Admin,
    /// Its secret also has its role, projects and expiry. Releases before 0.5 would not enforce those, and refuse it.
    Limited,
}

/// Which token it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenId {
    pub kind: Kind,
    pub name: Name,
}

impl TokenId {
    /// The longest name, in bytes.
    pub const MAX_NAME: usize = 40;

    /// The secret with its hash; `None` if the name is too long.
    pub fn secret(&self) -> Option<SecretName> {
        let (_, kind) = KINDS.iter().find(|(kind, _)| *kind == self.kind)?;
        let name = SecretName::new(format!("{PREFIX}{kind}.{}", self.name));
        name.ok().filter(|_| self.name.as_str().len() <= Self::MAX_NAME)
    }

    /// The token that a secret belongs to, if any.
    pub fn of_secret(secret: &str) -> Option<Self> {
        let (word, name) = secret.strip_prefix(PREFIX)?.split_once('.')?;
        let (kind, _) = KINDS.iter().find(|(_, own)| *own == word)?;
        Some(Self { kind: *kind, name: Name::new(name).ok()? })
    }

    /// The token that a text claims to be.
    pub fn of_token(token: &str) -> Option<Self> {
        Self::of_secret(token.rsplit_once('.')?.0)
    }

    /// A new token with these random bytes, and with the fingerprint of the cluster's authority if that is known.
    pub fn token(&self, random: &[u8; 32], fingerprint: Option<&[u8; 32]>) -> Option<String> {
        let fingerprint = fingerprint.map(|bytes| format!("_{}", HEXLOWER.encode(bytes)));
        let random = HEXLOWER.encode(random);
        Some(format!("{}.{random}{}", self.secret()?, fingerprint.unwrap_or_default()))
    }
}

/// The fingerprint in a token. Those of releases before 0.5 have none.
pub fn fingerprint(token: &str) -> Option<[u8; 32]> {
    HEXLOWER.decode(token.rsplit_once('_')?.1.as_bytes()).ok()?.try_into().ok()
}

/// What is stored of a token. Its comparison takes constant time.
pub fn hash(token: &str) -> blake3::Hash {
    blake3::hash(token.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_secret_and_its_hash_covers_the_role() {
        let id = TokenId { kind: Kind::Read, name: Name::new("grafana").expect("a name") };
        for cluster in [None, Some([9; 32])] {
            let token = id.token(&[7; 32], cluster.as_ref()).expect("a token");
            assert_eq!(TokenId::of_token(&token).as_ref(), Some(&id));
            assert_eq!(fingerprint(&token), cluster);
            assert_ne!(hash(&token), hash(&token.replace("read", "admin")));
        }
        for bad in ["", "flocker-api.root.a.00", "flocker-acme.account.00", "flocker-api.read..00"]
        {
            assert_eq!(TokenId::of_token(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_longest_name_fits_every_kind() {
        let name = Name::new("a".repeat(TokenId::MAX_NAME)).expect("a name");
        assert!(
            KINDS.iter().all(|&(kind, _)| TokenId { kind, name: name.clone() }.secret().is_some())
        );
    }
}
