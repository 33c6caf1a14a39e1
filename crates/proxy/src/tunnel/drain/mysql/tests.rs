//! Sessions of MySQL, packet by packet.

use super::*;
use crate::tunnel::drain::tracker::tests::{Step, plays};
use Speaker::{Client, Service};
use Turn::{Between, Open, Running, Unknown};

const COLUMN: &[u8] = b"\x03def\x04shop\x01t\x01t\x02id\x02id";
const ERROR: &[u8] = b"\xff\x26\x04#23000Duplicate entry";

/// Packets in a row, from this number on.
fn packets(first: u8, payloads: &[&[u8]]) -> Vec<u8> {
    let (mut all, mut number) = (Vec::new(), first);
    for payload in payloads {
        let length = u32::try_from(payload.len()).expect("short").to_le_bytes();
        all.extend([&length[..3], &[number], payload].concat());
        number = number.wrapping_add(1);
    }
    all
}

fn command(payload: &[u8], turn: Turn) -> Step {
    (Client, packets(0, &[payload]), turn)
}

fn query() -> Step {
    command(b"\x03SELECT", Running)
}

fn answer(payloads: &[&[u8]], turn: Turn) -> Step {
    (Service, packets(1, payloads), turn)
}

const fn ok(status: u8) -> [u8; 7] {
    [0, 0, 0, status, 0, 0, 0]
}

const fn old_end(status: u8) -> [u8; 5] {
    [0xfe, 0, 0, status, 0]
}

const fn new_end(status: u8) -> [u8; 7] {
    [0xfe, 0, 0, status, 0, 0, 0]
}

fn check(steps: &[Step]) {
    plays(Mysql::default, steps);
}

#[test]
fn a_consent_says_whether_a_transaction_is_open_behind_numbers_of_any_length() {
    let numbers: [&[u8]; 4] =
        [&[250], &[0xfc, 1, 1], &[0xfd, 1, 1, 1], &[0xfe, 1, 1, 1, 1, 1, 1, 1, 1]];
    for (rows, id) in numbers.iter().flat_map(|rows| numbers.map(|id| (rows, id))) {
        let consent = |status: u8| [&[0][..], rows, id, &[status, 0, 0, 0], &[b'x'; 200]].concat();
        check(&[query(), answer(&[&consent(3)], Open), query(), answer(&[&consent(2)], Between)]);
    }
}

#[test]
fn an_error_ends_an_answer_and_no_transaction() {
    check(&[
        query(),
        answer(&[b"\xff\xff\xff\x01\x01\x02half of it"], Running),
        answer(&[ERROR], Between),
        query(),
        answer(&[&ok(3 | 8), &[1], COLUMN, &old_end(3), b"\x011", ERROR], Open),
    ]);
}

#[test]
fn results_end_in_either_form_and_not_at_a_row_that_looks_like_it() {
    let like_an_end = [&[9][..], &packets(5, &[&old_end(2)])].concat();
    let like_a_consent = ok(2);
    check(&[
        query(),
        answer(&[&[1], COLUMN, &old_end(2)], Running),
        answer(&[&like_an_end, &like_a_consent], Running),
        answer(&[&old_end(2 | 8)], Running),
        answer(&[&ok(2)], Between),
        query(),
        answer(&[&[1], COLUMN, &like_an_end, &like_a_consent], Running),
        answer(&[&new_end(3)], Open),
    ]);
}

#[test]
fn a_row_of_several_packets_is_one() {
    let mut session = Mysql::default();
    let row = vec![0xfe; FULL];
    session.hear(Client, &query().1).expect("followed");
    session.hear(Service, &packets(1, &[&[1], COLUMN, &row, &new_end(2)])).expect("followed");
    assert_eq!(session.turn(), Running, "that was the rest of the row");
    session.hear(Service, &packets(5, &[&new_end(2)])).expect("followed");
    assert_eq!(session.turn(), Between);
}

#[test]
fn statements_are_prepared_executed_and_closed_without_an_answer() {
    let prepared = [0, 1, 0, 0, 0, 1, 0, 2, 0, 0, 0, 0];
    let end = old_end(2);
    let older: [&[u8]; 6] = [&prepared, COLUMN, COLUMN, &end, COLUMN, &end];
    for descriptions in [&older[..], &[&prepared, COLUMN, COLUMN, COLUMN]] {
        check(&[
            command(b"\x16SELECT ?, ?", Running),
            // MariaDB's clients do not wait for the number.
            command(b"\x17\xff\xff\xff\xff\0\x01\0\0\0", Running),
            answer(descriptions, Running),
            answer(&[&ok(2)], Between),
            command(b"\x19\x01\0\0\0", Between),
        ]);
    }
}

#[test]
fn a_cursor_has_its_rows_fetched() {
    check(&[
        command(b"\x17\x01\0\0\0\x01\x01\0\0\0", Running),
        answer(&[&[1], COLUMN, &old_end(0x42)], Between),
        command(b"\x1c\x01\0\0\0\x01\0\0\0", Running),
        answer(&[b"\0\0\x01", &old_end(0x43)], Open),
    ]);
}

#[test]
fn a_file_that_is_loaded_has_no_commands_in_it() {
    let file = [&b"\x03a line"[..]; 300];
    check(&[
        query(),
        answer(&[b"\xfbrows.csv"], Running),
        (Client, packets(2, &file), Running),
        (Client, packets(46, &[b""]), Running),
        answer(&[&ok(2)], Between),
    ]);
}

#[test]
fn a_login_is_followed_unless_what_comes_after_it_is_hidden() {
    let greeting = packets(0, &[b"\n10.11.4\0"]);
    assert!(Mysql::greeted_with(&greeting[..7]).is_none());
    let greeted = || Mysql::greeted_with(&greeting).expect("a greeting");
    let login = |capabilities: u32| {
        [
            (Client, packets(1, &[&capabilities.to_le_bytes()]), Unknown),
            answer(&[b"\xfemysql_native_password\0"], Unknown),
            (Client, packets(3, &[b"a proof"]), Unknown),
            answer(&[&ok(2)], if capabilities == 1 { Between } else { Unknown }),
        ]
    };
    for capabilities in [1, 1 << 5, 1 << 11, 1 << 26] {
        plays(greeted, &login(capabilities));
    }
}

#[test]
fn what_has_no_end_or_no_bound_is_not_followed() {
    check(&[command(b"\x12a replica's wish", Unknown)]);
    check(&[answer(&[&ok(2)], Unknown)]);
    check(&[(Client, query().1.repeat(MAX_OWED), Running), command(b"\x03SELECT", Unknown)]);
}
