//! Snapshots of usage errors. The command lines are only parsed, and never run.

use std::ffi::OsString;

use clap::{Command, CommandFactory as _};

use crate::args::Cli;
use crate::output::Ended;
use crate::{compose, error, wants_json};

#[test]
fn unknown_commands() {
    assert_usage_errors(
        "usage-unknown-command",
        &[
            "stauts",
            "frobnicate",
            "volume lst",
            "volume branch remove",
            "stack deploy",
            "inspect web",
        ],
    );
}

#[test]
fn unknown_flags() {
    assert_usage_errors(
        "usage-unknown-flag",
        &["status --wach", "deploy --plna", "status -Z", "up -d", "volume ls extra"],
    );
}

#[test]
fn bad_values() {
    assert_usage_errors(
        "usage-bad-value",
        &[
            "status --timeout soon",
            "status --color sometimes",
            "status --node Not_A_Name",
            "service scale web many",
            "up --control-port 70000",
            "completion cmd",
            "status --watch=yes",
            "status --watch --check",
        ],
    );
}

#[test]
fn missing_arguments() {
    assert_usage_errors(
        "usage-missing-argument",
        &["move", "move db", "service scale", "volume show", "node rm", "status --timeout"],
    );
}

#[test]
fn what_flocker_compose_does_not_support() {
    let mut text = String::new();
    for line in ["pause", "events", "watch", "up --watch", "--dry-run up", "logs --folow"] {
        let Some(Ended::Failed(refusal)) = compose::refusal(words(line)) else {
            panic!("'{line}' is not refused");
        };
        text += &format!("$ flocker compose {line}\n{}\n\n", error::line(&refusal, false));
    }
    assert_output("usage-compose", &text);
}

/// Compares the errors of these command lines, as text and as JSON, with a snapshot.
fn assert_usage_errors(name: &str, lines: &[&str]) {
    let mut text = String::new();
    for line in lines {
        text += &usage_error(&format!("flocker {line}"));
        text += &usage_error(&format!("flocker {line} --json"));
        text += "\n";
    }
    assert_output(name, &text);
}

fn usage_error(line: &str) -> String {
    let arguments = words(line);
    let parsed = without_environment(Cli::command()).try_get_matches_from(&arguments);
    let Err(cause) = parsed else { return format!("$ {line}\n[accepted]\n") };
    let refusal = error::of_usage(&cause, &arguments);
    let printed = error::line(&refusal, wants_json(&arguments));
    format!("$ {line}\n{printed}\n[exit code {}]\n", refusal.code.exit_code())
}

fn without_environment(command: Command) -> Command {
    command.mut_args(|arg| arg.env(None)).mut_subcommands(without_environment)
}

fn words(line: &str) -> Vec<OsString> {
    line.split(' ').map(OsString::from).collect()
}

fn assert_output(name: &str, text: &str) {
    insta::with_settings!({prepend_module_to_snapshot => false, omit_expression => true}, {
        insta::assert_snapshot!(name, text);
    });
}
