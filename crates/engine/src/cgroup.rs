//! Control groups for services, where this process may make them: as root, with the unified
//! hierarchy (version 2) or the freezer's (version 1) mounted. What a service forks is in its group
//! too, though it left its session, and is frozen and killed with it; only who may write into the
//! hierarchy itself can leave.
//!
//! ```text
//!   flocker.slice / flocker-GUARD.slice / flocker-GUARD-START.slice         one start of a service
//!                                           ├ attendant                     who attends a container
//!                                           └ flocker-GUARD-START-box.slice the container's own parent
//! ```
//!
//! A service's group is found by the guard's runtime folder and its first process, so that engine
//! and guard, who never talk of it, mean the same one. The names are such that Docker finds the same
//! folders whether it makes control groups itself or asks systemd.
//!
//! A killed group stays frozen for as long as it is there, so that a container which starts late in
//! it never runs. It must not go before such a container cannot come any more: the box sees to that.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use rustix::process::{Pid, Signal};

use super::ProcessGroup;

pub(super) mod mounts;

use mounts::{hierarchies, path_in};

/// What all groups of flocker are below.
const TOP: &str = "flocker.slice";
/// Who attends a container is beside it, for groups with controllers hold no processes themselves.
const ATTENDANT: &str = "attendant";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Version {
    /// The freezer's hierarchy.
    One,
    /// The unified hierarchy.
    Two,
}

/// The groups of one guard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroups {
    folder: PathBuf,
    stem: String,
    version: Version,
}

/// One service's group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cgroup {
    folder: PathBuf,
    version: Version,
}

impl Cgroups {
    /// The groups of the guard with this runtime folder; `None` where none can be made: then
    /// services are stopped by signals.
    #[must_use]
    pub fn open(guard: &Path) -> Option<Self> {
        let below = |(version, mount): (Version, PathBuf)| Self::below(version, &mount, guard);
        let found = hierarchies(&mounts::read()?).into_iter().map(below).find(Self::works)?;
        found.sweep();
        Some(found)
    }

    /// Takes away what services that are gone have left, and the folder if that was all.
    pub fn sweep(&self) {
        self.all().iter().filter(|cgroup| cgroup.is_empty()).for_each(Cgroup::remove);
        self.close();
    }

    /// Every group that is there, in no order.
    #[must_use]
    pub fn all(&self) -> Vec<Cgroup> {
        let within = Cgroup { folder: self.folder.clone(), version: self.version }.within();
        within.into_iter().filter(|c| c.folder.extension().is_some_and(|e| e == "slice")).collect()
    }

    fn below(version: Version, mount: &Path, guard: &Path) -> Self {
        let stem = stem(guard);
        Self { folder: mount.join(TOP).join(format!("{stem}.slice")), stem, version }
    }

    /// Whether a group can be created, frozen and thawed here. The probe lies outside the guard's
    /// directory, where another process may remove an empty group at any time.
    fn works(&self) -> bool {
        let name = format!("{}-probe_{}", self.stem, rustix::thread::gettid().as_raw_nonzero());
        let probe = Cgroup { folder: self.folder.with_file_name(name), version: self.version };
        if fs::create_dir_all(&probe.folder).is_err() {
            return false;
        }
        let works = probe.freeze().and_then(|()| probe.thaw()).is_ok();
        probe.remove();
        works
    }

    /// How services are frozen, for people.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self.version {
            Version::One => "cgroup v1 freezer",
            Version::Two => "cgroup v2",
        }
    }

    fn named(&self, group: &ProcessGroup) -> Cgroup {
        let name = format!("{}-{}.slice", self.stem, start_name(group));
        Cgroup { folder: self.folder.join(name), version: self.version }
    }

    /// The group of this service's processes, if they are in one.
    #[must_use]
    pub fn of(&self, group: &ProcessGroup) -> Option<Cgroup> {
        Some(self.named(group)).filter(|cgroup| cgroup.folder.is_dir())
    }

    /// Puts the leader, and with it all that it forks from now on, into a group of its own.
    ///
    /// # Errors
    /// What the system said.
    pub fn enclose(&self, group: &ProcessGroup) -> io::Result<Cgroup> {
        let cgroup = self.named(group);
        let added = cgroup.create_with(group.leader);
        // One that is there and empty would be frozen and killed in its place.
        added.inspect_err(|_why| cgroup.remove()).map(|()| cgroup)
    }

    /// The same for one that attends a container, with a box for that beside it.
    ///
    /// # Errors
    /// What the system said.
    pub fn enclose_attendant(&self, group: &ProcessGroup) -> io::Result<Cgroup> {
        let cgroup = self.named(group);
        let attendant = cgroup.inner(ATTENDANT);
        let _no_removal = locked(&PARENT);
        let made = attendant
            .create_with(group.leader)
            .and_then(|()| fs::create_dir(cgroup.container_box().folder));
        made.inspect_err(|_why| cgroup.remove()).map(|()| cgroup)
    }

    /// Removes the guard's directory from every hierarchy, unless it still has a group.
    pub fn close(&self) {
        let _no_start = locked(&PARENT);
        if fs::remove_dir(&self.folder).is_err() && self.folder.exists() {
            return;
        }
        let path = Path::new(TOP).join(format!("{}.slice", self.stem));
        for mount in mounts::read().iter().flat_map(|mounts| mounts::all(mounts)) {
            fs::remove_dir(mount.join(&path)).ok();
        }
    }
}

