//! Finds the files that can be read, at a cost that does not grow with their number.

#![expect(unsafe_code, reason = "the files belong to the simulated program")]

use std::collections::BTreeSet;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};

/// A level-triggered epoll instance. A file stays in it between waits, which saves two system calls for each.
#[derive(Default)]
pub(crate) struct Readiness {
    epoll: Option<OwnedFd>,
    watched: BTreeSet<RawFd>,
    events: Vec<Event>,
}

impl Readiness {
    pub(crate) fn watch(&mut self, fd: RawFd) {
        if self.watched.insert(fd) {
            let create = || epoll::create(CreateFlags::CLOEXEC).expect("a file can be opened");
            let epoll = self.epoll.get_or_insert_with(create);
            // SAFETY: a thread is about to wait for the file.
            let file = unsafe { BorrowedFd::borrow_raw(fd) };
            let data = EventData::new_u64(fd.cast_unsigned().into());
            epoll::add(epoll, file, data, EventFlags::IN).expect("the file can be polled");
        }
    }

    pub(crate) fn forget(&mut self, fd: RawFd) {
        if let Some(epoll) = &self.epoll
            && self.watched.remove(&fd)
        {
            // SAFETY: a file is forgotten before it is closed.
            epoll::delete(epoll, unsafe { BorrowedFd::borrow_raw(fd) }).ok();
        }
    }

    /// Reports each readable file, and forgets those for which `is_awaited` returns false.
    pub(crate) fn poll(&mut self, mut is_awaited: impl FnMut(RawFd) -> bool) {
        let Some(epoll) = &self.epoll else { return };
        self.events.reserve(self.watched.len().max(1));
        epoll::wait(epoll, spare_capacity(&mut self.events), Some(&Timespec::default()))
            .expect("it does not block");
        while let Some(Event { data, .. }) = self.events.pop() {
            let fd = data.u64().try_into().expect("it is a descriptor");
            if !is_awaited(fd) {
                self.forget(fd);
            }
        }
    }
}
