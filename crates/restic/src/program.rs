//! Finds the `restic` program, and asks it what it can do.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

pub const INSTALL_HINT: &str = "install restic 0.17.1 or later in /usr/local/bin";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Without this feature, restic stores each file's device number. Every mounted snapshot has another
/// one, so each backup would upload all directories again.
const OMIT_DEVICES: &str = "device-id-for-hardlinks";

/// A release of restic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version([u32; 3]);

impl Version {
    /// The first whose exit codes tell a missing repository, a lock and a wrong key apart.
    const MIN: Self = Self([0, 17, 1]);
    /// Flocker's release files have this one or a later one. `scripts/fetch-restic` reads this line.
    pub const SHIPPED: Self = Self([0, 19, 1]);
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// The version in the output of `restic version`, or why that program will not do.
pub fn judge_version(output: &str) -> Result<Version, String> {
    let text = output.strip_prefix("restic ").and_then(|rest| rest.split([' ', '-']).next());
    let text = text.ok_or("restic is not installed")?;
    let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
    let version = Version([(); 3].map(|()| numbers.next().unwrap_or(0)));
    if version < Version::MIN {
        return Err(format!("restic {text} is too old"));
    }
    Ok(version)
}

/// The newer of the first restic on the `PATH` and the one in Flocker's Debian package.
pub async fn installed() -> Result<(PathBuf, Version), String> {
    let search = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&search)
        .map(|directory| directory.join("restic"))
        .find(|path| path.is_absolute() && path.is_file());
    let packaged =
        PathBuf::from(format!("/usr/lib/flocker/restic-linux-{}", std::env::consts::ARCH));
    newest(on_path.into_iter().chain(packaged.is_file().then_some(packaged)).collect()).await
}

/// Of equally new programs, the first is chosen.
async fn newest(programs: Vec<PathBuf>) -> Result<(PathBuf, Version), String> {
    let mut best: Result<(PathBuf, Version), String> = Err("restic is not installed".to_owned());
    for path in programs {
        let version = match ask(&path, "version").await {
            Ok(output) => judge_version(&output),
            Err(error) => Err(format!("cannot run {}: {error}", path.display())),
        };
        let is_better = match (&best, &version) {
            (Ok((_, known)), Ok(version)) => version > known,
            (Ok(_), Err(_)) => false,
            (Err(_), _) => true,
        };
        if is_better {
            best = version.map(|version| (path, version));
        }
    }
    best
}

/// The value of `RESTIC_FEATURES` for a backup. restic refuses to run with a feature that it does not know,
/// and announces that it will drop this one, so it is asked.
pub(crate) async fn backup_features(program: &Path) -> &'static str {
    let listed = ask(program, "features").await.unwrap_or_default();
    let is_known = listed.lines().any(|line| line.split_whitespace().next() == Some(OMIT_DEVICES));
    if is_known { OMIT_DEVICES } else { "" }
}

async fn ask(program: &Path, question: &str) -> io::Result<String> {
    let mut command = Command::new(program);
    command.arg(question).env_remove("RESTIC_FEATURES").stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(ANSWER_TIMEOUT, command.output()).await??;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that prints this text. Another process writes it, because a file cannot be run while a
    /// child that another test has just forked holds it open for writing.
    fn printing(directory: &Path, name: &str, text: &str) -> PathBuf {
        let path = directory.join(name);
        let script = r#"printf '#!/bin/sh\necho "%s"\n' "$1" >"$0" && chmod +x "$0""#;
        let mut shell = std::process::Command::new("sh");
        assert!(shell.args(["-c", script]).arg(&path).arg(text).status().unwrap().success());
        path
    }

    #[tokio::test]
    async fn the_newest_usable_program_is_chosen() {
        let directory = tempfile::tempdir().unwrap();
        let [unusable, old, new] = ["0.14.0", "0.18.0", "0.19.1"]
            .map(|version| printing(directory.path(), version, &format!("restic {version} built")));
        for (programs, expected) in [
            ([&old, &new], &new),
            ([&new, &old], &new),
            ([&unusable, &old], &old),
            ([&old, &unusable], &old),
        ] {
            assert_eq!(newest(programs.map(PathBuf::clone).into()).await.unwrap().0, *expected);
        }
        assert_eq!(newest(vec![unusable]).await.unwrap_err(), "restic 0.14.0 is too old");
    }

    #[tokio::test]
    async fn a_feature_is_requested_only_from_a_program_that_lists_it() {
        let directory = tempfile::tempdir().unwrap();
        let with = printing(directory.path(), "with", "device-id-for-hardlinks  alpha  false");
        let without = printing(directory.path(), "without", "s3-restore  alpha  false");
        assert_eq!(backup_features(&with).await, OMIT_DEVICES);
        assert_eq!(backup_features(&without).await, "");
    }
}
