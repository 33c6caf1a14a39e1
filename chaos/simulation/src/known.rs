//! The faults of the product that the simulation finds, and that are not fixed yet.
//!
//! A violation with one of these signatures is counted, and fails no seed. Its check stays on, so any other violation
//! of it does. Whoever fixes a fault deletes its entry.

use crate::checks::Check;

struct KnownFault {
    name: &'static str,
    checks: &'static [Check],
    /// The violation's text contains all of these circumstances,
    circumstances: &'static [&'static str],
    /// and one of these symptoms.
    symptoms: &'static [&'static str],
}

const fn known(
    name: &'static str,
    checks: &'static [Check],
    circumstances: &'static [&'static str],
    symptoms: &'static [&'static str],
) -> KnownFault {
    KnownFault { name, checks, circumstances, symptoms }
}

const WAY_BACK: &[Check] = &[Check::WayBackAsModelled];
const CHANGE: &[Check] = &[Check::ChangeAsModelled];
const ACCESS: &[Check] = &[Check::AccessAsModelled];
const ADVICE: &[Check] = &[Check::AdviceWorks];
const DATA: &[Check] = &[Check::NoDataLost, Check::ReplicaDataKept];

/// The rollback refuses, or gives the code of another release. If that has the same code, it has an older row.
const SKIPS_A_RELEASE: &[&str] =
    &["no restore point from before its last release", ": the service ", "(that is an older row)"];
const RUNS_THE_FAILED_RELEASE: &[&str] =
    &["exited with code 1", "no end", "does not serve", "runs the code"];

#[rustfmt::skip]
const ALL: &[KnownFault] = &[
    // Going back.
    known("the undo of a repeated rollback returns the half-finished state", WAY_BACK,
        &["undo: ", "[of a command that was repeated]"], &["(that is an older row)", "has the schema"]),
    known("a point has the release that was wanted, and not the one that ran", &[Check::WayBackAsModelled, Check::AdviceWorks],
        &["[the point follows a failed release]"], RUNS_THE_FAILED_RELEASE),
    known("a data rollback skips a release that started no new code", WAY_BACK,
        &["data rollback", "[of a release that started no new code]"], SKIPS_A_RELEASE),
    known("a data rollback skips a release that was itself a way back", WAY_BACK,
        &["data rollback", "[of a release that went back]"], SKIPS_A_RELEASE),
    known("a removed volume voids the points that do not mount it", WAY_BACK,
        &["[an unused volume of the point was removed]"], &["was removed; if it is still in the trash"]),
    known("a point cannot be cloned once a volume has been added", WAY_BACK,
        &["clone", "[a volume is newer than the point]"], &["has no snapshot from"]),
    known("the data from before a release lacks what a server saves on exit", WAY_BACK,
        &[], &["(that is from before its server saved on exit)"]),
    known("going back empties a volume that was added beside another", &[Check::ChangeAsModelled, Check::WayBackAsModelled],
        &["(it was added beside another of its service"], &["has the row none"]),
    known("a service's data rollback succeeds before a replica has the data", &[Check::SetBackReplicated],
        &["service rollback"], &["no replica has the data"]),
    known("run deploys the secret of its checkout", CHANGE,
        &["run: ", "[the checkout has another secret]"], &["has the secret", "it has made a release"]),
    known("a full pool drops the point that an unfinished rollback needs", ADVICE,
        &["0 MiB free", "rollback --all"], &["no live node has volume"]),
    known("an interrupted data rollback leaves its service stopped", WAY_BACK,
        &["service rollback", "[it failed after the fault", "[with data]"], &["does not serve"]),
    // Routes.
    known("going back after down opens a restricted path", ACCESS,
        &["[the project is down]"], &["is open by"]),
    known("going back past a service opens its restricted path", ACCESS,
        &["[a service is newer than the point]"], &["is open by a shorter route"]),
    known("a rule on one path removes the host's added route", ACCESS,
        &["whose other path is restricted"], &["deploy: the added route is gone"]),
    known("the owner of a shared host cannot deploy after down", CHANGE,
        &["a valid file", "belongs to project blog"], &["which does not share it"]),
    known("an override file cannot add a rule to a route", CHANGE,
        &["with an override"], &["assign each route once"]),
    known("--check accepts a service whose definition is too large", &[Check::DryRunAgrees],
        &["--check has success"], &["is too large"]),
    known("the drill of a restricted site gets no route", ADVICE,
        &["drill: the advised"], &["route add http://copy.test site' had exit 2"]),
    // Machines.
    known("a master that has lost a volume starts on the copy in its other storage", DATA,
        &["FAULT lost volume, beside a copy in its other storage"], &["and found the data of", "the replica discards"]),
    known("a member starts on an older copy of its pool", DATA,
        &["FAULT older pool"], &["the member", "the replica discards"]),
    known("status does not see a disk without inodes", &[Check::FaultReported],
        &["'no inodes'"], &["does not name the disk"]),
    known("nodes that have traded addresses do not find each other", &[Check::ReturnsOrReports],
        &["'traded addresses'"], &["is Suspected", "is down"]),
    known("a node of three cannot be drained for removal, even with the advised --partial", ADVICE,
        &["cannot be drained for removal"], &["--for-removal --partial' had exit 9"]),
];

pub(crate) fn find(check: Check, text: &str) -> Option<&'static str> {
    let matches = |fault: &&KnownFault| {
        fault.checks.contains(&check)
            && fault.circumstances.iter().all(|words| text.contains(words))
            && fault.symptoms.iter().any(|words| text.contains(words))
    };
    ALL.iter().find(matches).map(|fault| fault.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_circumstance_with_another_symptom_is_a_new_fault() {
        let found = |symptom: &str| {
            let text = format!("model: restore: {symptom} [the point follows a failed release]");
            find(Check::WayBackAsModelled, &text)
        };
        assert!(found("the service site does not serve").is_some());
        assert_eq!(found("the volume rows has the row none, not 7"), None);
    }
}