/// Held to create a container's group, and to remove the guard's directory. The container runtime creates that
/// directory in the other hierarchies, and fails if it is removed before the container's group is in it.
static PARENT: Mutex<()> = Mutex::new(());

/// Another start may take an empty folder away while this one needs it.
fn make(folder: &Path) -> io::Result<()> {
    let again = |_gone| fs::create_dir_all(folder);
    fs::create_dir_all(folder).or_else(again).or_else(again)
}

/// What the groups of the guard with this runtime folder are called by.
#[must_use]
pub fn stem(guard: &Path) -> String {
    let name = blake3::hash(guard.as_os_str().as_encoded_bytes()).to_hex();
    format!("flocker-{}", &name[..12])
}

/// Names one start of a service: in a slice's name a hyphen means a level.
#[must_use]
pub fn start_name(group: &ProcessGroup) -> String {
    let ProcessGroup { service, leader, start_ticks } = group;
    format!("{}_{leader}_{start_ticks}", service.to_string().replace('-', ""))
}

/// The start that is so named; its service is of no matter to who asks for its first process.
#[must_use]
pub fn start_named(name: &str) -> Option<ProcessGroup> {
    let mut parts = name.split('_');
    let service = uuid::Uuid::parse_str(parts.next()?).ok()?;
    let (leader, start_ticks) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    let service = ServiceId::from_bytes(service.into_bytes());
    parts.next().is_none().then_some(ProcessGroup { service, leader, start_ticks })
}

impl Cgroup {
    /// The start of a service that it is of.
    #[must_use]
    pub fn start(&self) -> Option<ProcessGroup> {
        start_named(self.folder.file_stem()?.to_str()?.rsplit('-').next()?)
    }

    /// Whether a container may be in it, or come back.
    #[must_use]
    pub fn has_container_box(&self) -> bool {
        self.container_box().folder.is_dir()
    }

    /// Puts one more process into it.
    ///
    /// # Errors
    /// What the system said.
    pub fn add(&self, pid: u32) -> io::Result<()> {
        self.say("cgroup.procs", &pid.to_string())
    }

    /// Creates the group with this process in it. Until then it is empty, so a sweep may remove it.
    fn create_with(&self, pid: u32) -> io::Result<()> {
        let attempt = || make(&self.folder).and_then(|()| self.add(pid));
        attempt().or_else(|_removed| attempt()).or_else(|_removed| attempt())
    }

    /// Begins to freeze it. [`Self::is_frozen`] says when it is.
    ///
    /// # Errors
    /// What the system said.
    pub fn freeze(&self) -> io::Result<()> {
        self.hold(true)
    }

    /// Lets it run on.
    ///
    /// # Errors
    /// What the system said.
    pub fn thaw(&self) -> io::Result<()> {
        self.hold(false)
    }

    /// Writes a word into one of its files, which the kernel made.
    fn say(&self, file: &str, word: &str) -> io::Result<()> {
        let mut file = fs::OpenOptions::new().write(true).open(self.folder.join(file))?;
        file.write_all(word.as_bytes())
    }

    fn hold(&self, frozen: bool) -> io::Result<()> {
        match (self.version, frozen) {
            (Version::One, true) => self.say("freezer.state", "FROZEN"),
            (Version::One, false) => self.say("freezer.state", "THAWED"),
            (Version::Two, true) => self.say("cgroup.freeze", "1"),
            (Version::Two, false) => self.say("cgroup.freeze", "0"),
        }
    }

