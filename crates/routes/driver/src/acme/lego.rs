//! Has the `lego` program order a certificate with a DNS challenge. It uses the cluster's account, and
//! keeps nothing: its directory is private, and lasts for one order.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use flocker_agent::node::program::{Credentials, ProgramCall, Programs};
use flocker_api::https::DnsChallenge;
use flocker_base::durable::write_plain;
use tempfile::TempDir;
use zeroize::Zeroizing;

use super::client::{self, RetryAfter};
use crate::acme::records::Account;

const HELP_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Some providers take a quarter of an hour to publish a record.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// lego names an account's files after an e-mail address. The authority is not told this one.
const USER: &str = "cluster@flocker.invalid";

/// In memory if possible, because it holds keys.
fn directory() -> Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("flocker-lego-").permissions(Permissions::from_mode(0o700));
    let created = builder.tempdir_in("/dev/shm").or_else(|_| builder.tempdir());
    created.context("cannot create a temporary directory")
}

fn call(directory: &Path, arguments: &[&str], time_limit: Duration) -> ProgramCall {
    let arguments = ["lego"].iter().chain(arguments).map(|word| (*word).to_owned());
    ProgramCall::new(arguments.collect(), time_limit)
        .variable("LEGO_PATH", &directory.to_string_lossy())
}

/// Fails unless lego is installed and has help for the provider.
pub(crate) async fn check_installed(programs: &Programs, dns: &DnsChallenge) -> Result<()> {
    let credentials = Credentials::parse(dns.credentials.bytes()).map_err(|why| anyhow!(why))?;
    // Without that variable, lego uses an API that Hetzner has ended.
    if dns.provider == "hetzner"
        && !credentials.variables().any(|(name, _)| name.starts_with("HETZNER_API_TOKEN"))
    {
        bail!("Hetzner's present API needs HETZNER_API_TOKEN, and lego 4.27 or later");
    }
    let directory = directory()?;
    let code = format!("--code={}", dns.provider);
    // Releases have this provider under one name or the other in their help.
    let is_update = ["rfc2136", "dnsupdate"].contains(&dns.provider.as_str());
    let arguments = if is_update { vec!["--version"] } else { vec!["dnshelp", &code] };
    programs.run(call(directory.path(), &arguments, HELP_TIMEOUT)).await.map_err(|why| anyhow!(why))
}

/// Fails unless lego can set the provider up with these credentials. Some builds have help for providers that they
/// lack. lego reads a request only after that, so a run that fails for lack of one has succeeded, and orders nothing.
pub(crate) async fn check_usable(
    programs: &Programs,
    account: &Account,
    dns: &DnsChallenge,
) -> Result<()> {
    const REQUEST: &str = "/nonexistent/flocker.csr";
    let directory = directory()?;
    let subject = format!("--csr={REQUEST}");
    let trial = run_call(programs, directory.path(), account, dns, subject, CHECK_TIMEOUT).await?;
    match programs.run(trial).await {
        Err(output) if !output.contains(REQUEST) => Err(anyhow!(output)),
        _ => Ok(()),
    }
}

/// Prepares the directory for `lego run`. `subject` is the option that says what to order.
async fn run_call(
    programs: &Programs,
    directory: &Path,
    account: &Account,
    dns: &DnsChallenge,
    subject: String,
    time_limit: Duration,
) -> Result<ProgramCall> {
    write_account(directory, account)?;
    let mut options = vec![
        format!("--dns={}", dns.provider),
        format!("--server={}", account.settings.directory),
        format!("--email={USER}"),
        subject,
        "--accept-tos".to_owned(),
    ];
    options.extend(dns.resolvers.iter().map(|resolver| format!("--dns.resolvers={resolver}")));
    // lego insists on the flag even for an account that is bound already.
    options.extend(account.binding.as_ref().map(|_| "--eab".to_owned()));
    let mut arguments = Vec::from_iter(options.iter().map(String::as_str));
    // Release 4 takes the options before the command, and release 5 after it. Debian's tells no version.
    let probe = call(directory, &[arguments[0], "--version"], HELP_TIMEOUT);
    let place = if programs.run(probe).await.is_ok() { arguments.len() } else { 0 };
    arguments.insert(place, "run");
    let mut run = call(directory, &arguments, time_limit);
    if let Some(roots) = &account.settings.roots {
        let file = directory.join("roots.pem");
        write_plain(&file, roots.as_bytes(), 0o600)?;
        run = run.variable("LEGO_CA_CERTIFICATES", &file.to_string_lossy());
    }
    let credentials = Credentials::parse(dns.credentials.bytes()).map_err(|why| anyhow!(why))?;
    // Older releases know only the former names of these variables.
    for (name, value) in credentials.variables() {
        if let Some(rest) = name.strip_prefix("DNSUPDATE_") {
            run = run.variable(&format!("RFC2136_{rest}"), value);
        }
    }
    Ok(run.credentials(&credentials))
}

