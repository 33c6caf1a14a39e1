//! Which threads the processors serve first. A heartbeat that waits for its turn on a busy machine costs a
//! lease, so the few threads that renew leases go before all others, where this process may ask for that:
//! as root, or with `CAP_SYS_NICE`. Else all are served alike.
//!
//! On Linux each thread has a niceness of its own, and what it starts inherits it: no thread that works
//! for long and no service may be started from one that goes first without [`Niceness::take`].

use rustix::process::{getpriority_process, setpriority_process};

/// Served before all others.
const FIRST: i32 = -20;

/// How readily a thread lets others go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Niceness(i32);

impl Niceness {
    /// The calling thread's.
    #[must_use]
    pub fn own() -> Self {
        // There is always a calling thread.
        Self(getpriority_process(None).unwrap_or_default())
    }

    /// Gives it to the calling thread, if it may have it.
    pub fn take(self) {
        if let Err(error) = setpriority_process(None, self.0) {
            tracing::debug!(%error, niceness = self.0, "cannot set a thread's priority");
        }
    }
}

/// Has the calling thread go before all others, if it may. Answers the niceness that it had.
pub fn go_first() -> Niceness {
    let former = Niceness::own();
    Niceness(FIRST).take();
    former
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_goes_first_alone_and_what_it_starts_can_step_back() {
        let before = Niceness::own();
        let first = || {
            let former = go_first();
            let inherited = || (Niceness::own(), former.take(), Niceness::own());
            let (inherited, (), after) =
                std::thread::scope(|s| s.spawn(inherited).join()).expect("no panic");
            assert_eq!((former, after), (before, before));
            assert_eq!(inherited, Niceness::own());
            inherited
        };
        let had = std::thread::scope(|scope| scope.spawn(first).join()).expect("no panic");
        // Who may not ask for it keeps what it has.
        assert!(had == Niceness(FIRST) || had == before, "{had:?}");
        assert_eq!(Niceness::own(), before, "this thread is as it was");
    }
}
