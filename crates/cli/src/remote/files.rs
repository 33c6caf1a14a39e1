//! Brings what an agent writes on its node to this machine. It never overwrites a local path, and the
//! result gets its name only when it is complete.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use rustix::fs::{CWD, RenameFlags};
use tokio::process::Command;

use super::ssh::{self, Session};
use crate::{error, output};

/// The start of the name of a staging directory on the node.
const STAGING: &str = "/var/tmp/flocker-export.";
/// What the agent writes in it.
const DATA: &str = "data";
/// Time to create or remove it.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// Runs its arguments as root if the machine's agent does.
const AS_AGENT: &str =
    r#"[ "$(id -u)" = 0 ] || [ ! -d /run/flocker ] || set -- sudo -n -- "$@"; exec "$@""#;

/// Calls `write` with a path on the node, and moves what is then there to `to`. Also returns that path.
pub(crate) async fn fetch<T>(
    session: &Session,
    to: &Path,
    write: impl AsyncFnOnce(PathBuf) -> Result<T, ApiError>,
) -> Result<(T, PathBuf), ApiError> {
    if to.symlink_metadata().is_ok() {
        return Err(exists(to));
    }
    let failed = |it: io::Error| error::of_io(format!("cannot write {}: {it}", to.display()), &it);
    let partial = tempfile::Builder::new()
        .prefix(".flocker-export-")
        .tempdir_in(to.parent().unwrap_or(to))
        .map_err(failed)?;
    let template = format!("{STAGING}XXXXXXXXXX");
    let made = session.run(&["mktemp", "-d", &template], Stdio::null(), STEP_TIMEOUT).await?;
    let staging = made.trim();
    // It is removed as root, so it must be what was asked for.
    let unique = staging.strip_prefix(STAGING).unwrap_or_default();
    if unique.is_empty() || !unique.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(ApiError::internal(format!("mktemp on {} is not usable", session.host())));
    }
    let there = Path::new(staging).join(DATA);
    let work = async {
        let written = write(there.clone()).await?;
        download(session, staging, partial.path()).await?;
        if cfg!(target_os = "macos") {
            require_every_name(session, staging, partial.path()).await?;
        }
        Ok(written)
    };
    let outcome = crate::commands::unless_interrupted(work, "nothing was written here").await;
    let remove = ssh::script(AS_AGENT, &["rm", "-rf", "--", staging]);
    if let Err(error) = session.run(&remove, Stdio::null(), STEP_TIMEOUT).await {
        output::note(&format!("warning: {staging} was left on the node: {error}"));
    }
    let (written, from) = (outcome?, partial.path().join(DATA));
    match rustix::fs::renameat_with(CWD, &from, CWD, to, RenameFlags::NOREPLACE) {
        Err(rustix::io::Errno::EXIST) => return Err(exists(to)),
        // Some file systems do not know the flag.
        Err(rustix::io::Errno::INVAL) if to.symlink_metadata().is_err() => {
            std::fs::rename(&from, to).map_err(failed)?;
        }
        renamed => renamed.map_err(|it| failed(it.into()))?,
    }
    Ok((written, there))
}

fn exists(path: &Path) -> ApiError {
    ApiError::new(ErrorCode::Usage, format!("{} already exists", path.display()))
        .hint("specify a path that does not exist")
}

/// On a file system that ignores case, `tar` replaces `A` with `a` and reports nothing.
async fn require_every_name(session: &Session, staging: &str, copy: &Path) -> Result<(), ApiError> {
    const COUNT: &str = r#"find "$1" -print0 | LC_ALL=C tr -cd '\000' | wc -c"#;
    let words = ssh::script(AS_AGENT, &ssh::script(COUNT, &[staging]));
    let there = session.run(&words, Stdio::null(), STEP_TIMEOUT).await?;
    let here = Command::new("sh").args(["-c", COUNT, "sh"]).arg(copy).output().await;
    let here = here.map_err(|it| ApiError::internal(format!("cannot count the files: {it}")))?;
    let (here, there) = (String::from_utf8_lossy(here.stdout.trim_ascii()), there.trim());
    if here == there {
        return Ok(());
    }
    let text = format!("only {here} of {there} entries arrived: names may differ only in case");
    Err(ApiError::new(ErrorCode::Usage, text)
        .hint("use a case-sensitive file system, or 'flocker volume export --tar'"))
}

async fn download(session: &Session, staging: &str, into: &Path) -> Result<(), ApiError> {
    let pack = ["tar", "-C", staging, "--format=posix", "--sparse", "-cf", "-", DATA];
    let (child, archive) = session.spawn(&ssh::script(AS_AGENT, &pack), Stdio::null()).await?;
    let unpack = async {
        let archive: Stdio = archive.try_into()?;
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(into).args(["--numeric-owner", "-xf", "-", DATA]);
        tar.stdin(archive).kill_on_drop(true).output().await
    };
    let (unpacked, packed) = tokio::join!(unpack, session.finish(child));
    let why = match unpacked {
        Ok(output) if output.status.success() => return packed,
        Ok(output) => String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("").into(),
        Err(error) => format!("cannot run tar: {error}"),
    };
    let cause = packed.err().map(|error| format!(" ({error})")).unwrap_or_default();
    Err(ApiError::internal(format!("cannot unpack the files: {why}{cause}")))
}
