//! Help for `flocker snapshot` and `flocker volume`.

use super::page;
use crate::api::ErrorCode::{Busy, CannotPlace, Fenced, NoAgent, NotFound};

pub(in crate::cli) const VOLUME_CREATE: &str = "\
Makes an empty volume, placed and copied as wanted. A service that is deployed later can use it: \
name it in the deployment file. What is not said is as usual: one copy beside the master in its \
region and one in another, a snapshot every 5 s if something changed.";

pub(in crate::cli) const VOLUME_SHOW: &str = "\
Shows how a volume is kept, who leads it, what runs with it, and how much room it takes on each \
node.";

pub(in crate::cli) const VOLUME_SET: &str = "\
Changes how a volume is kept while it is in use. What is not said stays. Its master makes the \
change; if it can't be reached the change waits, and 'flocker pending ls' shows it. Copies are \
added and given up by themselves afterwards. A later 'flocker deploy' changes only what its file \
says.";

pub(in crate::cli) const VOLUME_SCRUB: &str = "\
Has each node with a copy read the same snapshot whole, and compares what they find. What is \
damaged is mended from sound copies. It happens by itself once a week; disks are read at 32 MiB a \
second at most, so that services do not suffer. If it takes long it goes on without you: 'flocker \
volume show' tells what came of it.";

pub(in crate::cli) const VOLUME_RESIZE: &str = "\
Sets a volume's size limit, larger or smaller than before, or takes it away. Whether writes \
beyond it fail depends on where volumes are kept: plain folders only record it.";

pub(in crate::cli) const VOLUME_RM: &str = "\
Puts a volume into the trash with all its copies, snapshots and branches. Its name is free at \
once. 'flocker volume undelete' brings it back until its time is over; then it is gone for good. \
Refused while a service uses it. Asks first, unless --yes is given.";

pub(in crate::cli) const VOLUME_UNDELETE: &str = "\
Takes a volume out of the trash, as it was. If another has its name by now, give it a new one.";

pub(in crate::cli) const VOLUME_CLONE: &str = "\
Makes new volumes of a volume's newest snapshot, or of any other or of a branch named after an \
'@'. It copies nothing on the node that holds the snapshot; the copies that the new volume's \
policy asks for are made afterwards. Each clone is a volume of its own. What is not said of how \
it is kept is as for the first.";

pub(in crate::cli) const VOLUME_DIFF: &str = "\
Lists the files in which a branch differs from the volume's newest snapshot: '+' is in the branch \
alone, '-' in the volume alone, '~' is another in the branch. Files are compared by size and \
time, or by content where the storage knows it.";

pub(in crate::cli) const BRANCH_LS: &str = "\
Lists branches: states of a volume that left its main line and were kept. One called tail-... or \
diverged-... holds writes that had not been replicated when another node took over; one called \
before-... is what a volume was before it was taken back. A branch stays until someone drops it.";

pub(in crate::cli) const BRANCH_SHOW: &str = "\
Shows what a branch is, where it is kept, and the commands that compare it, bring files of it \
back, make a volume of it, or drop it.";

pub(in crate::cli) const BRANCH_DROP: &str = "\
Drops a branch on every node that keeps it. What only it had is gone for good. Asks first, unless \
--yes is given.";

pub(in crate::cli) const SNAPSHOT_LS: &str = "\
Lists the snapshots of a volume's main line, the newest first, with the nodes that hold each. A \
snapshot is called by its time (2026-11-27T10:15, in UTC: the state at the end of that minute), \
by its age ('10m ago'), as it is listed (3/17), by the first letters of its id, or 'newest'; a \
branch by its name.";

pub(in crate::cli) const SNAPSHOT_CREATE: &str = "\
Takes a snapshot now, if anything changed since the newest one. It is replicated and thinned out \
like any other.";

