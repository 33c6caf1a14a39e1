//! Secrets and where their values come from. A value is never shown, not even in an error.

use std::fmt;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use flocker_model::{MAX_SECRET, SecretName};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::error::{ManifestError, Problem};
use super::read;

/// A secret's value, which is never displayed. It is serialized as Base64.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct SecretValue(Zeroizing<Vec<u8>>);

impl SecretValue {
    /// The value with these bytes.
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(..)")
    }
}

impl TryFrom<String> for SecretValue {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let text = Zeroizing::new(text);
        BASE64
            .decode(text.as_bytes())
            .map(Self::new)
            .map_err(|_why| "a secret's value must be Base64")
    }
}

impl From<SecretValue> for String {
    fn from(value: SecretValue) -> Self {
        BASE64.encode(&value.0)
    }
}

/// A secret referenced by a deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SecretDraft {
    /// Its name.
    pub name: SecretName,
    /// Where its value comes from.
    pub source: SecretSource,
}

/// Where a secret's value comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SecretSource {
    /// The secret already exists in the cluster.
    External,
    /// A file relative to the deployment file.
    File(PathBuf),
    /// An environment variable of the deploying client.
    Environment(String),
    /// An inline value.
    Value(SecretValue),
}

pub(super) fn name(text: &str, line: usize, path: &str) -> Result<SecretName, Problem> {
    SecretName::new(text).map_err(|error| {
        let what = format!("'{}' is not a valid secret name", read::shown(text));
        Problem::new(line, path, what).hint(error.to_string())
    })
}

/// Replaces a file or a variable with its value. `manifest` names the deployment file in errors.
pub(super) fn resolve(
    SecretDraft { name, source }: &mut SecretDraft,
    manifest: &str,
    directory: &Path,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ManifestError> {
    let wrong = |key: &str, what: String, hint: &str| {
        let problem = Problem::new(0, &format!("secrets.{name}.{key}"), what);
        ManifestError::Wrong(problem.hint(hint).in_file(manifest))
    };
    let value = match source {
        SecretSource::External | SecretSource::Value(_) => return Ok(()),
        SecretSource::File(path) => read_file(&directory.join(path))?,
        SecretSource::Environment(variable) => {
            let value = lookup(variable).ok_or_else(|| {
                let what = format!("the variable {} is not set", read::shown(variable));
                wrong("environment", what, "set it for this command")
            })?;
            SecretValue::new(value.into_bytes())
        }
    };
    if value.bytes().len() > MAX_SECRET {
        let what = format!("it is larger than {MAX_SECRET} bytes");
        return Err(wrong("file", what, "put larger data in the service's volume or image"));
    }
    *source = SecretSource::Value(value);
    Ok(())
}

/// Reads a secret from a file, up to a little more than one may have.
///
/// # Errors
/// [`ManifestError::Missing`] or [`ManifestError::Unreadable`].
pub fn read_file(path: &Path) -> Result<SecretValue, ManifestError> {
    use std::io::Read as _;
    let unreadable = |source: std::io::Error| match source.kind() {
        std::io::ErrorKind::NotFound => ManifestError::Missing(path.to_owned()),
        _ => ManifestError::Unreadable { path: path.to_owned(), source },
    };
    let limit = u64::try_from(MAX_SECRET).unwrap_or(u64::MAX).saturating_add(1);
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(unreadable)?;
    file.take(limit).read_to_end(&mut bytes).map_err(unreadable)?;
    Ok(SecretValue::new(bytes))
}
