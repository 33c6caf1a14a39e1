//! The help pages of `flocker backup`.

use flocker_api::ErrorCode::{
    Busy, CannotPlace, Degraded, Fenced, FileMissing, NoAgent, NotFound, NotPermitted, TimedOut,
};

use super::page;

pub(crate) const ENABLE: &str = "\
Backs up every volume, and the definitions, secrets, certificates, deployed files and local images, \
with restic. Services keep running. Every node first proves that it can write to the location.

The recovery key is printed once. Store it outside the cluster: without it, nobody can read the \
backups. Run the command again to change the schedule, the credentials or the location; the key \
stays the same.";

pub(crate) const RESTORE: &str = "\
Restores from this cluster's backups, or with --from from those of another. A project comes back \
as one restore point: its volumes, and the services, secrets, routes, files and images of that time. \
A service whose data is not in the backup stays stopped, and the exit code is then 3. If a volume \
was removed and deployed again, and both have backups, --at must say which one you mean.

Nothing that exists is changed without --replace or --path. What is replaced is stopped during \
the download. The restore goes on if this command loses its connection, and 'flocker status' shows \
it. Ctrl-C cancels it until data is replaced.";

pub(crate) fn example(what: &str, command: &str) -> String {
    page(&[(what, command)], &[NoAgent, NotFound, Fenced, NotPermitted, FileMissing, Busy])
}

pub(crate) fn enable() -> String {
    example(
        "Back up to a bucket:",
        "flocker backup enable s3:s3.example.com/backups/prod --credentials s3.env",
    )
}

pub(crate) fn restore() -> String {
    page(
        &[
            ("One file:", "flocker backup restore uploads --path logo.png --at '2d ago'"),
            ("A project, beside the original:", "flocker backup restore -p shop --as drill"),
            (
                "Everything, into a new cluster:",
                "flocker backup restore --all --from LOCATION --key-file recovery.key --credentials s3.env",
            ),
        ],
        &[
            Degraded,
            NoAgent,
            NotFound,
            Fenced,
            TimedOut,
            NotPermitted,
            CannotPlace,
            FileMissing,
            Busy,
        ],
    )
}
