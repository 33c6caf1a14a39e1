//! What a store tells of its own records: one that went back is refused, and a crash, a restart or a late
//! packet is never taken for that.

use super::super::event::Alarm;
use super::super::message::Vitals;
use super::*;

/// A heartbeat of a start of store 1 that found so many changes and has made others.
fn told(incarnation: u64, opened: u64, written: u64, seq: u64) -> Event {
    let start = Start { incarnation: Incarnation(incarnation), nonce: incarnation };
    let vitals = Some(Vitals { opened, written, ..Vitals::default() });
    let messages = vec![Message::Heartbeat(heartbeat(seq, &[]))];
    Event::Packet { from: store(1), packet: Packet { start, vitals, messages } }
}

fn is_answered(commands: &[Command]) -> bool {
    matches!(messages(commands).as_slice(), [Message::HeartbeatAck(_)])
}

/// A backup of the newest start: its next start rises, and yet it has forgotten what it promised.
#[test]
fn a_store_that_lost_what_it_had_told_of_is_refused() {
    let mut voter = Bench::new(3);
    assert!(is_answered(&voter.step(0, told(1, 0, 40, 1))));
    assert!(is_answered(&voter.step(1, told(1, 0, 50, 2))));
    voter.grant(2, 2, 1);
    let refused = Start { incarnation: Incarnation(2), nonce: 2 };
    // It is remembered over a restart, and however much it has written since.
    for mut voter in [Bench::restarted(3, voter.disk.clone(), 10), voter] {
        let commands = voter.step(11, told(2, 49, 90, 1));
        let answer = Message::WentBack { refused, told: 50 };
        let alarm = Alarm::WentBack { store: store(1), had: 49, told: 50 };
        let own = commands
            .iter()
            .filter(|command| !matches!(command, Command::Send(_, m) if m.is_empty()));
        let own: Vec<_> = own.cloned().collect();
        assert_eq!(own, [Command::Send(store(1), vec![answer]), Command::Alarm(alarm)]);
        assert!(is_answered(&voter.step(12, told(2, 50, 50, 2))), "one that has all of it");
    }
}

#[test]
fn what_comes_late_or_after_a_crash_is_no_loss() {
    let mut voter = Bench::new(3);
    assert!(is_answered(&voter.step(0, told(1, 0, 50, 1))));
    assert!(is_answered(&voter.step(1, told(1, 0, 30, 2))), "overtaken");
    assert!(is_answered(&voter.step(2, told(2, 52, 52, 1))), "written and not told of any more");
    let late = messages(&voter.step(3, told(1, 0, 51, 3)));
    assert!(matches!(late.as_slice(), [Message::StaleStart { .. }]), "{late:?}");
    assert!(is_answered(&voter.step(4, told(3, 52, 52, 1))));
}

/// A snapshot of a machine with its memory goes on as the same start. It hears what others were told.
#[test]
fn a_store_that_others_know_more_of_votes_and_leads_no_more() {
    let heard = |heard| {
        let vitals = Some(Vitals { heard, ..Vitals::default() });
        let packet = Packet { start: start_of(1), vitals, messages: Vec::new() };
        Event::Packet { from: store(1), packet }
    };
    let mut voter = Bench::new(3);
    voter.grant(0, 1, 1);
    let written = voter.disk.store.changes;
    assert_eq!(voter.step(1, heard(written)), []);
    let alarm = Alarm::Restored { had: written, told: written + 1 };
    assert_eq!(voter.step(2, heard(written + 1)), [Command::Alarm(alarm)]);
    assert!(voter.core.is_condemned());
    assert_eq!(voter.packet(3, 1, Message::Grant(grant(2))), []);
    assert!(Bench::restarted(3, voter.disk, 10).core.is_condemned());
}

#[test]
fn one_that_is_told_that_it_went_back_heeds_it_for_this_start_alone() {
    let mut restored = Bench::new(3);
    restored.packet(0, 1, Message::WentBack { refused: start_of(7), told: 9 });
    assert!(!restored.core.is_condemned());
    restored.packet(1, 1, Message::WentBack { refused: start_of(3), told: 9 });
    assert!(restored.core.is_condemned());
}

/// Whoever knows better says so before it votes again.
#[test]
fn a_store_greets_its_peers_when_it_starts() {
    let mut voter = Bench::new(3);
    assert_eq!(voter.step(0, Event::Tick), []);
    voter.grant(1, 1, 1);
    let mut voter = Bench::restarted(3, voter.disk, 10);
    let greetings = [1, 2].map(|peer| Command::Send(store(peer), Vec::new()));
    assert_eq!(voter.step(10, Event::Tick), greetings);
    assert_eq!(voter.step(11, Event::Tick), []);
}
