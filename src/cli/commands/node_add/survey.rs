//! Finds out whether a machine can become a node. It changes nothing there.

use std::collections::BTreeMap;
use std::process::Stdio;

use super::install::CONFIG_HEADER;
use crate::api::{ApiError, ErrorCode};
use crate::cli::commands::CHANGING;
use crate::cli::remote::ssh::{self, Session};
use crate::cli::{config_file, defaults};
use crate::render::values::clean;

/// Prints `NAME=VALUE` lines. Its arguments: the state directory, Docker's socket, the configuration
/// file, and the first line of one that `node add` wrote.
const SCRIPT: &str = r#"
echo "system=$(uname -s)"
echo "arch=$(uname -m)"
echo "hostname=$(uname -n)"
echo "version=$(flocker --version 2>/dev/null)"
[ -d /run/systemd/system ] && echo systemd=yes
[ -S "$2" ] && echo docker=yes
command -v mkfs.btrfs >/dev/null && echo btrfs=yes
for state in "$1" "$(sed -n 's/^state-dir = //p' "$3" 2>/dev/null)"; do
  [ -n "$state" ] && { [ -e "$state/identity" ] || [ -e "$state/outside" ]; } && echo state=yes
done
[ "$(head -n 1 "$3" 2>/dev/null)" != "$4" ] && grep -qs '^[[:space:]]*[a-z]' "$3" && echo "config=$3"
grep -qs '^FLOCKER_[A-Z_]*=.*[[:alnum:]]' /etc/default/flocker && echo config=/etc/default/flocker
exit 0
"#;

/// What a machine has.
#[derive(Debug)]
pub(super) struct Survey(BTreeMap<String, String>);

/// What is to be done there.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) install_binary: bool,
    pub(super) warnings: Vec<&'static str>,
}

impl Survey {
    pub(super) async fn take(
        session: &Session,
        state_dir: Option<&str>,
        docker: Option<&str>,
    ) -> Result<Self, ApiError> {
        let arguments = [
            state_dir.unwrap_or(defaults::SYSTEM_STATE_DIR),
            docker.unwrap_or(defaults::DOCKER_SOCKET),
            config_file::DEFAULT_PATH,
            CONFIG_HEADER,
        ];
        let words = ssh::as_root(&ssh::script(SCRIPT, &arguments));
        Ok(Self::parse(&session.run(&words, Stdio::null(), CHANGING).await?))
    }

    fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let pairs = pairs.filter(|(_, value)| !value.is_empty());
        Self(pairs.map(|(name, value)| (name.to_owned(), clean(value))).collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The name that its agent takes by default.
    pub(super) fn name(&self) -> Option<String> {
        defaults::name_from_host(self.get("hostname")?).map(|name| name.to_string())
    }

    /// `has_binary`: the user named the binary to install.
    pub(super) fn plan(&self, has_binary: bool) -> Result<Plan, ApiError> {
        let refuse = |text: &str, hint: &str| Err(ApiError::new(ErrorCode::Usage, text).hint(hint));
        if self.get("system") != Some("Linux") || self.get("systemd").is_none() {
            let hint = "run 'flocker up' there under its service manager";
            return refuse("it does not run Linux with systemd", hint);
        }
        if self.get("state").is_some() {
            let hint = "start it with 'systemctl enable --now flocker', or upgrade it if it is release 0.1";
            return refuse("it has the state of a node, but its agent is not responding", hint);
        }
        if let Some(file) = self.get("config") {
            let hint = "move that file away, and pass the options after '--'";
            return refuse(&format!("{file} has settings that would be overridden"), hint);
        }
        let own = concat!("flocker ", env!("CARGO_PKG_VERSION"));
        let arch = self.get("arch").unwrap_or("unknown");
        let install_binary = match self.get("version") {
            _ if has_binary => true,
            Some(version) if version == own => false,
            Some(version) => {
                let hint = "upgrade it, or replace it with --binary FILE";
                return refuse(&format!("it has {version}, but this is {own}"), hint);
            }
            None if arch == std::env::consts::ARCH => true,
            None => {
                let hint = format!("specify a flocker binary for {arch} with --binary FILE");
                return refuse("this binary is for another architecture", &hint);
            }
        };
        let missing = [
            (
                "docker",
                "Docker is not running, so the node cannot run containers: install docker.io",
            ),
            (
                "btrfs",
                "mkfs.btrfs is required for btrfs storage but is missing: install btrfs-progs",
            ),
        ];
        let warnings = missing.iter().filter(|it| self.get(it.0).is_none()).map(|it| it.1);
        Ok(Plan { install_binary, warnings: warnings.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(more: &str, has_binary: bool) -> Result<Plan, String> {
        let arch = std::env::consts::ARCH;
        let text = format!("system=Linux\narch={arch}\nversion=\nsystemd=yes\nbtrfs=yes\n{more}");
        Survey::parse(&text).plan(has_binary).map_err(|error| error.message)
    }

    #[test]
    fn a_binary_is_installed_unless_this_version_is_there() {
        let installs = |more, has_binary| plan(more, has_binary).map(|it| it.install_binary);
        assert_eq!(installs("", false), Ok(true));
        assert_eq!(
            installs(concat!("version=flocker ", env!("CARGO_PKG_VERSION")), false),
            Ok(false)
        );
        assert_eq!(installs("version=flocker 0.1.0\narch=m68k", true), Ok(true));
        assert_eq!(plan("", false).expect("a plan").warnings.len(), 1, "Docker is missing");
    }

    #[test]
    fn what_a_machine_has_is_not_replaced() {
        for (more, part) in [
            ("state=yes", "state of a node"),
            ("config=/etc/default/flocker", "/etc/default/flocker has settings"),
            ("version=flocker 0.1.0", "it has flocker 0.1.0"),
            ("arch=m68k", "another architecture"),
            ("system=FreeBSD", "Linux with systemd"),
        ] {
            assert!(plan(more, false).expect_err(more).contains(part), "{more}");
        }
    }
}
