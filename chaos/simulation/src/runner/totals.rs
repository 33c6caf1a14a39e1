//! What one seed reports, and the tables of a whole run.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};

use crate::checks::Check;
use crate::history::{Verdicts, Violation};
use crate::{Arguments, faults, life, operations};

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) trace: u64,
    pub(super) seconds: u64,
    /// Those of them with a fault.
    pub(super) faulty_seconds: u64,
    pub(super) steps: Vec<usize>,
    pub(super) violations: Vec<Violation>,
    pub(super) verdicts: BTreeMap<Check, Verdicts>,
    pub(super) coverage: BTreeMap<String, Coverage>,
    /// The steps at which a fault has struck each of the model's commands.
    pub(super) interruptions: BTreeMap<String, BTreeSet<usize>>,
    pub(super) situations: Vec<String>,
}

/// How often an operation, a fault or a probe has occurred.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Coverage {
    pub(super) begun: usize,
    pub(super) succeeded: usize,
    pub(super) beside_operation: usize,
    pub(super) beside_fault: usize,
    /// How often its containers were compared with its plan.
    pub(super) compared: usize,
}

#[derive(Default)]
pub(super) struct Totals {
    passed: u32,
    pub(super) failed: u32,
    seconds: u64,
    faulty_seconds: u64,
    verdicts: BTreeMap<Check, Verdicts>,
    coverage: BTreeMap<String, Coverage>,
    interruptions: BTreeMap<String, BTreeSet<usize>>,
    /// How many seeds have met each situation.
    situations: BTreeMap<String, usize>,
    /// The seeds that have found each known fault.
    known: BTreeMap<String, Vec<u64>>,
}

impl Totals {
    pub(super) fn add(&mut self, seed: u64, report: &Report) {
        self.seconds += report.seconds;
        self.faulty_seconds += report.faulty_seconds;
        for (name, own) in &report.coverage {
            let sum = self.coverage.entry(name.clone()).or_default();
            sum.begun += own.begun;
            sum.succeeded += own.succeeded;
            sum.beside_operation += own.beside_operation;
            sum.beside_fault += own.beside_fault;
            sum.compared += own.compared;
        }
        for (name, steps) in &report.interruptions {
            self.interruptions.entry(name.clone()).or_default().extend(steps);
        }
        for name in &report.situations {
            *self.situations.entry(name.clone()).or_default() += 1;
        }
        for (check, own) in &report.verdicts {
            let sum = self.verdicts.entry(*check).or_default();
            sum.judged += own.judged;
            sum.excused += own.excused;
        }
        for name in report.violations.iter().filter_map(|violation| violation.known.clone()) {
            self.known.entry(name).or_default().push(seed);
        }
    }

    /// Counts a seed, and returns how many have failed.
    pub(super) fn count(&mut self, has_passed: bool) -> u32 {
        self.passed += u32::from(has_passed);
        self.failed += u32::from(!has_passed);
        self.failed
    }

    /// Returns whether the run has passed.
    pub(super) fn print(&self, arguments: &Arguments) -> bool {
        let mut has_passed = self.failed == 0;
        if arguments.coverage {
            has_passed &= self.print_coverage(arguments.model);
            for (name, steps) in &self.interruptions {
                println!("{name:32} interrupted at the steps {steps:?}");
            }
            has_passed &= self.print_situations(arguments.model);
            has_passed &= self.print_verdicts(arguments.model);
        }
        for (name, seeds) in &self.known {
            if let Some(first) = seeds.iter().min() {
                println!("known fault in {} seed(s), first in {first}: {}", seeds.len(), name);
            }
        }
        let share = self.faulty_seconds * 100 / self.seconds.max(1);
        println!("{} minutes simulated, {share}% with a fault", self.seconds / 60);
        println!("seeds: {} passed, {} failed", self.passed, self.failed);
        has_passed
    }

    /// Returns whether everything has succeeded at least once, what can meet other actions has done so, and each
    /// dry run has had a verdict.
    fn print_coverage(&self, is_model: bool) -> bool {
        println!(
            "{:32} begun  succeeded  beside an operation  beside a fault  compared with its plan",
            ""
        );
        let concurrent = operations::names().chain(faults::names()).map(|name| (name, true));
        let probes = faults::lasting::names().chain([faults::PROBE]).map(|name| (name, false));
        let of_cluster = concurrent.chain(probes).filter(|_| !is_model);
        let mut is_complete = true;
        for (name, must_overlap) in of_cluster.chain(life::names().map(|name| (name, false))) {
            let Coverage { begun, succeeded, beside_operation, beside_fault, compared } =
                self.coverage.get(name).copied().unwrap_or_default();
            let overlaps = !must_overlap || (beside_operation > 0 && beside_fault > 0);
            let has_worked = succeeded > 0 || operations::catalog::bug_of(name).is_some();
            let lacks_verdict = compared == 0
                && must_overlap
                && operations::catalog::all().any(|it| it.name == name && it.has_dry_run());
            let mark = if has_worked && overlaps && !lacks_verdict { "" } else { "  NOT COVERED" };
            is_complete &= mark.is_empty();
            println!(
                "{name:32} {begun:5} {succeeded:10} {beside_operation:20} {beside_fault:15} {compared:23}{mark}"
            );
        }
        is_complete
    }

    /// Returns whether each situation has occurred. Only a run of the model has enough sequences to require that.
    fn print_situations(&self, is_model: bool) -> bool {
        println!("\n{:56} seeds", "routes were compared after");
        let mut is_complete = true;
        for name in life::situations::names() {
            let seeds = self.situations.get(name).copied().unwrap_or_default();
            let mark = if is_model && seeds == 0 { "  NOT COVERED" } else { "" };
            is_complete &= mark.is_empty();
            println!("{name:56} {seeds:5}{mark}");
        }
        is_complete
    }

    /// Returns whether every check has judged, and at least as often as it was excused.
    fn print_verdicts(&self, is_model: bool) -> bool {
        println!("\n{:32} judged  excused", "");
        let checks = Check::value_variants().iter();
        let mut is_complete = true;
        for check in checks.filter(|check| !is_model || life::CHECKS.contains(check)) {
            let verdicts = self.verdicts.get(check).copied().unwrap_or_default();
            let mark = weakness(verdicts);
            is_complete &= mark.is_empty();
            println!(
                "{:32} {:6} {:8}{mark}",
                format!("{check:?}"),
                verdicts.judged,
                verdicts.excused
            );
        }
        is_complete
    }
}

const fn weakness(verdicts: Verdicts) -> &'static str {
    match verdicts {
        Verdicts { judged: 0, .. } => "  NEVER JUDGED",
        Verdicts { judged, excused } if excused > judged => "  MOSTLY EXCUSED",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_fails_if_one_check_never_judged_or_was_mostly_excused() {
        for (judged, excused, passes) in [(0, 0, false), (4, 5, false), (5, 5, true)] {
            let all =
                Check::value_variants().iter().map(|it| (*it, Verdicts { judged: 9, excused: 0 }));
            let mut totals = Totals { verdicts: all.collect(), ..Totals::default() };
            totals.verdicts.insert(Check::NoDataLost, Verdicts { judged, excused });
            assert_eq!(totals.print_verdicts(false), passes);
        }
    }
}
