//! Where backups are, and the secrets that open them. Pure. No error quotes its input.

use std::collections::BTreeMap;
use std::fmt;

use flocker_base::settings_file;
use serde::{Deserialize, Serialize};

const MAX_LOCATION: usize = 512;
const MAX_FILE: usize = 8192;
const KEY_LENGTH: std::ops::RangeInclusive<usize> = 20..=256;
/// The variables that restic may get, and whether each is secret. Others could make it run a program.
const VARIABLES: [(&str, bool); 8] = [
    ("AWS_ACCESS_KEY_ID", true),
    ("AWS_SECRET_ACCESS_KEY", true),
    ("AWS_SESSION_TOKEN", true),
    ("AWS_DEFAULT_REGION", false),
    ("RESTIC_REST_USERNAME", false),
    ("RESTIC_REST_PASSWORD", true),
    ("RESTIC_CACERT", false),
    ("HTTPS_PROXY", true),
];

/// A prefix of restic repositories, without a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Location(String);

impl TryFrom<String> for Location {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let text = text.trim().trim_end_matches('/');
        if text.len() > MAX_LOCATION || text.contains(char::is_control) {
            return Err("a location has at most 512 bytes, and no control characters");
        }
        let (scheme, rest) =
            text.split_once(':').filter(|_| !text.starts_with('/')).unwrap_or(("", text));
        let url = ["https://", "http://"].iter().find_map(|prefix| rest.strip_prefix(prefix));
        let address = url.unwrap_or(rest);
        let is_word = |text: &str| {
            text.starts_with(|first: char| first.is_ascii_alphanumeric() || "[_".contains(first))
        };
        let is_valid = match scheme {
            "" => text.starts_with('/'),
            "s3" | "rest" if address.contains(['@', '?', '#']) => {
                return Err(
                    "a location must not contain a login or a query: use --credentials FILE",
                );
            }
            "s3" => is_word(address) && address.contains('/'),
            "rest" => url.is_some_and(is_word),
            "sftp" => {
                let target = rest.strip_prefix("//").unwrap_or(rest);
                let (user, host) = target.rsplit_once('@').unwrap_or(("root", target));
                is_word(user)
                    && !user.contains(':')
                    && is_word(host)
                    && host.contains([':', '/'])
                    && !host.ends_with(':')
            }
            _ => false,
        };
        is_valid.then(|| Self(text.to_owned())).ok_or(
            "a location is s3:HOST/BUCKET[/PREFIX], sftp:USER@HOST:PATH, rest:URL or an absolute path",
        )
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn lines(file: &[u8]) -> Result<Vec<(usize, String)>, String> {
    if file.len() > MAX_FILE {
        return Err(format!("it is larger than {MAX_FILE} bytes"));
    }
    Ok(settings_file::lines(file))
}

/// The password of every repository of a location.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key(String);

impl Key {
    pub fn generate(random: &[u8; 32]) -> Self {
        Self(data_encoding::HEXLOWER.encode(random))
    }

    pub fn parse(file: &[u8]) -> Result<Self, String> {
        match &lines(file)?[..] {
            [(_, key)]
                if KEY_LENGTH.contains(&key.len())
                    && key.bytes().all(|byte| matches!(byte, b' '..=b'~')) =>
            {
                Ok(Self(key.clone()))
            }
            _ => Err("a recovery key is one line of 20 to 256 ASCII characters".to_owned()),
        }
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// The login to the storage, as restic's variables.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials(BTreeMap<String, String>);

impl Credentials {
    /// Reads `NAME=VALUE` lines, as in a shell script or one profile of AWS's file.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        let mut all = BTreeMap::new();
        for (number, line) in lines(file)?.iter().filter(|(_, line)| !line.starts_with('[')) {
            let (name, value) =
                line.trim_start_matches("export ").split_once('=').unwrap_or_default();
            let (name, value) = (name.trim().to_ascii_uppercase(), value.trim());
            let name = if matches!(&*name, "REGION" | "AWS_REGION") {
                "AWS_DEFAULT_REGION"
            } else {
                &name
            };
            let names = VARIABLES.map(|(name, _)| name);
            if !names.contains(&name) {
                return Err(format!(
                    "line {number} must be NAME=VALUE, with one of {}",
                    names.join(", ")
                ));
            }
            let (value, _) = settings_file::value(value).unwrap_or_default();
            if value.is_empty()
                || value.contains(|letter: char| letter.is_control() || letter == '\u{fffd}')
            {
                return Err(format!("line {number} has no valid value for {name}"));
            }
            if all.insert(name.to_owned(), value.to_owned()).is_some_and(|earlier| earlier != value)
            {
                return Err(format!("line {number} sets {name} a second time"));
            }
        }
        Ok(Self(all))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Access {
    pub location: Location,
    pub key: Key,
    pub credentials: Credentials,
    /// In bytes per second.
    pub upload_limit: Option<u64>,
}

impl Access {
    /// Without keys for S3, restic would use the identity of the machine that it runs on.
    pub fn check(&self) -> Result<(), &'static str> {
        let has = |name: &str| self.credentials.0.get(name).is_some_and(|value| !value.is_empty());
        if self.location.0.starts_with("s3:")
            && !(has("AWS_ACCESS_KEY_ID") && has("AWS_SECRET_ACCESS_KEY"))
        {
            return Err(
                "S3 needs --credentials FILE, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            );
        }
        Ok(())
    }

    pub fn environment(&self) -> impl Iterator<Item = (&str, &String)> {
        let given =
            VARIABLES.iter().filter_map(|(name, _)| Some((*name, self.credentials.0.get(*name)?)));
        given.chain([("RESTIC_PASSWORD", &self.key.0)])
    }

    /// Servers quote logins in their errors.
    pub fn redact(&self, text: &str) -> String {
        let secrets = self.environment().filter(|(name, _)| !VARIABLES.contains(&(name, false)));
        secrets.fold(text.to_owned(), |text, (_, secret)| text.replace(secret, "***"))
    }
}
