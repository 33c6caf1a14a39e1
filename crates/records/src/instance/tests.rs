//! Tables for the life of an instance, in virtual time.

use flocker_engine::Activity;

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

/// The story of an instance that uses only the processor time that its probes report.
fn story(terms: &Terms, probe: impl Fn(u64) -> Event) -> String {
    story_with(terms, &probe, |second| match probe(second) {
        Event::Unready(Unready { cpu: Some(cpu), .. }) => Activity { cpu, ..Activity::default() },
        _ => Activity::default(),
    })
}

/// Probes once a second for an hour, and lists when each thing first happens. The probes go on during
/// observations, so that all times are exact.
fn story_with(
    terms: &Terms,
    probe: impl Fn(u64) -> Event,
    activity: impl Fn(u64) -> Activity,
) -> String {
    let mut observing: Option<(Observation, u64)> = None;
    let mut life = Life::new(BootTime::ZERO, false);
    let mut firsts: Vec<(&str, u64)> = Vec::new();
    for second in 0..3600 {
        let was_routable = life.condition.is_routable;
        let now = BootTime::from_millis(second * 1000);
        if let Some((observation, began)) = observing {
            let is_working = !observation.signs(&activity(began), &activity(second)).is_empty();
            if is_working || second - began >= observation.longest.as_secs() {
                life.observed(now, is_working);
                observing = None;
            }
        }
        let commands = life.step(now, terms, probe(second));
        observing = observing.or_else(|| Some((life.observation()?, second)));
        for command in commands {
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

/// An instance's counters after so many seconds of one kind of work, by the name of its sign.
const WORK: [(&str, fn(u64) -> Activity); 8] = [
    ("CPU", |at| Activity { cpu: Duration::from_millis(at * 60), ..Activity::default() }),
    ("reads", |at| Activity { read: at << 16, ..Activity::default() }),
    ("writes", |at| Activity { written: at << 14, ..Activity::default() }),
    ("writes", |at| Activity { stored: at << 14, ..Activity::default() }),
    ("writes", |at| Activity { files: at, ..Activity::default() }),
    ("network traffic", |at| Activity { network: at * 300, ..Activity::default() }),
    ("log lines", |at| Activity { log: at, ..Activity::default() }),
    ("log lines", |at| Activity { log: at / 29, ..Activity::default() }),
];

#[test]
fn an_update_with_any_sign_of_work_never_fails() {
    for (name, work) in WORK {
        for has_volume in [true, false] {
            let told = story_with(&terms(has_volume, true), |_| failing(), work);
            assert_eq!(told, "unhealthy 0", "{name}");
        }
        let mut life = Life::new(BootTime::ZERO, false);
        life.step(BootTime::from_millis(30_000), &terms(true, true), failing());
        assert_eq!(life.observation().expect("it is due").signs(&work(0), &work(30)), [name]);
    }
}

#[test]
fn an_update_fails_once_its_work_has_ended_and_despite_the_noise_of_an_idle_runtime() {
    let ends = |at: u64| Activity { log: at.min(108), ..Activity::default() };
    assert_eq!(story_with(&terms(true, true), |_| failing(), ends), "unhealthy 0, fails 178");
    let noise = |at: u64| Activity {
        cpu: Duration::from_millis(at * 20),
        read: at * 10_000,
        written: at * 800,
        stored: (at / 35) << 15,
        network: at * 50,
        ..Activity::default()
    };
    assert_eq!(story_with(&terms(true, true), |_| failing(), noise), "unhealthy 0, fails 60");
}

#[test]
fn a_port_that_opens_late_does_not_fail_the_update_at_once() {
    let told = story(&terms(true, true), |at| unready(CheckState::Starting, at >= 300, 0));
    assert_eq!(told, "slow 90, routed 300, fails 330");
}

#[test]
fn one_that_was_healthy_is_spared_only_while_it_writes_to_its_volume() {
    let relapse = |at| if at < 4 { Event::Ready } else { failing() };
    let writes = |at| Activity { files: at, ..Activity::default() };
    for is_update in [true, false] {
        assert_eq!(story_with(&terms(true, is_update), relapse, writes), "healthy 0, unhealthy 4");
    }
    let serves_errors = |at: u64| Activity {
        cpu: Duration::from_secs(at),
        written: at << 20,
        network: at << 20,
        log: at,
        ..Activity::default()
    };
    let told = story_with(&terms(true, true), relapse, serves_errors);
    assert_eq!(told, "healthy 0, unhealthy 4, fails 14, restart 34");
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
        (Unset, 0, false, ends, fails),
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
            if life.observation().is_some() {
                life.observed(BootTime::from_millis(millis), false);
            }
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
