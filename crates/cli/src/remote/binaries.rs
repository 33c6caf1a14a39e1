//! Chooses the Linux binary for a machine: this program, a file of the user's, or one from a directory of
//! release files. A release file is used only if it matches its checksum. Nothing is downloaded.

use std::env::consts::{ARCH, OS};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};
use ring::digest;

use crate::error;

const CHECKSUMS: &str = "SHA256SUMS";
const MAX_CHECKSUMS_BYTES: u64 = 64 * 1024;
const MAX_BINARY_BYTES: u64 = 4 << 30;

/// A file to install as `flocker`.
#[derive(Clone, Debug)]
pub(crate) struct Binary {
    pub(crate) path: PathBuf,
    /// In hexadecimal.
    pub(crate) sha256: String,
}

/// The binary for an architecture as `uname -m` names it. `given` is the value of `--binary`.
pub(crate) fn choose(given: Option<&Path>, arch: &str) -> Result<Binary, ApiError> {
    let name = format!("flocker-linux-{}", arch.replace('/', "_"));
    let directories = match given {
        Some(file) if !file.is_dir() => return verified(file, false),
        Some(directory) => vec![directory.to_owned()],
        None if OS == "linux" && arch == ARCH => {
            return verified(Path::new("/proc/self/exe"), false);
        }
        None => installed_directories(),
    };
    match directories.iter().map(|directory| directory.join(&name)).find(|file| file.exists()) {
        Some(file) => verified(&file, true),
        None => {
            Err(ApiError::new(ErrorCode::Usage, format!("no binary for Linux on {arch} was found"))
                .hint(format!("specify one, or a directory that has {name}, with --binary")))
        }
    }
}

/// The release's restic for an architecture: beside the value of `--binary`, or installed with this program.
pub(crate) fn restic(given: Option<&Path>, arch: &str) -> Result<Option<Binary>, ApiError> {
    let name = format!("restic-linux-{}", arch.replace('/', "_"));
    let beside =
        given.map(|path| if path.is_dir() { path.join(&name) } else { path.with_file_name(&name) });
    let installed = installed_directories().into_iter().map(|directory| directory.join(&name));
    let found = beside.into_iter().chain(installed).find(|file| file.exists());
    found.map(|file| verified(&file, true)).transpose()
}

/// This program's directory, and the one where the installer puts the nodes' binaries.
fn installed_directories() -> Vec<PathBuf> {
    let program = std::env::current_exe().and_then(|path| path.canonicalize()).unwrap_or_default();
    program.parent().map_or_else(Vec::new, |bin| vec![bin.to_owned(), bin.join("../lib/flocker")])
}

/// Compares a file with its entry in the checksums beside it.
fn verified(path: &Path, must_be_listed: bool) -> Result<Binary, ApiError> {
    let (shown, list) = (path.display(), path.with_file_name(CHECKSUMS));
    let sha256 = sha256(path)
        .map_err(|cause| error::of_io(format!("cannot read {shown}: {cause}"), &cause))?;
    let text =
        File::open(&list).and_then(|file| io::read_to_string(file.take(MAX_CHECKSUMS_BYTES)));
    let mut entries =
        text.as_deref().unwrap_or_default().lines().filter_map(|line| line.split_once("  "));
    let fault = match entries.find(|(_, name)| path.file_name().is_some_and(|own| own == *name)) {
        Some((listed, _)) if listed != sha256 => "does not match its checksum",
        None if must_be_listed => "has no checksum",
        _ => return Ok(Binary { path: path.to_owned(), sha256 }),
    };
    Err(ApiError::new(ErrorCode::Usage, format!("{shown} {fault} in {}", list.display()))
        .hint("download the release files again"))
}

fn sha256(path: &Path) -> io::Result<String> {
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_BINARY_BYTES {
        return Err(io::Error::other("it is not a regular file of at most 4 GiB"));
    }
    let (mut file, mut buffer) = (File::open(path)?, vec![0; 64 * 1024]);
    let mut hash = digest::Context::new(&digest::SHA256);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(data_encoding::HEXLOWER.encode(hash.finish().as_ref())),
            length => hash.update(&buffer[..length]),
        }
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::durable::write_plain;

    use super::*;

    #[test]
    fn a_release_file_must_match_its_checksum() {
        const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let directory = tempfile::tempdir().expect("a directory");
        let (release, file) = (directory.path(), directory.path().join("flocker-linux-m68k"));
        let write =
            |path: &Path, text: &str| write_plain(path, text.as_bytes(), 0o600).expect("writes");
        let refusal = |given: Option<&Path>| choose(given, "m68k").expect_err("refused").message;
        assert!(refusal(None).contains("no binary for Linux on m68k"));
        write(&file, "abc");
        assert!(refusal(Some(release)).contains("has no checksum"));
        assert_eq!(choose(Some(&file), "m68k").expect("the user's own").sha256, ABC);
        write(&release.join(CHECKSUMS), &format!("0  other\n{ABC}  flocker-linux-m68k\n"));
        assert_eq!(choose(Some(release), "m68k").expect("listed").path, file);
        write(&file, "abd");
        assert!(refusal(Some(release)).contains("does not match"));
        assert!(refusal(Some(&file)).contains("does not match"));

        assert!(restic(Some(release), "m68k").expect("optional").is_none());
        write(&release.join("restic-linux-m68k"), "abc");
        assert!(restic(Some(release), "m68k").is_err(), "it has no checksum");
        write(&release.join(CHECKSUMS), &format!("{ABC}  restic-linux-m68k\n"));
        assert!(restic(Some(&file), "m68k").expect("listed").is_some());
    }
}
