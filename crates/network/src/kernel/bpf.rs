//! BPF programs and maps (bpf(2)). The programs are assembled here, because the libraries for BPF load what a
//! compiler for that target has built, and a machine that builds Flocker needs none.
#![expect(unsafe_code, reason = "neither rustix nor nix has bpf(2), and maps are shared memory")]

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use nix::libc;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::param::page_size;

pub(crate) mod assembler;

use assembler::Instruction;

// From linux/bpf.h.
const MAP_CREATE: libc::c_long = 0;
const MAP_UPDATE_ELEM: libc::c_long = 2;
const MAP_DELETE_ELEM: libc::c_long = 3;
const PROG_LOAD: libc::c_long = 5;
const LINK_CREATE: libc::c_long = 28;
const MAP_TYPE_HASH: u32 = 1;
const MAP_TYPE_ARRAY: u32 = 2;
const MAP_TYPE_RINGBUF: u32 = 27;
const F_MMAPABLE: u32 = 1 << 10;
const PROG_TYPE_SCHED_CLS: u32 = 3;
const TCX_INGRESS: u32 = 46;
const RECORD_BUSY: u64 = 1 << 31;
const RECORD_DISCARDED: u64 = 1 << 30;
const RECORD_HEADER_BYTES: usize = 8;

/// `request` is the start of `union bpf_attr`, in the words of a little-endian machine.
///
/// # Safety
/// The addresses in it have to be valid for this command.
unsafe fn call(command: libc::c_long, request: &[u64]) -> io::Result<RawFd> {
    // SAFETY: none of the commands in this file writes to its request.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, request.as_ptr(), size_of_val(request)) };
    RawFd::try_from(result).ok().filter(|it| *it >= 0).ok_or_else(io::Error::last_os_error)
}

