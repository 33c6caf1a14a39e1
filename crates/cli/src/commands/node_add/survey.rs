//! Finds out whether a machine can become a node. It changes nothing there.

use std::collections::BTreeMap;
use std::process::Stdio;

use flocker_api::{ApiError, ErrorCode};
use flocker_engine::docker::storage_driver::{self, Unsupported};

use super::install::CONFIG_HEADER;
use super::packages::{MODULES, PROGRAMS};
use super::setting;
use crate::commands::CHANGING;
use crate::config_file::{self, Setting};
use crate::defaults;
use crate::remote::ssh::{self, Session};
use crate::render::values::clean;

/// Prints `NAME=VALUE` lines. Its arguments: the state directory, Docker's socket, the configuration
/// file, and the first line of one that `node add` wrote.
const SCRIPT: &str = r#"
echo "system=$(uname -s)"
echo "arch=$(uname -m)"
echo "hostname=$(uname -n)"
echo "version=$(/usr/bin/flocker --version 2>/dev/null)"
[ -d /run/systemd/system ] && echo systemd=yes
[ -S "$2" ] && echo docker=yes
[ -r /etc/os-release ] && (. /etc/os-release; echo "distribution=$ID $ID_LIKE")
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
echo "storage-driver=$(timeout 20 docker -H "unix://$2" info --format "{{.Driver}}" 2>/dev/null)"
for program in dockerd iptables mkfs.btrfs restic; do
  command -v $program >/dev/null && echo $program=yes
done
if [ -e "/lib/modules/$(uname -r)/modules.dep" ] && ! modprobe --dry-run --quiet --all xt_TPROXY xt_conntrack; then
  echo modules=missing
fi
for state in "$1" "$(sed -n 's/^state-dir = //p' "$3" 2>/dev/null)"; do
  [ -n "$state" ] && { [ -e "$state/identity" ] || [ -e "$state/outside" ]; } && echo state=yes
done
[ "$(head -n 1 "$3" 2>/dev/null)" != "$4" ] && grep -qs '^[[:space:]]*[a-z]' "$3" && echo "config=$3"
grep -qs '^FLOCKER_[A-Z_]*=.*[[:alnum:]]' /etc/default/flocker && echo config=/etc/default/flocker
exit 0
"#;

/// What a machine has.
#[derive(Debug)]
pub(crate) struct Survey(BTreeMap<String, String>);

impl Survey {
    pub(super) async fn take(session: &Session, settings: &[Setting]) -> Result<Self, ApiError> {
        let arguments = [
            setting(settings, "state-dir").unwrap_or(defaults::SYSTEM_STATE_DIR),
            setting(settings, "docker").unwrap_or(defaults::DOCKER_SOCKET),
            config_file::DEFAULT_PATH,
            CONFIG_HEADER,
        ];
        let words = ssh::as_root(&ssh::script(SCRIPT, &arguments));
        let mut survey = Self::parse(&session.run(&words, Stdio::null(), CHANGING).await?);
        survey.0.extend(
            settings.iter().filter(|(name, _)| name == "storage" || name == "witness").cloned(),
        );
        Ok(survey)
    }

    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let pairs = pairs.filter(|(_, value)| !value.is_empty());
        Self(pairs.map(|(name, value)| (name.to_owned(), clean(value))).collect())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The same machine after this program has been installed.
    pub(super) fn with(mut self, program: &str) -> Self {
        self.0.insert(program.to_owned(), "yes".to_owned());
        self
    }

    /// The name that its agent takes by default.
    pub(super) fn name(&self) -> Option<String> {
        defaults::name_from_host(self.get("hostname")?).map(|name| name.to_string())
    }

    /// Whether a binary is to be installed, or why the machine is refused. `has_binary`: the user named one.
    pub(super) fn plan(&self, has_binary: bool) -> Result<bool, ApiError> {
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
        let driver = self.get("storage-driver").filter(|_| self.get("witness") != Some("true"));
        if let Some(Err(error)) = driver.map(storage_driver::check) {
            return refuse(&error.to_string(), Unsupported::FIX);
        }
        let own = concat!("flocker ", env!("CARGO_PKG_VERSION"));
        match self.get("version").filter(|_| !has_binary) {
            None => Ok(true),
            Some(version) if version == own => Ok(false),
            Some(version) => {
                let hint = "upgrade it, or replace it with --binary FILE";
                refuse(&format!("it has {version}, but this is {own}"), hint)
            }
        }
    }

    /// Whether a program is missing that a node with its settings uses.
    pub(super) fn lacks(&self, program: &str) -> bool {
        let is_needed = match program {
            _ if self.get("witness") == Some("true") => false,
            "dockerd" => self.get("docker").is_none(),
            "mkfs.btrfs" => !self
                .get("storage")
                .is_some_and(|kind| kind.starts_with("dir") || kind.starts_with("zfs")),
            MODULES => self.get("modules") == Some("missing"),
            _ => true,
        };
        is_needed && self.get(program).is_none()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        // The release's restic is copied there.
        let missing =
            PROGRAMS.iter().filter(|(program, _)| *program != "restic" && self.lacks(program));
        let missing = missing.map(|(program, purpose)| {
            format!("{program} is missing, so the node cannot {purpose}")
        });
        let is_stopped = self.get("dockerd").is_some() && self.get("docker").is_none();
        missing
            .chain(is_stopped.then(|| {
                "Docker is not running: start it with 'systemctl enable --now docker'".to_owned()
            }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(more: &str, has_binary: bool) -> Result<bool, String> {
        let text = format!("system=Linux\nversion=\nsystemd=yes\n{more}");
        Survey::parse(&text).plan(has_binary).map_err(|error| error.message)
    }

    #[test]
    fn a_binary_is_installed_unless_this_version_is_there() {
        assert_eq!(plan("", false), Ok(true));
        assert_eq!(plan("storage-driver=overlay2", false), Ok(true));
        assert_eq!(plan("storage-driver=zfs\nwitness=true", false), Ok(true));
        assert_eq!(plan(concat!("version=flocker ", env!("CARGO_PKG_VERSION")), false), Ok(false));
        assert_eq!(plan("version=flocker 0.1.0\narch=m68k", true), Ok(true));
        assert_eq!(
            Survey::parse("iptables=yes\nstorage=dir").warnings().len(),
            1,
            "Docker is missing"
        );
    }

    #[test]
    fn what_a_machine_has_is_not_replaced() {
        for (more, part) in [
            ("state=yes", "state of a node"),
            ("config=/etc/default/flocker", "/etc/default/flocker has settings"),
            ("version=flocker 0.1.0", "it has flocker 0.1.0"),
            ("storage-driver=btrfs", "storage driver is btrfs"),
            ("system=FreeBSD", "Linux with systemd"),
        ] {
            assert!(plan(more, false).expect_err(more).contains(part), "{more}");
        }
    }
}
