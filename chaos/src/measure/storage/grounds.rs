//! What all ways stand on: mounts that nobody else sees, an ssh server to go through, file systems in
//! files. It ends with the namespaces that it is in.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use flocker_replicate::btrfs::Pool;
use tokio::process::Command;

use super::Part;
use super::shell::Shell;
use crate::harness::programs::need;

/// The folder on the disk that counts, under a name without odd characters.
const WORK: &str = "/run/work";
/// The settings with which `ssh` finds the server.
pub(super) const SSH: &str = "/run/ssh/config";

/// Nothing that a shell reads at its start is anyone's business here.
const MOUNTS: &str = r#"
ip link set lo up &&
mount --types tmpfs none /run &&
mkdir -p /run/sshd /run/ssh /run/zfs /run/lock/zfs /run/work &&
mount --bind "$FOLDER" /run/work &&
{ [ ! -d /var/lib/zfs ] || mount --types tmpfs none /var/lib/zfs; } &&
for file in "${HOME:-/root}"/.bashrc; do
  [ ! -e "$file" ] || mount --bind /dev/null "$file"
done
"#;

const SERVER: &str = "
Port 22
ListenAddress 127.0.0.1
HostKey /run/ssh/key
AuthorizedKeysFile /run/ssh/key.pub
StrictModes no
UsePAM no
PidFile none
PermitRootLogin yes
";

const CLIENT: &str = "
Host *
HostName 127.0.0.1
User root
IdentityFile /run/ssh/key
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
BatchMode yes
Ciphers aes128-gcm@openssh.com
Host kept
ControlPath /run/ssh/kept
";

/// The prepared grounds.
#[derive(Debug)]
pub(super) struct Grounds(());

impl Grounds {
    /// Mounts what is needed and starts the ssh server.
    pub(super) async fn prepare(folder: &Path, parts: &[Part]) -> Result<Self> {
        check(parts)?;
        let mut mounts = Command::new("bash");
        mounts.args(["--norc", "-c", MOUNTS]).env("FOLDER", folder).stdin(Stdio::null());
        let mounted = mounts.status().await.context("cannot run `bash`")?;
        ensure!(mounted.success(), "cannot mount what is needed: this has to be run by root");
        let mut shell = Shell::start().await?;
        shell.run("ssh-keygen -q -t ed25519 -N '' -f /run/ssh/key").await?;
        for (path, text) in [("/run/ssh/server", SERVER), (SSH, CLIENT)] {
            write(Path::new(path), text)?;
        }
        // It returns when it listens.
        shell.run("$(command -v sshd || echo /usr/sbin/sshd) -f /run/ssh/server").await?;
        shell.run(&format!("ssh -F {SSH} -M -N -f kept")).await?;
        Ok(Self(()))
    }

    /// A new folder on the disk that counts.
    pub(super) fn folder(&self, name: &str) -> Result<PathBuf> {
        let path = Path::new(WORK).join(name);
        std::fs::create_dir_all(&path)
            .with_context(|| format!("cannot make {}", path.display()))?;
        Ok(path)
    }

    /// A new btrfs in a file on that disk, and where it is mounted.
    pub(super) fn btrfs(&self, name: &str, gibibytes: u64) -> Result<PathBuf> {
        let at = Path::new("/run").join(name);
        let pool = Pool::open(&Path::new(WORK).join(name), gibibytes << 30, &at)?;
        Ok(pool.folder().to_owned())
    }
}

fn check(parts: &[Part]) -> Result<()> {
    need("ip", "iproute2")?;
    need("ssh", "openssh-client")?;
    need("sshd", "openssh-server")?;
    for part in parts {
        match part {
            Part::Transport => need("iperf3", "iperf3")?,
            Part::Btrfs | Part::Many => need("btrfs", "btrfs-progs")?,
            Part::Zfs => {
                need("zfs-fuse", "zfs-fuse")?;
                need("syncoid", "sanoid")?;
            }
            Part::Dir => need("rsync", "rsync")?,
        }
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "another program's settings, not a state file")]
fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text)
        .and_then(|()| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)))
        .with_context(|| format!("cannot write {}", path.display()))
}
