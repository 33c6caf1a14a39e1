//! Offers to install what a new node lacks, from its distribution's own repositories. It adds no repository,
//! and removes no package.

use std::io::{self, IsTerminal as _};
use std::process::Stdio;
use std::time::Duration;

use flocker_api::ApiError;

use super::survey::Survey;
use crate::output;
use crate::remote::ssh::{self, Session};

const INSTALL_TIMEOUT: Duration = Duration::from_secs(1200);

pub(super) const MODULES: &str = "a kernel module of iptables";
/// RHEL 10 keeps those modules here. The machine's shell fills in the version of the running kernel.
const EXTRA_MODULES: &str = "kernel-modules-extra-$(uname -r)";

/// The programs that a node uses, and what it cannot do without each.
pub(super) const PROGRAMS: [(&str, &str); 5] = [
    ("dockerd", "run containers"),
    ("iptables", "run containers"),
    ("mkfs.btrfs", "use btrfs storage"),
    ("restic", "make backups"),
    (MODULES, "run containers"),
];

/// A new machine's first unattended upgrade may still hold the lock.
const APT: &str = "apt-get -qq update; DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
     apt-get -qq -o DPkg::Lock::Timeout=600 --no-remove install";
const DNF: &str = "dnf -q -y install";

/// By the `ID` in `os-release`: the command, and the package of each of [`PROGRAMS`] if there is one.
const DISTRIBUTIONS: [(&str, &str, [&str; 5]); 6] = [
    ("debian", APT, ["docker.io", "iptables", "btrfs-progs", "restic", ""]),
    ("rhel", DNF, ["", "iptables", "", "", EXTRA_MODULES]),
    ("amzn", DNF, ["docker", "iptables", "", "", ""]),
    ("fedora", DNF, ["moby-engine", "iptables-nft", "btrfs-progs", "restic", EXTRA_MODULES]),
    ("suse", "zypper -q -n install", ["docker", "iptables", "btrfsprogs", "restic", ""]),
    ("arch", "pacman -S --needed --noconfirm", ["docker", "iptables", "btrfs-progs", "restic", ""]),
];

/// Packages that a machine lacks and can install.
pub(super) struct Offer {
    /// Separated by spaces.
    pub(super) packages: String,
    script: String,
}

impl Offer {
    pub(super) fn of(survey: &Survey) -> Option<Self> {
        let known = |id| DISTRIBUTIONS.iter().find(|(name, ..)| *name == id);
        let (_, command, names) = survey.get("distribution")?.split(' ').find_map(known)?;
        let missing = PROGRAMS.iter().zip(names).filter(|((program, _), _)| survey.lacks(program));
        let missing: Vec<&str> =
            missing.map(|(_, name)| *name).filter(|name| !name.is_empty()).collect();
        let packages = missing.join(" ");
        let start = if missing.contains(&names[0]) {
            " && systemctl enable --quiet --now docker"
        } else {
            ""
        };
        let script = format!("exec >/dev/null; {command} {packages}{start}");
        (!missing.is_empty()).then_some(Self { packages, script })
    }

    /// Asks the user. Without a terminal the answer is no.
    pub(super) async fn is_accepted(&self, session: &Session) -> bool {
        if !io::stdin().is_terminal() {
            return false;
        }
        output::note(&format!("{}: install {}? [Y/n]", session.host(), self.packages));
        // Read on a detached thread, so that Ctrl-C need not wait for the line.
        let (sender, answer) = tokio::sync::oneshot::channel();
        drop(std::thread::Builder::new().spawn(move || sender.send(io::stdin().lines().next())));
        matches!(answer.await, Ok(Some(Ok(line))) if matches!(line.trim(), "" | "y" | "Y" | "yes"))
    }

    pub(super) async fn install(&self, session: &Session) -> Result<(), ApiError> {
        let words = ssh::as_root(&ssh::script(&self.script, &[]));
        session.run(&words, Stdio::null(), INSTALL_TIMEOUT).await.map(drop).map_err(|error| {
            error.hint(format!("install {} there, and run the command again", self.packages))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_packages_of_a_known_distribution_are_offered() {
        for (facts, expected) in [
            ("ubuntu debian", Some("docker.io iptables btrfs-progs restic")),
            ("debian\ndocker=yes\nstorage=dir\nrestic=yes", Some("iptables")),
            ("rocky rhel centos fedora", Some("iptables")),
            ("rhel fedora\niptables=yes", None),
            ("debian\nwitness=true", None),
            ("almalinux rhel\niptables=yes\nmodules=missing", Some(EXTRA_MODULES)),
            ("nixos", None),
        ] {
            let offer = Offer::of(&Survey::parse(&format!("distribution={facts}")));
            assert_eq!(offer.map(|offer| offer.packages).as_deref(), expected, "{facts}");
        }
    }
}
