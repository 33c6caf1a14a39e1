//! Checks whether this node has a shared path or reaches a file server. A system call on a dead network
//! mount may never return, so each check runs on a thread of its own, which nothing joins.

use std::collections::BTreeSet;
use std::io;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_model::shared::Probe;

const TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Below a mount of these types, no directory is on the node's own disk.
const NETWORK_FILE_SYSTEMS: [&str; 15] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "lustre",
    "gfs2",
    "ocfs2",
    "9p",
    "virtiofs",
    "fuse.glusterfs",
    "fuse.ceph-fuse",
    "fuse.sshfs",
    "fuse.rclone",
    "fuse.juicefs",
];

/// The checks whose threads have not returned. They are not started again.
static RUNNING: Mutex<BTreeSet<Probe>> = Mutex::new(BTreeSet::new());

type Check = Box<dyn FnOnce() -> io::Result<()> + Send>;

/// Runs one check on this node. Takes at most five seconds. Cancel safe.
///
/// # Errors
/// What is missing, as a sentence.
pub async fn run_probe(probe: &Probe) -> Result<(), String> {
    let subject;
    let check: Check = match probe.clone() {
        Probe::Mount(path) => {
            subject = format!("the shared path {path}");
            Box::new(move || check_mount(Path::new(&path)))
        }
        Probe::Server(host, ports) => {
            subject = format!("the file server {host}");
            Box::new(move || connect(&host, &ports))
        }
        other => return Err(format!("the storage check {other:?} is not supported")),
    };
    limited(probe, check).await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!("{subject} is not mounted"),
        io::ErrorKind::TimedOut => format!("{subject} does not respond"),
        _ => format!("{subject} is not available: {error}"),
    })
}

async fn limited(probe: &Probe, check: Check) -> io::Result<()> {
    if !locked(&RUNNING).insert(probe.clone()) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let running = probe.clone();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("storage probe".to_owned()).spawn(move || {
        let outcome = check();
        locked(&RUNNING).remove(&running);
        drop(sender.send(outcome));
    });
    if let Err(error) = thread {
        locked(&RUNNING).remove(probe);
        return Err(error);
    }
    tokio::time::timeout(TIMEOUT, receiver).await?.map_err(io::Error::other)?
}

fn connect(host: &str, ports: &[u16]) -> io::Result<()> {
    let mut outcome = Ok(());
    for port in ports {
        for address in (host, *port).to_socket_addrs()? {
            outcome = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
            if outcome.is_ok() {
                return outcome;
            }
        }
    }
    outcome
}

fn check_mount(path: &Path) -> io::Result<()> {
    // This triggers an automount, and is not answered from a cache.
    rustix::fs::statfs(path)?;
    let (path, table) = (path.canonicalize()?, std::fs::read("/proc/self/mounts")?);
    let is_there = is_mounted(&path, &String::from_utf8_lossy(&table));
    if is_there { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Whether the path is a mount point or lies in a network file system. `table` has the format of fstab(5).
fn is_mounted(path: &Path, table: &str) -> bool {
    let above = table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?.replace(r"\040", " ").replace(r"\134", r"\");
        let kind = fields.next()?;
        path.starts_with(&point).then_some((point, kind))
    });
    // Of several mounts at one point, the last is on top.
    above.max_by_key(|(point, _)| point.len()).is_some_and(|(point, kind)| {
        let is_remote = NETWORK_FILE_SYSTEMS.contains(&kind);
        point != "/" && kind != "autofs" && (is_remote || Path::new(&point) == path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_on_a_local_disk_is_not_a_mount() {
        let table = "a / nfs rw\nb /srv fuse.mergerfs rw\nc /srv/my\\040nas xfs rw\n\
                     d /auto autofs rw\ne /net autofs rw\nf /net nfs4 rw\n";
        for path in ["/srv/my nas", "/net", "/net/photos"] {
            assert!(is_mounted(Path::new(path), table), "{path}");
        }
        for path in ["/mnt", "/srv/nas", "/auto", "/network"] {
            assert!(!is_mounted(Path::new(path), table), "{path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_that_hangs_fails_and_is_not_started_again() {
        let probe = Probe::Mount("/hung".to_owned());
        let (_release, held) = std::sync::mpsc::sync_channel::<()>(0);
        let hung = limited(&probe, Box::new(move || held.recv().map_err(io::Error::other))).await;
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        tokio::time::resume();
        assert_eq!(run_probe(&probe).await.unwrap_err(), "the shared path /hung does not respond");
    }
}
