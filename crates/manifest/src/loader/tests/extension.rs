//! A service's `x-flocker`.

use flocker_model::DrainOptions;

use super::*;

fn with(kind: &str, keys: &str) -> Outcome {
    one(&format!(
        "services: {{a: {{{kind}, secrets: [app], x-flocker: {{{keys}}}}}}}\n\
         secrets: {{app: {{external: true}}}}"
    ))
}

#[test]
fn the_settings_for_moves_apply_to_containers() {
    let all = "carry-sessions: false, drain-timeout: 2m, password-files: {anna: /run/secrets/app}";
    let password_files = [("anna".to_owned(), "/run/secrets/app".to_owned())].into();
    let expected = DrainOptions { ends_sessions: true, password_files, timeout_ms: Some(120_000) };
    let (project, ..) = with("image: a", all).expect("loads");
    assert_eq!(service(&project, "a").engine.options().drain, expected);
    let errors = with("command: a", all).expect_err("a process");
    assert_eq!(errors.iter().filter(|line| line.contains("only to containers")).count(), 3);
}

#[test]
fn one_run_reports_every_error_of_the_extension() {
    for password_files in ["[a]", "{a: /etc/shadow}"] {
        let keys = format!(
            "carry-sessions: maybe, drain-timeout: 11m, password-files: {password_files}, \
             health: up, routes: [nowhere], helth: /"
        );
        let errors = with("image: a", &keys).expect_err("refused");
        assert_eq!(errors.len(), 6, "{errors:#?}");
    }
}

#[test]
fn a_schedule_makes_a_job_that_nothing_may_wait_for() {
    let (project, ..) = with("image: a, restart: always", "schedule: '@daily'").expect("loads");
    assert!(service(&project, "a").engine.options().is_dormant());
    let dependant = "services: {a: {image: a, x-flocker: {schedule: '@daily'}}, \
                     b: {image: b, depends_on: [a]}}";
    for (outcome, cause) in [
        (with("image: a", "schedule: '0 24 * * *'"), "the hour '24'"),
        (with("image: a, scale: 2", "schedule: '@daily'"), "runs once"),
        (with("command: a", "schedule: '@daily'"), "only to containers"),
        (one(dependant), "runs on a schedule"),
    ] {
        let errors = outcome.expect_err(cause);
        assert!(errors.concat().contains(cause), "{errors:?}");
    }
}

#[test]
fn a_services_time_zone_does_not_move_its_schedule() {
    for (schedule, has_note) in [("@daily", true), ("CRON_TZ=UTC @daily", false)] {
        let (project, _, notes) =
            with("image: a, environment: [TZ=Asia/Tokyo]", &format!("schedule: '{schedule}'"))
                .expect("loads");
        assert_eq!(notes.concat().contains("CRON_TZ=ZONE"), has_note, "{notes:?}");
        let stored = service(&project, "a").engine.options().behaviour().schedule;
        assert_eq!(stored.as_deref(), Some(schedule));
    }
}
