//! The kernel's calls for btrfs, as safe functions: subvolumes, snapshots, send, a look into a
//! subvolume's tree.
//!
//! All unsafe code for btrfs is here: calls for which there is no safe function. Structures and
//! numbers are those of `linux-raw-sys`, made from the kernel's own headers. Nothing here opens a
//! path or decides anything.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use linux_raw_sys::btrfs as raw;
use linux_raw_sys::ioctl as code;
use rustix::io::Errno;
use rustix::ioctl::{NoArg, Opcode, Updater};

pub(super) mod device;

/// Longest name of a subvolume, in bytes.
const NAME_MAX: usize = 255;
/// Room for what one look into a tree answers, in bytes.
const FOUND_MAX: usize = 64 * 1024;

/// Says that the kernel takes this structure for this call, reads and writes nothing but it, and
/// that any bytes that it writes make a valid value.
///
/// # Safety
/// As said.
#[expect(unsafe_code, reason = "whoever ties a call to a structure answers for it")]
unsafe trait Takes<const OPCODE: Opcode> {}

macro_rules! takes {
    ($($opcode:ident: $structure:ty),* $(,)?) => {$(
        #[expect(unsafe_code, reason = "ties a call's number to the structure of the same header")]
        // SAFETY: the kernel's header declares this number with this structure, which is plain
        // integers; it has no pointer set by this module.
        unsafe impl Takes<{ code::$opcode }> for $structure {}
    )*};
}

takes! {
    BTRFS_IOC_SUBVOL_CREATE_V2: raw::btrfs_ioctl_vol_args_v2,
    BTRFS_IOC_SNAP_CREATE_V2: raw::btrfs_ioctl_vol_args_v2,
    BTRFS_IOC_SNAP_DESTROY_V2: raw::btrfs_ioctl_vol_args_v2,
    BTRFS_IOC_GET_SUBVOL_INFO: raw::btrfs_ioctl_get_subvol_info_args,
    BTRFS_IOC_GET_SUBVOL_ROOTREF: raw::btrfs_ioctl_get_subvol_rootref_args,
    BTRFS_IOC_TREE_SEARCH_V2: Search,
    BTRFS_IOC_DEV_INFO: raw::btrfs_ioctl_dev_info_args,
    BTRFS_IOC_FS_INFO: raw::btrfs_ioctl_fs_info_args,
    BTRFS_IOC_RESIZE: raw::btrfs_ioctl_vol_args,
    BTRFS_IOC_QUOTA_CTL: raw::btrfs_ioctl_quota_ctl_args,
    BTRFS_IOC_QGROUP_LIMIT: raw::btrfs_ioctl_qgroup_limit_args,
    BTRFS_IOC_QGROUP_CREATE: raw::btrfs_ioctl_qgroup_create_args,
}

fn call<const OPCODE: Opcode, T: Takes<OPCODE>>(
    file: BorrowedFd<'_>,
    value: &mut T,
) -> io::Result<()> {
    #[expect(unsafe_code, reason = "there is no safe way to call a file system's own functions")]
    // SAFETY: `Takes` says that the kernel expects this structure for this number; it is borrowed
    // mutably for as long as the call lasts.
    unsafe { rustix::ioctl::ioctl(file, Updater::<OPCODE, T>::new(value)) }?;
    Ok(())
}

/// The arguments of the calls that name a subvolume in a folder.
fn named(name: &str) -> io::Result<raw::btrfs_ioctl_vol_args_v2> {
    if name.is_empty() || name.len() > NAME_MAX || name.contains(['/', '\0']) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid subvolume name"));
    }
    let mut bytes = [0; 4040];
    for (to, from) in bytes.iter_mut().zip(name.bytes()) {
        *to = std::ffi::c_char::from_ne_bytes([from]);
    }
    Ok(raw::btrfs_ioctl_vol_args_v2 {
        fd: 0,
        transid: 0,
        flags: 0,
        __bindgen_anon_1: raw::btrfs_ioctl_vol_args_v2__bindgen_ty_1 { unused: [0; 4] },
        __bindgen_anon_2: raw::btrfs_ioctl_vol_args_v2__bindgen_ty_2 { name: bytes },
    })
}

/// Makes an empty subvolume in the folder, durably.
pub(super) fn create(folder: impl AsFd, name: &str) -> io::Result<()> {
    call::<{ code::BTRFS_IOC_SUBVOL_CREATE_V2 }, _>(folder.as_fd(), &mut named(name)?)
}

