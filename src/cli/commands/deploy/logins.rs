//! Reads the user's Docker logins for the registries of a project's images.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use docker_credential::{CredentialRetrievalError as Error, DockerCredential};
use tokio::sync::oneshot;

use crate::cli::output;
use crate::engine::docker::registry::{self, Login};
use crate::manifest::{Deployment, SecretValue};
use crate::render::values::clean;

/// Time for a credential helper, which may ask for a passphrase.
const HELPER_TIMEOUT: Duration = Duration::from_secs(30);
/// The name under which `docker login` stores the default registry.
const DEFAULT_KEY: &str = "https://index.docker.io/v1/";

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
    let lookup = move || drop(sender.send(docker_credential::get_credential(&key)));
    std::thread::Builder::new().spawn(lookup).map_err(|it| it.to_string())?;
    let Ok(Ok(found)) = tokio::time::timeout(HELPER_TIMEOUT, found).await else {
        return Err("the credential helper does not respond".to_owned());
    };
    match found {
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok((!password.is_empty()).then_some(Login::Password { username, password }))
        }
        Ok(DockerCredential::IdentityToken(identitytoken)) => {
            Ok(Some(Login::Token { identitytoken }))
        }
        Err(Error::NoCredentialConfigured | Error::ConfigNotFound | Error::ConfigReadError) => {
            Ok(None)
        }
        Err(Error::HelperFailure { stdout, .. }) if stdout.contains("not found") => Ok(None),
        Err(Error::HelperFailure { helper, .. }) => Err(format!("{helper} failed")),
        Err(error) => Err(error.to_string()),
    }
}
