//! Registries, and the logins that Docker pulls with.

use bollard::auth::DockerCredentials;
use serde::{Deserialize, Serialize};

/// The registry of images whose names have none.
pub const DEFAULT: &str = "docker.io";

/// The registry in an image's name, by Docker's rule.
#[must_use]
pub fn of(image: &str) -> &str {
    let is_host = |first: &&str| {
        *first == "localhost" || first.contains(['.', ':']) || first.contains(char::is_uppercase)
    };
    let host = image.split_once('/').map(|(first, _)| first).filter(is_host);
    host.filter(|it| *it != "index.docker.io").unwrap_or(DEFAULT)
}

/// A login, in the form of Docker's API. It has no `Debug`, so that it is never logged.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Login {
    /// A user's name with a password or an access token.
    Password {
        /// The name.
        username: String,
        /// The password.
        password: String,
    },
    /// A token that the registry gave in exchange for them.
    Token {
        /// The token.
        identitytoken: String,
    },
}

impl Login {
    pub(super) fn credentials(self, registry: &str) -> DockerCredentials {
        let serveraddress = Some(registry.to_owned());
        let base = DockerCredentials { serveraddress, ..DockerCredentials::default() };
        match self {
            Self::Password { username, password } => {
                DockerCredentials { username: Some(username), password: Some(password), ..base }
            }
            Self::Token { identitytoken } => {
                DockerCredentials { identitytoken: Some(identitytoken), ..base }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_first_component_that_looks_like_a_host_is_a_registry() {
        for (image, registry) in [
            ("nginx:1.27", DEFAULT),
            ("team/app:1.0", DEFAULT),
            ("index.docker.io/team/app", DEFAULT),
            ("localhost/app", "localhost"),
            ("images.example.com/team/app@sha256:00", "images.example.com"),
            ("images:5000/app:1", "images:5000"),
        ] {
            assert_eq!(of(image), registry, "{image}");
        }
    }
}
