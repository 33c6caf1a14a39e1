//! Shows a [`Follower`] the bytes that the kernel has delivered already, and can neither hold nor change. Pure.

use bytes::{Buf as _, BytesMut};

use super::relay::{Follower, Step};
use crate::upstream::splice::End;

/// So much may wait behind a request that the follower holds.
const MAX_BYTES: usize = 1024 * 1024;

/// The delivered bytes that the follower has not passed yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    pub(super) requests: BytesMut,
    replies: BytesMut,
    /// The follower has given up, or would have changed a byte.
    pub(super) is_lost: bool,
}

impl Backlog {
    /// Whether the follower knows the session as both ends do.
    pub(super) fn is_clear(&self) -> bool {
        !self.is_lost && self.requests.is_empty() && self.replies.is_empty()
    }

    pub(super) fn add(&mut self, follower: &mut dyn Follower, from: End, bytes: &[u8]) {
        if self.is_lost {
            return;
        }
        match from {
            End::Client => self.requests.extend_from_slice(bytes),
            End::Server => self.replies.extend_from_slice(bytes),
        }
        let is_followed = self.show(follower).is_some();
        self.is_lost = !is_followed || self.requests.len() + self.replies.len() > MAX_BYTES;
        if self.is_clear() {
            *self = Self::default();
        }
    }

    /// Takes the place of the follower until it is clear: the rest of a message has to go where its start went.
    pub(super) fn pass(&mut self, follower: &mut dyn Follower, from: End, bytes: &[u8]) -> Step {
        self.add(follower, from, &bytes[..1]);
        if self.is_lost { Step::Unfollow } else { Step::Pass(1) }
    }

    fn show(&mut self, follower: &mut dyn Follower) -> Option<()> {
        loop {
            let mut request = Step::Incomplete;
            while !self.requests.is_empty() {
                request = follower.client(&self.requests, false);
                if !advance(&mut self.requests, &request)? {
                    break;
                }
            }
            if self.replies.is_empty() {
                return Some(());
            }
            // The follower has to see a held request before the reply to it, which may begin at any byte.
            let mut reply = Step::Incomplete;
            if request == Step::Hold {
                reply = follower.server(&self.replies[..1]);
            }
            if reply == Step::Incomplete {
                reply = follower.server(&self.replies);
            }
            if !advance(&mut self.replies, &reply)? {
                return Some(());
            }
        }
    }
}

/// Returns whether the step has taken any bytes, or `None` if it cannot be carried out.
fn advance(bytes: &mut BytesMut, step: &Step) -> Option<bool> {
    match step {
        Step::Pass(length) => bytes.advance(*length),
        Step::Replace(length, same) if bytes[..*length] == same[..] => bytes.advance(*length),
        Step::Incomplete | Step::Hold => return Some(false),
        Step::Replace(..) | Step::AwaitServer | Step::Unfollow | Step::End(_) => return None,
    }
    Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::session::relay::Phase;

    /// Requests are two bytes, and each is held until the one byte of the previous reply has come. `X` is rewritten.
    #[derive(Default)]
    struct Alternating {
        heard: Vec<u8>,
        is_running: bool,
    }

    impl Follower for Alternating {
        fn client(&mut self, bytes: &[u8], _pause: bool) -> Step {
            match bytes {
                [_] => Step::Incomplete,
                _ if self.is_running => Step::Hold,
                [b'X', ..] => Step::Replace(1, b"Y".to_vec()),
                _ => {
                    self.heard.extend(&bytes[..2]);
                    self.is_running = true;
                    Step::Replace(2, bytes[..2].to_vec())
                }
            }
        }

        fn server(&mut self, bytes: &[u8]) -> Step {
            self.heard.extend(bytes);
            self.is_running = false;
            Step::Pass(bytes.len())
        }

        fn phase(&self) -> Phase {
            Phase::Idle
        }
    }

    #[test]
    fn a_held_request_is_shown_before_its_reply() {
        let (mut backlog, mut follower) = (Backlog::default(), Alternating::default());
        backlog.add(&mut follower, End::Client, b"aabbcc");
        backlog.add(&mut follower, End::Server, b"123");
        assert!(backlog.is_clear());
        assert_eq!(follower.heard, b"aa1bb2cc3");
    }

    #[test]
    fn only_the_rest_of_a_delivered_message_passes_unasked() {
        let (mut backlog, mut follower) = (Backlog::default(), Alternating::default());
        backlog.add(&mut follower, End::Client, b"a");
        assert!(!backlog.is_clear());
        assert_eq!(backlog.pass(&mut follower, End::Client, b"abb"), Step::Pass(1));
        assert!(backlog.is_clear());
    }

    #[test]
    fn a_session_is_lost_if_a_delivered_byte_had_to_change_or_too_many_wait() {
        for requests in [b"XX".to_vec(), vec![b'a'; MAX_BYTES + 3]] {
            let (mut backlog, mut follower) = (Backlog::default(), Alternating::default());
            backlog.add(&mut follower, End::Client, &requests);
            assert_eq!(backlog.pass(&mut follower, End::Server, b"1"), Step::Unfollow);
        }
    }
}
