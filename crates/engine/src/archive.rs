//! The two ends of a copy between a container and a user's machine, with the path rules of `docker cp`.
//! An archive never writes outside its destination, and a file is replaced only when it is complete. Blocks.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use flocker_model::exec::CopyEnd;
use rustix::fs::OFlags;
use tar::{Archive, Builder, Entry, EntryType, Header};

const BUFFER_BYTES: usize = 64 * 1024;
const SET_ID_BITS: u32 = 0o6000;

/// Writes an archive to `output`, or extracts the one in `input`. Sockets, pipes and devices are left out.
///
/// # Errors
/// What failed, with its path.
pub fn run(end: &CopyEnd, input: impl Read, output: impl Write) -> io::Result<()> {
    match end {
        CopyEnd::Source { path, follow } => pack(path, *follow, output),
        CopyEnd::Destination { path, owners } => unpack(input, path, *owners),
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        // The archive library hides the system's error behind its own.
        let mut cause: &dyn std::error::Error = &error;
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        io::Error::new(error.kind(), format!("{}: {cause}", path.display()))
    }
}

fn pack(written: &str, follow: bool, output: impl Write) -> io::Result<()> {
    let path = Path::new(written);
    let name = path.file_name().filter(|_| !written.trim_end_matches('/').ends_with("/."));
    path.symlink_metadata().map_err(at(path))?;
    let source = if follow { path.canonicalize().map_err(at(path))? } else { path.to_owned() };
    let output: Box<dyn Write + '_> = Box::new(BufWriter::with_capacity(BUFFER_BYTES, output));
    let mut archive = Builder::new(output);
    let mut pending = vec![(source, PathBuf::from(name.unwrap_or(".".as_ref())))];
    while let Some((path, name)) = pending.pop() {
        let below = append(&mut archive, &path, &name).map_err(at(&path));
        // The zeros at an archive's end could complete a file that was cut short.
        pending.extend(below.inspect_err(|_| *archive.get_mut() = Box::new(io::sink()))?);
    }
    archive.into_inner()?.flush()
}

/// Returns the paths and names of a directory's entries.
fn append(
    archive: &mut Builder<impl Write>,
    path: &Path,
    name: &Path,
) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let (found, mut header) = (path.symlink_metadata()?, Header::new_gnu());
    header.set_metadata(&found);
    if found.is_dir() {
        archive.append_data(&mut header, name, io::empty())?;
        let child = |entry: fs::DirEntry| (entry.path(), name.join(entry.file_name()));
        return fs::read_dir(path)?.map(|entry| entry.map(child)).collect();
    } else if found.is_symlink() {
        archive.append_link(&mut header, name, fs::read_link(path)?)?;
    } else if found.is_file() {
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(changed());
        }
        archive.append_data(&mut header, name, file.chain(EarlyEnd).take(found.len()))?;
    }
    Ok(Vec::new())
}

fn changed() -> io::Error {
    io::Error::other("the file changed while it was read")
}

/// Follows a file that is shorter than it was.
struct EarlyEnd;

impl Read for EarlyEnd {
    fn read(&mut self, _buffer: &mut [u8]) -> io::Result<usize> {
        Err(changed())
    }
}

/// The archive's entries below `root` are written below `path`.
struct Destination<'a> {
    path: &'a Path,
    root: PathBuf,
    owners: bool,
    /// New directories get their modes last, since those may forbid writing.
    modes: Vec<(PathBuf, u32)>,
}

fn unpack(input: impl Read, written: &str, owners: bool) -> io::Result<()> {
    let (mut archive, path) = (Archive::new(input), Path::new(written));
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(owners);
    archive.set_mask(if owners { 0 } else { SET_ID_BITS });
    let mut entries = archive.entries()?;
    let damaged = |error| io::Error::other(format!("the tar archive is damaged: {error}"));
    let first = entries.next().ok_or_else(|| io::Error::other("there is no file to copy"))?;
    let first = first.map_err(damaged)?;
    let is_directory = first.header().entry_type().is_dir();
    let root = if path.is_dir() {
        PathBuf::new()
    } else if path.exists() && !path.is_file() {
        return Err(at(path)(io::Error::other("it is neither a directory nor a regular file")));
    } else if written.ends_with("/.") || (written.ends_with('/') && !is_directory) {
        return Err(at(path)(io::Error::new(io::ErrorKind::NotFound, "no such directory")));
    } else {
        first.path()?.into_owned()
    };
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mut destination = Destination { path, root, owners, modes: Vec::new() };
    for entry in [Ok(first)].into_iter().chain(entries) {
        let entry = entry.map_err(damaged)?;
        let name = entry.path()?.into_owned();
        let target = destination.locate(&name).map_err(at(&name))?;
        destination.write(entry, &target).map_err(at(&target))?;
    }
    for (path, mode) in destination.modes.iter().rev() {
        fs::set_permissions(path, Permissions::from_mode(*mode)).map_err(at(path))?;
    }
    Ok(())
}

