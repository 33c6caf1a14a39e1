//! Registries, and the logins that Docker pulls with.

use data_encoding::BASE64URL;
use serde::{Deserialize, Serialize};
use serde_json::json;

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
    /// A client that sends this login with its requests. bollard would encode it with the standard Base64
    /// alphabet, and Docker pulls anonymously if it cannot decode the header with the URL-safe one.
    pub(super) fn authorize(&self, client: bollard::Docker, registry: &str) -> bollard::Docker {
        let header = self.header(registry);
        client.with_request_modifier(move |mut request| {
            if let Ok(value) = header.parse() {
                request.headers_mut().insert("x-registry-auth", value);
            }
            request
        })
    }

    /// A registry's message without the secret of this login, which is the only private value that it has.
    pub(super) fn redact(&self, text: &str) -> String {
        let (Self::Password { password: secret, .. } | Self::Token { identitytoken: secret }) =
            self;
        if secret.is_empty() { text.to_owned() } else { text.replace(secret, "***") }
    }

    fn header(&self, registry: &str) -> String {
        let mut login = json!(self);
        login["serveraddress"] = registry.into();
        BASE64URL.encode(login.to_string().as_bytes())
    }
}

/// An image's name as Docker lists it: without the default registry and `library/`.
#[must_use]
pub fn short_name(image: &str) -> &str {
    let name = image.strip_prefix(DEFAULT).and_then(|rest| rest.strip_prefix('/')).unwrap_or(image);
    name.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_encoded_with_the_url_safe_alphabet() {
        let password = "~~~>>>???äöü";
        let login = Login::Password { username: "anna".to_owned(), password: password.to_owned() };
        let decoded = BASE64URL.decode(login.header("r.test").as_bytes()).expect("URL-safe Base64");
        let sent: serde_json::Value = serde_json::from_slice(&decoded).expect("JSON");
        assert_eq!(
            sent,
            json!({"username": "anna", "password": password, "serveraddress": "r.test"})
        );
    }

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
