//! Tokens for the API's TLS listener. The cluster stores only a hash of each, as a secret whose name has
//! the token's role and name. Pure.

use data_encoding::HEXLOWER;
use flocker_api::server::Role;
use flocker_base::Name;
use flocker_gossip::model::SecretName;

const PREFIX: &str = "flocker-api.";
const ROLES: [(Role, &str); 2] = [(Role::Read, "read"), (Role::Admin, "admin")];

/// Which token it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenId {
    pub role: Role,
    pub name: Name,
}

impl TokenId {
    /// The longest name, in bytes.
    pub const MAX_NAME: usize = 40;

    pub fn role_name(&self) -> &'static str {
        ROLES.iter().find(|it| it.0 == self.role).map_or("", |it| it.1)
    }

    /// The secret with its hash; `None` if the name is too long.
    pub fn secret(&self) -> Option<SecretName> {
        let name = SecretName::new(format!("{PREFIX}{}.{}", self.role_name(), self.name));
        name.ok().filter(|_| self.name.as_str().len() <= Self::MAX_NAME)
    }

    /// The token that a secret belongs to, if any.
    pub fn of_secret(secret: &str) -> Option<Self> {
        let (role, name) = secret.strip_prefix(PREFIX)?.split_once('.')?;
        let role = ROLES.iter().find(|it| it.1 == role)?.0;
        Some(Self { role, name: Name::new(name).ok()? })
    }

    /// The token that a text claims to be.
    pub fn of_token(token: &str) -> Option<Self> {
        Self::of_secret(token.rsplit_once('.')?.0)
    }

    /// A new token, with these random bytes.
    pub fn token(&self, random: &[u8; 32]) -> Option<String> {
        Some(format!("{}.{}", self.secret()?, HEXLOWER.encode(random)))
    }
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
        let id = TokenId { role: Role::Read, name: Name::new("grafana").expect("a name") };
        let token = id.token(&[7; 32]).expect("a token");
        assert_eq!(TokenId::of_token(&token), Some(id));
        assert_ne!(hash(&token), hash(&token.replace("read", "admin")));
        for bad in ["", "flocker-api.root.a.00", "flocker-acme.account.00", "flocker-api.read..00"]
        {
            assert_eq!(TokenId::of_token(bad), None, "{bad}");
        }
    }
}
