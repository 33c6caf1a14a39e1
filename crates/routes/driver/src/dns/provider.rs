//! Words the update of a name's address records, for `nsupdate` or the user's command. An update never
//! leaves a set of records empty, and concerns no other name or type. Pure.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use flocker_agent::node::program::{Credentials, ProgramCall};
use serde::{Deserialize, Serialize};

const TIME_LIMIT: Duration = Duration::from_secs(20);
const DNS_PORT: u16 = 53;
const DEFAULT_TTL_SECONDS: u32 = 30;

/// How one name is updated. The map has it encrypted.
#[derive(Serialize, Deserialize)]
pub(crate) struct Provider {
    /// `None` for RFC 2136.
    pub(crate) command: Option<String>,
    pub(crate) credentials: Credentials,
    pub(crate) ttl_seconds: u32,
    pub(crate) allows_private: bool,
}

impl Default for Provider {
    fn default() -> Self {
        Self {
            command: None,
            credentials: Credentials::default(),
            ttl_seconds: DEFAULT_TTL_SECONDS,
            allows_private: false,
        }
    }
}

/// The settings that a request gives. The others stay as they are.
#[derive(Default)]
pub(crate) struct Change {
    /// An empty one returns to RFC 2136.
    pub(crate) command: Option<String>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) ttl_seconds: Option<u32>,
    pub(crate) allows_private: Option<bool>,
}

impl Change {
    pub(crate) fn onto(self, stored: Provider) -> Provider {
        Provider {
            command: self.command.or(stored.command).filter(|command| !command.is_empty()),
            credentials: self.credentials.unwrap_or(stored.credentials),
            ttl_seconds: self.ttl_seconds.unwrap_or(stored.ttl_seconds),
            allows_private: self.allows_private.unwrap_or(stored.allows_private),
        }
    }
}

impl Provider {
    /// One call for each type of which there are addresses.
    pub(crate) fn calls(
        &self,
        name: &str,
        addresses: &[IpAddr],
    ) -> Result<Vec<ProgramCall>, String> {
        let (mut calls, ttl) = (Vec::new(), self.ttl_seconds.to_string());
        for (kind, is_ipv4) in [("A", true), ("AAAA", false)] {
            let own = addresses.iter().filter(|address| address.is_ipv4() == is_ipv4);
            let own = Vec::from_iter(own.map(IpAddr::to_string));
            let call = match &self.command {
                _ if own.is_empty() => continue,
                Some(command) => ProgramCall::shell(command, TIME_LIMIT)
                    .variable("FLOCKER_DNS_NAME", name)
                    .variable("FLOCKER_DNS_TYPE", kind)
                    .variable("FLOCKER_DNS_TTL", &ttl)
                    .variable("FLOCKER_DNS_ADDRESSES", &own.join(" ")),
                None => {
                    let mut lines = self.login()?;
                    // A server would ignore records beside an alias, and report success.
                    lines.push(format!("prereq nxrrset {name}. CNAME"));
                    lines.push(format!("update delete {name}. {kind}"));
                    lines.extend(
                        own.iter().map(|one| format!("update add {name}. {ttl} {kind} {one}")),
                    );
                    let key_file =
                        self.variable("TSIG_FILE").into_iter().flat_map(|own| ["-k", own]);
                    let arguments = ["nsupdate", "-v", "-t", "8"].into_iter().chain(key_file);
                    let mut call =
                        ProgramCall::new(arguments.map(str::to_owned).collect(), TIME_LIMIT);
                    call.input = lines.join("\n") + "\nsend\n";
                    call
                }
            };
            calls.push(call.credentials(&self.credentials));
        }
        Ok(calls)
    }

    /// The variables are lego's, under their present or their former names, so that one file serves records and
    /// certificates.
    fn variable(&self, name: &str) -> Option<&str> {
        ["DNSUPDATE", "RFC2136"]
            .iter()
            .find_map(|prefix| self.credentials.get(&format!("{prefix}_{name}")))
    }

