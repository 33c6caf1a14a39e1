//! `secrets` of a deployment file: where their values come from, and which file of a service has which.
//! A value is never shown, neither here nor in an error.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use flocker_model::MAX_SECRET;
use flocker_model::{SecretName, SecretUse};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::error::{Fault, ManifestError, Problem};
use super::keys::{SECRET, SECRET_USE};
use super::read::{self, Fields};
use super::yaml::{Entry, Node, Value};

/// Most secrets of one file, and most of one service.
pub(super) const MAX_SECRETS: usize = 256;
/// Where containers have them unless told otherwise.
const FOLDER: &str = "/run/secrets";
/// Everybody in the container may read them, as in Compose.
const MODE: u32 = 0o444;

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

/// The section of the whole file.
pub(super) fn section(entry: Entry) -> Result<Vec<SecretDraft>, Problem> {
    let entries = match entry.value.value {
        Value::Null => Vec::new(),
        Value::Map(entries) => entries,
        other => {
            let what = format!("expected a mapping of names, not {}", other.kind());
            return Err(Problem::new(entry.line, "secrets", what));
        }
    };
    if entries.len() > MAX_SECRETS {
        let what = format!("too many entries for one file: {}", entries.len());
        return Err(Problem::new(entry.line, "secrets", what)
            .hint(format!("deploy at most {MAX_SECRETS} at a time")));
    }
    let mut drafts = BTreeMap::new();
    for entry in entries {
        let path = format!("secrets.{}", read::shown(&entry.key));
        let name = name(&entry.key, entry.line, &path)?;
        let source = source(&name, entry, &path)?;
        drafts.insert(name.clone(), SecretDraft { name, source });
    }
    Ok(drafts.into_values().collect())
}

pub(super) fn name(text: &str, line: usize, path: &str) -> Result<SecretName, Problem> {
    SecretName::new(text).map_err(|error| {
        let what = format!("'{}' is not a valid secret name", read::shown(text));
        Problem::new(line, path, what).hint(error.to_string())
    })
}

fn source(name: &SecretName, entry: Entry, path: &str) -> Result<SecretSource, Problem> {
    let line = entry.line;
    let mut fields = Fields::open(entry.value, path, &SECRET)?;
    if let Some(given) = fields.take("name") {
        let path = format!("{path}.name");
        if read::text(&given.value, &path)? != name.as_str() {
            return Err(Problem::new(given.line, &path, "a secret's name must match its key")
                .hint("rename the key, and remove 'name'"));
        }
    }
    let mut sources = Vec::new();
    if let Some(entry) = fields.take("external") {
        let choices = [("true", true), ("false", false)];
        if read::choice(&entry.value, &format!("{path}.external"), &choices)? {
            sources.push(SecretSource::External);
        }
    }
    if let Some(entry) = fields.take("file") {
        let file = read::text(&entry.value, &format!("{path}.file"))?;
        sources.push(SecretSource::File(file.into()));
    }
    if let Some(entry) = fields.take("environment") {
        let variable = read::text(&entry.value, &format!("{path}.environment"))?;
        sources.push(SecretSource::Environment(variable.to_owned()));
    }
    match (sources.pop(), sources.is_empty()) {
        (Some(source), true) => Ok(source),
        _ => Err(Problem::new(line, path, "a secret must have exactly one source").hint(
            "use one of: external: true (set with 'flocker secret set'), file: PATH, \
                 environment: VARIABLE",
        )),
    }
}

/// The secrets of one service, in either form.
pub(super) fn uses(entry: Entry, path: &str, contained: bool) -> Result<Vec<SecretUse>, Problem> {
    let line = entry.line;
    let items = read::list(entry.value, path)?;
    if items.len() > MAX_SECRETS {
        let what = format!("a service can use at most {MAX_SECRETS} secrets");
        return Err(Problem::new(line, path, what).hint("combine several into one"));
    }
    let mut uses: Vec<SecretUse> = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let path = format!("{path}[{index}]");
        let line = item.line;
        let one = one_use(item, &path, contained)?;
        if uses.iter().any(|other| other.target == one.target) {
            let what = format!("two secrets use the file '{}'", read::shown(&one.target));
            return Err(Problem::new(line, &path, what).hint("change the 'target' of one of them"));
        }
        uses.push(one);
    }
    Ok(uses)
}

