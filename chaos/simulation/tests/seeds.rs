//! One seed in the build of the tests. `scripts/simulate` runs many, optimised.

use std::process::Command;

#[test]
fn a_seed_holds_and_gives_the_same_trace_twice() {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation")).arg("--twice").output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.ends_with("seeds: 1 passed, 0 failed\n"), "{report}");
}
