//! What the follower makes of commands and replies.

use super::*;
use crate::protocol::session::redis::scans::MAX_SCANS;
use crate::protocol::session::relay::feed;

fn is_sent(follower: &mut RedisFollower, command: &str) -> bool {
    let words: Vec<_> = command.split(' ').map(|it| format!("${}\r\n{it}\r\n", it.len())).collect();
    let bytes = format!("*{}\r\n{}", words.len(), words.concat());
    follower.begin_command(bytes.as_bytes(), false).is_ok()
}

#[test]
fn unanswered_commands_that_set_state_are_kept_up_to_a_limit() {
    let (mut follower, login) = (RedisFollower::default(), format!("AUTH {}", "x".repeat(16_000)));
    assert_eq!((0..100).take_while(|_| is_sent(&mut follower, &login)).count(), 32);
    assert_eq!(follower.server(b"-ERR\r\n"), Step::Pass(6));
    assert!(is_sent(&mut follower, &login), "a reply makes room");
}

#[test]
fn flags_are_kept_and_a_monitor_is_not_followed() {
    let mut follower = RedisFollower::default();
    for command in ["CLIENT NO-EVICT on", "CLIENT NO-TOUCH on", "CLIENT NO-EVICT off"] {
        assert!(is_sent(&mut follower, command));
        follower.server(b"+OK\r\n");
    }
    let is_on: Vec<_> = follower.setup.iter().map(|it| it.command.ends_with(b"on\r\n")).collect();
    assert_eq!(is_on, [true, false]);
    assert_eq!(follower.client(b"*1\r\n$7\r\nMONITOR\r\n", false), Step::Unfollow);
}

#[test]
fn after_a_move_each_scan_must_begin_again() {
    let mut follower = RedisFollower::default();
    follower.resumed();
    follower.is_server_checked = true;
    for (command, expected) in [
        ("HSCAN a 0", true),
        ("hscan a 5", true),
        ("HSCAN b 5", false),
        ("SCAN 17", false),
        ("SCAN 0", true),
    ] {
        assert_eq!(is_sent(&mut follower, command), expected, "{command}");
    }
    for key in 0..2 * MAX_SCANS {
        assert!(is_sent(&mut follower, &format!("HSCAN {key} 0")));
        assert!(is_sent(&mut follower, "SCAN 17"), "the outer loop goes on");
    }
}

#[test]
fn a_pool_continues_a_scan_on_any_connection_until_the_next_move() {
    let sessions = Arc::<Sessions>::default();
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut follower = RedisFollower::new(Arc::clone(&sessions));
        follower.resumed();
        follower.is_server_checked = true;
        follower
    });
    let begin_scan = |follower: &mut RedisFollower| {
        assert!(is_sent(follower, "SCAN 0"));
        let reply = b"*2\r\n$2\r\n17\r\n*1\r\n$1\r\na\r\n";
        let stop = feed(reply, 3, |it| follower.server(it));
        assert_eq!((stop, follower.phase()), (None, Phase::Idle));
    };
    begin_scan(&mut first);
    assert!(!is_sent(&mut second, "SCAN 5"), "this server did not return that cursor");
    assert!(is_sent(&mut second, "SCAN 17"));
    begin_scan(&mut first);
    scans::outdate_cursors(&sessions);
    assert!(!is_sent(&mut second, "SCAN 17"));
    begin_scan(&mut first);
    assert!(!is_sent(&mut second, "SCAN 17"), "it may be the old server's");
}

fn checked() -> RedisFollower {
    RedisFollower { is_server_checked: true, ..RedisFollower::default() }
}

#[test]
fn a_fieldset_is_state_that_a_restart_loses() {
    let mut follower = checked();
    assert!(is_sent(&mut follower, "HIMPORT PREPARE users name age"));
    follower.server(b"+OK\r\n");
    assert!(follower.obstacle().is_some());
}