/// Makes a snapshot of the subvolume in the folder. When this returns, it is durable, with all that
/// had been written, and with every change of names that came before on this file system.
pub(super) fn snapshot(
    subvolume: impl AsFd,
    folder: impl AsFd,
    name: &str,
    read_only: bool,
) -> io::Result<()> {
    let mut arguments = named(name)?;
    arguments.fd = subvolume.as_fd().as_raw_fd().into();
    arguments.flags = if read_only { raw::BTRFS_SUBVOL_RDONLY.into() } else { 0 };
    call::<{ code::BTRFS_IOC_SNAP_CREATE_V2 }, _>(folder.as_fd(), &mut arguments)
}

/// Has the file system write out what was written to the files of this subvolume, which is the one of that name
/// in the folder, and commit nothing: [`info`] then knows of it. The kernel begins each snapshot so, and one
/// under a name that is taken goes no further. One older than Linux 5.10 may look at the name first: there it
/// shows once the system writes it out by itself.
pub(super) fn write_out(subvolume: impl AsFd, folder: impl AsFd, name: &str) -> io::Result<()> {
    match snapshot(subvolume, folder, name, false) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Waits until what was written to these files is on the disk, and commits nothing. An error if any of it was lost
/// since they were opened: a commit says nothing of that, and makes a hole durable in its place.
pub(super) fn settle(files: &[OwnedFd]) -> io::Result<()> {
    const BEGIN: libc::c_uint = libc::SYNC_FILE_RANGE_WRITE;
    const WAIT: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // All begin before one is waited for. What is compressed first only the second call sees written.
    for how in [BEGIN, WAIT] {
        for file in files {
            #[expect(unsafe_code, reason = "there is no safe way to wait without a commit")]
            // SAFETY: the call takes numbers alone, and the file is open for as long as it lasts.
            if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, how) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
    }
    Ok(())
}

/// Removes the subvolume with all that it holds. Its room is given back soon after.
pub(super) fn destroy(folder: impl AsFd, name: &str) -> io::Result<()> {
    call::<{ code::BTRFS_IOC_SNAP_DESTROY_V2 }, _>(folder.as_fd(), &mut named(name)?)
}

/// What the file system knows of a subvolume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Info {
    /// Its number in the file system.
    pub(super) id: u64,
    /// The transaction that last changed it, as far as it has been committed.
    pub(super) generation: u64,
    /// The transaction that last changed a file in it, committed or not. What was written to a file counts once
    /// it has been written out.
    pub(super) touched_in: u64,
    /// The transaction that made it.
    pub(super) made_in: u64,
    pub(super) uuid: [u8; 16],
    /// Of what it is a snapshot; zeros if of nothing.
    pub(super) parent: [u8; 16],
}

/// Asks about the subvolume that this file is in.
pub(super) fn info(file: impl AsFd) -> io::Result<Info> {
    let none = raw::btrfs_ioctl_timespec { sec: 0, nsec: 0 };
    let mut found = raw::btrfs_ioctl_get_subvol_info_args {
        treeid: 0,
        name: [0; 256],
        parent_id: 0,
        dirid: 0,
        generation: 0,
        flags: 0,
        uuid: [0; 16],
        parent_uuid: [0; 16],
        received_uuid: [0; 16],
        ctransid: 0,
        otransid: 0,
        stransid: 0,
        rtransid: 0,
        ctime: none,
        otime: none,
        stime: none,
        rtime: none,
        reserved: [0; 8],
    };
    call::<{ code::BTRFS_IOC_GET_SUBVOL_INFO }, _>(file.as_fd(), &mut found)?;
    Ok(Info {
        id: found.treeid,
        generation: found.generation,
        touched_in: found.ctransid,
        made_in: found.otransid,
        uuid: found.uuid,
        parent: found.parent_uuid,
    })
}

/// Whether there are subvolumes in the one that this file is in.
pub(super) fn has_inner(file: impl AsFd) -> io::Result<bool> {
    let none = raw::btrfs_ioctl_get_subvol_rootref_args__bindgen_ty_1 { treeid: 0, dirid: 0 };
    let mut found = raw::btrfs_ioctl_get_subvol_rootref_args {
        min_treeid: 0,
        rootref: [none; 255],
        num_items: 0,
        align: [0; 7],
    };
    match call::<{ code::BTRFS_IOC_GET_SUBVOL_ROOTREF }, _>(file.as_fd(), &mut found) {
        // There are more than the answer has room for.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::OVERFLOW) => Ok(true),
        other => other.map(|()| found.num_items > 0),
    }
}

