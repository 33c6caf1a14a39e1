//! A watchdog device that the guard feeds: if the guard itself hangs, or cannot end what must not
//! run, nobody feeds it and the machine resets (Linux, `Documentation/watchdog/watchdog-api.rst`).

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flocker_base::BootTime;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::ioctl::{Getter, Updater, opcode};

/// Time between two feedings. The shortest time that a watchdog can be set to is a second.
pub(super) const FEED_EVERY: Duration = Duration::from_millis(200);
/// Time for what was killed to be gone. What is left then can be ended only by a reset.
pub(super) const KILL_PATIENCE: Duration = Duration::from_secs(1);
/// The longest timeout that is asked for, in seconds. The shorter it is, the sooner it is certain that nothing runs
/// here while another node takes over.
const MAX_TIMEOUT: i32 = 120;
/// The file in which the guard tells the agent the timeout, in seconds. It is empty if that is unknown.
pub(super) const TIMEOUT_FILE: &str = "watchdog-timeout";
/// `WDIOC_GETTIMEOUT`.
const GET_TIMEOUT: rustix::ioctl::Opcode = opcode::read::<i32>(b'W', 7);
/// `WDIOC_SETTIMEOUT`.
const SET_TIMEOUT: rustix::ioctl::Opcode = opcode::read_write::<i32>(b'W', 6);

/// An open device. Dropped without a farewell, it resets the machine.
#[derive(Debug)]
pub(super) struct Watchdog {
    path: PathBuf,
    device: File,
    fed: BootTime,
    /// It was left unfed on purpose, and this was told.
    starved: bool,
    /// The seconds without food until the reset, if the device tells them.
    pub(super) timeout: Option<i32>,
}

impl Watchdog {
    /// Opens the device, which starts it, and sets it as short as it can be. Answers what to note.
    pub(super) fn open(path: &Path, now: BootTime) -> io::Result<(Self, String)> {
        let mut options = OpenOptions::new();
        let flags = i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or_default();
        let device = options.write(true).custom_flags(flags).open(path)?;
        let timeout =
            shortest(|seconds| set_timeout(&device, seconds)).or_else(|| get_timeout(&device).ok());
        let said = match timeout {
            Some(seconds) => format!("the machine resets {seconds} s after the guard stops"),
            None => "its timeout cannot be set or read".to_owned(),
        };
        let note = format!("feeding watchdog {}: {said}", path.display());
        Ok((Self { path: path.to_owned(), device, fed: now, starved: false, timeout }, note))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Feeds it, if it is time to; not if something has been killed in vain since this instant. Tells
    /// what to note.
    pub(super) fn feed(
        &mut self,
        now: BootTime,
        killing_since: Option<BootTime>,
    ) -> Option<String> {
        if killing_since.is_some_and(|since| now >= since + KILL_PATIENCE) {
            let told = std::mem::replace(&mut self.starved, true);
            return (!told).then(|| {
                "killed processes have not exited: no longer feeding the watchdog, so the machine \
                 will reset"
                    .to_owned()
            });
        }
        if now < self.fed + FEED_EVERY && now >= self.fed {
            return None;
        }
        self.fed = now;
        self.starved = false;
        self.device
            .write_all(b"\0")
            .err()
            .map(|error| format!("cannot feed the watchdog {}: {error}", self.path.display()))
    }

    /// Stops the device: there is nothing left to watch over.
    pub(super) fn close(mut self) -> io::Result<()> {
        self.device.write_all(b"V")
    }
}

/// Sets the shortest timeout that a device takes, and returns it. Many drivers refuse less than a few seconds.
fn shortest(set: impl Fn(i32) -> Result<i32, Errno>) -> Option<i32> {
    (1..=MAX_TIMEOUT).map(set).find(|outcome| *outcome != Err(Errno::INVAL))?.ok()
}

/// Sets the time to the reset; answers what the device took.
#[expect(unsafe_code, reason = "there is no safe way to set a watchdog's time")]
fn set_timeout(device: &File, mut seconds: i32) -> Result<i32, Errno> {
    // SAFETY: the request reads and writes one int, as its number says.
    unsafe { rustix::ioctl::ioctl(device, Updater::<SET_TIMEOUT, i32>::new(&mut seconds)) }?;
    Ok(seconds)
}

#[expect(unsafe_code, reason = "there is no safe way to read a watchdog's time")]
fn get_timeout(device: &File) -> Result<i32, Errno> {
    // SAFETY: the request writes one int, as its number says.
    unsafe { rustix::ioctl::ioctl(device, Getter::<GET_TIMEOUT, i32>::new()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_gets_the_shortest_timeout_that_it_takes() {
        let from =
            |least| move |seconds| if seconds < least { Err(Errno::INVAL) } else { Ok(seconds) };
        assert_eq!([1, 3, 600].map(|least| shortest(from(least))), [Some(1), Some(3), None]);
        assert_eq!(shortest(|_| Ok(60)), Some(60), "it rounds up");
        assert_eq!(shortest(|_| Err(Errno::OPNOTSUPP)), None);
    }

    #[test]
    fn it_is_fed_in_time_and_left_hungry_while_a_killed_service_stays() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("watchdog");
        OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .open(&path)
            .expect("a file in its place");
        let at = BootTime::from_millis;
        let (mut dog, note) = Watchdog::open(&path, at(0)).expect("opens");
        assert!(note.contains("cannot be set"), "{note}");
        let fed = || std::fs::read(&path).expect("reads").len();
        assert_eq!((dog.feed(at(199), None), fed()), (None, 0));
        assert_eq!((dog.feed(at(200), None), fed()), (None, 1));
        assert_eq!((dog.feed(at(300), None), fed()), (None, 1));
        assert_eq!((dog.feed(at(1_199), Some(at(200))), fed()), (None, 2), "it may yet go");
        assert!(dog.feed(at(1_200), Some(at(200))).is_some(), "told");
        assert_eq!((dog.feed(at(2_000), Some(at(200))), fed()), (None, 2), "and not fed");
        assert_eq!((dog.feed(at(2_001), None), fed()), (None, 3), "it has gone after all");
        dog.close().expect("stops");
        assert_eq!(std::fs::read(&path).expect("reads").last(), Some(&b'V'));
        assert!(Watchdog::open(&folder.path().join("none"), at(0)).is_err());
    }
}
