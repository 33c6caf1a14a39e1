//! The kernel's stream of commands (`btrfs send`), read without touching anything: pure functions of
//! bytes. Everything in it comes from a peer; nothing here trusts a length or a path.
//!
//! ```text
//!   "btrfs-stream\0" version   ( length kind crc32c  attributes ... )*
//! ```
//!
//! Versions 1 and 2 are known. An attribute is a kind, a length and content; the content of data in
//! version 2 is the rest of its command.

use crate::fs::path::check_path;

/// What opens a stream, with its version.
pub(super) const OPENING: usize = 17;
const MAGIC: &[u8; 13] = b"btrfs-stream\0";
/// The newest version that is read here, and asked of the kernel.
pub(super) const NEWEST: u32 = 2;
/// Length of what comes before each command's attributes.
pub(super) const HEAD: usize = 10;
/// Largest command, in bytes, its head not counted. The kernel's are at most 144 KiB.
pub(super) const COMMAND_MAX: usize = 256 * 1024;

/// The one mode of `fallocate(2)` that kernels send. With any other a few bytes could fill the disk.
const PUNCH: &[u8] = &3_u32.to_le_bytes();

/// Kinds of commands that the sender needs to know.
const WRITE: u16 = 15;
const END: u16 = 21;
const FILE_FLAGS: u16 = 24;

/// Seconds and nanoseconds since the Unix epoch.
pub(super) type Time = (i64, u32);

/// The head of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) len: usize,
    kind: u16,
    checksum: u32,
}

/// What a command says. Paths are relative to the subvolume and stay in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command<'a> {
    /// The stream builds a subvolume from nothing.
    Whole {
        uuid: [u8; 16],
    },
    /// It goes on from another one.
    Incremental {
        uuid: [u8; 16],
        base: [u8; 16],
    },
    MakeFile {
        path: &'a [u8],
    },
    MakeFolder {
        path: &'a [u8],
    },
    MakeNode {
        path: &'a [u8],
        mode: u32,
        device: u64,
    },
    Symlink {
        path: &'a [u8],
        target: &'a [u8],
    },
    Rename {
        path: &'a [u8],
        to: &'a [u8],
    },
    Link {
        path: &'a [u8],
        existing: &'a [u8],
    },
    Unlink {
        path: &'a [u8],
    },
    RemoveFolder {
        path: &'a [u8],
    },
    SetAttribute {
        path: &'a [u8],
        name: &'a [u8],
        value: &'a [u8],
    },
    RemoveAttribute {
        path: &'a [u8],
        name: &'a [u8],
    },
    Write {
        path: &'a [u8],
        offset: u64,
        data: &'a [u8],
    },
    /// Content that is elsewhere in this subvolume or in its base.
    Clone {
        path: &'a [u8],
        offset: u64,
        len: u64,
        uuid: [u8; 16],
        from: &'a [u8],
        at: u64,
    },
    /// A range is made a hole; the file stays as long as it is.
    Punch {
        path: &'a [u8],
        offset: u64,
        len: u64,
    },
    Truncate {
        path: &'a [u8],
        size: u64,
    },
    SetMode {
        path: &'a [u8],
        mode: u32,
    },
    SetOwner {
        path: &'a [u8],
        uid: u32,
        gid: u32,
    },
    SetTimes {
        path: &'a [u8],
        accessed: Time,
        modified: Time,
    },
    /// File flags, as btrfs stores them.
    SetFlags {
        path: &'a [u8],
        flags: u64,
    },
    /// What changes no file: hints about extents.
    Nothing,
    End,
}

impl<'a> Command<'a> {
    /// The files and folders that it changes, or changes the names in.
    pub(super) const fn changes(&self) -> [Option<&'a [u8]>; 2] {
        match *self {
            Self::Rename { path, to } => [Some(path), Some(to)],
            Self::Link { path, existing } => [Some(path), Some(existing)],
            Self::MakeFile { path }
            | Self::MakeFolder { path }
            | Self::MakeNode { path, .. }
            | Self::Symlink { path, .. }
            | Self::Unlink { path }
            | Self::RemoveFolder { path }
            | Self::SetAttribute { path, .. }
            | Self::RemoveAttribute { path, .. }
            | Self::Write { path, .. }
            | Self::Clone { path, .. }
            | Self::Punch { path, .. }
            | Self::Truncate { path, .. }
            | Self::SetFlags { path, .. }
            | Self::SetMode { path, .. }
            | Self::SetOwner { path, .. }
            | Self::SetTimes { path, .. } => [Some(path), None],
            Self::Whole { .. } | Self::Incremental { .. } | Self::Nothing | Self::End => {
                [None, None]
            }
        }
    }
}

/// Reads what opens a stream, and answers its version.
pub(super) fn opening(bytes: &[u8; OPENING]) -> Result<u32, &'static str> {
    let (magic, version) = bytes.split_at(MAGIC.len());
    let version = number(version);
    match u32::try_from(version) {
        _ if magic != MAGIC => Err("it is not a btrfs stream"),
        Ok(version @ 1..=NEWEST) => Ok(version),
        _ => Err("its version is not supported"),
    }
}

