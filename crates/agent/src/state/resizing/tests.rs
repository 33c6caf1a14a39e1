//! The rules of a shrinking ensemble, whose members are `a`, `b` and so on.

use super::*;

fn name(letter: char) -> Name {
    Name::new(letter.to_string()).unwrap()
}

/// Each member is up, recovering, failing or down, or has stepped down. `-` leaves it out.
fn states(letters: &str) -> Vec<(Name, Option<MemberState>)> {
    let state = |letter| MemberState {
        is_up: matches!(letter, 'u' | 's'),
        is_failing: letter == 'f',
        has_stepped_down: letter == 's',
        ..MemberState::default()
    };
    let listed = ('a'..).zip(letters.chars()).filter(|(_, letter)| *letter != '-');
    listed.map(|(member, letter)| (name(member), (letter != 'd').then(|| state(letter)))).collect()
}

fn to_three(letters: &str) -> Shrink {
    let before: Vec<_> = ('a'..).take(letters.len()).map(name).collect();
    let staying = before[..3].to_vec();
    let listed = states(letters).into_iter().rev().map(|(member, _)| member);
    let leaving = listed.filter(|member| !staying.contains(member)).collect();
    Shrink { before, staying, leaving, is_updated: false }
}

#[test]
fn a_member_leaves_when_no_restart_needs_it() {
    for (all, is_updated, next) in [
        ("uuuuu", false, Some('e')),
        ("uuuu-", false, None),
        ("uuuud", false, None),
        ("uuuru", false, None),
        ("uuuuf", false, Some('e')),
        ("uruuf", false, None),
        ("uuuu", false, None),
        ("uuuuuu-", false, Some('f')),
        ("uuuuu--", false, None),
        ("uuuu-", true, Some('d')),
        ("uuuud", true, Some('d')),
        ("uduuu", true, None),
    ] {
        let shrink = Shrink { is_updated, ..to_three(all) };
        assert_eq!(shrink.next_to_leave(&states(all)), next.map(name).as_ref(), "{all}");
    }
}

#[test]
fn a_member_goes_down_only_if_both_configurations_keep_their_majority() {
    for others in ["-uuu-", "-uuud", "duu-u"] {
        assert_eq!(to_three(others).majority_wait(&states(others)), None, "{others}");
    }
    for others in ["-duuu", "-uud-", "-uuud--"] {
        assert!(to_three(others).majority_wait(&states(others)).is_some(), "{others}");
    }
}

#[test]
fn restarts_wait_for_the_removal_of_spare_members() {
    let wait = |all| to_three(all).restart_wait(&states(all));
    assert_eq!(wait("uuuuu"), Some(Wait::Removal(name('e'))));
    assert_eq!(wait("uuuu-"), None);
    assert_eq!(wait("uuuud"), None);
}

#[test]
fn restarts_wait_until_a_leaving_primary_has_stepped_down_once() {
    let wait = |primary: Option<char>, others| {
        to_three(others).election_wait(primary.map(name).as_ref(), &states(others))
    };
    assert_eq!(wait(None, "-uuu-"), Some(Wait::Election));
    assert_eq!(wait(Some('d'), "-uuu-"), Some(Wait::After(name('d'))));
    assert_eq!(wait(Some('d'), "uuu--"), None);
    assert_eq!(wait(Some('d'), "-uus-"), None);
    assert_eq!(wait(Some('b'), "-uuu-"), None);
}

#[test]
fn a_single_staying_member_never_restarts_beside_an_old_majority() {
    for (all, leaving, next) in
        [("uuu", "cb", Some('c')), ("uu-", "b", Some('b')), ("udu", "cb", None)]
    {
        let leaving = leaving.chars().map(name).collect();
        let shrink = Shrink { staying: vec![name('a')], leaving, ..to_three(all) };
        let next = next.map(name);
        assert_eq!(shrink.next_to_leave(&states(all)), next.as_ref(), "{all}");
        assert_eq!(shrink.restart_wait(&states(all)), next.map(Wait::Removal), "{all}");
    }
}
