//! The help of `flocker volume import` and `export`.

use flocker_api::ErrorCode::{
    Busy, CannotPlace, Fenced, FileMissing, NoAgent, NotFound, NotPermitted,
};

use super::page;

pub(crate) const VOLUME_IMPORT: &str = "\
Replaces a volume's files with those of a directory, a tar archive or a Docker \
volume. Owners, modes, times, links, holes, devices, extended attributes and access control lists \
are kept. The source is only read.

If the volume has data, that is kept as a branch. A damaged archive, a path that leaves the \
volume or a pool that is too small changes nothing. The volume's services must be stopped, unless \
you add --restart.";

pub(crate) const VOLUME_EXPORT: &str = "\
Writes a volume's files to a new directory, a tar archive or a Docker volume, through any node. \
With --branch, exports a branch, such as the unreplicated writes of a former master.

An archive or a Docker volume gets a new snapshot of the volume, with numeric owners, links and \
attributes. So does a directory, if root runs this in a project. Otherwise it gets this node's \
newest snapshot, if it has a replica.";

pub(crate) fn volume_import() -> String {
    page(
        &[
            ("Import a directory:", "flocker volume import data --from /srv/data"),
            ("Import an archive:", "flocker volume import data --from data.tar.gz"),
            (
                "Import a node's Docker volume under a running service:",
                "flocker volume import data --from-docker shop_data --node eu-1 --restart",
            ),
        ],
        &[NoAgent, NotFound, Fenced, NotPermitted, CannotPlace, FileMissing, Busy],
    )
}

pub(crate) fn volume_export() -> String {
    page(
        &[
            (
                "Export the unreplicated writes of a failed master:",
                "flocker volume export data --branch tail-eu-2-3 --to ./lost",
            ),
            ("Write a directory:", "flocker volume export data --to ./data"),
            ("Write an archive:", "flocker volume export data --tar data.tar"),
            ("Go back to Docker Compose:", "flocker volume export data --to-docker shop_data"),
        ],
        &[NoAgent, NotFound, NotPermitted, Busy],
    )
}
