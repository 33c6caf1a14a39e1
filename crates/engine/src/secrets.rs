//! The secrets of services that run here, as files in memory: in a folder of the agent's own on a `tmpfs`.
//! Where there is none that it may write to, they are on the disk beside the engine's records. A service's
//! files go when nothing of it is left. They must never be readable by another user of the machine.

use std::fmt;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use flocker_base::ServiceId;
use rustix::fs::{Gid, Uid};
use zeroize::Zeroizing;

use super::Launch;

/// Where a process finds its secrets.
pub const VARIABLE: &str = flocker_model::SECRETS_VARIABLE;

/// Where most systems have memory for files: root's, and everybody's.
const PLACES: [&str; 2] = ["/run", "/dev/shm"];
/// What the kernel calls file systems that are in memory: `tmpfs` and `ramfs`.
const IN_MEMORY: [i128; 2] = [0x0102_1994, 0x8584_58f6];

/// A file that a service reads a secret from.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretFile {
    /// In a container an absolute path, of a process a name in the folder [`VARIABLE`].
    pub target: String,
    /// What is in it.
    pub value: Zeroizing<Vec<u8>>,
    /// Its owner, if that is not the agent's user.
    pub uid: Option<u32>,
    /// Its group likewise.
    pub gid: Option<u32>,
    /// Who may do what with it.
    pub mode: u32,
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretFile").field("target", &self.target).finish_non_exhaustive()
    }
}

/// The folders that secrets may be in, the best first.
#[derive(Debug)]
pub(super) struct Secrets {
    folders: Vec<PathBuf>,
    /// A start, and the making of a container that is to stand by, may write the same service's at the same time.
    writing: Mutex<()>,
}

impl Secrets {
    /// `name` is this engine's alone, `state` a folder of its own.
    pub(super) fn new(name: &str, state: &Path) -> Self {
        let in_memory = |place: &&&str| {
            let found = rustix::fs::statfs(**place).map(|found| i128::from(found.f_type));
            found.is_ok_and(|kind| IN_MEMORY.contains(&kind))
        };
        let places = PLACES.iter().filter(in_memory).map(|place| Path::new(place).join(name));
        Self { folders: places.chain([state.join("secrets")]).collect(), writing: Mutex::default() }
    }

    /// Writes what the service is to read, and says where in its environment. A file that was there is never missing
    /// meanwhile: Docker may be about to mount it.
    pub(super) fn write(&self, launch: &mut Launch) -> Result<(), String> {
        if launch.secrets.is_empty() {
            return Ok(());
        }
        let _alone = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut failure = None;
        let usable = self.folders.iter().find(|folder| match private(folder) {
            Ok(()) => true,
            Err(error) => {
                failure = Some(format!("cannot store secrets in {}: {error}", folder.display()));
                false
            }
        });
        let Some(folder) = usable else { return Err(failure.unwrap_or_default()) };
        let folder = folder.join(launch.service.to_string());
        let refused = |error| format!("cannot write its secrets to {}: {error}", folder.display());
        let fresh = folder.with_extension("new");
        let names: Vec<_> =
            launch.secrets.iter().enumerate().map(|(n, file)| file_name(n, file)).collect();
        // A process may have done anything to its own folder.
        let made = private(&folder).or_else(|_| remove(&folder).and_then(|()| make(&folder)));
        made.and_then(|()| keep(&folder, &names)).map_err(refused)?;
        for (name, file) in names.iter().zip(&launch.secrets) {
            let written = write(&fresh, file).and_then(|()| replace(&fresh, &folder.join(name)));
            let written = written.inspect_err(|_| drop(fs::remove_file(&fresh)));
            written.map_err(|error| match (error.kind(), file.uid.or(file.gid)) {
                (io::ErrorKind::PermissionDenied, Some(_)) => format!(
                    "cannot change the owner of secret '{}': that requires an agent running as \
                     root",
                    file.target
                ),
                _ => refused(error),
            })?;
        }
        if launch.container.is_none() {
            let folder = folder.display().to_string();
            launch.environment.insert(VARIABLE.to_owned(), folder);
        }
        Ok(())
    }

    /// The files that its container sees, with where it does.
    pub(super) fn mounts(&self, launch: &Launch) -> Result<Vec<(PathBuf, String)>, String> {
        if launch.secrets.is_empty() {
            return Ok(Vec::new());
        }
        let service = launch.service.to_string();
        let folder = self.folders.iter().map(|all| all.join(&service)).find(|one| one.is_dir());
        let folder = folder.ok_or("its secrets were removed after a previous run")?;
        let mount = |(number, file): (usize, &SecretFile)| {
            (folder.join(file_name(number, file)), file.target.clone())
        };
        Ok(launch.secrets.iter().enumerate().map(mount).collect())
    }

    /// Nothing of the service is left.
    pub(super) fn forget(&self, service: ServiceId) {
        let _alone = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        for folder in &self.folders {
            if let Err(error) = remove(&folder.join(service.to_string())) {
                tracing::warn!(%service, %error, "cannot remove the secrets of an exited service");
            }
        }
    }

