//! The keys of a service's `x-flocker` that say what a move does with its connections.

use flocker_model::{DrainOptions, SecretUse};

use crate::error::Problem;
use crate::read::{self, Fields};
use crate::yaml::Value;

/// The most database users that a service may name.
const MAX_PASSWORD_FILES: usize = 64;

/// Takes them from `x-flocker`. `secrets` are the service's own; without them it is a process.
pub(super) fn take(
    fields: &mut Fields,
    secrets: Option<&[SecretUse]>,
    path: &str,
) -> Result<DrainOptions, Problem> {
    let mut options = DrainOptions::default();
    for key in ["carry-sessions", "drain-timeout", "password-files"] {
        let Some(entry) = fields.take(key) else { continue };
        let path = read::below(path, key);
        let Some(secrets) = secrets else {
            let problem = Problem::new(entry.line, &path, "this key applies only to containers");
            return Err(problem.hint("add 'image', or remove the key"));
        };
        match (key, &entry.value.value) {
            ("carry-sessions", _) => {
                let choices = [("true", false), ("false", true)];
                options.ends_sessions = read::choice(&entry.value, &path, &choices)?;
            }
            ("drain-timeout", _) => {
                let timeout = read::span(&entry.value, &path, 0, DrainOptions::MAX_TIMEOUT_MS)?;
                options.timeout_ms = Some(timeout);
            }
            (_, Value::Map(users)) if users.len() <= MAX_PASSWORD_FILES => {
                for user in users {
                    let path = read::below(&path, &read::shown(&user.key));
                    let file = read::text(&user.value, &path)?;
                    if secrets.iter().all(|secret| secret.target != file) {
                        let what = format!("the service has no secret at '{}'", read::shown(file));
                        let hint = "list the secret in 'secrets', and write /run/secrets/NAME";
                        return Err(Problem::new(user.line, &path, what).hint(hint));
                    }
                    options.password_files.insert(user.key.clone(), file.to_owned());
                }
            }
            _ => {
                let what = format!("expected a mapping of at most {MAX_PASSWORD_FILES} users");
                let hint = "write it as {app: /run/secrets/app_password}";
                return Err(Problem::new(entry.line, &path, what).hint(hint));
            }
        }
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::SERVICE_FLOCKER;

    fn options(text: &str, is_container: bool) -> Result<DrainOptions, Problem> {
        let secret = "app".parse().expect("a name");
        let target = "/run/secrets/app".to_owned();
        let secrets = [SecretUse { secret, target, uid: None, gid: None, mode: 0o444 }];
        let node = crate::yaml::parse(text).expect("YAML");
        let mut fields = Fields::open(node, "x-flocker", &SERVICE_FLOCKER)?;
        take(&mut fields, is_container.then_some(&secrets[..]), "x-flocker")
    }

    #[test]
    fn the_keys_are_read_and_checked() {
        let all =
            "{carry-sessions: false, drain-timeout: 2m, password-files: {anna: /run/secrets/app}}";
        let password_files = [("anna".to_owned(), "/run/secrets/app".to_owned())].into();
        let expected =
            DrainOptions { ends_sessions: true, password_files, timeout_ms: Some(120_000) };
        assert_eq!(options(all, true).ok(), Some(expected));
        assert!(options(all, false).is_err(), "a process");
        for wrong in [
            "carry-sessions: maybe",
            "drain-timeout: 11m",
            "password-files: [a]",
            "password-files: {a: /etc/shadow}",
        ] {
            assert!(options(wrong, true).is_err(), "{wrong}");
        }
    }
}
