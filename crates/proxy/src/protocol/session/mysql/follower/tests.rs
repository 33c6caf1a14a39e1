//! Which statements end a session, by their text alone.

use super::*;
use crate::codec::mysql::packet;
use crate::protocol::session::mysql::ids::ServerIds;
use crate::protocol::session::relay::feed;

/// Whether a resumed session survives this statement and can be carried again. `status` is the server's before it.
fn survives(text: &str, status: u16) -> bool {
    let ids = ServerIds::default();
    let mut follower = MysqlFollower::new(&ids, 0);
    follower.finds_variables = true;
    let ok = packet(1, &[&[0; 3], &status.to_le_bytes()[..], &[0; 2]].concat());
    ["do 1", text, "do 1"].iter().all(|text| {
        let query = packet(0, &[&[COM_QUERY], text.as_bytes()].concat());
        let stop = feed(&query, 3, |it| follower.client(it, false));
        follower.resumed();
        stop.or_else(|| feed(&ok, 3, |it| follower.server(it))).is_none()
    }) && follower.obstacle().is_none()
}

#[test]
fn text_in_literals_and_comments_does_not_end_a_session() {
    for text in [
        "insert into t values ('anna@example.com', 'hi @bob, x := 1', \"@carl\")",
        r"insert into t values ('it\'s @bob', 'it''s @bob', '\\', '@bob')",
        "insert into t values ('LOCK TABLES; show warnings, row_count(), found_rows(), lastval')",
        "/* @bob's row_count() **/ select 1 -- @bob's\n, 2 # @bob's",
        "select `it's @`, @@version_comment, @@session.x",
        "select error_count, `row_count`, t.found_rows, lastval, currval, flush from t;",
        // The lengths in their packet headers are `@` and `'`.
        &format!("{:63}", "do 1"),
        &format!("{:38}", "do 1"),
    ] {
        assert!(survives(text, 0), "{text}");
    }
}

#[test]
fn state_that_the_server_does_not_report_keeps_a_session_from_being_carried() {
    let ids = ServerIds::default();
    let commands: [&[u8]; 3] =
        [b"\x03set transaction read only", b"\x11app\0", &[COM_SET_OPTION, 2, 0]];
    for command in commands {
        let mut follower = MysqlFollower::new(&ids, 0);
        assert_eq!(follower.command(command, command.len()), Ok(None));
        assert!(follower.obstacle().or(follower.pin()).is_some(), "{command:?}");
    }
}

#[test]
fn code_beside_literals_and_comments_still_does() {
    for text in [
        "select @@warning_count",
        "select @@SESSION.error_count",
        "show count(*) warnings",
        "select lastval (s)",
        "select s.currval",
        "select 1; flush status",
        "SET@a=1",
        "set x='',@`a`=1",
        "select 1 INTO@'a'",
        "select 1--1, @a:=1",
        "select 1 --\n, @a:=1",
        "set/**/@a=1",
        "/*!40101 set @a=1 */",
        "/*M!100100 select row_count() */",
        r"select '\\', `\`, found_rows()",
        "execute immediate 'select row_count()'",
        r"select '\', row_count()",
    ] {
        assert!(!survives(text, 0), "{text}");
    }
    let (ambiguous, no_backslash_escapes) = (r"select '\', @a:=1 -- '", 0x200);
    assert!(survives(ambiguous, 0) && !survives(ambiguous, no_backslash_escapes));
}

#[test]
fn options_for_the_next_transaction_pin_a_session_until_one_begins() {
    let ids = ServerIds::default();
    for (text, is_pinned) in [
        ("show warnings", true),
        ("select 'from'", true),
        ("begin", false),
        ("select a from t", false),
    ] {
        let mut follower = MysqlFollower::new(&ids, 0);
        assert_eq!(follower.statement(b"set transaction read only"), Ok(()));
        assert_eq!(follower.statement(text.as_bytes()), Ok(()));
        assert_eq!(follower.pin().is_some(), is_pinned, "{text}");
    }
}

#[test]
fn a_pause_passes_only_the_follow_ups_of_a_session_that_uses_them() {
    let ids = ServerIds::default();
    let mut follower = MysqlFollower::new(&ids, 0);
    assert!(!follower.expects_follow_up());
    assert_eq!(follower.statement(b"select sql_calc_found_rows a from t"), Ok(()));
    assert!(follower.expects_follow_up());
    assert!(!follower.holds(b"\x03select found_rows()", true));
    assert!(follower.holds(b"\x03update t set a = 'show warnings'", true));
}
