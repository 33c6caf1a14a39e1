//! Pebble, an ACME authority for tests, with a DNS server that leads every name to the third machine.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use flocker_base::durable::write_plain;
use serde_json::json;

use super::laptop::output;
use crate::project::eventually;

pub(super) const DIRECTORY: &str = "https://10.77.0.254:14000/dir";
/// Short enough for the test to see a renewal.
const VALIDITY_SECONDS: u64 = 30;

pub(super) struct Pebble {
    processes: Vec<Child>,
    /// The certificate of its own API.
    pub(super) api_root: PathBuf,
    /// The root of the certificates that it issues.
    pub(super) root: PathBuf,
}

impl Pebble {
    pub(super) async fn start(directory: &Path) -> Result<Self> {
        let [api_root, key, config, root] =
            ["pebble.pem", "pebble.key", "pebble.json", "root.pem"].map(|it| directory.join(it));
        let own = rcgen::generate_simple_self_signed(["10.77.0.254".to_owned()])?;
        write_plain(&api_root, own.cert.pem().as_bytes(), 0o600)?;
        write_plain(&key, own.signing_key.serialize_pem().as_bytes(), 0o600)?;
        let settings = json!({"pebble": {
            "listenAddress": "10.77.0.254:14000", "managementListenAddress": "10.77.0.254:15000",
            "certificate": api_root, "privateKey": key, "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": VALIDITY_SECONDS,
        }});
        write_plain(&config, settings.to_string().as_bytes(), 0o600)?;
        let mut dns = Command::new("pebble-challtestsrv");
        dns.args(["-defaultIPv4=10.77.0.3", "-defaultIPv6=", "-dns01=127.0.0.1:8053"]);
        dns.args(["-http01=", "-https01=", "-tlsalpn01=", "-management=127.0.0.1:8055"]);
        let mut authority = Command::new("pebble");
        authority.args(["-dnsserver", "127.0.0.1:8053", "-config"]).arg(&config);
        // No random pauses and refusals, and every order is validated.
        authority.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0");
        authority.env("PEBBLE_AUTHZREUSE", "0");
        let log =
            OpenOptions::new().create(true).append(true).open(directory.join("pebble.log"))?;
        let mut pebble = Self { processes: Vec::new(), api_root, root };
        for mut command in [dns, authority] {
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
            pebble.processes.push(command.spawn().context("cannot run pebble: install it")?);
        }
        eventually("pebble answers", || async {
            let mut curl = Command::new("curl");
            curl.args(["-q", "--fail", "--noproxy", "*", "https://10.77.0.254:15000/roots/0"]);
            output(curl.arg("--cacert").arg(&pebble.api_root).arg("--output").arg(&pebble.root))
        })
        .await?;
        Ok(pebble)
    }

    /// Has a name resolve to an address where nothing listens.
    pub(super) fn misdirect(&self, host: &str) -> Result<()> {
        let record = json!({"host": host, "addresses": ["10.77.0.254"]}).to_string();
        let mut curl = Command::new("curl");
        curl.args(["-q", "--fail", "--noproxy", "*", "--data", &record]);
        output(curl.arg("http://127.0.0.1:8055/add-a")).map(drop)
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        for process in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
        }
    }
}
