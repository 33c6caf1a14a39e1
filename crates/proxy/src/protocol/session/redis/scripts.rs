//! Keeps the scripts that a Redis session relies on available. A client sends a script once and then only its
//! digest, often inside `MULTI`, where a missing one would let the other commands run without it.

use std::collections::HashSet;
use std::io;

use data_encoding::HEXLOWER;
use flocker_base::sync::locked;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::{call, resp};
use crate::protocol::Backend;
use crate::service::scripts::Digest;
use crate::service::sessions::Sessions;

/// The most digests that are remembered for a session.
const MAX_KNOWN: usize = 1024;

/// The scripts that one session has named.
#[derive(Debug, Default)]
pub(super) struct ScriptUse {
    known: HashSet<Digest>,
    has_unknown: bool,
    /// Those that the old server may have had and the current one lacks, and whether there may be others.
    lost: HashSet<Digest>,
    has_lost_unknown: bool,
    has_moved: bool,
}

impl ScriptUse {
    /// Notes a script that the client sends. `None` stands for one that is too long to keep.
    pub(super) fn sent(&mut self, text: Option<&[u8]>, store: Option<&Sessions>) {
        let Some(text) = text else { return self.has_unknown = true };
        let mut hash = Digest::default();
        hash.copy_from_slice(digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref());
        self.lost.remove(&hash);
        self.remember(hash);
        store.inspect(|sessions| locked(&sessions.scripts).insert(hash, text));
    }

    /// Notes a digest that the client names. False if only the old server may have known it.
    pub(super) fn may_use(&mut self, hash: Digest) -> bool {
        let is_lost =
            self.lost.contains(&hash) || self.has_lost_unknown && !self.known.contains(&hash);
        self.remember(hash);
        !is_lost
    }

    /// Whether nothing tells if the current server has this script, although the old one may have had it.
    pub(super) fn is_in_doubt(&self, hash: &Digest, sessions: &Sessions) -> bool {
        self.has_moved
            && !self.known.contains(hash)
            && locked(&sessions.scripts).get(hash).is_none()
    }

    fn remember(&mut self, hash: Digest) {
        if self.known.len() < MAX_KNOWN {
            self.known.insert(hash);
        } else {
            self.has_unknown |= !self.known.contains(&hash);
        }
    }

    /// Loads what a new server lacks of this node's scripts, and notes which of the session's are lost.
    pub(super) async fn restore(
        &mut self,
        server: &mut Backend,
        sessions: &Sessions,
    ) -> io::Result<()> {
        let mut wanted: HashSet<_> = locked(&sessions.scripts).digests().into_iter().collect();
        wanted.extend(&self.known);
        let wanted: Vec<_> = wanted.into_iter().collect();
        (self.lost, self.has_lost_unknown) = (HashSet::new(), self.has_unknown);
        self.has_moved = true;
        for hash in missing(server, &wanted).await?.unwrap_or(wanted) {
            let text = locked(&sessions.scripts).get(&hash);
            let is_loaded = match text {
                Some(text) => !resp::is_error(
                    &call(server, &resp::command(&[&b"SCRIPT"[..], b"LOAD", &text])).await?,
                ),
                None => false,
            };
            if !is_loaded {
                self.lost.insert(hash);
            }
        }
        Ok(())
    }
}

/// Forgets the scripts that the server does not have: they were flushed, or it never accepted them.
pub(super) async fn prune(server: &mut Backend, sessions: &Sessions) -> io::Result<()> {
    let stored = locked(&sessions.scripts).digests();
    let gone = missing(server, &stored).await?.unwrap_or_default();
    locked(&sessions.scripts).remove(&gone);
    Ok(())
}

/// Those of these scripts that the server does not have. `None` if it does not say.
async fn missing(server: &mut Backend, digests: &[Digest]) -> io::Result<Option<Vec<Digest>>> {
    if digests.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let mut words = vec!["SCRIPT".to_owned(), "EXISTS".to_owned()];
    words.extend(digests.iter().map(|hash| HEXLOWER.encode(hash)));
    let reply = call(server, &resp::command(&words)).await?;
    let answers = reply.split(|byte| *byte == b'\n').skip(1);
    let missing = digests.iter().zip(answers).filter(|(_, answer)| *answer != b":1\r");
    Ok(reply.starts_with(b"*").then(|| missing.map(|(hash, _)| *hash).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_move_a_script_is_in_doubt_unless_the_session_or_its_node_knows_it() {
        let (sessions, mut scripts) = (Sessions::default(), ScriptUse::default());
        assert!(!scripts.is_in_doubt(&[1; 20], &sessions));
        scripts.has_moved = true;
        scripts.may_use([2; 20]);
        locked(&sessions.scripts).insert([3; 20], b"return 3");
        assert_eq!(
            [1, 2, 3].map(|n| scripts.is_in_doubt(&[n; 20], &sessions)),
            [true, false, false]
        );
    }
}
