//! The annotations in which the map stores backups. Keys and encodings never change.

use flocker_base::{VolumeId, WallTime};
use flocker_protocol::backup::Upload;

use crate::records;

flocker_records::annotations! {
    BACKUP_SETTINGS: "backup/settings" () => records::Settings, JSON,
        "no backups are made until 'flocker backup enable LOCATION --key-file FILE'";
    /// A generated key, sealed, until the user has seen it.
    BACKUP_UNSHOWN_KEY: "backup/unshown-key" () => String, JSON, "the recovery key cannot be shown";
    /// By a hash of the location, and a volume's id or [`records::CLUSTER`].
    BACKUP_RECORD: "backup/record/" (String, String) => records::Record, JSON,
        "the next backup replaces it";
    /// The volume's part of the latest restore point for a backup.
    BACKUP_UPLOAD: "backup/upload/" VolumeId => Upload, JSON, "the next backup replaces it";
    /// When a restore first filled the whole volume.
    BACKUP_RESTORED: "backup/restored/" VolumeId => WallTime, JSON,
        "a restore of the volume may ask for --at";
}
