//! Runs the HTTP tests again, with requests that take the general path instead of the fast path.

use std::process::Command;

use crate::harness::AVOID_FAST_PATH;

fn run_again(module: &str) {
    run_with(AVOID_FAST_PATH, module);
}

/// Runs a module's tests in a process that has this variable.
pub(crate) fn run_with(variable: &str, module: &str) {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    let output = command.arg(format!("{module}::")).env(variable, "1").output().expect("runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(!stdout.contains("running 0 tests"), "there is no test in '{module}'");
}

#[test]
fn bodies() {
    run_again("bodies");
}

#[test]
fn faults() {
    run_again("faults");
}

#[test]
fn gate() {
    run_again("gate");
}

#[test]
fn lost() {
    run_again("lost");
}

#[test]
fn moving() {
    run_again("moving");
}

#[test]
fn routing() {
    run_again("routing");
}

#[test]
fn shared() {
    run_again("shared");
}
