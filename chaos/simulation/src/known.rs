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

const CHANGE: &[Check] = &[Check::ChangeAsModelled];
const ACCESS: &[Check] = &[Check::AccessAsModelled];
const ADVICE: &[Check] = &[Check::AdviceWorks];

#[rustfmt::skip]
const ALL: &[KnownFault] = &[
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
    known("a route stays closed after its rule has gone with another release", &[Check::Converges],
        &["rejects clients of http://shop.test/old"], &["its service has no readable rule for it"]),
    // Machines.
    known("a member starts on an older pool that has its newest snapshot", &[Check::NoDataLost],
        &["FAULT older pool"], &["the member"]),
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
            let text = format!("model: restore: {symptom} [the project is down]");
            find(Check::AccessAsModelled, &text)
        };
        assert!(found("the path is open by its own route").is_some());
        assert_eq!(found("the route of both states is gone"), None);
    }
}
