//! Help for `flocker snapshot` and `flocker volume`.

use flocker_api::ErrorCode::{Busy, CannotPlace, Fenced, NoAgent, NotFound};

use super::page;

pub(crate) const VOLUME_CREATE: &str = "\
Creates an empty volume, placed and replicated according to its policy. To use it in a service, \
name it in the deployment file. The defaults are one replica in the master's region, one in \
another region, and a snapshot every 5 s if data has changed.";

pub(crate) const VOLUME_SHOW: &str = "\
Shows a volume's policy, master and service, and its disk usage on each node.";

pub(crate) const VOLUME_SET: &str = "\
Changes a volume's policy while it is in use. Unspecified settings are unchanged. The master \
applies the change; if it is unreachable, the change is queued and shown by 'flocker pending ls'. \
Replicas are then added or removed automatically. A later 'flocker deploy' changes only the \
settings in its file.";

pub(crate) const VOLUME_SCRUB: &str = "\
Reads the same snapshot in full on every replica and compares the results. Damaged data is \
repaired from healthy replicas. A scrub also runs automatically once a week. Reads are limited to \
32 MiB/s to protect services. A long scrub continues in the background; 'flocker volume show' \
shows the result.";

pub(crate) const VOLUME_RESIZE: &str = "\
Raises, lowers or removes a volume's size limit. Enforcement depends on the storage backend: with \
plain directories, the limit is only recorded.";

pub(crate) const VOLUME_RM: &str = "\
Moves a volume to the trash with all its replicas, snapshots and branches. Its name is released \
immediately. 'flocker volume undelete' can restore it until the retention period ends; then it is \
permanently deleted. A volume used by a service cannot be removed. Prompts for confirmation \
unless --yes is given.";

pub(crate) const VOLUME_UNDELETE: &str = "\
Restores a volume from the trash. If its name has been reused, specify a new one.";

pub(crate) const VOLUME_CLONE: &str = "\
Creates volumes from a volume's current data, or from the snapshot or branch named after '@'. \
No data is copied on the node that holds the snapshot; the replicas required by the new volume's \
policy are created afterwards. Each clone is an independent volume. Unspecified policy settings \
are inherited from the source.";

pub(crate) const VOLUME_DIFF: &str = "\
Lists the files that differ between a branch and the volume's newest snapshot: '+' is only in the \
branch, '-' is only in the volume, and '~' is modified. Files are compared by size and time, or \
by content if the storage backend supports it.";

pub(crate) const BRANCH_LS: &str = "\
Lists branches: saved states of a volume that diverged from its main history. A branch named \
tail-... or diverged-... holds writes that had not been replicated when another node took over; \
one named before-... holds the state before a rollback or an import. Branches are kept until you \
drop them.";

pub(crate) const BRANCH_SHOW: &str = "\
Shows a branch's origin and location, and the commands to compare it, restore files from it, \
clone it or drop it.";

pub(crate) const BRANCH_DROP: &str = "\
Deletes a branch from every node that holds it. Data that exists only in the branch is \
permanently lost. Prompts for confirmation unless --yes is given.";

pub(crate) const SNAPSHOT_LS: &str = "\
Lists the snapshots in a volume's main history, newest first, with the nodes that hold each.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) const SNAPSHOT_CREATE: &str = "\
Takes a snapshot now, if data has changed since the last one. It is replicated and pruned like \
any other snapshot, unless --name keeps it.

With --all, takes a restore point: a snapshot of each of the project's volumes at one instant, \
on whichever nodes they are. Their services pause briefly. If there is no common instant, the \
point is still made, with a warning. 'flocker history' lists the points.";

pub(crate) const SNAPSHOT_NAME: &str = "\
Gives a snapshot a name that the other commands accept. Retention and a full disk no longer remove \
it; 'flocker snapshot rm' does. New replicas get it too. A volume can have 100 names.";

pub(crate) const SNAPSHOT_RM: &str = "\
Removes a snapshot from every node that holds it, and frees its space. The newest snapshot cannot \
be removed, nor can one that a replica needs to catch up. Nodes that do not respond keep the \
snapshot and are listed: repeat the command when they are back. Prompts for confirmation unless \
--yes is given.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
or by a prefix of its id. To remove a branch, use 'flocker volume branch drop'.

With --all, removes a restore point of the project. Its snapshots then expire like any other.";

pub(crate) const SNAPSHOT_DIFF: &str = "\
Lists the files added (+), removed (-) or changed (~) between two snapshots, with their sizes.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) const SNAPSHOT_BROWSE: &str = "\
Lists a directory or prints a file in a snapshot, from any node that holds it. Symbolic links are \
shown but never followed.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) const SNAPSHOT_RESTORE: &str = "\
Restores a file or directory from a snapshot into the volume while its service runs. Nothing is \
overwritten: the current version is kept next to it, with .before-... and the time added to its \
name. With --to, writes to a new path on the agent's machine instead and leaves the volume \
unchanged.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) const SNAPSHOT_MOUNT: &str = "\
Mounts a snapshot or branch read-only on an empty directory of the agent's machine. No data is \
copied, and the snapshot may be on another node. The mount lasts until 'flocker snapshot unmount' \
or until the agent stops. Requires /dev/fuse and, if the agent is not root, Debian's fuse3 \
package.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) const SNAPSHOT_UNMOUNT: &str = "\
Unmounts a snapshot mounted with 'flocker snapshot mount'. The empty directory remains. Programs \
can continue to read files that they have open.";

pub(crate) const SNAPSHOT_ROLLBACK: &str = "\
Rolls a whole volume back to a snapshot. Its service is stopped and restarted, and requests are \
held in the meantime. The previous state is kept as a branch named before-... with the time, so \
the rollback can be undone. Prompts for confirmation unless --yes is given.

