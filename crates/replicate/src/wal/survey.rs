//! Finds the data directory in a volume, and notes the state of each file that the log does not cover. It reads no
//! file's content, and asks nothing about tables but their names.

use std::collections::BTreeMap;
use std::io;

use rustix::fs::{AtFlags, Dir, FileType, Stat, fstat, statat};

use super::{Unfit, join};
use crate::fs::beneath::Root;
use crate::fs::path::vanished;
use crate::fs::scan::{self, Signature};

/// A server has this file in its data directory while it runs, and recreates it at each start.
pub(super) const LOCK_FILE: &[u8] = b"postmaster.pid";
/// The survey is repeated for each shipment, so it must stay short.
const MAX_ENTRIES: usize = 100_000;
const MAX_WATCHED: usize = 1000;

/// Recovery rebuilds these directories from the log, or empties them.
const COVERED_DIRECTORIES: [&str; 11] = [
    "base/pgsql_tmp",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_multixact",
    "pg_notify",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_twophase",
    "pg_xact",
];

/// What a change of an entry means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Nothing: recovery repeats the change, or does not need it.
    Covered,
    /// A segment of the log, on this timeline.
    Segment(u32),
    /// A directory in which covered files come and go.
    Mixed,
    /// Only a snapshot has the change.
    Watched,
}

/// A volume at one moment. Two are equal if only covered files have changed in between.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Survey {
    pub(super) directory: Option<Vec<u8>>,
    /// The highest timeline of a segment. After a promotion, `pg_control` has it only from the next checkpoint on.
    pub(super) timeline: u32,
    watched: BTreeMap<Vec<u8>, Signature>,
}

impl Survey {
    pub(super) fn of(volume: &Root) -> Result<Self, Unfit> {
        let mut survey = Self::default();
        survey.watch(Vec::new(), &fstat(volume.folder(b"")?).map_err(io::Error::from)?)?;
        let mut waiting = vec![Vec::new()];
        let mut entries = 0;
        while let Some(path) = waiting.pop() {
            let directory = match volume.folder(&path) {
                Err(error) if vanished(&error) => continue,
                opened => opened?,
            };
            let inspect = |name: &[u8]| statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW);
            if survey.directory.is_none() && inspect(LOCK_FILE).is_ok() {
                survey.directory = Some(path.clone());
            }
            if survey.directory.is_none() && inspect(b"PG_VERSION").is_ok() {
                return Err(Unfit::Stopped);
            }
            for entry in Dir::read_from(&directory).map_err(io::Error::from)? {
                let entry = entry.map_err(io::Error::from)?;
                let name = entry.file_name().to_bytes();
                if matches!(name, b"." | b"..") {
                    continue;
                }
                entries += 1;
                if entries > MAX_ENTRIES {
                    return Err(Unfit::TooManyFiles);
                }
                let child = join(&path, name);
                let kind = entry.file_type();
                match survey.role(&child, name, kind)? {
                    Role::Covered => continue,
                    Role::Segment(timeline) => survey.timeline = survey.timeline.max(timeline),
                    Role::Mixed => {}
                    Role::Watched => {
                        survey.watch(child.clone(), &inspect(name).map_err(io::Error::from)?)?;
                    }
                }
                if kind == FileType::Directory {
                    waiting.push(child);
                }
            }
        }
        Ok(survey)
    }

    fn watch(&mut self, path: Vec<u8>, stat: &Stat) -> Result<(), Unfit> {
        self.watched.insert(path, signature(stat));
        if self.watched.len() > MAX_WATCHED { Err(Unfit::TooManyFiles) } else { Ok(()) }
    }

    fn role(&self, path: &[u8], name: &[u8], kind: FileType) -> Result<Role, Unfit> {
        let inside = self.directory.as_deref().and_then(|directory| match directory {
            b"" => Some(path),
            directory => path.strip_prefix(directory)?.strip_prefix(b"/"),
        });
        match (inside, kind) {
            (Some(_), FileType::Symlink) => Err(Unfit::Link),
            (Some(path), FileType::Directory | FileType::RegularFile) => {
                Ok(role(path, kind == FileType::Directory))
            }
            (Some(_), FileType::Socket) | (None, FileType::Directory | FileType::Symlink) => {
                Ok(Role::Watched)
            }
            // The volume may be the server's home directory, with a shell's history in it.
            (None, FileType::RegularFile) if name.starts_with(b".") => Ok(Role::Watched),
            _ => Err(Unfit::OtherFiles),
        }
    }
}

/// What changes when a file is written or replaced. Writeback alone changes the number of blocks.
pub(super) fn signature(stat: &Stat) -> Signature {
    Signature { blocks: 0, ..scan::signature(stat) }
}

/// The role of a directory or a regular file, by its path in the data directory. Pure.
pub(super) fn role(path: &[u8], is_directory: bool) -> Role {
    let Ok(path) = str::from_utf8(path) else { return Role::Watched };
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let is_database = |path: &str| path.strip_prefix("base/").is_some_and(is_number);
    if is_directory {
        return match path {
            "base" | "global" | "pg_logical" | "pg_wal" => Role::Mixed,
            _ if is_database(path) => Role::Mixed,
            _ if COVERED_DIRECTORIES.contains(&path) => Role::Covered,
            _ => Role::Watched,
        };
    }
    let is_covered = match parent {
        "pg_wal" if name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            return u32::from_str_radix(&name[..8], 16).map_or(Role::Watched, Role::Segment);
        }
        "pg_wal" => name.starts_with("xlogtemp."),
        "pg_logical" => name.starts_with("replorigin_checkpoint"),
        _ if parent == "global" || is_database(parent) => {
            is_relation(name)
                || matches!(name, "PG_VERSION" | "pg_control")
                || name.starts_with("pg_filenode.map")
                || name.starts_with("pg_internal.init")
        }
        _ => false,
    };
    if is_covered { Role::Covered } else { Role::Watched }
}

/// Such as `16384`, `16384_fsm` and `16384.1`, or `t3_16384` for a temporary table.
fn is_relation(name: &str) -> bool {
    let (name, segment) = name.split_once('.').unwrap_or((name, "0"));
    let temporary = name.strip_prefix('t').and_then(|name| name.split_once('_'));
    let (session, name) = temporary.unwrap_or(("0", name));
    let (number, fork) = name.split_once('_').unwrap_or((name, "fsm"));
    [segment, session, number].into_iter().all(is_number) && matches!(fork, "fsm" | "vm" | "init")
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