impl Destination<'_> {
    /// Where an entry belongs. Creates the directories on the way, and follows no link.
    fn locate(&self, name: &Path) -> io::Result<PathBuf> {
        let outside = || io::Error::other("the entry would leave the destination");
        let below =
            if self.root == Path::new(".") { Ok(name) } else { name.strip_prefix(&self.root) };
        let mut path = self.path.to_owned();
        for part in below.ok().ok_or_else(outside)?.components() {
            match part {
                Component::Normal(part) => {
                    make_directory(&path)?;
                    path.push(part);
                }
                Component::CurDir | Component::RootDir => {}
                _ => return Err(outside()),
            }
        }
        Ok(path)
    }

    fn write(&mut self, mut entry: Entry<'_, impl Read>, target: &Path) -> io::Result<()> {
        if cfg!(target_os = "macos")
            && !target.is_symlink()
            && target.canonicalize().is_ok_and(|real| real.file_name() != target.file_name())
        {
            return Err(io::Error::other("a file exists whose name differs only in case"));
        }
        let header = entry.header().clone();
        let partial = target.with_file_name(format!(".flocker-cp-{}", std::process::id()));
        let made = match header.entry_type() {
            EntryType::Directory => return self.write_directory(&header, target),
            _ if target.symlink_metadata().is_ok_and(|found| found.is_dir()) => {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            EntryType::Link => {
                fs::hard_link(self.locate(&entry.link_name()?.unwrap_or_default())?, &partial)
            }
            EntryType::Regular
            | EntryType::Continuous
            | EntryType::GNUSparse
            | EntryType::Symlink => entry.unpack(&partial).map(drop),
            _ => return Ok(()),
        };
        made.and_then(|()| fs::rename(&partial, target))
            .inspect_err(|_| drop(fs::remove_file(&partial)))
    }

    /// A directory that exists keeps its owner and mode.
    fn write_directory(&mut self, header: &Header, target: &Path) -> io::Result<()> {
        if make_directory(target)? {
            fs::set_permissions(target, Permissions::from_mode(0o700))?;
            self.modes.push((target.to_owned(), header.mode()?));
            if self.owners {
                let [uid, gid] = [header.uid()?, header.gid()?].map(|id| id.try_into().ok());
                std::os::unix::fs::lchown(target, uid, gid)?;
            }
        }
        Ok(())
    }
}

/// Returns whether it is new.
fn make_directory(path: &Path) -> io::Result<bool> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => Ok(false),
        Ok(_) => Err(io::ErrorKind::NotADirectory.into()),
        Err(_) => fs::create_dir(path).map(|()| true),
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a user's files")]
mod tests {
    use super::*;

    /// Has `from/file`, a `link` to it, the directory `to` and the file `old`.
    fn tree() -> (tempfile::TempDir, impl Fn(&str) -> String) {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display().to_string();
        let path = move |name: &str| format!("{root}/{name}");
        fs::create_dir(path("from")).and(fs::create_dir(path("to"))).unwrap();
        fs::write(path("from/file"), "new").and(fs::write(path("old"), "old")).unwrap();
        std::os::unix::fs::symlink("from/file", path("link")).unwrap();
        (directory, path)
    }

    #[test]
    fn paths_mean_what_they_do_in_docker() {
        for (source, destination, expected) in [
            ("from/file", "new", Some("new")),
            ("from/file", "old", Some("old")),
            ("from/file", "to", Some("to/file")),
            ("link", "to", Some("to/link")),
            ("from", "new/", Some("new/file")),
            ("from/", "to", Some("to/from/file")),
            ("from/.", "to", Some("to/file")),
            ("from/.", "new", Some("new/file")),
            ("from/file", "new/", None),
            ("from", "new/deeper", None),
            ("from", "old", None),
        ] {
            let ((_directory, path), mut archive) = (tree(), Vec::new());
            pack(&path(source), true, &mut archive).unwrap();
            let copied = unpack(&archive[..], &path(destination), false);
            assert_eq!(copied.is_ok(), expected.is_some(), "{source} {destination}: {copied:?}");
            let (file, content) = expected.map_or(("old", "old"), |file| (file, "new"));
            assert_eq!(fs::read_to_string(path(file)).unwrap(), content);
        }
    }

    #[test]
    fn a_truncated_or_escaping_archive_replaces_nothing() {
        let ((_directory, path), mut whole) = (tree(), Vec::new());
        pack(&path("from/file"), false, &mut whole).unwrap();
        assert!(unpack(&whole[..513], &path("old"), false).is_err());
        let _socket = std::os::unix::net::UnixListener::bind(path("to/socket")).unwrap();
        assert!(unpack(&whole[..], &path("to/socket"), false).is_err());
        std::os::unix::fs::symlink("..", path("to/up")).unwrap();
        for name in [b"../old", b"up/old"] {
            let mut header = Header::from_byte_slice(&whole[..512]).clone();
            header.as_old_mut().name[..name.len()].copy_from_slice(name);
            header.set_cksum();
            let archive = [&header.as_bytes()[..], &whole[512..]].concat();
            assert!(unpack(&archive[..], &path("to"), false).is_err());
        }
        assert_eq!(fs::read_to_string(path("old")).unwrap(), "old");
        assert_eq!(fs::read_dir(path("")).unwrap().count(), 4, "a partial file is left");
    }
}
