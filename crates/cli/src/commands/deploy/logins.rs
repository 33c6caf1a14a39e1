//! Reads the user's Docker logins for the registries of a project's images.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use docker_credential::{CredentialRetrievalError as Error, DockerCredential};
use flocker_engine::docker::registry::{self, Login};
use flocker_manifest::{Deployment, SecretValue};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::output;
use crate::render::values::clean;

/// Time for a credential helper, which may ask for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(30);
/// The name under which `docker login` stores the default registry.
const DEFAULT_KEY: &str = "https://index.docker.io/v1/";
/// The variable in which CI systems pass logins, in the form of `config.json`.
const AUTH_VARIABLE: &str = "DOCKER_AUTH_CONFIG";
const MAX_CONFIG_BYTES: u64 = 16 << 20;

/// The parts of Docker's `config.json` that concern logins.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    auths: Value,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, String>>,
}

impl Config {
    /// An empty text has no logins. The error does not quote the text, which holds passwords.
    fn parse(origin: &str, bytes: &[u8]) -> Result<Self, String> {
        let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        if bytes.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_slice(bytes)
            .map_err(|error| format!("{origin} is not valid in line {}", error.line()))
    }

    /// The user's file, which need not exist.
    fn of_user() -> Result<Self, String> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let at_home = || variable("HOME").map(|home| Path::new(&home).join(".docker"));
        let Some(directory) = variable("DOCKER_CONFIG").map(PathBuf::from).or_else(at_home) else {
            return Ok(Self::default());
        };
        let (path, mut bytes) = (directory.join("config.json"), Vec::new());
        let file = std::fs::File::open(&path);
        match file.and_then(|file| file.take(MAX_CONFIG_BYTES).read_to_end(&mut bytes)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", path.display()))
            }
            _ => Self::parse(&path.display().to_string(), &bytes),
        }
    }

    /// The one source that Docker asks: the registry's helper, or else the default one, or else `auths`.
    /// The library alone would prefer `auths` to the default helper.
    fn source(&self, key: &str) -> Value {
        let own = self.cred_helpers.as_ref().and_then(|helpers| helpers.get(key));
        match own.or(self.creds_store.as_ref()).filter(|helper| !helper.is_empty()) {
            Some(helper) => json!({"credsStore": helper}),
            None => json!({"auths": self.auths}),
        }
    }
}

/// The login of each registry that has one. One that cannot be read is a warning: its images may be public.
pub(super) async fn read(deployment: &Deployment) -> BTreeMap<String, SecretValue> {
    let containers = deployment.services.iter().filter_map(|it| it.engine.container());
    // What was built here has a pin.
    let pulled = containers.filter(|it| it.pin.is_none()).map(|it| registry::of(&it.image));
    let mut logins = BTreeMap::new();
    for registry in pulled.collect::<BTreeSet<_>>() {
        match login(registry).await {
            Ok(login) => {
                let value = login.and_then(|it| serde_json::to_vec(&it).ok());
                logins.extend(value.map(|it| (registry.to_owned(), SecretValue::new(it))));
            }
            Err(why) => output::note(&clean(&format!(
                "warning: cannot read the Docker login for {registry}: {why}"
            ))),
        }
    }
    logins
}

async fn login(registry: &str) -> Result<Option<Login>, String> {
    let key = if registry == registry::DEFAULT { DEFAULT_KEY } else { registry }.to_owned();
    let (sender, found) = oneshot::channel();
    // Not a task of the runtime, which would wait for a helper that hangs.
    let lookup = move || {
        let variable = std::env::var(AUTH_VARIABLE).unwrap_or_default();
        drop(sender.send(look_up(&key, &variable, Config::of_user)));
    };
    std::thread::Builder::new().spawn(lookup).map_err(|error| error.to_string())?;
    let Ok(Ok(found)) = tokio::time::timeout(HELPER_TIMEOUT, found).await else {
        return Err("the credential helper does not respond".to_owned());
    };
    found
}

/// As in Docker, a login in `variable` wins over the file, which is also used if the variable is malformed.
fn look_up(
    key: &str,
    variable: &str,
    file: impl FnOnce() -> Result<Config, String>,
) -> Result<Option<Login>, String> {
    let passed = Config::parse(AUTH_VARIABLE, variable.as_bytes())
        .and_then(|config| ask(&json!({"auths": config.auths}), key));
    match passed {
        Ok(Some(_)) => passed,
        _ => ask(&file()?.source(key), key)?.map_or(passed, |login| Ok(Some(login))),
    }
}

fn ask(source: &Value, key: &str) -> Result<Option<Login>, String> {
    match docker_credential::get_credential_from_reader(source.to_string().as_bytes(), key) {
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok((!password.is_empty()).then_some(Login::Password { username, password }))
        }
        Ok(DockerCredential::IdentityToken(identitytoken)) => {
            Ok(Some(Login::Token { identitytoken }))
        }
        Err(Error::NoCredentialConfigured) => Ok(None),
        Err(Error::HelperFailure { stdout, .. }) if stdout.contains("not found") => Ok(None),
        Err(Error::HelperFailure { helper, .. }) => Err(format!("{helper} failed")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "images.example.com";

    fn auths(host: &str, user: &str) -> String {
        let auth = data_encoding::BASE64.encode(format!("{user}:secret").as_bytes());
        json!({"auths": {host: {"auth": auth}}}).to_string()
    }

    fn user(variable: &str, file: &str) -> Result<Option<String>, String> {
        let login = look_up(KEY, variable, || Config::parse("config.json", file.as_bytes()))?;
        Ok(login.map(|login| match login {
            Login::Password { username, .. } => username,
            Login::Token { .. } => panic!("not a password"),
        }))
    }

    #[test]
    fn the_variable_wins_over_the_file() {
        let file = auths(KEY, "file");
        for (variable, expected) in [
            (auths(KEY, "variable"), "variable"),
            (auths("other.example.com", "variable"), "file"),
            (String::new(), "file"),
            ("{".to_owned(), "file"),
        ] {
            assert_eq!(user(&variable, &file), Ok(Some(expected.to_owned())), "{variable}");
        }
    }

    #[test]
    fn a_malformed_configuration_is_reported_and_an_empty_one_is_not() {
        let malformed = "{\"credHelpers\": \"hunter2\"}";
        assert_eq!(user("", malformed), Err("config.json is not valid in line 1".to_owned()));
        assert_eq!(user("{", ""), Err("DOCKER_AUTH_CONFIG is not valid in line 1".to_owned()));
        for empty in ["", "\n", "{}", "{\"auths\": {}, \"credsStore\": \"\"}"] {
            assert_eq!(user("", empty), Ok(None), "{empty}");
        }
    }

    #[test]
    fn a_helper_wins_over_auths() {
        let text = json!({
            "auths": {"a": {}}, "credsStore": "default", "credHelpers": {"b": "own", "c": ""},
        });
        let config = Config::parse("config.json", text.to_string().as_bytes()).expect("valid");
        assert_eq!(config.source("a"), json!({"credsStore": "default"}));
        assert_eq!(config.source("b"), json!({"credsStore": "own"}));
        assert_eq!(config.source("c"), json!({"auths": {"a": {}}}));
    }
}
