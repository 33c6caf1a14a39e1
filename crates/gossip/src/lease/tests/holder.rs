//! The candidate's and the holder's rules: store 1 campaigns, stores 2 and 3 answer.

use super::super::event::{Alarm, CampaignFailure, Election, LeaseError, Outcome, Request};
use super::super::message::{GrantReply, PreVote, PreVoteReply, Release, SetConfigReply};
use super::super::record::{HolderRecord, NodeRecord, StoreRecord};
use super::*;
use crate::model::{ConfigVersion, Voters};

fn campaign(rank: u32) -> Event {
    Event::Campaign { volume: volume(), rank, reason: "test".to_owned() }
}

fn answer(bench: &mut Bench, millis: u64, from: u8, round: u64, verdict: Verdict) -> Vec<Command> {
    let reply = PreVoteReply {
        volume: volume(),
        round,
        max_epoch: Epoch::ZERO,
        copy: None,
        support: 0,
        verdict,
    };
    bench.packet(millis, from, Message::PreVoteReply(reply))
}

fn granted(bench: &mut Bench, millis: u64, from: u8, counter: u64) -> Vec<Command> {
    let (epoch, verdict) = (epoch(counter), Verdict::Yes);
    let reply = GrantReply { volume: volume(), epoch, support: 0, verdict };
    bench.packet(millis, from, Message::GrantReply(reply))
}

fn ack(seq: u64, confirmed: &[u64]) -> HeartbeatAck {
    HeartbeatAck {
        start: start_of(1),
        seq,
        support: 0,
        extended: true,
        confirmed: confirmed.iter().map(|counter| (volume(), epoch(*counter))).collect(),
        refused: Vec::new(),
    }
}

fn beat_to(commands: &[Command], to: u8) -> Option<Heartbeat> {
    commands.iter().find_map(|command| match command {
        Command::Send(whom, messages) if *whom == store(to) => {
            messages.iter().rev().find_map(|message| match message {
                Message::Heartbeat(beat) => Some(beat.clone()),
                _ => None,
            })
        }
        _ => None,
    })
}

/// A bench that has won epoch 1 at time 0, confirmed by itself and store 2.
fn holder() -> Bench {
    elected(Bench::new(1))
}

