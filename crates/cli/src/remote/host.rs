//! The address of a machine: `ssh://[USER@]HOST[:PORT][/SOCKET]` or `https://HOST[:PORT]`. No part of it can be
//! read as an option of `ssh`, or as syntax by the shell of a `ProxyCommand`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest address, in bytes.
const MAX_LEN: usize = 512;

/// A machine that is reached by SSH, or whose agent is reached by HTTPS.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Host {
    is_https: bool,
    user: Option<String>,
    /// A name, an alias of the user's SSH configuration, or an IP address without brackets.
    name: String,
    port: Option<u16>,
    socket: Option<String>,
}

impl Host {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The port of its HTTPS listener, unless it is reached by SSH.
    pub(crate) fn https_port(&self) -> Option<u16> {
        self.is_https.then(|| self.port.unwrap_or(flocker_api::access::DEFAULT_PORT))
    }

    /// The agent's socket on that machine, if it is not the default one.
    pub(crate) fn socket(&self) -> Option<&str> {
        self.socket.as_deref()
    }

    /// The arguments of `ssh` that name it. They end its options.
    pub(crate) fn ssh_arguments(&self) -> Vec<String> {
        let user = self.user.iter().flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self.port.iter().flat_map(|port| ["-p".to_owned(), port.to_string()]);
        user.chain(port).chain(["--".to_owned(), self.name.clone()]).collect()
    }
}

fn word(text: &str, what: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if text.is_empty() || text.starts_with('-') || !text.chars().all(is_plain) {
        return Err(format!(
            "the {what} must consist of letters, digits, '.', '_' and '-', and not begin with '-'"
        ));
    }
    Ok(text.to_owned())
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > MAX_LEN || text.contains(char::is_control) {
            return Err(format!("an address must have at most {MAX_LEN} printable characters"));
        }
        let https = text.strip_prefix("https://");
        let rest = https.or_else(|| text.strip_prefix("ssh://")).unwrap_or(text);
        if rest.contains("://") {
            return Err("only SSH and HTTPS are supported".to_owned());
        }
        let (authority, socket) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_https = https.is_some();
        if is_https && (socket.len() > 1 || authority.contains('@')) {
            return Err("an HTTPS address has no user and no path".to_owned());
        }
        let (user, address) = match authority.split_once('@') {
            Some((user, address)) => (Some(word(user, "user name")?), address),
            None => (None, authority),
        };
        let (name, port) = match address.strip_prefix('[').and_then(|it| it.split_once(']')) {
            Some((ip, port)) => {
                (ip.parse::<Ipv6Addr>().map_err(|error| error.to_string())?.to_string(), port)
            }
            None => {
                let (name, port) = address.split_at(address.find(':').unwrap_or(address.len()));
                (word(name, "host name")?, port)
            }
        };
        let port = match port.strip_prefix(':').map(str::parse::<u16>) {
            None if port.is_empty() => None,
            Some(Ok(port @ 1..)) => Some(port),
            _ => return Err("the port must be a number from 1 to 65535".to_owned()),
        };
        Ok(Self {
            is_https,
            user,
            name,
            port,
            socket: (socket.len() > 1).then(|| socket.to_owned()),
        })
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_https { "https://" } else { "ssh://" })?;
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        if self.name.contains(':') {
            write!(f, "[{}]", self.name)?;
        } else {
            f.write_str(&self.name)?;
        }
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(self.socket().unwrap_or_default())
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_become_arguments_of_ssh() {
        for (text, shown, arguments) in [
            ("eu-1", "ssh://eu-1", "-- eu-1"),
            ("ops@10.0.0.1:2222/", "ssh://ops@10.0.0.1:2222", "-l ops -p 2222 -- 10.0.0.1"),
            ("ssh://[::1]:22/run/a b.sock", "ssh://[::1]:22/run/a b.sock", "-p 22 -- ::1"),
        ] {
            let host: Host = text.parse().expect(text);
            assert_eq!(host.to_string(), shown);
            assert_eq!(host.ssh_arguments().join(" "), arguments);
            assert_eq!(shown.parse(), Ok(host));
        }
    }

    #[test]
    fn an_https_address_has_the_apis_port_by_default() {
        for (text, port) in
            [("https://a/", Some(4525)), ("https://[::1]:1", Some(1)), ("a:1", None)]
        {
            assert_eq!(text.parse::<Host>().expect(text).https_port(), port);
        }
    }

    #[test]
    fn options_and_shell_syntax_are_refused() {
        let long = "a".repeat(MAX_LEN + 1);
        for text in [
            "",
            "ssh://",
            "-V",
            "-v@a",
            "a@-v",
            "a b",
            "a;b",
            "$(a)@b",
            "a@b@c",
            "u:pw@a",
            "a:0",
            "a:",
            "a:x",
            "[a]",
            "[::1]x",
            "tcp://a",
            "a/\n",
            "http://a",
            "https://u@a",
            "https://a/v1",
            &long,
        ] {
            assert!(text.parse::<Host>().is_err(), "{text:?}");
        }
    }
}
