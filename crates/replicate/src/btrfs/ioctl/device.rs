//! The kernel's calls for the device of a btrfs that has only one.

use std::io;
use std::os::fd::AsFd;

use super::{call, code, raw, search};

const DEVICE_ID: u64 = 1;
const DEVICE_TREE: u64 = 4;
const DEVICE_EXTENT: u32 = 204;
/// Where a device extent has its length.
const LENGTH_AT: usize = 24;

/// The part of its device that a file system uses, in bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::btrfs) struct Usage {
    pub(in crate::btrfs) size: u64,
    /// The total size of its chunks.
    pub(in crate::btrfs) allocated: u64,
}

pub(in crate::btrfs) fn usage(file: impl AsFd) -> io::Result<Usage> {
    let mut found = raw::btrfs_ioctl_dev_info_args {
        devid: DEVICE_ID,
        uuid: [0; _],
        bytes_used: 0,
        total_bytes: 0,
        fsid: [0; _],
        unused: [0; _],
        path: [0; _],
    };
    call::<{ code::BTRFS_IOC_DEV_INFO }, _>(file.as_fd(), &mut found)?;
    Ok(Usage { size: found.total_bytes, allocated: found.bytes_used })
}

/// The offset at which the last chunk ends.
pub(in crate::btrfs) fn allocated_end(file: impl AsFd) -> io::Result<u64> {
    let last = (DEVICE_ID, DEVICE_EXTENT, u64::MAX);
    let mut next = Some((DEVICE_ID, DEVICE_EXTENT, 0));
    let mut end = 0;
    while let Some(first) = next {
        next = search(&file, DEVICE_TREE, first..=last, 0, &mut |extent| {
            if let Some(length) = extent.content.get(LENGTH_AT..).and_then(<[u8]>::first_chunk) {
                end = extent.offset + u64::from_le_bytes(*length);
            }
        })?;
    }
    Ok(end)
}

/// Sets the file system's size. Chunks beyond it are relocated first.
pub(in crate::btrfs) fn resize(file: impl AsFd, bytes: u64) -> io::Result<()> {
    let mut arguments = raw::btrfs_ioctl_vol_args { fd: 0, name: [0; _] };
    for (to, digit) in arguments.name.iter_mut().zip(bytes.to_string().bytes()) {
        *to = std::ffi::c_char::from_ne_bytes([digit]);
    }
    call::<{ code::BTRFS_IOC_RESIZE }, _>(file.as_fd(), &mut arguments)?;
    // The kernel refuses with a positive result, which is no error to `call`.
    if usage(file)?.size != bytes {
        return Err(io::Error::other("a balance or another resize is in progress"));
    }
    Ok(())
}

/// The file system's name in `/sys/fs/btrfs`.
pub(in crate::btrfs) fn uuid(file: impl AsFd) -> io::Result<String> {
    let mut found = raw::btrfs_ioctl_fs_info_args {
        max_id: 0,
        num_devices: 0,
        fsid: [0; _],
        nodesize: 0,
        sectorsize: 0,
        clone_alignment: 0,
        csum_type: 0,
        csum_size: 0,
        flags: 0,
        generation: 0,
        metadata_uuid: [0; _],
        reserved: [0; _],
    };
    call::<{ code::BTRFS_IOC_FS_INFO }, _>(file.as_fd(), &mut found)?;
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16];
    Ok(groups.map(|group| data_encoding::HEXLOWER.encode(&found.fsid[group])).join("-"))
}