impl Head {
    pub(super) fn decode(bytes: &[u8; HEAD]) -> Result<Self, &'static str> {
        let len = usize::try_from(number(&bytes[..4])).unwrap_or(usize::MAX);
        if len > COMMAND_MAX {
            return Err("a command is too long");
        }
        let kind = u16::from_le_bytes([bytes[4], bytes[5]]);
        let checksum = u32::from_le_bytes([bytes[6], bytes[7], bytes[8], bytes[9]]);
        Ok(Self { len, kind, checksum })
    }

    pub(super) const fn is_end(&self) -> bool {
        self.kind == END
    }

    /// The inode and the path of the file or directory that a command with this body creates.
    pub(super) fn created<'a>(&self, body: &'a [u8]) -> Option<(u64, &'a [u8])> {
        let all = matches!(self.kind, 3 | 4).then(|| Attributes::read(1, body))?.ok()?;
        all.number(kind::INODE).ok().zip(all.path(kind::PATH).ok())
    }

    /// The offset at which a command with this body writes data.
    pub(super) fn written_at(&self, version: u32, body: &[u8]) -> Option<u64> {
        let all = (self.kind == WRITE).then(|| Attributes::read(version, body))?.ok()?;
        all.number(kind::OFFSET).ok()
    }

    /// Reads a whole command, its head included.
    pub(super) fn command<'a>(
        &self,
        version: u32,
        bytes: &'a [u8],
    ) -> Result<Command<'a>, &'static str> {
        let (head, body) = bytes.split_at_checked(HEAD).ok_or("a command is truncated")?;
        if checksum_of(head, body) != self.checksum {
            return Err("a command does not match its checksum");
        }
        command(self.kind, &Attributes::read(version, body)?)
    }
}

/// Encodes the command that sets the flags of a file. The path must be within the usual limit.
pub(super) fn file_flags(path: &[u8], flags: u64) -> Vec<u8> {
    let mut body = Vec::new();
    for (of, content) in [(kind::PATH, path), (kind::FLAGS, &flags.to_le_bytes())] {
        body.extend([&of.to_le_bytes()[..2], &content.len().to_le_bytes()[..2], content].concat());
    }
    let head = [&body.len().to_le_bytes()[..4], &FILE_FLAGS.to_le_bytes()].concat();
    [&head[..], &checksum_of(&head, &body).to_le_bytes(), &body].concat()
}

/// The checksum is over the command with zeros in its place, and starts at zero.
fn checksum_of(head: &[u8], body: &[u8]) -> u32 {
    !([&head[..6], &[0; 4], body].into_iter().fold(!0, crc32c::crc32c_append))
}

/// The checksum that belongs into a whole command.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn checksum(command: &[u8]) -> u32 {
    let (head, body) = command.split_at(HEAD);
    checksum_of(head, body)
}

/// Kinds of attributes.
mod kind {
    pub(super) const UUID: usize = 1;
    pub(super) const INODE: usize = 3;
    pub(super) const SIZE: usize = 4;
    pub(super) const MODE: usize = 5;
    pub(super) const UID: usize = 6;
    pub(super) const GID: usize = 7;
    pub(super) const DEVICE: usize = 8;
    pub(super) const MODIFIED: usize = 10;
    pub(super) const ACCESSED: usize = 11;
    pub(super) const XATTR_NAME: usize = 13;
    pub(super) const XATTR_DATA: usize = 14;
    pub(super) const PATH: usize = 15;
    pub(super) const PATH_TO: usize = 16;
    pub(super) const PATH_LINK: usize = 17;
    pub(super) const OFFSET: usize = 18;
    pub(super) const DATA: usize = 19;
    pub(super) const CLONE_UUID: usize = 20;
    pub(super) const CLONE_PATH: usize = 22;
    pub(super) const CLONE_OFFSET: usize = 23;
    pub(super) const CLONE_LEN: usize = 24;
    pub(super) const ALLOCATE_MODE: usize = 25;
    pub(super) const FLAGS: usize = 26;
    /// One more than the highest that any version has.
    pub(super) const END: usize = 36;
}