#[test]
fn subscriptions_follow_their_confirmations_among_messages() {
    for aggregate in ['*', '>'] {
        let mut follower = checked();
        let value = |kind: &str, name: &str, last: &str| {
            format!("{aggregate}3\r\n${}\r\n{kind}\r\n$1\r\n{name}\r\n{last}\r\n", kind.len())
        };
        for command in ["SUBSCRIBE a b", "PSUBSCRIBE c", "UNSUBSCRIBE"] {
            assert!(is_sent(&mut follower, command));
        }
        for (kind, name, last) in [
            ("subscribe", "a", ":1"),
            ("message", "a", "$1\r\nx"),
            ("subscribe", "b", ":2"),
            ("psubscribe", "c", ":3"),
            ("unsubscribe", "b", ":2"),
            ("unsubscribe", "a", ":1"),
        ] {
            assert_eq!(follower.phase(), Phase::Busy);
            assert_eq!(feed(value(kind, name, last).as_bytes(), 1, |it| follower.server(it)), None);
        }
        assert_eq!(follower.phase(), Phase::Idle);
        assert_eq!(follower.reissue(), resp::command(&["PSUBSCRIBE", "c"]));
        let again = value("psubscribe", "c", ":1");
        assert_eq!(follower.server(again.as_bytes()), Step::Replace(again.len(), Vec::new()));
    }
}

#[test]
fn a_blocked_command_is_idle_once_the_server_has_read_it_and_nothing_overtakes_it() {
    let (mut follower, pop) = (checked(), resp::command(&["BLPOP", "a", "0"]));
    assert_eq!(follower.client(&pop, false), Step::Replace(pop.len(), [PING, &pop].concat()));
    assert_eq!((follower.client(PING, false), follower.phase()), (Step::Hold, Phase::Busy));
    assert_eq!(follower.server(b"+PONG\r\n"), Step::Replace(7, Vec::new()));
    assert_eq!(follower.phase(), Phase::Idle);
    assert_eq!((follower.server(b"*2\r\n"), follower.is_blocked()), (Step::Pass(4), false));
    assert_eq!(follower.server(b"$1\r\na\r\n$1\r\nx\r\n"), Step::Pass(14));
    assert!(is_sent(&mut follower, "MULTI") && is_sent(&mut follower, "BLPOP a 0"), "it is queued");
}

#[test]
fn a_blocked_command_may_time_out_while_it_is_withdrawn() {
    let (mut follower, pop) = (checked(), resp::command(&["BRPOP", "a", "1"]));
    follower.client(&pop, false);
    follower.server(b"+PONG\r\n");
    follower.withdraw();
    assert!(follower.expects_close());
    assert_eq!(follower.server(b"*-1\r\n"), Step::Pass(5));
    assert!(follower.expects_close() && !follower.is_blocked());
    follower.resumed();
    assert!(!follower.expects_close());
}

#[tokio::test(start_paused = true)]
async fn a_command_that_times_out_during_a_move_takes_no_job_from_the_new_server() {
    for (setup, reply) in [
        (&["SELECT 3"][..], "*-1\r\n"),
        (&["hello 3 SETNAME worker", "HELLO", "AUTH 2"], "_\r\n"),
        (&["HELLO 3", "HELLO 2"], "*-1\r\n"),
    ] {
        let mut follower = checked();
        for command in setup {
            assert!(is_sent(&mut follower, command));
            follower.server(b"+OK\r\n");
        }
        follower.client(&resp::command(&["BRPOP", "jobs", "2"]), false);
        follower.server(b"+PONG\r\n");
        follower.withdraw();
        tokio::time::advance(std::time::Duration::from_secs(6)).await;
        follower.resumed();
        assert_eq!(follower.reissue(), PING.repeat(2));
        assert_eq!(follower.server(b"+PONG\r\n"), Step::Replace(7, Vec::new()));
        assert_eq!(follower.server(b"+PONG\r\n"), Step::Replace(7, reply.into()), "{setup:?}");
        assert_eq!((follower.phase(), follower.listens()), (Phase::Idle, false));
    }
}
