//! Reserves file descriptors. Clients may not use up the last ones, which the node needs to renew
//! leases and take snapshots.

use std::os::fd::{AsFd, AsRawFd as _, RawFd};

use rustix::process::{Resource, getrlimit};

/// At least so many files are kept from clients, if the system allows twice as many.
const LEAST_KEPT: u64 = 256;

/// The files that are left to connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FdBudget {
    /// To those that clients make, and to pipes.
    clients: RawFd,
    /// To those that are made for clients: whoever was let in is served.
    upstream: RawFd,
}

impl FdBudget {
    /// What this process may open.
    pub(crate) fn of_this_process() -> Self {
        Self::of(getrlimit(Resource::Nofile).current)
    }

    fn of(limit: Option<u64>) -> Self {
        let limit = limit.unwrap_or(u64::MAX);
        let kept = (limit / 8).max(LEAST_KEPT).min(limit / 2);
        let number = |files| RawFd::try_from(files).unwrap_or(RawFd::MAX);
        Self { clients: number(limit - kept), upstream: number(limit - kept / 2) }
    }

    /// Whether a client's connection, or a pipe for its bytes, may stay. Linux gives a new file the lowest number
    /// that is free, so that as many are open as the number says.
    pub(crate) fn has_room_for_client(&self, file: impl AsFd) -> bool {
        file.as_fd().as_raw_fd() < self.clients
    }

    /// The same for a connection to where a client's bytes go.
    pub(crate) fn has_room_for_upstream(&self, file: impl AsFd) -> bool {
        file.as_fd().as_raw_fd() < self.upstream
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_are_kept_whatever_the_limit() {
        for (limit, clients, upstream) in [
            (Some(100), 50, 75),
            (Some(1_024), 768, 896),
            (Some(65_536), 57_344, 61_440),
            (None, RawFd::MAX, RawFd::MAX),
        ] {
            let files = FdBudget::of(limit);
            assert_eq!((files.clients, files.upstream), (clients, upstream), "{limit:?}");
        }
    }
}