pub(in crate::cli) const SNAPSHOT_RM: &str = "\
Removes a snapshot from every node that holds it, and gives its room back. The newest one stays, \
and so does one that a copy still needs to catch up. A node that does not answer keeps it, and is \
named: repeat it once that node is back. Asks first, unless --yes is given. A snapshot is called \
by its time (2026-11-27T10:15, in UTC: the state at the end of that minute), by its age ('10m \
ago'), as it is listed (3/17), or by the first letters of its id. A branch goes with 'flocker \
volume branch drop'.";

pub(in crate::cli) const SNAPSHOT_DIFF: &str = "\
Lists the files that were added (+), removed (-) or changed (~) from one snapshot to another, \
with their sizes. A snapshot is called by its time (2026-11-27T10:15, in UTC: the state at the \
end of that minute), by its age ('10m ago'), as it is listed (3/17), by the first letters of its \
id, or 'newest'; a branch by its name.";

pub(in crate::cli) const SNAPSHOT_BROWSE: &str = "\
Lists what a folder of a snapshot holds, or prints a file of it, from whatever node that has it. \
Links are shown, never followed. A snapshot is called by its time (2026-11-27T10:15, in UTC: the \
state at the end of that minute), by its age ('10m ago'), as it is listed (3/17), by the first \
letters of its id, or 'newest'; a branch by its name.";

pub(in crate::cli) const SNAPSHOT_RESTORE: &str = "\
Puts a file or a folder of a snapshot back into the volume while its service runs. Nothing is \
overwritten: what is there now is kept beside it, under its name with .before-... and the time. \
With --to it is written to a new path of the agent's machine instead, and the volume is left \
alone. A snapshot is called by its time (2026-11-27T10:15, in UTC: the state at the end of that \
minute), by its age ('10m ago'), as it is listed (3/17), by the first letters of its id, or \
'newest'; a branch by its name.";

pub(in crate::cli) const SNAPSHOT_MOUNT: &str = "\
Shows a whole snapshot or branch at an empty folder of the agent's machine, so that any program can \
read it: nothing is copied, and nothing in it can be changed. It may be on another node. It goes with \
'flocker snapshot unmount', and with the agent. It needs /dev/fuse; for an agent that is not root, \
Debian's package fuse3 as well. A snapshot is called by its time (2026-11-27T10:15, in UTC: the \
state at the end of that minute), by its age ('10m ago'), as it is listed (3/17), by the first \
letters of its id, or 'newest'; a branch by its name.";

pub(in crate::cli) const SNAPSHOT_UNMOUNT: &str = "\
Takes away what 'flocker snapshot mount' shows at a folder. The folder stays, empty. A program that \
still has a file of it open may read on.";

pub(in crate::cli) const SNAPSHOT_ROLLBACK: &str = "\
Takes a whole volume back to a snapshot. Its service is stopped for it and started again; \
requests wait meanwhile. What the volume was before is kept as a branch called before-... with \
the time, so that this can be taken back as well. Asks first, unless --yes is given. A snapshot \
is called by its time (2026-11-27T10:15, in UTC: the state at the end of that minute), by its age \
('10m ago'), as it is listed (3/17), by the first letters of its id, or 'newest'; a branch by its \
name.";

pub(in crate::cli) fn volume_create() -> String {
    page(
        &[
            ("A volume with room for 20 GiB:", "flocker volume create pg --size 20GiB"),
            (
                "One that stays on its node, snapshotted every minute:",
                "flocker volume create scratch --replicas 0 --remote-replicas 0 --snapshot-every 1m --lag-limit 5m",
            ),
        ],
        &[NoAgent, CannotPlace],
    )
}

pub(in crate::cli) fn volume_show() -> String {
    page(&[("What is this volume?", "flocker volume show pg")], &[NoAgent, NotFound])
}

