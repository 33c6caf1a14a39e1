//! Help for `flocker conflict`, `quarantine`, `pending` and `repair`.

use flocker_api::ErrorCode::{AlreadyRunning, Busy, FileMissing, NoAgent, NotFound};

use super::page;

pub(crate) const CONFLICT_LS: &str = "\
Lists conflicts in the placement map: fields written on both sides of a partition, with every \
value (all nodes use the first); volumes, services and nodes that were renamed because their name \
was already taken; records that this version cannot read; and duplicate store ids.";

pub(crate) const CONFLICT_SETTLE: &str = "\
Resolves a conflict on all nodes by choosing one of the values that 'flocker conflict ls' lists: \
the value in use, or another one with --to. The other values are discarded.";

pub(crate) const CONFLICT_RENAME: &str = "\
Renames a volume or service. Use it to resolve a name that was taken on both sides of a \
partition: until then, the one named later has a generated name. The volume's master applies the \
change; if the master is unreachable, the change is queued.";

pub(crate) const QUARANTINE_LS: &str = "\
Lists the records that this node has quarantined: old records from a node that was offline for \
more than a week ('flocker up --quarantine-after'), unknown to the nodes that stayed online. They \
have no effect until you admit or drop them.";

pub(crate) const QUARANTINE_ADMIT: &str = "\
Admits a record into the map; the change propagates to all nodes. A volume is admitted with its \
placement. Services that use it have separate records.";

pub(crate) const QUARANTINE_DROP: &str = "\
Deletes a record on all nodes. A node that still has the record deletes it and stops whatever it \
runs for it. Prompts for confirmation unless --yes is given.";

pub(crate) const PENDING_LS: &str = "\
Lists the edits queued on this node. Volumes, and services with a volume, are edited through the \
volume's master. While the master is unreachable, the edit is queued here and applied as soon as \
possible. If the same fields were changed in the meantime, the master refuses the edit, and it \
stays in the list with the reason until you drop it.";

pub(crate) const PENDING_DROP: &str = "\
Discards a queued or refused edit. Nothing else changes.";

pub(crate) const REPAIR_POOL: &str = "\
Gives a node a new, empty pool after status has reported that its pool is missing, or that the pool's \
file was deleted or replaced. Run it on that node. The agent restarts, creates the pool in the same \
place, and receives its replicas again. A device must be blank, and a ZFS pool must be created first.

A pool that has lost its file can still be read until then, so first move or export the volumes that \
are left on the node. No service starts on an empty volume because of this command.";

pub(crate) const REPAIR_MAP: &str = "\
Removes damaged records from the placement map when they prevent a node's agent from starting. \
Readable records are kept and dropped records are listed; the next 'flocker up' fetches them from \
the peers. Records that no peer has are lost, so the damaged file is kept if records had to be \
copied out of it.

Votes and epochs are stored in another file, state.redb, which is never repaired. A node with a \
damaged state.redb must join as a new node.";

pub(crate) fn conflict_ls() -> String {
    page(
        &[
            ("List conflicts:", "flocker conflict ls"),
            ("Print as JSON:", "flocker conflict ls --json"),
        ],
        &[NoAgent],
    )
}

pub(crate) fn conflict_settle() -> String {
    page(
        &[
            ("Keep the value in use:", "flocker conflict settle volume/pg lag-limit"),
            ("Choose the second value:", "flocker conflict settle volume/pg lag-limit --to 2"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn conflict_rename() -> String {
    page(
        &[("Rename a volume:", "flocker conflict rename volume/pg-7c1f0a32 pg-us")],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn quarantine_ls() -> String {
    page(&[("List quarantined records:", "flocker quarantine ls")], &[NoAgent])
}

pub(crate) fn quarantine_admit() -> String {
    page(
        &[("Admit a record:", "flocker quarantine admit volume/019344f2c1d07a3b8c1d2e3f40516273")],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn quarantine_drop() -> String {
    page(
        &[(
            "Delete an obsolete record:",
            "flocker quarantine drop volume/019344f2c1d07a3b8c1d2e3f40516273 --yes",
        )],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn pending_ls() -> String {
    page(&[("List pending edits:", "flocker pending ls")], &[NoAgent])
}

pub(crate) fn pending_drop() -> String {
    page(&[("Discard an edit:", "flocker pending drop 3")], &[NoAgent, NotFound])
}

pub(crate) fn repair_pool() -> String {
    page(&[("Replace a pool whose disk has failed:", "flocker repair pool")], &[FileMissing])
}

pub(crate) fn repair_map() -> String {
    page(
        &[
            (
                "Repair the map after the agent reports that map.redb is damaged:",
                "flocker repair map",
            ),
            (
                "Repair another state directory, without prompting:",
                "flocker repair map --state-dir ./n1 --yes",
            ),
        ],
        &[FileMissing, AlreadyRunning],
    )
}
