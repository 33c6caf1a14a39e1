//! A split log is missing, or an older copy has taken its place.

use super::*;

#[test]
fn a_missing_log_stops_the_volume_and_its_tables_are_kept() {
    let machine = Machine::already_split();
    let Machine { node, live, .. } = &machine;
    let outside = machine.outside().remove(0);
    let aside = outside.with_file_name("aside");
    fs::write(live.join("db/table"), "newer rows").unwrap();
    fs::rename(&outside, &aside).unwrap();
    for result in [
        node.backend.live(V).map(drop),
        node.backend.promote(V).map(drop),
        node.backend.join_log(V),
        machine.split(),
        machine.snapshot(2, &Still).map(drop),
    ] {
        assert!(result.unwrap_err().to_string().contains("it is missing"));
    }
    fs::rename(&aside, &outside).unwrap();
    node.backend.live(V).unwrap();
    fs::remove_dir_all(&outside).unwrap();
    node.backend.rollback(V, [1; 16], [3; 16], &keep(4)).unwrap();
    machine.assert_joined();
    assert_same(live, &snapshot(node, 1));
    assert_eq!(read(&snapshot(node, 4), "db/table"), b"newer rows");
    assert_eq!(committed(&snapshot(node, 4)), None);
}

#[test]
fn a_log_that_was_put_back_by_hand_is_not_covered_and_both_are_kept() {
    let machine = Machine::already_split().cut_power();
    crate::fs::flags::unlock(File::open(machine.live.join(LOG)).unwrap());
    machine.commit("by hand");
    machine.node.backend.live(V).unwrap_err();
    assert_eq!(machine.node.backend.trouble().unwrap(), None);
    machine.node.backend.demote(V, &keep(2)).unwrap().unwrap();
    assert_eq!(committed(&snapshot(&machine.node, 2)).unwrap(), "by hand");
    assert_eq!(machine.outside().len(), 1);
    assert!(machine.node.backend.trouble().unwrap().unwrap().contains("belongs to no volume"));
}

/// Copies the log as `cp -a` does, a minute before its last commit.
fn copy_earlier(machine: &Machine) -> PathBuf {
    let log = machine.outside().remove(0);
    let copy = machine.logs.0.path().join("lost+found");
    crate::fs::copy::archive(&log, &copy).unwrap();
    let earlier = log.metadata().unwrap().modified().unwrap() - std::time::Duration::from_secs(60);
    for path in [copy.join("1"), copy.clone()] {
        File::open(path).unwrap().set_modified(earlier).unwrap();
    }
    copy
}

fn assert_lost(machine: &Machine) {
    let found = machine.node.backend.check_presence(V);
    assert!(matches!(found, Err(BackendError::Damaged { .. })), "{found:?}");
    machine.snapshot(9, &Still).unwrap_err();
}

#[test]
fn a_missing_log_is_a_loss_until_it_is_back_or_given_up() {
    let machine = Machine::already_split();
    let Machine { node, live, .. } = &machine;
    let outside = machine.outside().remove(0);
    let aside = outside.with_file_name("aside");
    fs::rename(&outside, &aside).unwrap();
    assert_lost(&machine);
    fs::rename(&aside, &outside).unwrap();
    node.backend.check_presence(V).unwrap();
    node.backend.reset_lost_live(V, &keep(2)).unwrap();
    assert!(node.backend.branches(V).unwrap().is_empty());

    fs::write(live.join("db/table"), "newer rows").unwrap();
    fs::remove_dir_all(&outside).unwrap();
    node.backend.reset_lost_live(V, &keep(3)).unwrap();
    node.backend.promote(V).unwrap();
    node.backend.check_presence(V).unwrap();
    assert_same(live, &snapshot(node, 1));
    assert_eq!(read(&snapshot(node, 3), "db/table"), b"newer rows");
}

#[test]
fn an_older_copy_of_the_log_is_neither_used_nor_deleted() {
    for crash in [std::convert::identity, Machine::restart, Machine::cut_power] {
        for is_in_place in [true, false] {
            let machine = Machine::already_split();
            let log = machine.outside().remove(0);
            let copy = copy_earlier(&machine);
            machine.commit("second");
            machine.node.backend.check_presence(V).unwrap();
            machine.node.take(2).unwrap();
            let machine = crash(machine);
            if !is_in_place {
                fs::remove_dir_all(&log).unwrap();
            }
            crate::fs::copy::archive(&copy, &log).unwrap();
            assert_lost(&machine);
            let backend = &machine.node.backend;
            backend.reset_lost_live(V, &keep(3)).unwrap();
            assert_eq!(committed(&backend.promote(V).unwrap()).unwrap(), "second");
            assert_eq!(read(&log, "1"), b"first");
            assert!(backend.trouble().unwrap().unwrap().contains("belongs to no volume"));
        }
    }
}

#[test]
fn a_further_commit_does_not_make_an_older_log_current() {
    let machine = Machine::already_split();
    let log = machine.outside().remove(0);
    crate::fs::copy::archive(&copy_earlier(&machine), &log).unwrap();
    assert_lost(&machine);
    machine.commit("on the older log");
    assert_lost(&machine);
}

#[test]
fn a_faithful_copy_of_the_log_is_used_unless_the_original_is_still_mounted() {
    let machine = Machine::already_split();
    machine.commit("second");
    machine.node.backend.check_presence(V).unwrap();
    machine.node.take(2).unwrap();
    let log = machine.outside().remove(0);
    let original = log.with_file_name("original");
    fs::rename(&log, &original).unwrap();
    crate::fs::copy::archive(&original, &log).unwrap();
    assert_lost(&machine);
    let machine = machine.cut_power();
    machine.node.backend.check_presence(V).unwrap();
    assert_eq!(committed(&machine.node.backend.live(V).unwrap().unwrap()).unwrap(), "second");
}

#[test]
fn a_log_whose_files_were_deleted_or_exchanged_for_older_ones_is_lost() {
    for is_refilled in [false, true] {
        let machine = Machine::already_split();
        let log = machine.outside().remove(0);
        let copy = copy_earlier(&machine);
        // This waits for the clock's next tick.
        machine.node.take(2).unwrap();
        fs::remove_file(log.join("1")).unwrap();
        if is_refilled {
            crate::fs::copy::archive(&copy.join("1"), &log.join("1")).unwrap();
        }
        assert_lost(&machine);
    }
}

#[test]
fn a_log_that_was_deleted_with_all_other_data_is_not_lost_unless_it_was_all_the_data() {
    for was_alone in [false, true] {
        let machine = Machine::already_split();
        if was_alone {
            fs::remove_file(machine.live.join("db/table")).unwrap();
        }
        machine.node.take(2).unwrap();
        fs::remove_file(machine.live.join(SEGMENT)).unwrap();
        if was_alone {
            assert_lost(&machine);
            continue;
        }
        fs::remove_file(machine.live.join("db/table")).unwrap();
        machine.node.take(3).unwrap();
        machine.node.backend.check_presence(V).unwrap();
        machine.node.backend.join_log(V).unwrap();
        fs::remove_dir(machine.live.join(LOG)).unwrap();
    }
}
