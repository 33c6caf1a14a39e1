//! Puts the init stub (`standby/gate.rs`) in front of a container's command, so that the command starts only
//! when its network, and a standby's volume, are in place.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use bollard::models::{ContainerConfig, ContainerCreateBody, ImageConfig};
use flocker_base::durable;
use flocker_base::sync::locked;
use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags, openat2, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount};

/// Empty on an architecture that it is not written for.
pub(super) const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gate"));
const PLACE: &str = "/.flocker-gate";
/// Its first argument, if it is to wait for the container's resolver and not for its standard input.
pub(super) const AWAIT_NETWORK: &str = "-";
/// The same, if it is to wait until [`READY_FILE`] has content.
pub(super) const AWAIT_FILE: &str = "+";
pub(super) const READY_FILE: &str = "/.flocker-ready";
/// Where the stub is if the state directory is mounted with `noexec`.
const RUNTIME_DIRECTORY: &str = "/run/flocker-init";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// An entrypoint that does nothing until its input ends. It works in any container with a cluster address.
pub const IDLE_ENTRYPOINT: [&str; 3] = [PLACE, "", PLACE];

/// Writes the stub to a directory, or to memory if programs cannot run from there, and returns its path.
pub(crate) fn install(directory: &Path) -> Result<PathBuf, String> {
    static WRITING: Mutex<()> = Mutex::new(());
    if PROGRAM.is_empty() {
        return Err("no init stub is available for this CPU architecture".to_owned());
    }
    let _alone = locked(&WRITING);
    let path = if is_noexec(directory) {
        in_memory().map_err(|error| {
            format!("cannot prepare {RUNTIME_DIRECTORY} for the init stub: {error}")
        })?
    } else {
        directory.join("gate")
    };
    if !std::fs::read(&path).is_ok_and(|found| found == PROGRAM) {
        durable::write_plain(&path, PROGRAM, 0o755).map_err(|error| error.to_string())?;
    }
    Ok(path)
}

fn is_noexec(directory: &Path) -> bool {
    statvfs(directory).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::NOEXEC))
}

/// Agents of several releases may share the directory, so the name is the stub's hash.
fn in_memory() -> io::Result<PathBuf> {
    let directory = Path::new(RUNTIME_DIRECTORY);
    DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
    // Debian mounts /run with `noexec` too.
    if is_noexec(directory) {
        mount(
            "flocker",
            directory,
            "tmpfs",
            MountFlags::NOSUID | MountFlags::NODEV,
            c"mode=711,size=4m",
        )?;
    }
    Ok(directory.join(&blake3::hash(PROGRAM).to_hex()[..16]))
}

/// The command that [`insert`] has put behind the stub.
pub(super) fn wrapped_command(config: &ContainerConfig) -> Option<&[String]> {
    config
        .cmd
        .as_deref()
        .filter(|_| config.entrypoint.iter().flatten().next().is_some_and(|it| it == PLACE))
}

/// Makes the stub the entrypoint, followed by `argument` and the command that Docker would have run.
pub(super) fn insert(
    body: &mut ContainerCreateBody,
    image: &ImageConfig,
    stub: &Path,
    argument: &str,
) -> Result<(), String> {
    let inherited =
        image.cmd.clone().filter(|_| body.entrypoint.as_ref().is_none_or(Vec::is_empty));
    let entrypoint =
        body.entrypoint.take().or_else(|| image.entrypoint.clone()).filter(|it| *it != [""]);
    let command =
        [entrypoint, body.cmd.take().or(inherited)].map(Option::unwrap_or_default).concat();
    if command.is_empty() {
        return Err("neither the image nor the service specifies a command".to_owned());
    }
    (body.entrypoint, body.cmd) =
        (Some(vec![PLACE.to_owned(), argument.to_owned()]), Some(command));
    body.host_config
        .get_or_insert_default()
        .mounts
        .get_or_insert_default()
        .push(super::create::bind(stub, PLACE, true));
    Ok(())
}

/// The command's program, if the container certainly lacks it. Docker would have failed to start it.
pub(super) fn missing_program(pid: u32, config: &ContainerConfig) -> Option<&str> {
    let (root, program) =
        (File::open(format!("/proc/{pid}/root")).ok()?, config.cmd.as_ref()?.first()?);
    let search =
        config.env.iter().flatten().find_map(|it| it.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    let is_absent = |directory| {
        let path =
            Path::new(config.working_dir.as_deref().unwrap_or("/")).join(directory).join(program);
        let found = openat2(
            &root,
            path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        );
        matches!(found, Err(Errno::NOENT | Errno::NOTDIR))
    };
    (if program.contains('/') { "" } else { search }).split(':').all(is_absent).then_some(program)
}

#[cfg(test)]
mod tests {
    use super::super::standby::WORD;
    use super::*;

    #[test]
    fn the_gate_is_put_once_and_can_be_run() {
        let folder = tempfile::tempdir().expect("folder");
        let gate = install(folder.path()).expect("puts");
        let looked = || std::os::unix::fs::MetadataExt::ino(&gate.metadata().expect("is there"));
        let first = looked();
        assert_eq!(install(folder.path()).expect("finds"), gate);
        assert_eq!(looked(), first, "containers may run it");
        let run = |words: &[&str], said: &[u8]| {
            let mut command = std::process::Command::new(&gate);
            command.args(words).env("PATH", "/nowhere::/bin:/usr/bin");
            let piped = std::process::Stdio::piped;
            command.stdin(piped()).stdout(piped());
            let mut child = loop {
                match command.spawn() {
                    // Another test forked while the file was being written.
                    Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {}
                    started => break started.expect("it runs anywhere"),
                }
            };
            let mut input = child.stdin.take().expect("a pipe");
            io::Write::write_all(&mut input, said).expect("says");
            drop(input);
            let output = child.wait_with_output().expect("ends");
            (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let shell = ["/usr", "sh", "-c", "pwd; cat; echo $0 $1", "a", "b"];
        assert_eq!(run(&shell, WORD), (Some(0), "/usr\na b\n".to_owned()));
        assert_eq!(run(&shell, b""), (Some(125), String::new()), "nobody said go");
        assert_eq!(run(&["/nowhere", "true"], WORD).0, Some(126));
        assert_eq!(run(&["", "true"], WORD).0, Some(0), "it stays where it is");
        assert_eq!(run(&["/", "no-such-program"], WORD).0, Some(127));
        assert_eq!(run(&["/", "/etc/passwd"], WORD).0, Some(126));
    }
}