/// # Safety
/// As for [`call`], and the command has to return a new descriptor.
unsafe fn create(command: libc::c_long, request: &[u64]) -> io::Result<OwnedFd> {
    // SAFETY: the descriptor is new, so nothing else owns it.
    unsafe { call(command, request).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

fn pair(first: u32, second: u32) -> u64 {
    u64::from(first) | u64::from(second) << 32
}

fn address<T>(items: &[T]) -> u64 {
    items.as_ptr().expose_provenance() as u64
}

fn number(fd: impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd().cast_unsigned()
}

fn count(length: usize) -> io::Result<u32> {
    length.try_into().map_err(io::Error::other)
}

/// Loads a traffic filter.
pub(crate) fn load_filter(code: &[Instruction]) -> io::Result<OwnedFd> {
    let licence = address(c"".to_bytes_with_nul());
    let request = [pair(PROG_TYPE_SCHED_CLS, count(code.len())?), address(code), licence];
    // SAFETY: the code and the licence outlive the call.
    unsafe { create(PROG_LOAD, &request) }
}

/// Runs a filter on what an interface of this thread's namespace receives, until the result is closed. It waits for
/// some milliseconds, and needs Linux 6.6.
pub(crate) fn attach_to_ingress(filter: &OwnedFd, interface: u32) -> io::Result<OwnedFd> {
    // SAFETY: the request has no address.
    unsafe { create(LINK_CREATE, &[pair(number(filter), interface), pair(TCX_INGRESS, 0)]) }
}

fn create_map(kind: u32, sizes: [usize; 2], entries: usize, flags: u32) -> io::Result<OwnedFd> {
    let [key, value] = sizes.map(count);
    let request = [pair(kind, key?), pair(value?, count(entries)?), pair(flags, 0)];
    // SAFETY: the request has no address.
    unsafe { create(MAP_CREATE, &request) }
}

/// A hash table with keys and values of so many words.
#[derive(Debug)]
pub(crate) struct Table<const KEY: usize, const VALUE: usize> {
    pub(crate) map: OwnedFd,
}

impl<const KEY: usize, const VALUE: usize> Table<KEY, VALUE> {
    pub(crate) fn new(entries: usize) -> io::Result<Self> {
        Ok(Self { map: create_map(MAP_TYPE_HASH, [4 * KEY, 4 * VALUE], entries, 0)? })
    }

    pub(crate) fn insert(&self, key: &[u32; KEY], value: &[u32; VALUE]) -> io::Result<()> {
        let request = [pair(number(&self.map), 0), address(key), address(value)];
        // SAFETY: the key and the value have the map's sizes.
        unsafe { call(MAP_UPDATE_ELEM, &request) }.map(drop)
    }

    /// Does nothing if the key is absent.
    pub(crate) fn remove(&self, key: &[u32; KEY]) {
        // SAFETY: the key has the map's size.
        drop(unsafe { call(MAP_DELETE_ELEM, &[pair(number(&self.map), 0), address(key)]) });
    }
}

/// A map's memory, which programs change at any time.
#[derive(Debug)]
struct Mapping {
    start: usize,
    length: usize,
}

impl Mapping {
    fn new(map: &OwnedFd, offset: usize, length: usize, access: ProtFlags) -> io::Result<Self> {
        let anywhere = std::ptr::null_mut();
        // SAFETY: the kernel chooses the address, so nothing is replaced.
        let start =
            unsafe { mmap(anywhere, length, access, MapFlags::SHARED, map, offset as u64) }?;
        Ok(Self { start: start.expose_provenance(), length })
    }

    fn pointer<T>(&self, offset: usize, length: usize) -> *const T {
        assert!(offset + length <= self.length && offset.is_multiple_of(align_of::<T>()));
        std::ptr::with_exposed_provenance(self.start + offset)
    }

    fn word(&self, offset: usize) -> &AtomicU64 {
        // SAFETY: the word is mapped and aligned, and is only accessed atomically.
        unsafe { &*self.pointer(offset, 8) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping outlives it.
        unsafe { munmap(self.pointer::<c_void>(0, 0).cast_mut(), self.length) }.ok();
    }
}

/// An array of words that programs and this process change atomically.
#[derive(Debug)]
pub(crate) struct Words {
    pub(crate) map: OwnedFd,
    memory: Mapping,
}

impl Words {
    pub(crate) fn new(entries: usize) -> io::Result<Self> {
        let map = create_map(MAP_TYPE_ARRAY, [4, 8], entries, F_MMAPABLE)?;
        let memory = Mapping::new(&map, 0, 8 * entries, ProtFlags::READ | ProtFlags::WRITE)?;
        Ok(Self { map, memory })
    }

    pub(crate) fn get(&self, index: u32) -> &AtomicU64 {
        self.memory.word(8 * index as usize)
    }
}

/// A ring buffer, whose records come in the order in which programs have reserved them.
#[derive(Debug)]
pub(crate) struct Ring {
    pub(crate) map: OwnedFd,
    consumer: Mapping,
    /// A page with the producers' position, and then the data twice, so that no record wraps.
    producer: Mapping,
    size: usize,
}

impl Ring {
    /// `size` is a power of two, and at least a page.
    pub(crate) fn new(size: usize) -> io::Result<Self> {
        let map = create_map(MAP_TYPE_RINGBUF, [0, 0], size, 0)?;
        let consumer = Mapping::new(&map, 0, page_size(), ProtFlags::READ | ProtFlags::WRITE)?;
        let producer = Mapping::new(&map, page_size(), page_size() + 2 * size, ProtFlags::READ)?;
        Ok(Self { map, consumer, producer, size })
    }

    /// Takes the records that are there, up to the first that is still being written.
    #[expect(clippy::cast_possible_truncation, reason = "sizes are less than the ring's")]
    pub(crate) fn read(&mut self, mut take: impl FnMut(&[u8])) {
        let end = self.producer.word(0).load(Acquire);
        let mut position = self.consumer.word(0).load(Acquire);
        while position < end {
            let offset = page_size() + position as usize % self.size;
            let header = self.producer.word(offset).load(Acquire);
            if header & RECORD_BUSY != 0 {
                return;
            }
            let length = (header % RECORD_DISCARDED) as usize;
            if header & RECORD_DISCARDED == 0 {
                let start = self.producer.pointer(offset + RECORD_HEADER_BYTES, length);
                // SAFETY: the record is complete, and stays unchanged until the consumer's position has passed it.
                take(unsafe { std::slice::from_raw_parts(start, length) });
            }
            position += (RECORD_HEADER_BYTES + length).next_multiple_of(8) as u64;
            self.consumer.word(0).store(position, Release);
        }
    }
}