/// Orders a certificate with a new key, and returns the value of its secret.
pub(crate) async fn order(
    programs: &Programs,
    account: &Account,
    dns: &DnsChallenge,
    host: &str,
) -> Result<Zeroizing<String>> {
    // From release 4.21, lego sleeps through a rate limit without a word.
    client::check_rate_limit(account, host).await?;
    let directory = directory()?;
    let path = directory.path();
    let server = &account.settings.directory;
    let subject = format!("--domains={host}");
    let ordering = run_call(programs, path, account, dns, subject, ORDER_TIMEOUT).await?;
    programs.run(ordering).await.map_err(failure)?;
    let read = |extension: &str| {
        let file = path.join(format!("certificates/{}.{extension}", host.replace('*', "_")));
        fs::read_to_string(file).map(Zeroizing::new).context("lego has left no certificate")
    };
    Ok(Zeroizing::new(format!("{server}\n{}\n{}", *read("crt")?, *read("key")?)))
}

/// Given a key without a registration, lego asks the authority for that key's account.
fn write_account(directory: &Path, account: &Account) -> Result<()> {
    let server: http::Uri = account.settings.directory.parse()?;
    let server = server.authority().context("the directory has no host")?.as_str();
    let own = directory.join("accounts").join(server.replace(':', "_")).join(USER);
    let key = account.credentials["key_pkcs8"].as_str().unwrap_or_default();
    let key =
        sec1(&BASE64URL_NOPAD.decode(key.as_bytes())?).context("the account's key is damaged")?;
    // The places of releases 4 and 5.
    for keys in [own.join("keys"), own.clone()] {
        fs::create_dir_all(&keys)?;
        write_plain(&keys.join(format!("{USER}.key")), key.as_bytes(), 0o600)?;
    }
    let record = format!(r#"{{"id":"{USER}","email":"{USER}"}}"#);
    Ok(write_plain(&own.join("account.json"), record.as_bytes(), 0o600)?)
}

/// A P-256 key as the PEM of RFC 5915, since lego 4.9 cannot read PKCS #8.
fn sec1(pkcs8: &[u8]) -> Option<Zeroizing<String>> {
    const SEQUENCE: &[u8] = b"\x30\x31";
    /// The version, and the head of the secret's 32 bytes.
    const START: &[u8] = b"\x02\x01\x01\x04\x20";
    const CURVE: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    let secret = pkcs8.windows(START.len() + 32).find(|part| part.starts_with(START))?;
    let (label, text) = ("EC PRIVATE KEY", BASE64.encode(&[SEQUENCE, secret, CURVE].concat()));
    Some(Zeroizing::new(format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")))
}

/// lego does not print the header `Retry-After`, but Let's Encrypt repeats it in its reason.
fn failure(reason: String) -> anyhow::Error {
    let time = reason.split_once("retry after ").and_then(|(_, rest)| rest.get(..19));
    match time.map(str::to_owned) {
        Some(time) => RetryAfter { reason, time }.into(),
        None => anyhow!(reason),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::WallTime;

    use super::*;

    #[test]
    fn the_end_of_a_rate_limit_is_read_from_the_output() {
        let error = failure("429 :: too many, retry after 1970-01-01 01:00:00 UTC: see".to_owned());
        let pause = RetryAfter::pause(&error, WallTime::from_millis(600_000));
        assert_eq!(pause, Some(Duration::from_secs(3000)));
    }
}