/// A subvolume directly within another.
pub(super) struct Child {
    pub(super) id: u64,
    /// The inode of the directory that has it.
    pub(super) directory: u64,
    pub(super) name: Vec<u8>,
}

/// Lists the subvolumes directly within the one that this file is in.
pub(super) fn children(file: impl AsFd) -> io::Result<Vec<Child>> {
    let id = info(&file)?.id;
    let roots = raw::BTRFS_ROOT_TREE_OBJECTID.into();
    let last = (id, raw::BTRFS_ROOT_REF_KEY, u64::MAX);
    let mut next = Some((id, raw::BTRFS_ROOT_REF_KEY, 0));
    let mut found = Vec::new();
    while let Some(first) = next.filter(|first| *first <= last) {
        next = search(&file, roots, first..=last, 0, &mut |item| {
            // The directory in eight bytes, an index in eight, the length of the name in two, and the name.
            if let (Some(directory), Some(name)) =
                (item.content.first_chunk(), item.content.get(18..))
            {
                let directory = u64::from_le_bytes(*directory);
                found.push(Child { id: item.offset, directory, name: name.to_vec() });
            }
        })?;
    }
    Ok(found)
}

/// Limits what a subvolume's files may take together, by its number; `None` lifts the limit. Has the
/// file system keep accounts of that if it does not yet.
pub(super) fn limit(file: impl AsFd, subvolume: u64, bytes: Option<u64>) -> io::Result<()> {
    let set = || {
        let mut arguments = raw::btrfs_ioctl_qgroup_limit_args {
            qgroupid: subvolume,
            lim: raw::btrfs_qgroup_limit {
                flags: raw::BTRFS_QGROUP_LIMIT_MAX_RFER.into(),
                // The highest number stands for none.
                max_rfer: bytes.unwrap_or(u64::MAX),
                max_excl: 0,
                rsv_rfer: 0,
                rsv_excl: 0,
            },
        };
        call::<{ code::BTRFS_IOC_QGROUP_LIMIT }, _>(file.as_fd(), &mut arguments)
    };
    match set() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTCONN) => {
            if bytes.is_none() {
                return Ok(());
            }
            let mut arguments = raw::btrfs_ioctl_quota_ctl_args {
                cmd: raw::BTRFS_QUOTA_CTL_ENABLE.into(),
                status: 0,
            };
            call::<{ code::BTRFS_IOC_QUOTA_CTL }, _>(file.as_fd(), &mut arguments)?;
            set()
        }
        other => other,
    }
}

/// Ends the account of a subvolume that is no more, if there is one: not every kernel does that by itself.
pub(super) fn end_account(file: impl AsFd, subvolume: u64) -> io::Result<()> {
    let mut arguments = raw::btrfs_ioctl_qgroup_create_args { create: 0, qgroupid: subvolume };
    call::<{ code::BTRFS_IOC_QGROUP_CREATE }, _>(file.as_fd(), &mut arguments)
}

/// Writes into `out` the stream that leads from the snapshot `parent` (its number) to this one, or
/// all of this one. Blocks until the stream is whole, or until nobody reads it any more.
pub(super) fn send(
    snapshot: impl AsFd,
    parent: Option<u64>,
    version: u32,
    out: impl AsFd,
) -> io::Result<()> {
    let mut sources: Vec<u64> = parent.into_iter().collect();
    let newer = if version > 1 { raw::BTRFS_SEND_FLAG_VERSION } else { 0 };
    let mut arguments = raw::btrfs_ioctl_send_args {
        send_fd: out.as_fd().as_raw_fd().into(),
        clone_sources_count: sources.len() as u64,
        clone_sources: sources.as_mut_ptr(),
        parent_root: parent.unwrap_or(0),
        flags: newer.into(),
        version,
        reserved: [0; 28],
    };
    #[expect(unsafe_code, reason = "there is no safe way to call a file system's own functions")]
    // SAFETY: the header declares this number with this structure. The kernel reads as many
    // sources as are told through the pointer, and `sources` outlives the call; it writes nothing.
    let sent = unsafe {
        rustix::ioctl::ioctl(
            snapshot.as_fd(),
            Updater::<{ code::BTRFS_IOC_SEND }, _>::new(&mut arguments),
        )
    };
    drop(sources);
    Ok(sent?)
}