    /// Whether the kernel says that nothing in it runs.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let (file, line) = match self.version {
            Version::One => ("freezer.state", "FROZEN"),
            Version::Two => ("cgroup.events", "frozen 1"),
        };
        let text = fs::read_to_string(self.folder.join(file)).unwrap_or_default();
        text.lines().any(|found| found == line)
    }

    /// Kills all that is in it, without letting it run another instruction. It may have to be said
    /// again until nothing is left. What comes into it later stands still.
    ///
    /// # Errors
    /// What the system said.
    pub fn kill(&self) -> io::Result<()> {
        self.freeze()?;
        if self.version == Version::Two {
            match self.say("cgroup.kill", "1") {
                // Before Linux 5.14 there is no such file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                outcome => return outcome,
            }
        }
        let pids = self.pids()?;
        let way_out = self.way_out();
        if self.version == Version::One && !pids.is_empty() {
            make(&way_out.folder)?;
        }
        for pid in pids {
            // Frozen, it forks no more; and what is in its list is nobody else's.
            let number = i32::try_from(pid).ok().filter(|pid| *pid > 1).and_then(Pid::from_raw);
            let killed = number.map(|number| rustix::process::kill_process(number, Signal::KILL));
            if self.version == Version::One && killed.is_some_and(|killed| killed.is_ok()) {
                way_out.say("cgroup.procs", &pid.to_string()).ok();
            }
        }
        Ok(())
    }

    /// In version 1 the frozen do not die: the killed are moved here, where nothing is frozen, and
    /// find the signal before their next instruction.
    fn way_out(&self) -> Self {
        Self { folder: self.folder.with_extension("end"), version: self.version }
    }

    fn inner(&self, name: &str) -> Self {
        Self { folder: self.folder.join(name), version: self.version }
    }

    /// The group in it that a container is started under: frozen apart from the guard's own hold,
    /// and there for as long as the container may come back.
    #[must_use]
    pub fn container_box(&self) -> Self {
        let stem = self.folder.file_stem().unwrap_or_default().display().to_string();
        self.inner(&format!("{stem}-box.slice"))
    }

    /// Where it is in the hierarchy, from the root on.
    #[must_use]
    pub fn path(&self) -> String {
        let parts: Vec<_> = self.folder.iter().map(|part| part.display().to_string()).collect();
        let top = parts.iter().rposition(|part| part == TOP).unwrap_or_default();
        format!("/{}", parts[top..].join("/"))
    }

    /// The processes in it and below.
    ///
    /// # Errors
    /// What the system said.
    pub fn pids(&self) -> io::Result<Vec<u32>> {
        let text = fs::read_to_string(self.folder.join("cgroup.procs"))?;
        let mut pids: Vec<u32> = text.lines().filter_map(|line| line.parse().ok()).collect();
        for inner in self.within() {
            match inner.pids() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => pids.extend(found?),
            }
        }
        Ok(pids)
    }

    fn within(&self) -> Vec<Self> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let folders = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        folders.map(|entry| Self { folder: entry.path(), version: self.version }).collect()
    }

    /// Whether nothing is in it, and nothing that was killed in it is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        [self, &self.way_out()].iter().all(|cgroup| match cgroup.pids() {
            Ok(pids) => pids.is_empty(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        })
    }

    /// The part of a container's group that has its shim.
    pub(super) fn of_shim(&self) -> Self {
        self.inner(ATTENDANT)
    }

    /// Whether this process is in it or below.
    pub(super) fn holds_this_process(&self) -> bool {
        let mine = groups_of(std::process::id());
        mine.iter().any(|group| group.folder.starts_with(&self.folder))
    }

    /// Names it in a file.
    pub(super) fn to_line(&self) -> String {
        let version = match self.version {
            Version::One => "1",
            Version::Two => "2",
        };
        format!("{version} {}", self.folder.display())
    }

    /// Reads what [`Self::to_line`] wrote.
    pub(super) fn of_line(line: &str) -> Option<Self> {
        let (version, folder) = line.split_once(' ')?;
        let version = match version {
            "1" => Version::One,
            "2" => Version::Two,
            _ => return None,
        };
        Some(Self { folder: folder.into(), version })
    }

    /// Takes it away, if nothing is in it and no container may come back.
    pub fn remove(&self) {
        for folder in [&self.inner(ATTENDANT).folder, &self.way_out().folder, &self.folder] {
            fs::remove_dir(folder).ok();
        }
    }

    /// No container of it can come back: its box goes, in every hierarchy where Docker made one.
    pub fn forget_container(&self) {
        let path = self.container_box().path();
        for mount in mounts::read().iter().flat_map(|mounts| mounts::all(mounts)) {
            let folder = mount.join(path.trim_start_matches('/'));
            for inner in fs::read_dir(&folder).into_iter().flatten().flatten() {
                fs::remove_dir(inner.path()).ok();
            }
            // The box and this group. Another container may be about to start in the guard's directory above them.
            folder.ancestors().take(2).take_while(|f| fs::remove_dir(f).is_ok()).for_each(drop);
        }
        self.remove();
    }
}

/// Whether this process is in a group that the kernel says is frozen, whoever made it.
#[must_use]
pub fn is_frozen(pid: u32) -> bool {
    groups_of(pid).iter().any(Cgroup::is_frozen)
}

/// The group in which this process can be frozen, whoever made it.
#[must_use]
pub fn of_process(pid: u32) -> Option<Cgroup> {
    groups_of(pid).into_iter().next()
}

fn groups_of(pid: u32) -> Vec<Cgroup> {
    let mounts = mounts::read().unwrap_or_default();
    let group = |(version, mount): (Version, PathBuf)| {
        let folder = mount.join(path_of(pid, version)?.trim_start_matches('/'));
        Some(Cgroup { folder, version })
    };
    hierarchies(&mounts).into_iter().filter_map(group).collect()
}

/// Whether this process is in the group at this path, or below, where the guard would freeze it.
#[must_use]
pub fn is_below(pid: u32, path: &str) -> bool {
    let first = mounts::read().and_then(|mounts| hierarchies(&mounts).into_iter().next());
    let found = first.and_then(|(version, _)| path_of(pid, version));
    let below = |found: String| {
        found.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    found.is_some_and(below)
}

/// Where this process is in the hierarchy of this version.
fn path_of(pid: u32, version: Version) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    groups.lines().find_map(|line| path_in(version, line)).map(str::to_owned)
}

#[cfg(test)]
mod tests;
