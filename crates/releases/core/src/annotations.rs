//! The annotations in which the map stores releases and restore points. Keys and encodings never change.

use std::collections::BTreeSet;

use flocker_base::{Name, StoreId, VolumeId};
use flocker_records::annotations::IGNORED;

use crate::passes::Pass;
use crate::restore_points::RestorePoint;
use crate::restore_points::exits::Exit;
use crate::unfinished::Unfinished;
use crate::{Release, ReleaseId};

flocker_records::annotations! {
    /// By project, and by author and slot. `None` is a free slot.
    RESTORE_POINT: "restore-point/" (Name, String) => Option<RestorePoint>, JSON,
        "the restore point is not listed, and keeps no snapshots";
    /// By volume, and by the key of the point.
    RESTORE_POINT_EXIT: "restore-point-exit/" (VolumeId, (Name, String)) => Exit, JSON,
        "the restore point lacks what the services saved on exit";
    /// By project, author and slot.
    RELEASE: "release/" (Name, (StoreId, u32)) => Release, JSON, "that release does not count";
    /// The same, and the number of the part.
    RELEASE_PART: "release-part/" (Name, (StoreId, (u32, u32))) => Vec<u8>, BYTES, IGNORED;
    RELEASE_PASS: "release-pass/" (Name, StoreId) => Pass, JSON, "the release may be applied again";
    /// The services of a project that a rollback or restore has stopped, and has yet to start.
    RELEASE_HELD: "release-held/" Name => BTreeSet<Name>, JSON, "its services stay stopped";
    /// The last release of a rollback or restore whose success has reached its user.
    RELEASE_REPORTED: "release-reported/" Name => ReleaseId, JSON,
        "the same rollback or restore counts as a repetition";
    RELEASE_UNFINISHED: "release-unfinished/" Name => Option<Unfinished>, JSON,
        "a repeated rollback or restore takes a new restore point";
}
