//! The faults of the product that the simulation finds, and that are not fixed yet.
//!
//! A violation with one of these signatures is counted, and fails no seed. Its check stays on, so any other violation
//! of it does. Whoever fixes a fault deletes its entry.

use crate::checks::Check::{
    self, AccessAsModelled, AdviceWorks, ChangeAsModelled, CheckAgrees, FaultReported, NoDataLost,
    ReturnsOrReports, SetBackReplicated, WayBackAsModelled,
};

struct KnownFault {
    name: &'static str,
    check: Check,
    /// The violation's text contains all of these.
    signature: &'static [&'static str],
}

const fn known(name: &'static str, check: Check, signature: &'static [&'static str]) -> KnownFault {
    KnownFault { name, check, signature }
}

#[rustfmt::skip]
const ALL: &[KnownFault] = &[
    // Going back.
    known("the undo of a repeated rollback returns the half-finished state", WayBackAsModelled, &["undo: the volume", "[of a command that was repeated]"]),
    known("a point has the release that was wanted, and not the one that ran", WayBackAsModelled, &["[the point follows a failed release]"]),
    known("a data rollback skips a release that started no new code", WayBackAsModelled, &["data rollback", "[of a release that started no new code]"]),
    known("a data rollback skips a release that was itself a way back", WayBackAsModelled, &["data rollback", "[of a release that went back]"]),
    known("a removed volume voids the points that do not mount it", WayBackAsModelled, &["of restore point", "was removed", "[an unused volume of the point was removed]"]),
    known("a point cannot be cloned once a volume has been added", WayBackAsModelled, &["clone", "has no snapshot from", "[a volume is newer than the point]"]),
    known("the data from before a release lacks what a server saves on exit", WayBackAsModelled, &["(its server saves on exit)"]),
    known("going back empties a volume that was added beside another", ChangeAsModelled, &["has the row none", "(it was added beside another of its service"]),
    known("going back empties a volume that was added beside another", WayBackAsModelled, &["has the row none", "(it was added beside another of its service"]),
    known("a service's data rollback succeeds before a replica has the data", SetBackReplicated, &["service rollback"]),
    known("run deploys the secret of its checkout", ChangeAsModelled, &["run: ", "[the checkout has another secret]"]),
    known("a full pool drops the point that an unfinished rollback needs", AdviceWorks, &["OperationInterrupted (the rollback", "no live node has volume"]),
    known("an interrupted data rollback leaves its service stopped", WayBackAsModelled, &["service rollback", "does not serve", "[it failed after the fault", "[with data]"]),
    // Routes.
    known("going back after down opens a restricted path", AccessAsModelled, &["the restricted path", "[the project is down]"]),
    known("going back past a service opens its restricted path", AccessAsModelled, &["is open by a shorter route", "[a service is newer than the point]"]),
    known("a rule on one path removes the host's added route", AccessAsModelled, &["deploy: the added route is gone", "whose other path is restricted"]),
    known("the owner of a shared host cannot deploy after down", ChangeAsModelled, &["after down", "which does not share it"]),
    known("an override file cannot add a rule to a route", ChangeAsModelled, &["with an override", "assign each route once"]),
    known("--check accepts a service whose definition is too large", CheckAgrees, &["--check has success", "is too large"]),
    known("the drill of a restricted site gets no route", AdviceWorks, &["drill: the advised", "route add"]),
    // Machines.
    known("a master that has lost a volume starts on the copy in its other storage", NoDataLost, &["FAULT lost volume, beside a copy in its other storage"]),
    known("nodes that have traded addresses do not find each other", ReturnsOrReports, &["'traded addresses'"]),
    known("a node of three cannot be drained for removal, even with the advised --partial", AdviceWorks, &["cannot be drained for removal", "--for-removal --partial' had exit 9"]),
    known("a member starts on an older copy of its pool", NoDataLost, &["the member", "FAULT older pool"]),
    known("status does not see a disk without inodes", FaultReported, &["'no inodes'"]),
];

pub(crate) fn find(check: Check, text: &str) -> Option<&'static str> {
    let matches = |fault: &&KnownFault| {
        fault.check == check && fault.signature.iter().all(|words| text.contains(words))
    };
    ALL.iter().find(matches).map(|fault| fault.name)
}