Specify a snapshot by time (2026-11-27T10:15, in UTC or with an offset such as +09:00: the state \
at the end of that minute), by age ('10m ago'), as listed (3/17), \
by a prefix of its id, or as 'newest'. Specify a branch by name.";

pub(crate) fn volume_create() -> String {
    page(
        &[
            ("Create a volume limited to 20 GiB:", "flocker volume create pg --size 20GiB"),
            (
                "Create an unreplicated volume with a snapshot every minute:",
                "flocker volume create scratch --replicas 0 --remote-replicas 0 --snapshot-every 1m --lag-limit 5m",
            ),
        ],
        &[NoAgent, CannotPlace],
    )
}

pub(crate) fn volume_show() -> String {
    page(&[("Show a volume:", "flocker volume show pg")], &[NoAgent, NotFound])
}

pub(crate) fn volume_set() -> String {
    page(
        &[
            (
                "Keep two remote replicas, and daily snapshots for a year:",
                "flocker volume set pg --remote-replicas 2 --keep-daily 365d",
            ),
            ("Preview a change:", "flocker volume set pg --replicas 2 --dry-run"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn volume_resize() -> String {
    page(
        &[
            ("Raise the limit:", "flocker volume resize pg 50GiB"),
            ("Remove the limit:", "flocker volume resize pg none"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn volume_rm() -> String {
    page(
        &[
            ("Remove a volume:", "flocker volume rm old"),
            ("Keep it in the trash for only a day:", "flocker volume rm old --keep 1d --yes"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn volume_scrub() -> String {
    page(
        &[("Verify a volume after disk errors:", "flocker volume scrub pg")],
        &[NoAgent, NotFound, Fenced, Busy],
    )
}

pub(crate) fn volume_undelete() -> String {
    page(
        &[
            ("Restore a volume:", "flocker volume undelete old"),
            ("Restore it under a new name:", "flocker volume undelete old --as older"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn volume_clone() -> String {
    page(
        &[
            ("Clone a volume to test an upgrade:", "flocker volume clone pg pg-test"),
            (
                "Create three clones of the state ten minutes ago:",
                "flocker volume clone 'pg@10m ago' a b c --remote-replicas 0",
            ),
            ("Clone a branch:", "flocker volume clone pg@tail-eu-1-3 pg-lost"),
        ],
        &[NoAgent, NotFound, CannotPlace],
    )
}

pub(crate) fn volume_diff() -> String {
    page(
        &[(
            "Show the unreplicated writes of a failed master:",
            "flocker volume diff pg tail-eu-1-3",
        )],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn branch_ls() -> String {
    page(
        &[
            ("List all branches:", "flocker volume branch ls"),
            ("List one volume's branches, with ids:", "flocker volume branch ls pg -o wide"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn branch_show() -> String {
    page(&[("Show a branch:", "flocker volume branch show pg tail-eu-1-3")], &[NoAgent, NotFound])
}

pub(crate) fn branch_drop() -> String {
    page(
        &[("Drop a branch:", "flocker volume branch drop pg tail-eu-1-3")],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn snapshot_ls() -> String {
    page(
        &[
            ("List snapshots:", "flocker snapshot ls pg --limit 1000"),
            ("Print as JSON:", "flocker snapshot ls pg --json"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn snapshot_create() -> String {
    page(
        &[
            ("Take a snapshot now; it expires like any other:", "flocker snapshot create pg"),
            ("Keep it until you remove it:", "flocker snapshot create pg --name before-v2"),
            ("All volumes of the project at one instant:", "flocker snapshot create --all"),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(crate) fn snapshot_name() -> String {
    page(
        &[("Keep the state of an hour ago:", "flocker snapshot name pg '1h ago' before-import")],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn snapshot_rm() -> String {
    page(
        &[
            ("Remove a snapshot that contains sensitive data:", "flocker snapshot rm pg 3/17"),
            ("Remove a restore point:", "flocker snapshot rm --all before-v2"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn snapshot_diff() -> String {
    page(
        &[
            ("Show the changes of the last hour:", "flocker snapshot diff pg '1h ago'"),
            ("Compare two snapshots:", "flocker snapshot diff pg 3/17 3/20"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn snapshot_browse() -> String {
    page(
        &[
            (
                "List the files at a given time:",
                "flocker snapshot browse site 2026-11-26T18:00 htdocs",
            ),
            (
                "Print an earlier version of a file:",
                "flocker snapshot browse site '1h ago' htdocs/index.html",
            ),
        ],
        &[NoAgent, NotFound],
    )
}

pub(crate) fn snapshot_restore() -> String {
    page(
        &[
            ("Restore a deleted file:", "flocker snapshot restore site '1h ago' htdocs/index.html"),
            (
                "Restore a directory to another path:",
                "flocker snapshot restore site 3/17 htdocs --to ./old",
            ),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(crate) fn snapshot_mount() -> String {
    page(
        &[
            (
                "Inspect the unreplicated writes of a failed master:",
                "mkdir /mnt/lost && flocker snapshot mount pg tail-eu-1-3 /mnt/lost",
            ),
            (
                "Mount the state at a given time:",
                "flocker snapshot mount site 2026-11-26T18:00 /mnt/old",
            ),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn snapshot_unmount() -> String {
    page(&[("Unmount a snapshot:", "flocker snapshot unmount /mnt/lost")], &[NoAgent, NotFound])
}

pub(crate) fn snapshot_rollback() -> String {
    page(
        &[
            ("Undo a failed upgrade:", "flocker snapshot rollback pg '10m ago'"),
            ("Preview the rollback:", "flocker snapshot rollback pg 3/17 --dry-run"),
        ],
        &[NoAgent, NotFound, Fenced, CannotPlace, Busy],
    )
}