fn elected(mut bench: Bench) -> Bench {
    bench.observe();
    let commands = bench.step(0, campaign(0));
    assert_eq!(messages(&commands).len(), 2, "asked both others: {commands:?}");
    answer(&mut bench, 0, 2, 1, Verdict::Yes);
    let commands = granted(&mut bench, 0, 2, 1);
    let beat = beat_to(&commands, 2).expect("a heartbeat at once");
    assert_eq!((beat.want, beat.confirm.as_slice()), (true, [(volume(), epoch(1))].as_slice()));
    let commands = bench.packet(0, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    let at_once = Duration::ZERO;
    let election = Some(Election {
        asked: at_once,
        granted: at_once,
        confirmed: at_once,
        by: vec![store(1), store(2)],
        lost: 0,
    });
    let (epoch, config, until) = (epoch(1), config(), at(2_970));
    let won = LeaseEvent::Won { volume: volume(), epoch, config, until, election };
    assert_eq!(events(&commands), [won]);
    bench
}

fn held_until(bench: &Bench) -> Option<BootTime> {
    bench.core.view(volume())?.held.map(|held| held.until)
}

#[test]
fn nothing_is_asked_to_be_confirmed_before_the_holders_record_is_durable() {
    let mut bench = Bench::new(1);
    bench.observe();
    bench.step(0, campaign(0));
    answer(&mut bench, 0, 2, 1, Verdict::Yes);
    let (epoch, verdict) = (epoch(1), Verdict::Yes);
    let reply = GrantReply { volume: volume(), epoch, support: 0, verdict };
    let commands = bench.raw(0, packet(2, Message::GrantReply(reply)));
    let record = HolderRecord {
        epoch,
        closed: Epoch::ZERO,
        config: config(),
        successor: None,
        settled: false,
    };
    let node = NodeRecord { longest_lease: Duration::from_secs(3), condemned: false };
    let second = StoreRecord { changes: 2, boot: 0 };
    let writes = vec![Write::Holder(volume(), record), Write::Node(node), Write::Store(second)];
    assert!(commands.contains(&Command::Persist(2, writes)), "{commands:?}");
    assert!(beat_to(&commands, 2).is_none_or(|beat| beat.confirm.is_empty()), "{commands:?}");
    let commands = bench.sync(1);
    assert_eq!(beat_to(&commands, 2).expect("now").confirm, [(volume(), epoch)]);
}

/// F8: from when the heartbeat was sent, not from when its answer came.
#[test]
fn the_lease_runs_from_the_sending() {
    let mut bench = holder();
    let beat = beat_to(&bench.step(500, Event::Tick), 2).expect("due");
    let commands = bench.packet(1_900, 2, Message::HeartbeatAck(ack(beat.seq, &[])));
    let renewed = LeaseEvent::Renewed { volume: volume(), epoch: epoch(1), until: at(3_470) };
    assert_eq!(events(&commands), [renewed]);
    let again = bench.packet(1_950, 2, Message::HeartbeatAck(ack(beat.seq, &[])));
    assert_eq!(again, [], "an answer counts once");
}

/// A machine that was paused with its clock takes its lease for valid. What it hears of another master, from that
/// one or from the map, has it ask at once.
#[test]
fn a_holder_that_hears_of_a_later_epoch_asks_its_voters_at_once() {
    for heard in [packet(3, Message::Grant(grant(2))), Event::Seen(volume(), epoch(2))] {
        let mut bench = holder();
        let own = bench.step(100, Event::Seen(volume(), epoch(1)));
        assert_eq!(beat_to(&own, 2), None, "its own epoch is no news");
        let commands = bench.step(110, heard);
        assert!(beat_to(&commands, 2).is_some_and(|beat| beat.want), "{commands:?}");
        assert!(beat_to(&commands, 3).is_some(), "{commands:?}");
    }
}

/// If nothing comes of the promotion, another may lead (seed 2933).
#[test]
fn an_epoch_given_up_for_a_forced_promotion_is_released() {
    let mut bench = holder();
    assert!(matches!(
        events(&bench.step(3_000, Event::Tick)).as_slice(),
        [LeaseEvent::Freeze { .. }]
    ));
    let force = Some(Voters::from([store(1)]));
    let promote = Event::Promote { volume: volume(), force, request: Request(1) };
    let said = messages(&bench.step(3_010, promote));
    let released =
        said.iter().any(|m| matches!(m, Message::Release(told) if told.epoch == epoch(1)));
    assert!(released, "{said:?}");
}

/// What is answered is followed after the usual time, what is not, soon; and one that has answered nothing
/// for a lease costs no more than the others.
#[test]
fn a_lost_heartbeat_is_repeated_soon() {
    let mut bench = elected(Bench::with(LeaseConfig::default(), 1, Durable::default(), 0));
    let due = |bench: &Bench| bench.core.next_deadline();
    assert_eq!(due(&bench), Some(at(1_000)), "all is answered");
    let lost = beat_to(&bench.step(1_000, Event::Tick), 2).expect("due");
    assert_eq!(due(&bench), Some(at(1_200)));
    let commands = bench.step(1_200, Event::Tick);
    let repeated = beat_to(&commands, 2).expect("repeated");
    assert!(repeated.seq > lost.seq && repeated.want);
    assert_eq!(beat_to(&commands, 3), None, "it never answered");
    bench.packet(1_210, 2, Message::HeartbeatAck(ack(repeated.seq, &[])));
    assert_eq!(held_until(&bench), Some(at(1_200 + 2_970)));
    assert_eq!(due(&bench), Some(at(2_000)));
    let mut sent = Vec::new();
    for millis in (1_220..=12_000).step_by(10) {
        let beat = beat_to(&bench.step(millis, Event::Tick), 2);
        sent.extend(beat.filter(|beat| beat.want).map(|_| millis));
    }
    assert_eq!(sent.first_chunk(), Some(&[2_000, 2_200, 2_400, 2_600, 2_800, 3_000]));
    assert!(sent.last().is_some_and(|last| *last <= 4_210), "{sent:?}");
}

/// F1: an acknowledgement of a voter that has not confirmed is worth nothing.
#[test]
fn voters_that_did_not_confirm_do_not_count() {
    let mut bench = holder();
    let commands = bench.step(500, Event::Tick);
    let beat = beat_to(&commands, 3).expect("due");
    assert_eq!(bench.packet(501, 3, Message::HeartbeatAck(ack(beat.seq, &[]))).len(), 1);
    assert_eq!(held_until(&bench), Some(at(2_970)));
}

#[test]
fn a_late_lease_is_frozen_thawed_by_the_same_epoch_and_in_the_end_given_up() {
    let mut bench = holder();
    assert_eq!(bench.core.next_deadline(), Some(at(500)));
    for millis in (500..2_470).step_by(500) {
        bench.step(millis, Event::Tick);
    }
    let freeze = LeaseEvent::Freeze { volume: volume(), epoch: epoch(1) };
    assert_eq!(events(&bench.step(2_470, Event::Tick)), [freeze]);
    bench.step(2_500, Event::Tick);
    let commands = bench.step(3_000, Event::Tick);
    let beat = beat_to(&commands, 2).expect("goes on asking");
    assert!(!beat.want, "F4: unheard for a lease, it asks for no promise");
    let probe = HeartbeatAck { extended: false, ..ack(beat.seq, &[]) };
    bench.packet(3_001, 2, Message::HeartbeatAck(probe));
    let beat = beat_to(&bench.step(3_500, Event::Tick), 2).expect("due");
    assert!(beat.want, "heard again");
    let commands = bench.packet(3_501, 2, Message::HeartbeatAck(ack(beat.seq, &[])));
    let renewed = LeaseEvent::Renewed { volume: volume(), epoch: epoch(1), until: at(6_470) };
    assert_eq!(events(&commands), [renewed]);
    assert!(!bench.core.view(volume()).expect("view").held.expect("held").frozen);
    bench.step(5_970, Event::Tick);
    let lost = LeaseEvent::Lost { volume: volume(), epoch: epoch(1), superseded_by: None };
    let commands = bench.step(65_970, Event::Tick);
    assert!(events(&commands).contains(&lost), "{commands:?}");
    assert_eq!(bench.disk.holders[&volume()].closed, epoch(1));
}

#[test]
fn a_frozen_epoch_that_a_voter_went_past_is_given_up_after_a_lease() {
    let mut bench = holder();
    let beat = beat_to(&bench.step(500, Event::Tick), 3).expect("due");
    let refused = vec![(volume(), epoch(1), epoch(2))];
    let answer = HeartbeatAck { refused, ..ack(beat.seq, &[]) };
    let commands = bench.raw(501, packet(3, Message::HeartbeatAck(answer)));
    assert_eq!(events(&commands), [], "the other two still stand by it");
    for millis in (1_000..5_500).step_by(100) {
        let told = events(&bench.step(millis, Event::Tick));
        assert!(!told.iter().any(|e| matches!(e, LeaseEvent::Lost { .. })), "{millis}: {told:?}");
    }
    assert_eq!(bench.core.next_deadline(), Some(at(5_500)), "frozen since 2,500");
    let lost = LeaseEvent::Lost { volume: volume(), epoch: epoch(1), superseded_by: None };
    assert!(events(&bench.step(5_500, Event::Tick)).contains(&lost));
}

#[test]
fn a_voter_that_moved_on_ends_the_lease_at_once() {
    let mut bench = holder();
    let beat = beat_to(&bench.step(500, Event::Tick), 2).expect("due");
    let refused = vec![(volume(), epoch(1), epoch(2))];
    let answer = HeartbeatAck { refused, ..ack(beat.seq, &[]) };
    let commands = bench.raw(501, packet(2, Message::HeartbeatAck(answer)));
    let superseded_by = Some(epoch(2));
    let lost = LeaseEvent::Lost { volume: volume(), epoch: epoch(1), superseded_by };
    assert_eq!(events(&commands), [lost]);
    assert_eq!(messages(&commands), [], "the release waits for the disk");
    let told = messages(&bench.sync(502));
    assert!(told.iter().any(|message| matches!(message, Message::Release(_))), "{told:?}");
}

#[test]
fn a_withdrawn_support_drops_all_confirmations_of_that_voter() {
    let mut bench = holder();
    let beat = beat_to(&bench.step(500, Event::Tick), 2).expect("due");
    let withdrawn = HeartbeatAck { support: 1, extended: false, ..ack(beat.seq, &[]) };
    let commands = bench.packet(501, 2, Message::HeartbeatAck(withdrawn));
    let again = beat_to(&commands, 2).expect("offered again at once");
    assert_eq!((again.support, again.confirm.as_slice()), (1, [(volume(), epoch(1))].as_slice()));
    let stale = bench.packet(502, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    assert_eq!(stale, [], "already answered");
    let old = ack(again.seq, &[1]);
    let commands = bench.packet(503, 2, Message::HeartbeatAck(old));
    assert_eq!(commands, [Command::Alarm(Alarm::RolledBack(store(2)))]);
}

/// F9: closed durably, then released; a late answer revives nothing.
#[test]
fn a_release_is_told_only_once_it_is_durable_and_is_final() {
    let mut bench = holder();
    let beat = beat_to(&bench.step(500, Event::Tick), 2).expect("due");
    let request = Request(9);
    let release = Event::Release { volume: volume(), successor: Some(store(2)), request };
    let commands = bench.raw(600, release.clone());
    assert!(matches!(commands.as_slice(), [Command::Persist(..)]), "{commands:?}");
    assert_eq!(held_until(&bench), None, "over from this instant");
    let told = messages(&bench.sync(601));
    assert_eq!(told.len(), 2, "{told:?}");
    assert_eq!(bench.disk.holders[&volume()].closed, epoch(1));
    let late = bench.packet(602, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    assert_eq!((late.as_slice(), held_until(&bench)), ([].as_slice(), None));
    let commands = bench.packet(603, 2, Message::ReleaseAck(volume(), epoch(1)));
    assert_eq!(commands, [Command::Reply(request, Ok(Outcome::Released(epoch(1))))]);
    let refused = Command::Reply(request, Err(LeaseError::NotHolder(volume())));
    assert_eq!(bench.step(604, release), [refused]);
}

#[test]
fn a_release_cut_short_by_a_crash_goes_on_after_it() {
    let mut bench = holder();
    let request = Request(9);
    bench.raw(600, Event::Release { volume: volume(), successor: Some(store(2)), request });
    bench.sync(600);
    let mut bench = Bench::restarted(1, bench.disk, 700);
    let told = messages(&bench.step(700, Event::Tick));
    let to_two = told.iter().filter(|message| {
        matches!(message, Message::Release(release) if release.successor == Some(store(2)))
    });
    assert_eq!(to_two.count(), 2, "{told:?}");
    assert_eq!(held_until(&bench), None);
}

#[test]
fn a_restarted_holder_offers_its_epoch_again_and_keeps_it() {
    let bench = holder();
    let mut bench = Bench::restarted(1, bench.disk, 800);
    let probe = beat_to(&bench.step(800, Event::Tick), 2).expect("a probe");
    assert_eq!((probe.want, probe.confirm.as_slice()), (false, [(volume(), epoch(1))].as_slice()));
    assert_eq!(held_until(&bench), None, "not before it is confirmed");
    let refused = vec![(volume(), epoch(1), epoch(1))];
    let heard = HeartbeatAck { extended: false, refused, ..ack(probe.seq, &[]) };
    let commands = bench.packet(1_301, 2, Message::HeartbeatAck(heard));
    let beat = beat_to(&commands, 2).expect("asks at once");
    assert!(beat.want);
    let commands = bench.packet(1_302, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    assert!(matches!(events(&commands).as_slice(), [LeaseEvent::Won { .. }]), "{commands:?}");
}

fn has_claim(commands: &[Command]) -> bool {
    messages(commands).iter().any(|message| matches!(message, Message::Grant(_)))
}

/// Runs the timers until the candidate polls. Returns the time and the round.
fn next_poll(bench: &mut Bench, from: u64) -> (u64, u64) {
    let poll = (from..from + 5_000).find_map(|millis| {
        messages(&bench.step(millis, Event::Tick)).iter().find_map(|message| match message {
            Message::PreVote(poll) => Some((millis, poll.round)),
            _ => None,
        })
    });
    poll.expect("it polls")
}

#[test]
fn rank_zero_claims_at_once_and_each_further_rank_a_step_later() {
    for (rank, least, most) in [(0, 0, 0), (1, 500, 750), (2, 1_000, 1_250)] {
        let mut bench = Bench::new(1);
        bench.observe();
        assert_eq!(messages(&bench.step(0, campaign(rank))).len(), 2);
        assert_eq!(has_claim(&answer(&mut bench, 0, 2, 1, Verdict::Yes)), rank == 0);
        if rank > 0 {
            let (millis, round) = next_poll(&mut bench, 1);
            assert!((least..=most).contains(&millis), "rank {rank}: {millis}");
            assert!(has_claim(&answer(&mut bench, millis, 2, round, Verdict::Yes)));
        }
    }
}

/// Otherwise it would claim in the same moment as the first in rank, and each could win one of a project's volumes.
#[test]
fn the_backoff_of_a_rank_runs_from_the_end_of_the_other_voters_promises() {
    let (mut bench, free_at) = (Bench::new(1), 900);
    bench.observe();
    let mut poll = match messages(&bench.step(0, campaign(1)))[..] {
        [] => next_poll(&mut bench, 1),
        _ => (0, 1),
    };
    let claimed_at = loop {
        let (millis, round) = poll;
        let verdict = match Duration::from_millis(u64::saturating_sub(free_at, millis)) {
            Duration::ZERO => Verdict::Yes,
            remaining => Verdict::Busy { holder: store(3), epoch: epoch(1), remaining },
        };
        if has_claim(&answer(&mut bench, millis, 2, round, verdict)) {
            break millis;
        }
        poll = next_poll(&mut bench, millis + 1);
    };
    assert!((free_at + 500..free_at + 800).contains(&claimed_at), "{claimed_at}");
}

#[test]
fn a_candidate_that_becomes_the_first_in_rank_ends_its_backoff() {
    let mut bench = Bench::new(1);
    bench.observe();
    bench.step(0, campaign(2));
    answer(&mut bench, 0, 2, 1, Verdict::Yes);
    assert_eq!(messages(&bench.step(100, campaign(0))).len(), 2);
    assert!(has_claim(&answer(&mut bench, 100, 2, 2, Verdict::Yes)));
}

#[test]
fn elections_that_a_node_loses_together_are_repeated_together_and_apart_from_its_rivals() {
    let (one, two) = (Bench::new(1).core, Bench::new(2).core);
    let mut apart = 0;
    for millis in (0..100_000).step_by(1_000) {
        let pause = one.pause_after(at(millis), 1);
        assert_eq!(one.pause_after(at(millis + 5), 1), pause);
        assert!((500..=1_500).contains(&pause.as_millis()), "{pause:?}");
        apart += u32::from(two.pause_after(at(millis), 1) != pause);
    }
    assert!(apart >= 95, "{apart}");
}

#[test]
fn a_campaign_for_an_unknown_volume_fails_with_its_reason() {
    let mut bench = Bench::new(1);
    let why = CampaignFailure::UnknownVolume;
    let failed = LeaseEvent::CampaignFailed { volume: volume(), why, ended: true };
    assert_eq!(bench.step(0, campaign(0)), [Command::Emit(failed)]);
}

#[test]
fn a_lost_election_is_abandoned_and_its_epoch_not_claimed_again() {
    let mut bench = Bench::new(1);
    bench.observe();
    bench.step(0, campaign(0));
    answer(&mut bench, 0, 2, 1, Verdict::Yes);
    let busy =
        Verdict::Busy { holder: store(2), epoch: epoch(1), remaining: Duration::from_secs(1) };
    for from in [2, 3] {
        let verdict = busy.clone();
        let reply = GrantReply { volume: volume(), epoch: epoch(1), support: 0, verdict };
        let commands = bench.packet(1, from, Message::GrantReply(reply));
        let abandoned = messages(&commands);
        let abandoned = abandoned.iter().filter(|m| matches!(m, Message::Abandon(..))).count();
        assert_eq!(abandoned, if from == 3 { 2 } else { 0 });
    }
    let due = bench.core.next_deadline().expect("tries again");
    assert!(due >= at(501) && due <= at(1_501), "{due:?}");
    bench.step(1_600, Event::Tick);
    let commands = answer(&mut bench, 1_601, 2, 2, Verdict::Yes);
    let claims = messages(&commands);
    assert!(matches!(&claims[0], Message::Grant(grant) if grant.epoch == epoch(2)), "{claims:?}");
    assert_eq!(events(&granted(&mut bench, 1_602, 2, 1)), [], "an old grant wins nothing");
}

#[test]
fn a_candidate_that_is_behind_fetches_and_asks_again_at_once() {
    let mut bench = Bench::new(1);
    bench.observe();
    bench.step(0, campaign(0));
    let best = stamp(1, 5, 10);
    let behind = Verdict::Behind { best, here: true };
    answer(&mut bench, 1, 2, 1, behind.clone());
    let commands = answer(&mut bench, 1, 3, 1, behind);
    let told = LeaseEvent::Behind { volume: volume(), best: best.head, at: store(2) };
    assert_eq!(events(&commands), [told]);
    let commands = bench.step(50, Event::LocalCopy(volume(), Some(best)));
    assert_eq!(messages(&commands).len(), 2, "asks again: {commands:?}");
}

#[test]
fn copies_beyond_the_lag_limit_need_a_person() {
    let mut bench = Bench::new(1);
    bench.observe();
    bench.step(0, campaign(0));
    let best = stamp(1, 5, 100_000);
    let behind = Verdict::Behind { best, here: false };
    answer(&mut bench, 1, 2, 1, behind.clone());
    let commands = answer(&mut bench, 1, 3, 1, behind);
    let told = LeaseEvent::NeedsDecision { volume: volume(), candidates: vec![], newest: best };
    assert_eq!(events(&commands), [told]);
}

/// A holder that hears nothing from 1 ms on, at 3 s.
fn deaf() -> Bench {
    let mut bench = holder();
    for millis in (500..=3_000).step_by(500) {
        let beat = beat_to(&bench.step(millis, Event::Tick), 2).expect("due");
        assert!(!beat.gives_back(), "{millis}: its service may run until 2,970");
    }
    bench
}

/// F4: voters may hear all the while a holder that hears none of them. What they promise is given back
/// once a promise from the last answer on would have ended: as soon as if it had died.
#[test]
fn a_holder_that_hears_nothing_gives_the_promises_back() {
    let mut bench = deaf();
    assert_eq!(bench.core.next_deadline(), Some(at(3_030)));
    let beat = beat_to(&bench.step(3_030, Event::Tick), 2).expect("at once");
    assert!(beat.gives_back(), "{beat:?}");
    let late = bench.packet(3_031, 2, Message::HeartbeatAck(ack(beat.seq - 2, &[1])));
    assert_eq!((late, held_until(&bench)), (vec![], Some(at(2_970))), "it counts no more");
    let beat = beat_to(&bench.step(3_500, Event::Tick), 2).expect("due");
    assert!(beat.gives_back(), "the first may be lost");
    let heard = HeartbeatAck { extended: false, ..ack(beat.seq, &[]) };
    let commands = bench.packet(3_501, 2, Message::HeartbeatAck(heard));
    let beat = beat_to(&commands, 2).expect("heard again, it asks at once");
    assert!(beat.want && beat.lease == Duration::from_secs(3));
    bench.packet(3_502, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    assert_eq!(held_until(&bench), Some(at(6_470)), "nobody has taken it meanwhile");
}

/// F18: under the longer lease of an earlier start a service may still run.
#[test]
fn after_a_restart_nothing_is_given_back_before_the_longest_lease_has_ended() {
    let mut disk = holder().disk;
    assert_eq!(
        disk.node.longest_lease,
        Duration::from_secs(3),
        "known though nothing was promised"
    );
    disk.node.longest_lease = Duration::from_secs(10);
    let mut bench = Bench::restarted(1, disk, 1_000);
    let probe = beat_to(&bench.step(1_000, Event::Tick), 2).expect("a probe");
    let heard = HeartbeatAck { extended: false, ..ack(probe.seq, &[]) };
    let beat = beat_to(&bench.packet(1_000, 2, Message::HeartbeatAck(heard)), 2).expect("asks");
    bench.packet(1_000, 2, Message::HeartbeatAck(ack(beat.seq, &[1])));
    assert_eq!(held_until(&bench), Some(at(3_970)));
    for millis in (1_500..=13_000).step_by(500) {
        let beat = beat_to(&bench.step(millis, Event::Tick), 2).expect("due");
        assert_eq!(beat.gives_back(), millis >= 11_100, "{millis}");
    }
}

/// A lone voter's lease has no end. It must not depend on what the node promises itself, for that ends
/// when its disk hangs.
#[test]
fn a_lone_voter_whose_disk_hangs_grants_its_volume_to_nobody() {
    let mut bench = Bench::new(1);
    let config = VoterConfig::birth(BTreeSet::from([store(1)]));
    let facts = VolumeFacts { volume: volume(), config: config.clone(), lag_limit: LAG };
    bench.step(0, Event::Observe(facts));
    bench.step(0, campaign(0));
    for millis in (500..=10_000).step_by(500) {
        bench.raw(millis, Event::Tick);
    }
    assert_eq!(held_until(&bench), Some(BootTime::NEVER));
    let copy = Stamp::default();
    let question = PreVote { volume: volume(), round: 1, config, copy, lag_limit: LAG };
    let commands = bench.raw(10_001, packet(2, Message::PreVote(question)));
    let said = messages(&commands);
    let [Message::PreVoteReply(reply)] = said.as_slice() else { panic!("{commands:?}") };
    assert!(is_busy(&reply.verdict), "{reply:?}");
}

/// F5: a node whose disk hangs asks for no promises.
#[test]
fn a_hanging_disk_ends_the_wish_for_promises() {
    let mut bench = holder();
    let mut wants = Vec::new();
    // Nothing is written meanwhile but the probe of the disk, and that never ends.
    for millis in (500..=9_000).step_by(500) {
        let commands = bench.raw(millis, Event::Tick);
        if let Some(beat) = beat_to(&commands, 2) {
            wants.push(beat.want);
            let answer =
                Message::HeartbeatAck(HeartbeatAck { extended: beat.want, ..ack(beat.seq, &[]) });
            bench.raw(millis, packet(2, answer));
        }
    }
    assert_eq!(wants.first(), Some(&true));
    assert_eq!(wants.last(), Some(&false), "{wants:?}");
}

#[test]
fn voters_change_through_a_joint_configuration_that_is_durable_first() {
    let mut bench = holder();
    let request = Request(4);
    let voters = BTreeSet::from([store(1), store(2), store(4)]);
    let even = BTreeSet::from([store(1), store(2)]);
    let refused =
        bench.step(1, Event::ChangeVoters { volume: volume(), voters: even.into(), request });
    assert_eq!(refused, [Command::Reply(request, Err(LeaseError::BadVoters(2)))]);
    let change = Event::ChangeVoters { volume: volume(), voters: voters.clone().into(), request };
    let commands = bench.raw(1, change);
    assert_eq!(messages(&commands), [], "not proposed before it is durable here");
    bench.sync(2);
    let joint = bench.disk.holders[&volume()].config.clone();
    let version = ConfigVersion { epoch: epoch(1), number: 1 };
    assert_eq!(
        joint,
        VoterConfig { version, voters: voters.clone().into(), joint: Some(config().voters) }
    );
    let accept = |bench: &mut Bench, from, version| {
        let verdict = Verdict::Yes;
        let reply =
            SetConfigReply { volume: volume(), epoch: epoch(1), version, support: 0, verdict };
        bench.packet(10, from, Message::SetConfigReply(reply))
    };
    let commands = accept(&mut bench, 2, version);
    assert_eq!(events(&commands), [], "a majority of both sets is one step");
    let last = ConfigVersion { epoch: epoch(1), number: 2 };
    bench.step(510, Event::Tick);
    let commands = accept(&mut bench, 2, last);
    let config = VoterConfig { version: last, voters: voters.into(), joint: None };
    let changed = LeaseEvent::VotersChanged { volume: volume(), config: config.clone() };
    assert!(events(&commands).contains(&changed), "{commands:?}");
    assert!(commands.contains(&Command::Reply(request, Ok(Outcome::Voters(config)))));
}

#[test]
fn the_deadline_ends_with_the_change_to_a_sole_voter() {
    let mut bench = holder();
    let voters = [store(1)].into();
    bench.step(1, Event::ChangeVoters { volume: volume(), voters, request: Request(4) });
    assert_ne!(held_until(&bench), Some(BootTime::NEVER));
    let version = ConfigVersion { epoch: epoch(1), number: 1 };
    let verdict = Verdict::Yes;
    let reply = SetConfigReply { volume: volume(), epoch: epoch(1), version, support: 0, verdict };
    let commands = bench.packet(10, 2, Message::SetConfigReply(reply));
    let is_change = |event: &LeaseEvent| matches!(event, LeaseEvent::VotersChanged { .. });
    assert!(events(&commands).iter().any(is_change), "{commands:?}");
    assert_eq!(held_until(&bench), Some(BootTime::NEVER));
}

/// 2.11: a holder that is its only voter has no deadline.
#[test]
fn a_lone_voter_wins_alone_and_without_end() {
    let mut bench = Bench::new(1);
    let config = VoterConfig::birth(BTreeSet::from([store(1)]));
    bench.step(0, Event::Observe(VolumeFacts { volume: volume(), config, lag_limit: LAG }));
    bench.step(0, campaign(0));
    assert_eq!(held_until(&bench), Some(BootTime::NEVER));
    let mut bench = Bench::restarted(1, bench.disk, 10);
    bench.step(10, Event::Tick);
    assert_eq!(held_until(&bench), Some(BootTime::NEVER), "and keeps it across a restart");
}

/// A successor that does not vote is told until it answers, so that a lost packet costs little.
#[test]
fn a_successor_that_does_not_vote_is_told_until_it_answers() {
    let mut bench = holder();
    let request = Request(9);
    let release = Event::Release { volume: volume(), successor: Some(store(7)), request };
    bench.step(600, release);
    let to_successor = |commands: &[Command]| {
        commands.iter().any(|command| matches!(command, Command::Send(to, _) if *to == store(7)))
    };
    for voter in [2, 3] {
        bench.packet(601, voter, Message::ReleaseAck(volume(), epoch(1)));
    }
    assert!(to_successor(&bench.step(1_100, Event::Tick)), "told again");
    bench.packet(1_101, 7, Message::ReleaseAck(volume(), epoch(1)));
    assert!(bench.disk.holders[&volume()].settled);
    assert!(!to_successor(&bench.step(60_000, Event::Tick)));
}

/// After a reboot nothing runs any more, and what was written last may be lost: that shows in the epochs.
#[test]
fn after_a_reboot_the_next_epoch_is_taken_without_waiting() {
    let disk = elected(Bench::new(1).in_boot(0, 7)).disk;
    let mut restarted = Bench::restarted(1, disk.clone(), 800).in_boot(800, 7);
    let probe = beat_to(&restarted.step(800, Event::Tick), 2).expect("a probe");
    assert_eq!(probe.confirm, [(volume(), epoch(1))], "the agent alone was started anew");
    let mut bench = Bench::restarted(1, disk, 800).in_boot(800, 8);
    let commands = bench.step(800, Event::Tick);
    let successor = Some(store(1));
    let release = Message::Release(Release { volume: volume(), epoch: epoch(1), successor });
    assert_eq!(messages(&commands), [release.clone(), release], "closed, and kept for itself");
    assert_eq!(events(&commands), [LeaseEvent::HolderReleased { volume: volume(), successor }]);
    assert_eq!((bench.disk.holders[&volume()].closed, bench.disk.store.boot), (epoch(1), 8));
    bench.observe();
    bench.step(800, campaign(0));
    answer(&mut bench, 801, 2, 1, Verdict::Yes);
    let beat = beat_to(&granted(&mut bench, 802, 2, 2), 2).expect("its own vote is free for it");
    bench.packet(803, 2, Message::HeartbeatAck(ack(beat.seq, &[2])));
    assert_eq!(bench.core.held(volume()).map(|held| held.epoch), Some(epoch(2)));
}
