//! A snapshot has the log and the tables of one instant.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// Commits just before it is frozen, and again as soon as it is thawed.
#[derive(Debug)]
struct Writer {
    segment: PathBuf,
    freezes: AtomicU32,
    expires: bool,
}

impl Quiesce for Writer {
    fn freeze(&self) -> bool {
        self.freezes.fetch_add(1, Ordering::Relaxed);
        fs::write(&self.segment, "before").is_ok()
    }

    fn thaw(&self) {
        fs::write(&self.segment, "after").unwrap();
    }

    fn has_expired(&self) -> bool {
        self.expires
    }
}

#[test]
fn a_snapshot_has_the_log_of_its_one_freeze_or_fails() {
    let machine = Machine::already_split();
    let segment = machine.live.join(SEGMENT);
    let writer = Writer { segment, freezes: AtomicU32::new(0), expires: false };
    machine.snapshot(2, &writer).unwrap();
    assert_eq!(writer.freezes.load(Ordering::Relaxed), 1);
    assert_eq!(committed(&snapshot(&machine.node, 2)).unwrap(), "before");
    assert!(machine.node.backend.may_have_changed(V).unwrap());
    machine.snapshot(3, &Writer { expires: true, ..writer }).unwrap_err();
    assert_eq!(machine.restart().node.newest(), Some([2; 16]));
}

#[test]
fn a_burst_just_before_the_freeze_costs_no_snapshot() {
    /// Adds four segments of 100 MiB just before it is frozen.
    #[derive(Debug)]
    struct Burst(PathBuf);

    impl Quiesce for Burst {
        fn freeze(&self) -> bool {
            let add = |number| {
                File::create(self.0.with_extension(format!("{number}")))?.set_len(100 << 20)
            };
            (0..4).try_for_each(add).is_ok()
        }

        fn thaw(&self) {}
    }

    let machine = Machine::already_split();
    machine.snapshot(2, &Burst(machine.live.join(SEGMENT))).unwrap();
    assert_eq!(fs::read_dir(snapshot(&machine.node, 2).join(LOG)).unwrap().count(), 5);
}

#[test]
fn a_writer_that_escapes_the_freeze_never_gets_a_table_ahead_of_its_log() {
    let machine = Machine::already_split();
    let names = [SEGMENT, "db/table"];
    let files = names.map(|name| File::create(machine.live.join(name)).unwrap());
    std::thread::scope(|scope| {
        let snapshots = scope.spawn(|| {
            for number in 2..8 {
                match machine.snapshot(number, &Still) {
                    Ok(Some(_)) => {
                        let root = snapshot(&machine.node, number);
                        let [log, table] =
                            names.map(|name| root.join(name).metadata().unwrap().len());
                        assert!(table <= log, "{table} is ahead of {log}");
                    }
                    Ok(None) => {}
                    Err(error) => assert!(error.to_string().contains("not be paused"), "{error}"),
                }
            }
        });
        for at in (0..1 << 20).take_while(|_| !snapshots.is_finished()) {
            files.iter().for_each(|file| file.write_all_at(b"x", at).unwrap());
        }
    });
}