    /// Removes what an earlier agent left of services that do not run.
    pub(super) fn keep_only(&self, runs: impl Fn(&str) -> bool) {
        for entry in
            self.folders.iter().filter_map(|all| fs::read_dir(all).ok()).flatten().flatten()
        {
            if !entry.file_name().to_str().is_some_and(&runs) {
                drop(remove_entry(&entry));
            }
        }
    }
}

/// Paths in a container may be alike but for their folders.
fn file_name(number: usize, file: &SecretFile) -> String {
    if file.target.starts_with('/') { number.to_string() } else { file.target.clone() }
}

/// Makes the folder, or makes sure that nobody else made it or can look into it.
fn private(folder: &Path) -> io::Result<()> {
    match make(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        made => return made,
    }
    let found = fs::symlink_metadata(folder)?;
    let ours = found.uid() == rustix::process::geteuid().as_raw();
    if found.is_dir() && ours && found.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "it is owned by another user, or accessible to others",
    ))
}

fn make(folder: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(folder)
}

fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn remove_entry(entry: &fs::DirEntry) -> io::Result<()> {
    if entry.file_type()?.is_dir() { remove(&entry.path()) } else { fs::remove_file(entry.path()) }
}

/// Removes all from the folder but the files of these names.
fn keep(folder: &Path, names: &[String]) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() || !names.iter().any(|name| entry.file_name() == **name) {
            remove_entry(&entry)?;
        }
    }
    Ok(())
}

/// Puts a new file in its place, unless the one that is there is just like it.
fn replace(fresh: &Path, place: &Path) -> io::Result<()> {
    let looks = |path: &Path| {
        let found = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some((found.mode(), found.uid(), found.gid(), found.len()))
    };
    let content = |path: &Path| fs::read(path).ok().map(Zeroizing::new);
    let is_same =
        looks(place) == looks(fresh) && content(place).is_some_and(|it| Some(it) == content(fresh));
    if is_same { fs::remove_file(fresh) } else { fs::rename(fresh, place) }
}

fn write(path: &Path, secret: &SecretFile) -> io::Result<()> {
    // The folder is closed to others: what the file allows before it has its mode is of no matter.
    let mut file = File::create_new(path)?;
    file.write_all(&secret.value)?;
    if secret.uid.is_some() || secret.gid.is_some() {
        rustix::fs::fchown(&file, secret.uid.map(Uid::from_raw), secret.gid.map(Gid::from_raw))?;
    }
    // A request may name any owner and mode, so set-id bits would let it make a program that runs as root.
    file.set_permissions(Permissions::from_mode(secret.mode & 0o777))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flocker_base::{Epoch, Name, VolumeId};

    use super::*;

    fn launch(targets: &[&str]) -> Launch {
        let secret = |target: &&str| SecretFile {
            target: (*target).to_owned(),
            value: b"hunter2".to_vec().into(),
            uid: None,
            gid: None,
            mode: 0o400,
        };
        Launch {
            service: ServiceId::from_bytes([1; 16]),
            name: Name::new("service").expect("a name"),
            volume: VolumeId::from_bytes([2; 16]),
            epoch: Epoch::new(0, 1),
            command: Vec::new(),
            environment: std::collections::BTreeMap::new(),
            folder: PathBuf::new(),
            host: std::net::Ipv4Addr::LOCALHOST.into(),
            health_path: None,
            stop_grace: Duration::ZERO,
            container: None,
            one_of: None,
            wanted_as: None,
            secrets: targets.iter().map(secret).collect(),
        }
    }

    #[test]
    fn files_that_two_write_at_once_are_always_there_and_whole() {
        let state = tempfile::tempdir().expect("folder");
        let secrets =
            Secrets { folders: vec![state.path().join("secrets")], writing: Mutex::default() };
        let mut first = launch(&["kept", "dropped"]);
        secrets.write(&mut first).expect("writes");
        let folder = Path::new(&first.environment[VARIABLE]);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        secrets.write(&mut launch(&["kept"])).expect("writes");
                        assert_eq!(fs::read(folder.join("kept")).expect("is there"), b"hunter2");
                    }
                });
            }
        });
        assert!(!folder.join("dropped").exists());
        let mut other = launch(&["kept"]);
        other.secrets[0].value = b"hunter3".to_vec().into();
        secrets.write(&mut other).expect("writes");
        assert_eq!(fs::read(folder.join("kept")).expect("is there"), b"hunter3");
        secrets.forget(first.service);
        assert_eq!(fs::read_dir(&secrets.folders[0]).expect("lists").count(), 0);
    }

    #[test]
    fn a_secret_gets_no_set_id_bits() {
        let state = tempfile::tempdir().expect("folder");
        let path = state.path().join("key");
        let secret = SecretFile { mode: 0o6750, ..launch(&["key"]).secrets.remove(0) };
        write(&path, &secret).expect("writes");
        assert_eq!(fs::metadata(path).expect("exists").mode() & 0o7777, 0o750);
    }
}
