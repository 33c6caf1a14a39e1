//! Holds still whoever else has a folder mounted: containers that Docker runs for its own users, which no engine started
//! and no guard knows. What is held is noted in a file meanwhile, so that nothing stands still for an agent that has
//! died: the next one lets it go on, or before that the guard.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flocker_base::{Clock as _, SystemClock};

use super::cgroup::{self, Cgroup, mounts};
use super::watch::look_again;

/// The folder of the notes, in the guard's.
const FOLDER: &str = "outsiders";
/// Between two looks whether all of them stand still.
const LOOK_EVERY: Duration = Duration::from_micros(200);

/// Those that are held, for as long as this lives.
#[derive(Debug)]
pub struct Held {
    groups: Vec<Cgroup>,
    note: PathBuf,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut holds = holds();
        for group in &self.groups {
            let left = holds.get(group).copied().unwrap_or(0).saturating_sub(1);
            if left > 0 {
                holds.insert(group.clone(), left);
                continue;
            }
            holds.remove(group);
            // One that has ended stands still for nobody.
            drop(group.thaw());
        }
        drop(fs::remove_file(&self.note));
    }
}

/// How many hold each of those that this process holds: a container may have several volumes.
fn holds() -> MutexGuard<'static, HashMap<Cgroup, usize>> {
    static HOLDS: LazyLock<Mutex<HashMap<Cgroup, usize>>> = LazyLock::new(Mutex::default);
    HOLDS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Stops all that has this folder mounted within this time, or nothing. `guard` is the guard's folder, and `name` tells
/// this holding from others at the same time.
///
/// # Errors
/// What the system said, or that they did not all stand still in time.
pub fn hold(folder: &Path, guard: &Path, name: &str, within: Duration) -> io::Result<Held> {
    let until = SystemClock.boot() + within;
    let mut groups = users(folder)?;
    let mut held_now = holds();
    // Who was stopped by others goes on when they say so.
    groups.retain(|group| held_now.contains_key(group) || !group.is_frozen());
    let note = guard.join(FOLDER).join(name);
    fs::create_dir_all(guard.join(FOLDER))?;
    let folders: Vec<String> = groups.iter().map(|group| group.to_line()).collect();
    write_note(&note, &folders.join("\n"))?;
    for group in &groups {
        *held_now.entry(group.clone()).or_insert(0) += 1;
    }
    drop(held_now);
    let held = Held { groups, note };
    for group in &held.groups {
        group.freeze()?;
    }
    while !held.groups.iter().all(Cgroup::is_frozen) {
        if SystemClock.boot() >= until {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out freezing a container"));
        }
        look_again(LOOK_EVERY);
    }
    Ok(held)
}

#[expect(clippy::disallowed_methods, reason = "it says nothing to anybody after the next boot")]
fn write_note(note: &Path, text: &str) -> io::Result<()> {
    fs::write(note, text)
}

/// Lets go on what was held by a process that is no more.
pub fn let_go(guard: &Path) {
    let notes = fs::read_dir(guard.join(FOLDER)).into_iter().flatten().flatten();
    for note in notes.map(|note| note.path()) {
        let text = fs::read_to_string(&note).unwrap_or_default();
        let groups = text.lines().filter_map(Cgroup::of_line).collect();
        drop(Held { groups, note });
    }
}

/// Whether a container has this folder mounted. Blocks.
///
/// # Errors
/// The folder or the list of processes cannot be read.
pub fn is_mounted(folder: &Path) -> io::Result<bool> {
    Ok(!users(folder)?.is_empty())
}

/// The control groups of those who see the folder, or one in it, from a place of their own. None that this process is in.
fn users(folder: &Path) -> io::Result<Vec<Cgroup>> {
    let (device, path) = mounts::place_of(&fs::canonicalize(folder)?)
        .ok_or_else(|| io::Error::other("its file system is not mounted"))?;
    let own = fs::read_link("/proc/self/ns/mnt")?;
    let (mut seen, mut groups) = (HashMap::from([(own, false)]), Vec::new());
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // It may have ended.
        let Ok(view) = fs::read_link(entry.path().join("ns/mnt")) else { continue };
        let uses = *seen.entry(view).or_insert_with(|| {
            let mounted = fs::read_to_string(entry.path().join("mountinfo")).unwrap_or_default();
            mounts::has(&mounted, &device, &path)
        });
        let group = uses.then(|| cgroup::of_process(pid)).flatten();
        groups.extend(group.filter(|group| !groups.contains(group)));
    }
    groups.retain(|group| !group.holds_this_process());
    Ok(groups)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "it watches what other processes write")]
mod tests {
    use std::process::{Child, Command};

    use flocker_base::ServiceId;

    use super::*;
    use crate::group::Stat;
    use crate::{Cgroups, ProcessGroup};

    struct Ended(Child);

    impl Drop for Ended {
        fn drop(&mut self) {
            drop(self.0.kill());
            drop(self.0.wait());
        }
    }

    /// As Docker does it: a process in a control group of its own, which sees the folder at another place.
    #[test]
    fn who_has_a_folder_mounted_stands_still_and_goes_on() {
        let folder = tempfile::tempdir().expect("a folder");
        let (volume, guard) = (folder.path().join("a volume"), folder.path().join("guard"));
        for path in [&volume, &guard, &folder.path().join("mnt")] {
            fs::create_dir(path).expect("a folder");
        }
        let Some(cgroups) = Cgroups::open(&guard) else {
            assert!(!rustix::process::geteuid().is_root(), "root may make no control group");
            return;
        };
        let script = "read go; mount --bind 'a volume' mnt; while :; do echo >> mnt/beats; done";
        let mut child = Command::new("unshare");
        child.args(["--mount", "sh", "-c", script]).current_dir(folder.path());
        let mut child = Ended(child.stdin(std::process::Stdio::piped()).spawn().expect("starts"));
        let leader = child.0.id();
        let start_ticks = Stat::read(leader).expect("it runs").start_ticks;
        let group = ProcessGroup { service: ServiceId::from_bytes([1; 16]), leader, start_ticks };
        let cgroup = cgroups.enclose(&group).expect("encloses");
        drop(child.0.stdin.take());
        let beats = || fs::metadata(volume.join("beats")).map_or(0, |found| found.len());
        let beats_on = || {
            let before = beats();
            let until = SystemClock.boot() + Duration::from_secs(10);
            while beats() <= before {
                assert!(SystemClock.boot() < until, "it stands still");
                look_again(LOOK_EVERY);
            }
        };
        beats_on();
        let stands_still = || {
            let before = beats();
            std::thread::sleep(Duration::from_millis(50));
            assert_eq!(beats(), before, "it runs");
        };
        let limit = Duration::from_secs(10);
        let held = hold(&volume, &guard, "one", limit).expect("holds");
        stands_still();
        drop(held);
        beats_on();
        // An agent that dies in the middle leaves a note.
        let held = hold(&volume, &guard, "two", limit).expect("holds");
        let _dead = std::mem::ManuallyDrop::new(held);
        stands_still();
        let_go(&guard);
        beats_on();
        assert_eq!(fs::read_dir(guard.join(FOLDER)).expect("there").count(), 0);
        let other = folder.path().join("guard");
        let nobody = hold(&other, &guard, "three", limit).expect("nobody has that mounted");
        beats_on();
        drop((nobody, child));
        while !cgroup.is_empty() {
            look_again(LOOK_EVERY);
        }
        cgroup.remove();
        cgroups.close();
    }
}
