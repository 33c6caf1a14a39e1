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

const ALL: &[KnownFault] = &[];

pub(crate) fn find(check: Check, text: &str) -> Option<&'static str> {
    find_among(ALL, check, text)
}

fn find_among(all: &[KnownFault], check: Check, text: &str) -> Option<&'static str> {
    let matches = |fault: &&KnownFault| {
        fault.checks.contains(&check)
            && fault.circumstances.iter().all(|words| text.contains(words))
            && fault.symptoms.iter().any(|words| text.contains(words))
    };
    all.iter().find(matches).map(|fault| fault.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_circumstance_with_another_symptom_is_a_new_fault() {
        let all = [KnownFault {
            name: "going back after down opens a restricted path",
            checks: &[Check::AccessAsModelled],
            circumstances: &["[the project is down]"],
            symptoms: &["is open by"],
        }];
        let found = |symptom: &str| {
            let text = format!("model: restore: {symptom} [the project is down]");
            find_among(&all, Check::AccessAsModelled, &text)
        };
        assert!(found("the path is open by its own route").is_some());
        assert_eq!(found("the route of both states is gone"), None);
    }
}
