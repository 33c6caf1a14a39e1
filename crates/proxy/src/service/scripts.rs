//! The Lua scripts that this node's clients have sent to a Redis server, which forgets them when it restarts. Pure.

use std::collections::VecDeque;

use bytes::Bytes;

const MAX_SCRIPTS: usize = 1024;
const MAX_BYTES: usize = 8 * 1024 * 1024;

/// A script's SHA-1.
pub(crate) type Digest = [u8; 20];

/// The latest scripts, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Scripts {
    all: VecDeque<(Digest, Bytes)>,
    bytes: usize,
}

impl Scripts {
    pub(crate) fn insert(&mut self, digest: Digest, text: &[u8]) {
        if self.get(&digest).is_some() {
            return;
        }
        self.all.push_back((digest, Bytes::copy_from_slice(text)));
        self.bytes += text.len();
        while (self.all.len() > MAX_SCRIPTS || self.bytes > MAX_BYTES)
            && let Some((_, oldest)) = self.all.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    pub(crate) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.all.iter().find(|(known, _)| known == digest).map(|(_, text)| text.clone())
    }

    pub(crate) fn digests(&self) -> Vec<Digest> {
        self.all.iter().map(|(digest, _)| *digest).collect()
    }

    pub(crate) fn remove(&mut self, digests: &[Digest]) {
        self.all.retain(|(digest, _)| !digests.contains(digest));
        self.bytes = self.all.iter().map(|(_, text)| text.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_scripts_make_room() {
        let mut scripts = Scripts::default();
        (0..20).for_each(|number| scripts.insert([number; 20], &vec![0; MAX_BYTES / 8]));
        assert_eq!(scripts.digests(), (12..20).map(|number| [number; 20]).collect::<Vec<_>>());
        scripts.remove(&[[12; 20]]);
        assert_eq!((scripts.get(&[12; 20]), scripts.bytes), (None, MAX_BYTES / 8 * 7));
    }
}