/// The arguments of a look into a tree, with room for what is found.
#[repr(C)]
struct Search {
    key: raw::btrfs_ioctl_search_key,
    room: u64,
    found: [u8; FOUND_MAX],
}

/// The position of an item in a tree: its object, its kind and its offset.
pub(super) type Key = (u64, u32, u64);

/// An item of a subvolume's tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item<'a> {
    pub(super) object: u64,
    pub(super) kind: u32,
    pub(super) offset: u64,
    pub(super) content: &'a [u8],
}

/// Calls `each` for items of the subvolume that this file is in, in their order, from object `first`
/// on and out of those pages that the transaction `since` or a later one wrote. Answers the object
/// to go on with, or `None` after the last; the items of the one before it may not all have come,
/// but its first has.
pub(super) fn items(
    file: impl AsFd,
    first: u64,
    since: u64,
    each: &mut dyn FnMut(Item<'_>),
) -> io::Result<Option<u64>> {
    let mut last = None;
    search(file, 0, (first, 0, 0)..=(u64::MAX, u8::MAX.into(), u64::MAX), since, &mut |item| {
        last = Some(item.object);
        each(item);
    })?;
    Ok(last.and_then(|last| last.checked_add(1)))
}

/// Calls `each` for the first items with these keys, in the pages that the transaction `since` or
/// a later one wrote. Tree 0 is the file's subvolume. Returns the key to continue from, or `None` if
/// there were no items.
pub(super) fn search(
    file: impl AsFd,
    tree: u64,
    keys: RangeInclusive<Key>,
    since: u64,
    each: &mut dyn FnMut(Item<'_>),
) -> io::Result<Option<Key>> {
    let (min, max) = keys.into_inner();
    let key = raw::btrfs_ioctl_search_key {
        tree_id: tree,
        min_objectid: min.0,
        max_objectid: max.0,
        min_offset: min.2,
        max_offset: max.2,
        min_transid: since,
        max_transid: u64::MAX,
        min_type: min.1,
        max_type: max.1,
        nr_items: u32::MAX,
        unused: 0,
        unused1: 0,
        unused2: 0,
        unused3: 0,
        unused4: 0,
    };
    let mut search = Box::new(Search { key, room: FOUND_MAX as u64, found: [0; FOUND_MAX] });
    call::<{ code::BTRFS_IOC_TREE_SEARCH_V2 }, Search>(file.as_fd(), &mut search)?;
    let mut rest = search.found.as_slice();
    let mut last = None;
    for _ in 0..search.key.nr_items {
        let short = || io::Error::from(Errno::IO);
        let (head, after) = rest.split_at_checked(32).ok_or_else(short)?;
        // The transaction, the object, the offset, the kind and the length of what follows.
        let [object, offset, kind, len] =
            [8..16, 16..24, 24..28, 28..32].map(|place| native(&head[place]));
        let kind = u32::try_from(kind).map_err(|_huge| short())?;
        let len = usize::try_from(len).map_err(|_huge| short())?;
        let (content, after) = after.split_at_checked(len).ok_or_else(short)?;
        each(Item { object, kind, offset, content });
        (rest, last) = (after, Some((object, kind, offset)));
    }
    Ok(last.and_then(|(object, kind, offset)| match offset.checked_add(1) {
        Some(offset) => Some((object, kind, offset)),
        None if kind < u8::MAX.into() => Some((object, kind + 1, 0)),
        None => Some((object.checked_add(1)?, 0, 0)),
    }))
}

/// Commits, and wakes the kernel thread that frees deleted subvolumes.
pub(super) fn sync(file: impl AsFd) -> io::Result<()> {
    #[expect(unsafe_code, reason = "there is no safe way to call a file system's own functions")]
    // SAFETY: the header declares this number without an argument.
    unsafe { rustix::ioctl::ioctl(file, NoArg::<{ code::BTRFS_IOC_SYNC }>::new()) }?;
    Ok(())
}

/// A number as this machine has it in memory.
fn native(bytes: &[u8]) -> u64 {
    let digit = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
    if cfg!(target_endian = "little") {
        bytes.iter().rev().fold(0, digit)
    } else {
        bytes.iter().fold(0, digit)
    }
}
