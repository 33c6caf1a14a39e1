//! Keeps a volume's live directory and its snapshots in step.

use std::path::Path;

use flocker_base::{Head, VolumeId};

use super::MemoryBackend;
use super::line::{Kept, Memory, info};
use super::tree::{Tree, read_tree, write_tree};
use crate::error::Result;
use crate::model::{BranchInfo, Keep};

impl MemoryBackend {
    pub(super) fn capture(&self, volume: VolumeId) -> Result<Tree> {
        let folder = self.folder(volume);
        let mut tree = Tree::new();
        read_tree(&folder, &folder, &mut tree)?;
        Ok(tree)
    }

    /// The log stays where it is.
    pub(super) fn note_split(&self, volume: VolumeId, memory: &mut Memory, log: &Path) -> bool {
        let path = self.folder(volume).join(log);
        let is_used =
            path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        memory.log = is_used.then(|| log.to_owned());
        is_used
    }

    /// Fails if the directory that counts as split off is gone.
    pub(super) fn require_log(&self, volume: VolumeId, memory: &Memory) -> Result<()> {
        let log = memory.log.as_ref().map(|log| self.folder(volume).join(log));
        let missing = log.filter(|log| !log.exists());
        missing.map_or(Ok(()), |log| Err(crate::fs::remains::lost(&log, "it is missing")))
    }

    pub(super) fn bring(&self, volume: VolumeId, memory: &mut Memory) -> Result<()> {
        if memory.writable {
            return Ok(());
        }
        let newest = memory.line.last();
        let tree = newest.map(|kept| kept.tree.clone()).unwrap_or_default();
        memory.base = newest.map(|kept| kept.info.guid);
        write_tree(&self.folder(volume), &tree)
    }

    pub(super) fn keep_tail(
        &self,
        volume: VolumeId,
        memory: &mut Memory,
        keep: &Keep,
    ) -> Result<Option<BranchInfo>> {
        let tree = self.capture(volume)?;
        let base = memory.base.and_then(|guid| memory.find(&guid).cloned());
        let before = base.as_ref().map(|kept| kept.tree.clone()).unwrap_or_default();
        if !memory.writable || before == tree {
            return Ok(None);
        }
        let seq = base.as_ref().map_or(0, |kept| kept.info.head.seq.0) + 1;
        let kept = Kept {
            info: info(volume, Head::new(keep.epoch, seq), keep.guid, memory.base, keep.now, &tree),
            tree,
        };
        memory.base = Some(keep.guid);
        Ok(Some(memory.set_aside(&keep.name, kept.info.parent, keep.now, vec![kept])))
    }
}
