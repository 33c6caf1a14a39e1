//! Tables for the life of an instance, in virtual time.

use super::*;

fn terms(has_volume: bool, is_update: bool) -> Terms {
    Terms {
        limits: limits::of(has_volume),
        hold: Hold::Port,
        may_take: Duration::ZERO,
        monitor: is_update.then_some(Duration::from_secs(5)),
        port_is_optional: false,
        may_restart: true,
    }
}

fn unready(check: CheckState, listens: bool, cpu_ms: u64) -> Event {
    let cpu = Some(Duration::from_millis(cpu_ms));
    Event::Unready(Unready { why: "no answer".to_owned(), check, listens, cpu })
}

fn failing() -> Event {
    unready(CheckState::Failing("exit code 1".to_owned()), true, 0)
}

fn silent(listens: bool) -> Event {
    unready(CheckState::Passing, listens, 0)
}

/// Probes once a second for an hour, and lists when each thing first happens.
fn story(terms: &Terms, probe: impl Fn(u64) -> Event) -> String {
    let mut life = Life::new(BootTime::ZERO, false);
    let mut firsts: Vec<(&str, u64)> = Vec::new();
    for second in 0..3600 {
        let was_routable = life.condition.is_routable;
        for command in life.step(BootTime::from_millis(second * 1000), terms, probe(second)) {
            let word = match command {
                Command::ReportSlow => "slow",
                Command::Report(_) => continue,
                Command::PassUpdate => "passes",
                Command::FailUpdate(_) => "fails",
                Command::Publish(condition) => match condition.health {
                    Health::Starting => "routed",
                    Health::Healthy => "healthy",
                    Health::Unhealthy => "unhealthy",
                    Health::Expired => "restart",
                },
            };
            if firsts.iter().all(|(seen, _)| *seen != word) {
                firsts.push((word, second));
            }
        }
        assert!(life.condition.is_routable || !was_routable, "health never cuts an instance off");
    }
    firsts.iter().map(|(word, second)| format!("{word} {second}")).collect::<Vec<_>>().join(", ")
}

#[test]
fn health_by_volume_and_update() {
    // The stories with a volume and without one, and what an update adds to either.
    let table: [(fn(u64) -> Event, [&str; 2], &str); 7] = [
        (|at| if at < 2 { silent(false) } else { Event::Ready }, ["healthy 2"; 2], "passes 7"),
        (
            |at| if at == 4 { silent(true) } else { Event::Ready },
            ["healthy 0", "healthy 0, unhealthy 4"],
            "passes 10",
        ),
        (
            |at| if at < 4 { Event::Ready } else { failing() },
            ["healthy 0, unhealthy 4, restart 34", "healthy 0, unhealthy 4, restart 64"],
            "fails 14",
        ),
        (
            |at| if at < 4 { Event::Ready } else { silent(true) },
            ["healthy 0, unhealthy 19, restart 49", "healthy 0, unhealthy 4, restart 64"],
            "fails 14",
        ),
        (
            |at| if at < 9 { unready(CheckState::Starting, true, 0) } else { failing() },
            ["routed 0, unhealthy 9"; 2],
            "fails 60",
        ),
        (|_| silent(false), ["slow 90"; 2], "fails 1800"),
        (|at| unready(CheckState::Passing, false, at * 100), ["slow 90"; 2], ""),
    ];
    for (row, (probe, stories, verdict)) in table.into_iter().enumerate() {
        for (has_volume, expected) in [true, false].into_iter().zip(stories) {
            assert_eq!(story(&terms(has_volume, false), probe), expected, "row {row}");
            let updated = story(&terms(has_volume, true), probe);
            let (same, added): (Vec<_>, Vec<_>) =
                updated.split(", ").partition(|part| expected.contains(part));
            assert_eq!([same.join(", "), added.join(", ")], [expected, verdict], "row {row}");
        }
    }
}

