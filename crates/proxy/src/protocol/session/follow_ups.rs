//! Keeps a follow-up, such as `SELECT lastval()`, on the same server as the statement whose result it reads. That
//! result cannot be restored elsewhere. Pure.

/// So many requests of a session may pass during a drain, which bounds how long it delays the move.
const MAX_PASSED: u8 = 16;
/// A longer request is taken for new work, which waits for the next server.
pub(super) const MAX_FOLLOW_UP_BYTES: usize = 4096;

/// One session's follow-ups.
#[derive(Debug, Default)]
pub(super) struct FollowUps {
    /// The session has sent one or announced one. Waiting for all sessions would lengthen every move.
    pub(super) are_used: bool,
    /// It holds a lock that other sessions may wait for. Any request may release it, and so passes.
    pub(super) holds_lock: bool,
    passed: u8,
}

impl FollowUps {
    /// Whether a drain looks at the next request before it suspends the session.
    pub(super) const fn are_expected(&self) -> bool {
        (self.are_used || self.holds_lock) && self.passed < MAX_PASSED
    }

    /// Whether a request still goes to the server that is being drained.
    pub(super) fn passes(&mut self, is_follow_up: impl FnOnce() -> bool) -> bool {
        let passes = self.are_expected() && (self.holds_lock || is_follow_up());
        self.passed += u8::from(passes);
        passes
    }

    /// Another inspection or drain begins.
    pub(super) const fn renew(&mut self) {
        self.passed = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_of_nothing_but_follow_ups_is_held_in_each_move() {
        let mut follow_ups = FollowUps { are_used: true, ..FollowUps::default() };
        for _ in 0..2 {
            assert_eq!((0..1000).filter(|_| follow_ups.passes(|| true)).count(), 16);
            assert!(!follow_ups.are_expected());
            follow_ups.renew();
        }
    }
}