fn command<'a>(of: u16, all: &Attributes<'a>) -> Result<Command<'a>, &'static str> {
    let path = || all.path(kind::PATH);
    Ok(match of {
        1 => Command::Whole { uuid: all.uuid(kind::UUID)? },
        2 => {
            Command::Incremental { uuid: all.uuid(kind::UUID)?, base: all.uuid(kind::CLONE_UUID)? }
        }
        3 => Command::MakeFile { path: path()? },
        4 => Command::MakeFolder { path: path()? },
        5..=7 => Command::MakeNode {
            path: path()?,
            mode: all.small(kind::MODE)?,
            device: all.number(kind::DEVICE)?,
        },
        8 => Command::Symlink { path: path()?, target: all.bytes(kind::PATH_LINK)? },
        9 => Command::Rename { path: path()?, to: all.path(kind::PATH_TO)? },
        10 => Command::Link { path: path()?, existing: all.path(kind::PATH_LINK)? },
        11 => Command::Unlink { path: path()? },
        12 => Command::RemoveFolder { path: path()? },
        13 => Command::SetAttribute {
            path: path()?,
            name: all.bytes(kind::XATTR_NAME)?,
            value: all.bytes(kind::XATTR_DATA)?,
        },
        14 => Command::RemoveAttribute { path: path()?, name: all.bytes(kind::XATTR_NAME)? },
        WRITE => Command::Write {
            path: path()?,
            offset: all.number(kind::OFFSET)?,
            data: all.bytes(kind::DATA)?,
        },
        16 => Command::Clone {
            path: path()?,
            offset: all.number(kind::OFFSET)?,
            len: all.number(kind::CLONE_LEN)?,
            uuid: all.uuid(kind::CLONE_UUID)?,
            from: all.path(kind::CLONE_PATH)?,
            at: all.number(kind::CLONE_OFFSET)?,
        },
        17 => Command::Truncate { path: path()?, size: all.number(kind::SIZE)? },
        18 => Command::SetMode { path: path()?, mode: all.small(kind::MODE)? },
        19 => Command::SetOwner {
            path: path()?,
            uid: all.owner(kind::UID)?,
            gid: all.owner(kind::GID)?,
        },
        20 => Command::SetTimes {
            path: path()?,
            accessed: all.time(kind::ACCESSED)?,
            modified: all.time(kind::MODIFIED)?,
        },
        END => Command::End,
        22 => Command::Nothing,
        FILE_FLAGS => Command::SetFlags { path: path()?, flags: all.number(kind::FLAGS)? },
        23 if all.bytes(kind::ALLOCATE_MODE)? == PUNCH => Command::Punch {
            path: path()?,
            offset: all.number(kind::OFFSET)?,
            len: all.number(kind::SIZE)?,
        },
        // 25, a compressed write, comes only to a reader that asks the kernel for it.
        _ => return Err("a command is unknown"),
    })
}

/// The attributes of one command, by their kinds.
struct Attributes<'a>([Option<&'a [u8]>; kind::END]);

impl<'a> Attributes<'a> {
    fn read(version: u32, mut rest: &'a [u8]) -> Result<Self, &'static str> {
        let short = "an attribute is truncated";
        let mut all = [None; kind::END];
        while !rest.is_empty() {
            let (of, after) = rest.split_at_checked(2).ok_or(short)?;
            let of = usize::try_from(number(of)).unwrap_or(usize::MAX);
            let (content, after) = if version > 1 && of == kind::DATA {
                (after, &[][..])
            } else {
                let (len, after) = after.split_at_checked(2).ok_or(short)?;
                let len = usize::try_from(number(len)).unwrap_or(usize::MAX);
                after.split_at_checked(len).ok_or(short)?
            };
            match all.get_mut(of) {
                Some(place @ None) => *place = Some(content),
                Some(Some(_)) => return Err("an attribute is duplicated"),
                None => return Err("an attribute is unknown"),
            }
            rest = after;
        }
        Ok(Self(all))
    }

    fn bytes(&self, of: usize) -> Result<&'a [u8], &'static str> {
        self.0[of].ok_or("an attribute is missing")
    }

    fn path(&self, of: usize) -> Result<&'a [u8], &'static str> {
        let path = self.bytes(of)?;
        check_path(path).map(|()| path)
    }

    fn number(&self, of: usize) -> Result<u64, &'static str> {
        match self.bytes(of)? {
            bytes if bytes.len() == 8 => Ok(number(bytes)),
            _ => Err("a number has the wrong size"),
        }
    }

    fn small(&self, of: usize) -> Result<u32, &'static str> {
        u32::try_from(self.number(of)?).map_err(|_large| "a number is out of range")
    }

    /// The highest number is no owner: the system takes it for none given.
    fn owner(&self, of: usize) -> Result<u32, &'static str> {
        match self.small(of)? {
            u32::MAX => Err("an owner is invalid"),
            owner => Ok(owner),
        }
    }

    fn uuid(&self, of: usize) -> Result<[u8; 16], &'static str> {
        self.bytes(of)?.try_into().map_err(|_other| "a UUID has the wrong size")
    }

    fn time(&self, of: usize) -> Result<Time, &'static str> {
        match self.bytes(of)?.split_at_checked(8) {
            Some((seconds, nanos)) if nanos.len() == 4 && number(nanos) < 1_000_000_000 => {
                let nanos = u32::try_from(number(nanos)).unwrap_or(0);
                Ok((number(seconds).cast_signed(), nanos))
            }
            _ => Err("a timestamp is invalid"),
        }
    }
}

/// A little-endian number of up to eight bytes.
pub(super) fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}