#[test]
fn exits_by_policy_update_and_volume() {
    use FailureAction::{Continue, Pause, Rollback};
    use RestartPolicy::{Always, Never, OnFailure, Unset};
    let exits = [Ended::Code(0), Ended::Code(1), Ended::Signal(9), Ended::Unknown];
    let (restarts, completes) = ([None; 4], [Some(0), None, None, None]);
    let (fails, ends) = ([None, Some(1), Some(137), None], [Some(0), Some(1), Some(137), None]);
    // The last two columns: without an update, and in a paused update on a volume.
    for (policy, failures, has_listened, usual, paused) in [
        (Always, 0, false, restarts, restarts),
        (Unset, 0, false, completes, restarts),
        (Unset, 0, true, restarts, restarts),
        (OnFailure(None), 99, true, completes, restarts),
        (OnFailure(Some(2)), 1, false, completes, restarts),
        (OnFailure(Some(2)), 2, false, ends, fails),
        (Never, 0, true, ends, fails),
    ] {
        for (update, expected) in [
            (None, [usual; 2]),
            (Some(Continue), [usual; 2]),
            (Some(Rollback), [restarts; 2]),
            (Some(Pause), [paused, restarts]),
        ] {
            for (has_volume, expected) in [true, false].into_iter().zip(expected) {
                let terms = ExitTerms { policy, failures, has_listened, has_volume, update };
                assert_eq!(exits.map(|how| terms.final_code(how)), expected, "{terms:?}");
            }
        }
    }
}

#[test]
fn connections_wait_for_a_proven_check_for_a_while_and_for_a_health_path() {
    let starting = |_| unready(CheckState::Starting, true, 0);
    let with = |hold| story(&Terms { hold, ..terms(true, false) }, starting);
    assert_eq!(with(Hold::Check), "routed 25, slow 90");
    assert_eq!(with(Hold::Path), "slow 90");
    let patient = Terms { may_take: Duration::from_secs(300), ..terms(true, true) };
    assert_eq!(story(&patient, starting), "routed 0, slow 300, fails 300");
}

#[test]
fn an_optional_port_is_awaited_only_while_the_instance_is_busy() {
    let terms = Terms { port_is_optional: true, ..terms(true, true) };
    assert_eq!(story(&terms, |_| silent(false)), "healthy 2, passes 7");
    let initializing = |at: u64| unready(CheckState::Passing, false, at.min(9) * 500);
    assert_eq!(story(&terms, initializing), "healthy 11, passes 16");
    let database = Terms { limits: limits::DATABASE, ..terms };
    let slow_disk = |at| if at < 100 { silent(false) } else { Event::Ready };
    assert_eq!(story(&database, slow_disk), "healthy 100, passes 105");
    assert_eq!(story(&database, |_| silent(false)), "healthy 120, passes 125");
}

#[test]
fn nothing_is_restarted_without_docker_or_for_the_time_that_it_was_frozen() {
    let relapse = |at| if at == 0 { Event::Ready } else { failing() };
    let without_docker = Terms { may_restart: false, ..terms(true, false) };
    assert_eq!(story(&without_docker, relapse), "healthy 0, unhealthy 1");
    let frozen = |at| if (2..100).contains(&at) { Event::Suspended } else { relapse(at) };
    assert_eq!(story(&terms(true, false), frozen), "healthy 0, unhealthy 1, restart 130");
}

#[test]
fn an_adopted_instance_is_restarted_only_if_it_has_been_healthy() {
    for (has_been_healthy, expected) in [(true, Health::Expired), (false, Health::Starting)] {
        let mut life = Life::new(BootTime::ZERO, has_been_healthy);
        for millis in (0..=45_000).step_by(3_000) {
            life.step(BootTime::from_millis(millis), &terms(true, false), silent(true));
        }
        assert_eq!(life.condition.health, expected);
    }
}

#[test]
fn a_pause_of_the_agent_restarts_nothing_and_decides_no_update() {
    for event in [silent(true), Event::Ready] {
        let mut life = Life::new(BootTime::ZERO, false);
        let terms = terms(true, true);
        life.step(BootTime::ZERO, &terms, Event::Ready);
        for millis in [3_000, 93_000] {
            let commands = life.step(BootTime::from_millis(millis), &terms, event.clone());
            assert_eq!(commands, [], "{event:?} at {millis} ms");
        }
    }
}

#[test]
fn each_wait_is_twice_the_last_up_to_a_limit() {
    let mut retry = Retry::default();
    let waits = [(); 9].map(|()| retry.fail(BootTime::ZERO, limits::STATELESS.backoff).as_millis());
    assert_eq!(waits, [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]);
}
