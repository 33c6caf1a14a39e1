//! What a disk can lose without the backend's knowledge, for simulations.

use std::collections::BTreeMap;
use std::fs;

use flocker_base::VolumeId;
use flocker_base::sync::locked;

use super::MemoryBackend;
use super::line::Memory;
use super::tree::{Tree, write_tree};
use crate::error::Result;

/// All volumes of a [`MemoryBackend`] at one moment. The default is an empty disk.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct DiskImage(BTreeMap<VolumeId, (Memory, Tree)>, String);

#[doc(hidden)]
impl MemoryBackend {
    /// Copies the snapshots and the live directory of every volume.
    pub fn disk_image(&self) -> Result<DiskImage> {
        let volumes = locked(&self.volumes);
        let copies =
            volumes.iter().map(|(id, memory)| Ok((*id, (memory.clone(), self.capture(*id)?))));
        Ok(DiskImage(copies.collect::<Result<_>>()?, locked(&self.stamp).clone()))
    }

    /// Replaces all volumes with those of an image.
    pub fn replace_disk(&self, image: DiskImage) -> Result<()> {
        let present: Vec<VolumeId> = locked(&self.volumes).keys().copied().collect();
        present.into_iter().for_each(|volume| self.lose_volume(volume));
        *locked(&self.stamp) = image.1;
        for (volume, (memory, tree)) in image.0 {
            crate::Backend::create(self, volume)?;
            write_tree(&self.folder(volume), &tree)?;
            locked(&self.volumes).insert(volume, memory);
        }
        Ok(())
    }

    /// Deletes a volume's snapshots and its live directory, if it has any.
    pub fn lose_volume(&self, volume: VolumeId) {
        locked(&self.volumes).remove(&volume);
        self.lose_live_directory(volume);
    }

    /// Deletes a volume's log, if it is split off.
    pub fn lose_log(&self, volume: VolumeId) {
        if let Some(log) = locked(&self.volumes).get(&volume).and_then(|memory| memory.log.as_ref())
        {
            fs::remove_dir_all(self.folder(volume).join(log)).ok();
        }
    }

    /// Deletes a volume's live directory, if it has one. Its snapshots stay.
    pub fn lose_live_directory(&self, volume: VolumeId) {
        fs::remove_dir_all(self.folder(volume)).ok();
    }
}
