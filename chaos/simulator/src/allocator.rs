//! An allocator that needs no locks, because a simulation runs one thread at a time.

#![expect(unsafe_code, unsafe_op_in_unsafe_fn, reason = "it is an allocator")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::null_mut;
use std::sync::Mutex;

use flocker_base::sync::locked;

use crate::scheduler;

const STEP: usize = 16;
const CLASSES: usize = 512;
const SLAB: Layout = Layout::new::<[u128; 1024]>();

/// The lists of all threads outside a simulation.
static OUTSIDE: Mutex<FreeLists> = Mutex::new(FreeLists::new());

/// Keeps small blocks in lists that all threads of a simulation share, and never returns them to the system.
/// Allocators with a cache for each thread are slower here, as the threads take short turns on one core.
#[derive(Clone, Copy, Debug)]
pub struct Allocator;

/// A list of free blocks for each size. A block begins with the address of the next.
pub(crate) struct FreeLists([Cell<*mut u8>; CLASSES]);

// SAFETY: a free block belongs to no thread.
unsafe impl Send for FreeLists {}
// SAFETY: a simulation's threads allocate only during their turns, and all others hold a lock.
unsafe impl Sync for FreeLists {}

impl FreeLists {
    pub(crate) const fn new() -> Self {
        Self([const { Cell::new(null_mut()) }; CLASSES])
    }

    unsafe fn push(&self, class: usize, block: *mut u8) {
        *block.cast() = self.0[class].replace(block);
    }

    unsafe fn pop(&self, class: usize) -> *mut u8 {
        let first = self.0[class].get();
        if first.is_null() { self.refill(class) } else { self.0[class].replace(*first.cast()) }
    }

    /// Cuts a new slab into blocks, and returns the first.
    #[cold]
    unsafe fn refill(&self, class: usize) -> *mut u8 {
        let (slab, size) = (System.alloc(SLAB), (class + 1) * STEP);
        if !slab.is_null() {
            (1..SLAB.size() / size).rev().for_each(|at| self.push(class, slab.add(at * size)));
        }
        slab
    }
}

/// The index of a small block's list.
#[inline]
fn class(layout: Layout) -> Option<usize> {
    let class = layout.size().wrapping_sub(1) / STEP;
    (class < CLASSES && layout.align() <= SLAB.align()).then_some(class)
}

#[inline]
fn with_lists<T>(work: impl FnOnce(&FreeLists) -> T) -> T {
    match scheduler::current() {
        Some(me) => work(me.free_lists),
        None => work(&locked(&OUTSIDE)),
    }
}

// The methods are not inlined, because rustc 1.95 has crashed on an incremental build that inlined them.
// SAFETY: a small block is either in use or in one list of its size. All others belong to the system's allocator.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match class(layout) {
            Some(class) => with_lists(|lists| lists.pop(class)),
            None => System.alloc(layout),
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match class(layout) {
            Some(class) => with_lists(|lists| lists.push(class, block)),
            None => System.dealloc(block, layout),
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, old: Layout, size: usize) -> *mut u8 {
        let new = Layout::from_size_align_unchecked(size, old.align());
        match (class(old), class(new)) {
            (None, None) => System.realloc(block, old, size),
            (before, after) if before == after => block,
            _ => {
                let moved = self.alloc(new);
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, old.size().min(size));
                    self.dealloc(block, old);
                }
                moved
            }
        }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if class(layout).is_none() {
            return System.alloc_zeroed(layout);
        }
        let block = self.alloc(layout);
        if !block.is_null() {
            block.write_bytes(0, layout.size());
        }
        block
    }
}
