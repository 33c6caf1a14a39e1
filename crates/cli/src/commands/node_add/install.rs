//! The changes that `flocker node add` makes on a machine. They use the Debian package's paths, so the
//! package can take over later. The join token is never part of a command line.

use std::env::consts::{ARCH, OS};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::ClusterId;

use crate::commands::up::Marker;
use crate::config_file::{self, Setting};
use crate::remote::binaries::{self, Binary};
use crate::remote::ssh::{self, Session};
use crate::render::values::clean;
use crate::{error, remote};

/// The first line of a configuration file that a later attempt may replace.
pub(super) const CONFIG_HEADER: &str = "# Written by 'flocker node add'.";
const JOIN_FILE: &str = "/etc/flocker/join";
const UNIT_FILE: &str = "/usr/lib/systemd/system/flocker.service";
const UNIT: &str = include_str!("../../../../../scripts/debian/flocker.service");
/// Makes a reboot stop the containers only after the agent has handed them over.
const SLICE_ORDER: &str = include_str!("../../../../../scripts/debian/slice.conf");
const NEEDRESTART: &str = include_str!("../../../../../scripts/debian/needrestart.conf");
/// The pause between two attempts to reach a starting agent.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time for one step. On a slow machine, reloading systemd alone can take a minute.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Time to send the binary.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// Installs its input as the program `$2`, if that is complete (`$1` bytes) and prints the name `$3` for `$4`.
const INSTALL: &str = r#"
set -e
new=$(mktemp "${2%/*}/.flocker.XXXXXX")
trap 'rm -f "$new"' EXIT
trap "exit 1" HUP PIPE
cat >"$new"
[ "$(wc -c <"$new")" -eq "$1" ] || { echo "the upload is incomplete" >&2; exit 1; }
chmod 755 "$new"
said=$("$new" "$4" 2>&1 | head -n 1)
case $said in "$3 "*) ;; *) echo "the binary does not run as $3${said:+: $said}" >&2; exit 1 ;; esac
sync "$new"
mv -f "$new" "$2"
"#;

/// Writes its input to the file `$1`, with the mode `$2`, if it is complete (`$3` bytes).
const WRITE: &str = r#"
set -e
(umask 022; mkdir -p "${1%/*}")
umask 077
cat >"$1.new"
[ "$(wc -c <"$1.new")" -eq "$3" ]
chmod "$2" "$1.new"
sync "$1.new"
mv -f "$1.new" "$1"
"#;

const START: &str = "systemctl reset-failed flocker 2>/dev/null; \
     systemctl daemon-reload && systemctl enable --quiet flocker && \
     systemctl restart --no-block flocker";

/// Succeeds if the agent has exited since it was started.
const HAS_FAILED: &str = "systemctl is-failed --quiet flocker || \
     [ \"$(systemctl show --value --property NRestarts flocker)\" -gt 0 ]";

const LOG: &str = "journalctl --unit flocker --lines 50 --output cat --no-pager";

async fn as_root(session: &Session, script: &str, arguments: &[&str]) -> Result<String, ApiError> {
    session.run(&ssh::as_root(&ssh::script(script, arguments)), Stdio::null(), STEP_TIMEOUT).await
}

/// Installs the binary under the path `to`.
pub(crate) async fn binary(session: &Session, binary: &Binary, to: &str) -> Result<(), ApiError> {
    upload(session, &binary.path, to, ["flocker", "--version"]).await
}

/// Gives a machine the release's restic if its own is older. One that has no usable restic gets this
/// machine's if need be. `release` is the value of `--binary`. The error is a note for the user.
pub(crate) async fn restic(
    session: &Session,
    release: Option<&Path>,
    arch: &str,
) -> Result<(), String> {
    // Some distributions leave this directory out of sudo's path, but not out of the agent's.
    let theirs = as_root(session, "PATH=/usr/local/bin:$PATH restic version", &[]).await;
    let install = async |path: &Path| {
        upload(session, path, "/usr/local/bin/restic", ["restic", "version"]).await
    };
    let mut why = match flocker_restic::judge_version(&theirs.unwrap_or_default()) {
        Ok(version) => {
            if version < flocker_restic::Version::SHIPPED
                && let Ok(Some(released)) = binaries::restic(release, arch)
            {
                // The machine keeps its own if this one does not run there.
                drop(install(&released.path).await);
            }
            return Ok(());
        }
        Err(why) => why,
    };
    let note =
        |why: &str| format!("note: {}; for backups, {}", clean(why), flocker_restic::INSTALL_HINT);
    let released = binaries::restic(release, arch).map_err(|error| note(&error.message))?;
    let own = flocker_restic::installed().await.ok().filter(|_| OS == "linux" && arch == ARCH);
    for path in released.map(|binary| binary.path).into_iter().chain(own.map(|(path, _)| path)) {
        match install(&path).await {
            Ok(()) => return Ok(()),
            Err(error) => why = error.message,
        }
    }
    Err(note(&why))
}