    fn login(&self) -> Result<Vec<String>, String> {
        let word = |name: &str| {
            let value = self.variable(name);
            value.filter(|value| value.bytes().all(|byte| byte.is_ascii_graphic())).ok_or_else(|| {
                format!(
                    "without --command, the credentials must set RFC2136_{name} or DNSUPDATE_{name} to one word"
                )
            })
        };
        let (host, port) =
            server(word("NAMESERVER")?).ok_or("the name server must be HOST or HOST:PORT")?;
        let mut lines = vec![format!("server {host} {port}")];
        if self.variable("TSIG_FILE").is_none() {
            let algorithm = word("TSIG_ALGORITHM")?.trim_end_matches('.');
            lines.push(format!("key {algorithm}:{} {}", word("TSIG_KEY")?, word("TSIG_SECRET")?));
        }
        Ok(lines)
    }
}

/// Reads a name server's `HOST` or `HOST:PORT`.
pub(crate) fn server(text: &str) -> Option<(String, u16)> {
    let address = text
        .parse::<SocketAddr>()
        .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT)));
    if let Ok(address) = address {
        return Some((address.ip().to_string(), address.port()));
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, DNS_PORT),
    };
    let is_valid = (1..=253).contains(&host.len())
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    is_valid.then(|| (host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_replaces_one_type_at_once_and_has_the_key_in_its_input() {
        let file = "RFC2136_NAMESERVER=[::1]:54\nRFC2136_TSIG_ALGORITHM=hmac-sha256.\n\
            RFC2136_TSIG_KEY=k\nRFC2136_TSIG_SECRET=c2VjcmV0";
        let credentials = Credentials::parse(file.as_bytes()).unwrap();
        let provider =
            Provider { command: None, credentials, ttl_seconds: 30, allows_private: false };
        let calls = provider.calls("a.example", &[[192, 0, 2, 1].into()]).unwrap();
        let expected = "server ::1 54\nkey hmac-sha256:k c2VjcmV0\nprereq nxrrset a.example. CNAME\n\
            update delete a.example. A\nupdate add a.example. 30 A 192.0.2.1\nsend\n";
        assert_eq!(Vec::from_iter(calls.iter().map(|call| call.input.as_str())), [expected]);
        assert!(provider.calls("a.example", &[]).unwrap().is_empty());

        let file = b"DNSUPDATE_NAMESERVER=ns.example\nDNSUPDATE_TSIG_FILE=/etc/update.key";
        let provider = Provider { credentials: Credentials::parse(file).unwrap(), ..provider };
        let call = provider.calls("a.example", &[[192, 0, 2, 1].into()]).unwrap().remove(0);
        assert!(call.arguments.ends_with(&["-k".to_owned(), "/etc/update.key".to_owned()]));
        assert!(call.input.starts_with("server ns.example 53\nprereq"), "{}", call.input);
    }

    #[test]
    fn a_name_keeps_the_settings_that_are_left_out() {
        let old = || Provider {
            command: Some("set-records".to_owned()),
            credentials: Credentials::parse(b"TOKEN=a").unwrap(),
            ttl_seconds: 60,
            allows_private: true,
        };
        let none = Change::default;
        let empty = Credentials::default;
        for (change, expected) in [
            (none(), old()),
            (Change { ttl_seconds: Some(5), ..none() }, Provider { ttl_seconds: 5, ..old() }),
            (
                Change { command: Some(String::new()), ..none() },
                Provider { command: None, ..old() },
            ),
            (
                Change { credentials: Some(empty()), ..none() },
                Provider { credentials: empty(), ..old() },
            ),
            (
                Change { allows_private: Some(false), ..none() },
                Provider { allows_private: false, ..old() },
            ),
        ] {
            assert_eq!(serde_json::json!(change.onto(old())), serde_json::json!(expected));
        }
    }
}
