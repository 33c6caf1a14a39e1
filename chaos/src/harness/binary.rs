//! Finds the flocker binary to test. It never builds one: what is tested is what was built.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// `FLOCKER_BIN`, or the binary in the target folder that this program lies in.
///
/// # Errors
/// If there is none; the error names the command that builds it.
pub fn flocker() -> Result<PathBuf> {
    if let Some(given) = std::env::var_os("FLOCKER_BIN") {
        let path = PathBuf::from(given);
        return path
            .canonicalize()
            .with_context(|| format!("FLOCKER_BIN names {}, which is not there", path.display()));
    }
    let here = std::env::current_exe().context("cannot tell where this program is")?;
    let profile = profile(&here).context("this program lies in no target folder")?;
    let path = profile.join("flocker");
    if !path.is_file() {
        let release = profile.file_name().is_some_and(|name| name == "release");
        let flag = if release { " --release" } else { "" };
        bail!(
            "there is no {}: build it with `cargo build{flag}`, or name another in FLOCKER_BIN",
            path.display()
        );
    }
    Ok(path)
}

/// The folder of the binaries that were built with this program. Cargo puts a test in `build/PACKAGE/HASH/out` below it.
fn profile(program: &Path) -> Option<&Path> {
    let folder = program.parent()?;
    let build =
        folder.ancestors().nth(3).filter(|it| it.ends_with("build") && folder.ends_with("out"));
    build.map_or(Some(folder), Path::parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_and_other_programs_find_the_same_folder() {
        for program in
            ["target/release/build/flocker-chaos/1f/out/moves-1f", "target/release/measure"]
        {
            assert_eq!(profile(Path::new(program)), Some(Path::new("target/release")));
        }
    }
}