fn one_use(item: Node, path: &str, contained: bool) -> Result<SecretUse, Problem> {
    let line = item.line;
    if let Value::Scalar(text) = &item.value {
        let secret = name(text, line, path)?;
        let target = target(secret.as_str(), line, path, contained)?;
        return Ok(SecretUse { secret, target, uid: None, gid: None, mode: MODE });
    }
    let mut fields = Fields::open(item, path, &SECRET_USE)?;
    let Some(source) = fields.take("source") else {
        return Err(
            Problem::new(line, path, "'source' is missing").hint("set it to the secret's name")
        );
    };
    let at = format!("{path}.source");
    let secret = name(read::text(&source.value, &at)?, source.line, &at)?;
    let at = format!("{path}.target");
    let target = match fields.take("target") {
        Some(entry) => target(read::text(&entry.value, &at)?, entry.line, &at, contained)?,
        None => target(secret.as_str(), line, path, contained)?,
    };
    let mut number = |key: &str| {
        let path = format!("{path}.{key}");
        let read = |entry: Entry| {
            let text = read::text(&entry.value, &path)?;
            // The last number stands for no user at all.
            text.parse().ok().filter(|id| *id != u32::MAX).ok_or_else(|| {
                let what = format!("'{}' is not a numeric user or group ID", read::shown(text));
                Problem::new(entry.line, &path, what).hint("use an ID such as 999")
            })
        };
        fields.take(key).map(read).transpose()
    };
    let (uid, gid) = (number("uid")?, number("gid")?);
    let mode = match fields.take("mode") {
        Some(entry) => mode(&entry, &format!("{path}.mode"))?,
        None => MODE,
    };
    Ok(SecretUse { secret, target, uid, gid, mode })
}

/// Where the service sees it: in a container a path, of a process a name.
fn target(text: &str, line: usize, path: &str, contained: bool) -> Result<String, Problem> {
    let plain = !text.is_empty()
        && text.len() <= 1024
        && !text.ends_with('/')
        && !text.chars().any(char::is_control)
        && !text.split('/').skip(1).any(str::is_empty)
        && !text.split('/').any(|part| matches!(part, "." | ".."));
    match text {
        _ if !plain => {}
        _ if !contained && text.contains('/') => {
            let what = "a process reads its secrets from the directory $FLOCKER_SECRETS";
            return Err(Problem::new(line, path, what).hint("use a file name without a directory"));
        }
        // The system's longest name.
        _ if !contained && text.len() > 255 => {}
        _ if contained && !text.starts_with('/') => return Ok(format!("{FOLDER}/{text}")),
        _ => return Ok(text.to_owned()),
    }
    let what = format!("'{}' is not a valid file name", read::shown(text));
    Err(Problem::new(line, path, what).hint("use a name such as 'db_password'"))
}

fn mode(entry: &Entry, path: &str) -> Result<u32, Problem> {
    let text = read::text(&entry.value, path)?;
    let octal = text.strip_prefix("0o").or_else(|| text.strip_prefix('0'));
    let mode = octal.and_then(|digits| u32::from_str_radix(digits, 8).ok());
    // It is read alone.
    mode.filter(|mode| mode & !0o555 == 0 && *mode != 0).ok_or_else(|| {
        let what = format!("'{}' is not a valid file mode", read::shown(text));
        Problem::new(entry.line, path, what)
            .hint("use a mode such as 0444 or 0400, with the leading 0")
    })
}

/// Puts the values in that are in files and variables of whoever deploys.
pub(super) fn resolve(
    drafts: &mut [SecretDraft],
    manifest: &str,
    folder: &Path,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ManifestError> {
    for SecretDraft { name, source } in drafts {
        let wrong = |key: &str, what: String, hint: &str| {
            let path = format!("secrets.{name}.{key}");
            let fault =
                Fault { file: manifest.to_owned(), line: 0, path, what, hint: hint.to_owned() };
            ManifestError::Wrong(fault)
        };
        let value = match source {
            SecretSource::External | SecretSource::Value(_) => continue,
            SecretSource::File(path) => read_file(&folder.join(path))?,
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
    }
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
