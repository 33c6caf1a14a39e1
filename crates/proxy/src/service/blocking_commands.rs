//! The Redis commands that wait for data in a key for a number of seconds, as a service's server has described them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use flocker_base::sync::locked;
use tokio::time::Instant;

/// For so long a server is not asked again, whether it has answered or refused.
const ANSWER_LIFETIME: Duration = Duration::from_secs(60);

/// Those of Redis 7.0, for the servers that cannot be asked: older ones, and those that deny `COMMAND`.
pub(crate) const ASSUMED: [(&str, TimeoutAt); 8] = [
    ("BLPOP", TimeoutAt::End),
    ("BRPOP", TimeoutAt::End),
    ("BZPOPMIN", TimeoutAt::End),
    ("BZPOPMAX", TimeoutAt::End),
    ("BLMPOP", TimeoutAt::Index(1)),
    ("BZMPOP", TimeoutAt::Index(1)),
    ("BRPOPLPUSH", TimeoutAt::Index(3)),
    ("BLMOVE", TimeoutAt::Index(5)),
];

/// Which word of a command is its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeoutAt {
    /// The command's name has the index 0.
    Index(usize),
    End,
}

/// Commands by their names in upper case.
pub(crate) type Described = Vec<(Vec<u8>, TimeoutAt)>;

#[derive(Debug, Default)]
pub(crate) struct BlockingCommands {
    /// Nearly every command of every session reads it, so it has no lock.
    described: ArcSwap<Described>,
    asked_at: Mutex<Option<Instant>>,
}

impl BlockingCommands {
    /// `None` unless the command with this name, in upper case, is one of them.
    pub(crate) fn timeout_at(&self, name: &[u8]) -> Option<TimeoutAt> {
        let described = self.described.load();
        let described = described.iter().map(|(name, at)| (name.as_slice(), *at));
        let assumed = ASSUMED.iter().map(|(name, at)| (name.as_bytes(), *at));
        described.chain(assumed).find(|(known, _)| *known == name).map(|(_, at)| at)
    }

    pub(crate) fn is_outdated(&self, now: Instant) -> bool {
        locked(&self.asked_at).is_none_or(|at| now.duration_since(at) >= ANSWER_LIFETIME)
    }

    /// Notes a server's answer. A refusal leaves what another user was told.
    pub(crate) fn update(&self, answer: Option<Described>, now: Instant) {
        if let Some(described) = answer {
            self.described.store(Arc::new(described));
        }
        *locked(&self.asked_at) = Some(now);
    }

    /// The server stops, and the next one may be of another version.
    pub(crate) fn outdate(&self) {
        *locked(&self.asked_at) = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_adds_to_the_assumed_commands_and_outlasts_a_refusal() {
        let commands = BlockingCommands::default();
        let now = Instant::now();
        assert!(commands.is_outdated(now));
        commands.update(Some(vec![(b"BZMOVE".to_vec(), TimeoutAt::Index(4))]), now);
        commands.update(None, now);
        let found = ["BZMOVE", "BLPOP", "GET"].map(|name| commands.timeout_at(name.as_bytes()));
        assert_eq!(found, [Some(TimeoutAt::Index(4)), Some(TimeoutAt::End), None]);
        assert!(!commands.is_outdated(now) && commands.is_outdated(now + ANSWER_LIFETIME));
        commands.outdate();
        assert!(commands.is_outdated(now));
    }
}
