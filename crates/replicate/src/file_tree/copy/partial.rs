//! Temporary names for files that are being restored. The next restore to the same directory
//! removes any that a crash left behind.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, MutexGuard};

use flocker_base::sync::locked;
use rustix::fs::{Dir, renameat};

use super::{discard, is_free};

/// How these names begin. What a person may still want never gets one.
const PREFIX: &str = ".flocker-partial-";

/// The names under which this process is writing. No other one writes to a volume that it leads.
static UNDER_WAY: Mutex<BTreeSet<Vec<u8>>> = Mutex::new(BTreeSet::new());

fn under_way() -> MutexGuard<'static, BTreeSet<Vec<u8>>> {
    locked(&UNDER_WAY)
}

/// Such a name in a folder. What has it when this ends is removed.
pub(super) struct Partial<'a> {
    at: &'a OwnedFd,
    pub(super) name: Vec<u8>,
}

impl<'a> Partial<'a> {
    /// Finds a name, and removes what was left under others.
    pub(super) fn begin(at: &'a OwnedFd, aside: &str) -> io::Result<Self> {
        let mut under_way = under_way();
        for entry in Dir::read_from(at)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name.starts_with(PREFIX.as_bytes()) && !under_way.contains(name) {
                discard(at, name);
            }
        }
        let mut names = (1..=u32::MAX).map(|n| format!("{PREFIX}{aside}-{n}").into_bytes());
        let free = names.find(|name| under_way.insert(name.clone()));
        Ok(Self { at, name: free.ok_or(io::ErrorKind::AlreadyExists)? })
    }

    /// Gives what was written another name, which must be free.
    pub(super) fn rename(&self, to: &[u8]) -> io::Result<()> {
        if !is_free(self.at, to)? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(renameat(self.at, &self.name, self.at, to)?)
    }
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        discard(self.at, &self.name);
        under_way().remove(&self.name);
    }
}