pub(in crate::cli) fn volume_set() -> String {
    page(
        &[
            (
                "Two copies in other regions, and daily snapshots for a year:",
                "flocker volume set pg --remote-replicas 2 --keep-daily 365d",
            ),
            ("What would that change?", "flocker volume set pg --replicas 2 --dry-run"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn volume_resize() -> String {
    page(
        &[
            ("More room:", "flocker volume resize pg 50GiB"),
            ("No limit:", "flocker volume resize pg none"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn volume_rm() -> String {
    page(
        &[
            ("Remove a volume, asking first:", "flocker volume rm old"),
            ("For a day only:", "flocker volume rm old --keep 1d --yes"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn volume_scrub() -> String {
    page(
        &[("A disk made errors. Is all well?", "flocker volume scrub pg")],
        &[NoAgent, NotFound, Fenced, Busy],
    )
}

pub(in crate::cli) fn volume_undelete() -> String {
    page(
        &[
            ("Back under its name:", "flocker volume undelete old"),
            ("Under another:", "flocker volume undelete old --as older"),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn volume_clone() -> String {
    page(
        &[
            ("A copy to try an upgrade on:", "flocker volume clone pg pg-test"),
            (
                "Of ten minutes ago, three times:",
                "flocker volume clone 'pg@10m ago' a b c --remote-replicas 0",
            ),
            ("Of a branch:", "flocker volume clone pg@tail-eu-1-3 pg-lost"),
        ],
        &[NoAgent, NotFound, CannotPlace],
    )
}

pub(in crate::cli) fn volume_diff() -> String {
    page(
        &[("What did the dead node keep to itself?", "flocker volume diff pg tail-eu-1-3")],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) fn branch_ls() -> String {
    page(
        &[
            ("What was kept?", "flocker volume branch ls"),
            ("Of one volume, with ids:", "flocker volume branch ls pg -o wide"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) fn branch_show() -> String {
    page(&[("What is this?", "flocker volume branch show pg tail-eu-1-3")], &[NoAgent, NotFound])
}

pub(in crate::cli) fn branch_drop() -> String {
    page(
        &[("Nothing in it is missed:", "flocker volume branch drop pg tail-eu-1-3")],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn snapshot_ls() -> String {
    page(
        &[
            ("How far back can I go?", "flocker snapshot ls pg --limit 1000"),
            ("For a program:", "flocker snapshot ls pg --json"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) fn snapshot_create() -> String {
    page(&[("Before an upgrade:", "flocker snapshot create pg")], &[NoAgent, NotFound, Fenced])
}

pub(in crate::cli) fn snapshot_rm() -> String {
    page(
        &[("One that holds what must not be kept:", "flocker snapshot rm pg 3/17")],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn snapshot_diff() -> String {
    page(
        &[
            ("What changed in the last hour?", "flocker snapshot diff pg '1h ago'"),
            ("Between two:", "flocker snapshot diff pg 3/17 3/20"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) fn snapshot_browse() -> String {
    page(
        &[
            (
                "What was there yesterday evening?",
                "flocker snapshot browse site 2026-11-26T18:00 htdocs",
            ),
            ("Read a file as it was:", "flocker snapshot browse site '1h ago' htdocs/index.html"),
        ],
        &[NoAgent, NotFound],
    )
}

pub(in crate::cli) fn snapshot_restore() -> String {
    page(
        &[
            (
                "A file that was deleted by mistake:",
                "flocker snapshot restore site '1h ago' htdocs/index.html",
            ),
            ("A folder, to look at:", "flocker snapshot restore site 3/17 htdocs --to ./old"),
        ],
        &[NoAgent, NotFound, Fenced],
    )
}

pub(in crate::cli) fn snapshot_mount() -> String {
    page(
        &[
            (
                "What did the dead node keep to itself?",
                "mkdir /mnt/lost && flocker snapshot mount pg tail-eu-1-3 /mnt/lost",
            ),
            (
                "Yesterday evening, for a program:",
                "flocker snapshot mount site 2026-11-26T18:00 /mnt/old",
            ),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn snapshot_unmount() -> String {
    page(&[("Seen enough:", "flocker snapshot unmount /mnt/lost")], &[NoAgent, NotFound])
}

pub(in crate::cli) fn snapshot_rollback() -> String {
    page(
        &[
            ("The upgrade went wrong:", "flocker snapshot rollback pg '10m ago'"),
            ("What would it do?", "flocker snapshot rollback pg 3/17 --dry-run"),
        ],
        &[NoAgent, NotFound, Fenced, CannotPlace, Busy],
    )
}