/// Lets a machine whose earlier node has no state left create a cluster.
pub(super) async fn forget_earlier_node(session: &Session) -> Result<(), ApiError> {
    let Marker(path) = Marker::beside(config_file::DEFAULT_PATH.as_ref());
    as_root(session, r#"rm -f "$1""#, &[&path.to_string_lossy()]).await.map(drop)
}

async fn upload(
    session: &Session,
    path: &Path,
    to: &str,
    [name, version]: [&str; 2],
) -> Result<(), ApiError> {
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len().to_string(), file)));
    let (length, file) =
        opened.map_err(|it| error::of_io(format!("cannot read {}: {it}", path.display()), &it))?;
    let words = ssh::as_root(&ssh::script(INSTALL, &[&length, to, name, version]));
    session.run(&words, file.into(), UPLOAD_TIMEOUT).await.map(drop).map_err(|error| {
        error.hint("if the binary does not run on that machine, specify another with --binary FILE")
    })
}

async fn write(session: &Session, path: &str, mode: &str, text: &str) -> Result<(), ApiError> {
    // A pipe, because the text may be a token. Its buffer is filled by a thread of its own.
    let input = || -> io::Result<io::PipeReader> {
        let ((reader, mut writer), text) = (io::pipe()?, text.to_owned());
        std::thread::Builder::new().spawn(move || writer.write_all(text.as_bytes())).map(|_| reader)
    };
    let input = input().map_err(|it| ApiError::internal(format!("cannot prepare {path}: {it}")))?;
    let length = text.len().to_string();
    let words = ssh::as_root(&ssh::script(WRITE, &[path, mode, &length]));
    session.run(&words, input.into(), STEP_TIMEOUT).await.map(drop)
}

/// Writes the configuration and the unit, and starts the agent. Without `join` it creates a cluster.
pub(super) async fn start(
    session: &Session,
    settings: &[Setting],
    join: Option<&str>,
) -> Result<(), ApiError> {
    let mut config = format!("{CONFIG_HEADER}\n{}", config_file::lines(settings));
    if let Some(join) = join {
        write(session, JOIN_FILE, "600", join).await?;
        // It stays, so that a node that has lost its state fails instead of creating a cluster.
        config.push_str(&format!("join-file = {JOIN_FILE}\n"));
    }
    write(session, config_file::DEFAULT_PATH, "644", &config).await?;
    units(session).await?;
    as_root(session, START, &[]).await.map(drop)
}

/// Writes the files that `scripts/debian/install-units` installs.
pub(crate) async fn units(session: &Session) -> Result<(), ApiError> {
    write(session, UNIT_FILE, "644", UNIT).await?;
    for slice in ["flocker", "flocker-"] {
        let path = format!("/usr/lib/systemd/system/{slice}.slice.d/order.conf");
        write(session, &path, "644", SLICE_ORDER).await?;
    }
    write(session, "/etc/needrestart/conf.d/flocker.conf", "644", NEEDRESTART).await
}

/// Waits until the agent responds. If it exits instead, the error is the last one in its log.
pub(crate) async fn started(
    session: &Arc<Session>,
    limit: Duration,
) -> Result<ClusterId, ApiError> {
    let responded = async {
        loop {
            match remote::cluster_of(session).await {
                Ok(id) => return Some(id),
                Err(_) if has_failed(session).await => return None,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let why = match tokio::time::timeout(limit, responded).await {
        Ok(Some(id)) => return Ok(id),
        Ok(None) => {
            let log = as_root(session, LOG, &[]).await.unwrap_or_default();
            clean(
                log.lines()
                    .rev()
                    .find_map(|line| line.strip_prefix("error: "))
                    .unwrap_or("it exited"),
            )
        }
        Err(_elapsed) => "it did not respond in time".to_owned(),
    };
    Err(ApiError::new(ErrorCode::NoAgent, why))
}

pub(crate) async fn has_failed(session: &Session) -> bool {
    as_root(session, HAS_FAILED, &[]).await.is_ok()
}

pub(super) async fn remove_join_file(session: &Session) -> Result<(), ApiError> {
    as_root(session, r#"rm -f "$1""#, &[JOIN_FILE]).await.map(drop)
}

/// Stops an agent that does not come up.
pub(super) async fn give_up(session: &Session) -> Result<(), ApiError> {
    as_root(session, "systemctl disable --quiet --now flocker; exit 0", &[]).await?;
    remove_join_file(session).await
}
