//! The mark of a volume that waits for its data from a backup. Pure.

use flocker_base::VolumeId;
use flocker_gossip::map::{Annotation, MapView};

use crate::annotations::BACKUP_RESTORE;

pub fn begin_restore(volume: VolumeId) -> Annotation {
    BACKUP_RESTORE.set(&volume, &None)
}

pub fn end_restore(volume: VolumeId) -> Annotation {
    BACKUP_RESTORE.remove(&volume)
}

/// Whether a volume waits for a restore. It then starts no service, and is not backed up.
pub fn awaits_restore(view: &MapView, volume: VolumeId) -> bool {
    matches!(BACKUP_RESTORE.get(view, &volume), Ok(Some(None)) | Err(_))
}
