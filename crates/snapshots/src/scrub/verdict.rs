//! Decides from a scrub's results which replicas are intact and which are damaged. Pure.

use std::collections::BTreeMap;

use flocker_agent::rpc::Finding;
use flocker_base::StoreId;

/// What is to be thought of one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is as it was taken.
    Sound,
    /// It is not, and others are.
    Damaged(String),
    /// They differ, and none of them is more likely to be right.
    Differs(String),
    /// It was not read.
    Unknown(String),
}

/// What cannot be read is damaged. Of those that can, the most that are alike are right; two that differ
/// say nothing of which one is wrong.
pub(super) fn judge(found: &BTreeMap<StoreId, Finding>) -> BTreeMap<StoreId, Verdict> {
    let mut alike: BTreeMap<&str, usize> = BTreeMap::new();
    for finding in found.values() {
        if let Finding::Sound { print, .. } = finding {
            *alike.entry(print).or_default() += 1;
        }
    }
    let most = alike.values().copied().max().unwrap_or(0);
    let mut leading = alike.iter().filter(|(_, count)| **count == most).map(|(print, _)| *print);
    let right = leading.next().filter(|_| leading.next().is_none());
    let verdict = |finding: &Finding| match (finding, right) {
        (Finding::Damaged { why }, _) => Verdict::Damaged(why.clone()),
        (Finding::Unread { why }, _) => Verdict::Unknown(why.clone()),
        (Finding::Sound { print, .. }, Some(right)) if print == right => Verdict::Sound,
        (Finding::Sound { .. }, Some(_)) => Verdict::Damaged(format!(
            "its content differs from {most} other replicas, which match each other"
        )),
        (Finding::Sound { .. }, None) => {
            Verdict::Differs("the replicas differ, but all are readable".to_owned())
        }
    };
    found.iter().map(|(store, finding)| (*store, verdict(finding))).collect()
}

/// Whether a copy is proven to hold something else than the right ones. One that was not read may be whole.
pub(super) fn is_wrong(finding: &Finding, right: &str) -> bool {
    match finding {
        Finding::Damaged { .. } => true,
        Finding::Sound { print, .. } => print != right,
        Finding::Unread { .. } => false,
    }
}

/// Whether some copy of a volume that has so many is still to be mended. If one `was`, it is until all are found
/// sound: it may be the one that was not read.
pub(super) fn is_unmended(was: bool, verdicts: &BTreeMap<StoreId, Verdict>, copies: usize) -> bool {
    let sound = verdicts.values().filter(|verdict| **verdict == Verdict::Sound).count();
    verdicts.values().any(|verdict| matches!(verdict, Verdict::Damaged(_) | Verdict::Differs(_)))
        || (was && sound < copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sound(print: &str) -> Finding {
        Finding::Sound { print: print.to_owned(), mended: 0 }
    }

    fn judged(findings: &[Finding]) -> Vec<Verdict> {
        let store = |at: usize| StoreId::from_bytes([u8::try_from(at).expect("few"); 16]);
        let all = findings.iter().enumerate().map(|(at, it)| (store(at), it.clone()));
        judge(&all.collect()).into_values().collect()
    }

    #[test]
    fn the_most_that_are_alike_are_right_and_two_that_differ_are_not_judged() {
        assert_eq!(judged(&[sound("a"), sound("a")]), [Verdict::Sound, Verdict::Sound]);
        let three = judged(&[sound("a"), sound("b"), sound("a")]);
        assert!(matches!(three[..], [Verdict::Sound, Verdict::Damaged(_), Verdict::Sound]));
        let two = judged(&[sound("a"), sound("b")]);
        assert!(matches!(two[..], [Verdict::Differs(_), Verdict::Differs(_)]), "{two:?}");
        let four = judged(&[sound("a"), sound("b"), sound("a"), sound("b")]);
        assert!(four.iter().all(|it| matches!(it, Verdict::Differs(_))), "{four:?}");
        assert_eq!(judged(&[]), []);
    }

    #[test]
    fn a_volume_is_unmended_from_any_damaged_copy_until_all_are_found_sound() {
        let is = |was, other: Option<Verdict>| {
            let stores = [1, 2].map(|number| StoreId::from_bytes([number; 16]));
            let verdicts = stores.into_iter().zip([Verdict::Sound].into_iter().chain(other));
            is_unmended(was, &verdicts.collect(), 2)
        };
        assert!(is(false, Some(Verdict::Damaged("a chunk".to_owned()))));
        assert!(is(false, Some(Verdict::Differs("two".to_owned()))));
        for unread in [Some(Verdict::Unknown("away".to_owned())), None] {
            assert!(is(true, unread.clone()) && !is(false, unread));
        }
        assert!(!is(true, Some(Verdict::Sound)));
    }

    #[test]
    fn only_what_is_proven_wrong_is_made_anew() {
        assert!(is_wrong(&Finding::Damaged { why: "a chunk".to_owned() }, "a"));
        assert!(is_wrong(&sound("b"), "a") && !is_wrong(&sound("a"), "a"));
        assert!(!is_wrong(&Finding::Unread { why: "away".to_owned() }, "a"));
    }

    #[test]
    fn what_cannot_be_read_is_damaged_and_what_was_not_read_is_not_judged() {
        let damaged = Finding::Damaged { why: "a chunk".to_owned() };
        let unread = Finding::Unread { why: "away".to_owned() };
        let all = judged(&[damaged.clone(), unread, sound("a")]);
        let expected =
            [Verdict::Damaged("a chunk".to_owned()), Verdict::Unknown("away".to_owned())];
        assert_eq!((&all[..2], &all[2]), (&expected[..], &Verdict::Sound));
        assert!(matches!(judged(&[damaged.clone(), damaged])[0], Verdict::Damaged(_)));
    }
}
