//! A split, a join or a snapshot is interrupted at each of its steps.

use super::*;

/// Interrupts `work` at each of its steps. The last commit must then be in the live directory or in a branch.
fn interrupt(is_split: bool, crash: fn(Machine) -> Machine, work: fn(&Machine, u8) -> Result<()>) {
    for layout in [DIRECTORY, FILES] {
        interrupt_on(Machine::with(layout), is_split, crash, work);
    }
}

fn interrupt_on(
    mut machine: Machine,
    is_split: bool,
    crash: fn(Machine) -> Machine,
    work: fn(&Machine, u8) -> Result<()>,
) {
    let segment = Path::new(machine.layout.segment);
    let committed = |root: &Path| {
        // Anybody with root can read a placeholder.
        fs::read_to_string(root.join(segment)).ok().filter(|text| !text.contains("Flocker"))
    };
    for step in 0..100_u8 {
        if is_split {
            machine.split().unwrap();
        }
        let text = format!("commit {step}");
        machine.commit(&text);
        let number = step + 2;
        failpoint::arm(step.into(), io::ErrorKind::Other);
        let result = work(&machine, number);
        let has_failed = failpoint::disarm();
        assert_eq!(result.is_err(), has_failed, "step {step}: {result:?}");
        machine = crash(machine);
        for copy in
            machine.outside().iter().filter(|path| !path.to_str().unwrap().contains("incomplete"))
        {
            assert_eq!(fs::read_to_string(copy.join(segment.file_name().unwrap())).unwrap(), text);
        }
        let unrecovered = committed(&machine.live);
        let backend = &machine.node.backend;
        let branches = backend.branches(V).unwrap();
        if let Some(branch) = branches.first() {
            assert_eq!(committed(&snapshot(&machine.node, number)).unwrap(), text);
            backend.demote(V, &keep(255)).unwrap();
            backend.prefill_log(V, None).unwrap();
            backend.drop_branch(V, &branch.name).unwrap();
        }
        backend.promote(V).unwrap();
        if branches.is_empty() {
            assert!(unrecovered.is_none_or(|found| found == text), "step {step}: a stale log");
            assert_eq!(committed(&machine.live).unwrap(), text);
        }
        assert!(committed(&snapshot(&machine.node, machine.node.newest().unwrap()[0])).is_some());
        backend.join_log(V).unwrap();
        machine.assert_joined();
        if !has_failed {
            assert!(step > 5, "{step} steps");
            return;
        }
    }
    panic!("too many steps");
}

#[test]
fn an_interrupted_split_loses_nothing() {
    for crash in [Machine::restart, Machine::cut_power] {
        interrupt(false, crash, |machine, _| machine.split());
    }
}

#[test]
fn an_interrupted_join_loses_nothing() {
    for crash in [std::convert::identity, Machine::restart, Machine::cut_power] {
        interrupt(true, crash, |machine, _| machine.node.backend.join_log(V));
    }
}

#[test]
fn an_interrupted_snapshot_loses_nothing() {
    interrupt(true, Machine::cut_power, |machine, number| {
        machine.snapshot(number, &Still).map(drop)
    });
}

#[test]
fn an_interrupted_demotion_or_rollback_loses_nothing() {
    interrupt(true, Machine::restart, |machine, number| {
        machine.node.backend.demote(V, &keep(number)).map(drop)
    });
    interrupt(true, Machine::restart, |machine, number| {
        machine.node.backend.rollback(V, [1; 16], [number + 100; 16], &keep(number)).map(drop)
    });
}
