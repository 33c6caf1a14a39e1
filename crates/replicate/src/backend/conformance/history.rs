//! Earlier snapshots and branches reach a replica that began later.

use std::io::{self, Read};

use flocker_base::WallTime;

use super::{Check, V, get, guid, keep, put, send, take};
use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::model::{Destroy, Guid, StreamHeader};
use crate::retention::Retention;

pub(super) const CHECKS: [(&str, Check); 4] = [
    ("earlier snapshots reach a later replica", earlier_snapshots),
    ("a branch is copied to a replica and to a master", branches),
    ("current data overtakes a copy of history", current_data_overtakes),
    ("a bad copy of history changes nothing", bad_copies),
];

fn line(backend: &dyn Backend) -> Vec<u8> {
    backend.list(V).expect("list").iter().map(|info| info.guid[0]).collect()
}

fn content(backend: &dyn Backend, number: u8) -> String {
    let mut bytes = Vec::new();
    backend.open(V, guid(number)).expect("open").read(b"a", 0, &mut bytes).expect("read");
    String::from_utf8(bytes).expect("text")
}

/// Takes these snapshots, each with its number in the file `a` and a file of its own.
fn write(master: &dyn Backend, epoch: u64, numbers: std::ops::RangeInclusive<u8>) {
    let live = master.promote(V).expect("promote");
    for number in numbers {
        put(&live, "a", &number.to_string());
        put(&live, &format!("file-{number}"), "x");
        take(master, epoch, number).expect("snapshot");
    }
}

/// A master with four snapshots, and a replica with the last.
fn later_replica(master: &dyn Backend, replica: &dyn Backend) {
    master.create(V).expect("create");
    write(master, 1, 1..=4);
    send(master, replica, None);
}

fn stream(from: &dyn Backend, to: &dyn Backend, number: u8) -> (StreamHeader, Vec<u8>) {
    let bases: Vec<Guid> = line(to).into_iter().rev().map(guid).collect();
    let header = from.plan_history(V, &bases, guid(number)).expect("plan");
    let mut bytes = Vec::new();
    from.send(&header, 0, &mut bytes).expect("send");
    (header, bytes)
}

fn copy(from: &dyn Backend, to: &dyn Backend, number: u8, place: &Destination) -> Result<()> {
    let (header, bytes) = stream(from, to, number);
    to.receive_history(&header, place, &mut bytes.as_slice())
}

fn branch(name: &str) -> Destination {
    Destination::Branch { name: name.to_owned(), kept_at: WallTime::from_millis(9) }
}

fn earlier_snapshots(master: &dyn Backend, replica: &dyn Backend) {
    later_replica(master, replica);
    let lineage = replica.lineage(V).expect("lineage");
    for number in [1, 3, 2] {
        let is_incremental = stream(master, replica, number).0.base.is_some();
        assert_eq!(is_incremental, number != 1 || master.sends_backwards(), "{number}");
        copy(master, replica, number, &Destination::Line).expect("copy");
    }
    assert_eq!(replica.list(V).expect("list"), master.list(V).expect("list"));
    assert_eq!(replica.lineage(V).expect("lineage"), lineage);
    for number in 1..=4 {
        let print = |it: &dyn Backend| it.check(V, guid(number), &mut |_| Ok(())).expect("sound");
        assert_eq!(print(replica).print, print(master).print, "snapshot {number}");
    }
    write(master, 1, 5..=5);
    send(master, replica, Some(guid(4)));
    assert!(replica.branches(V).expect("branches").is_empty());
    let live = replica.promote(V).expect("promote");
    assert_eq!(get(&live, "a").as_deref(), Some("5"));
    replica.rollback(V, guid(2), guid(6), &keep(7, 2)).expect("roll back");
    let live = replica.live(V).expect("live").expect("writable");
    assert_eq!((get(&live, "a").as_deref(), get(&live, "file-3")), (Some("2"), None));
    replica.prune(V, &Retention::newest(1)).expect("prune");
    assert_eq!(line(replica), [6]);
}

fn branches(master: &dyn Backend, replica: &dyn Backend) {
    later_replica(master, replica);
    put(&master.promote(V).expect("promote"), "a", "tail");
    master.demote(V, &keep(5, 1)).expect("demote").expect("a tail");
    write(replica, 2, 6..=6);
    send(replica, master, Some(guid(4)));

    // The new master gets what the former one has kept, and goes on writing.
    copy(master, replica, 5, &branch("tail-5")).expect("copy");
    copy(master, replica, 3, &Destination::Line).expect("copy");
    write(replica, 2, 7..=7);
    send(replica, master, Some(guid(6)));
    assert_eq!(line(replica), [3, 4, 6, 7]);
    assert_eq!([5, 3, 7].map(|number| content(replica, number)), ["tail", "3", "7"]);

    replica.rollback(V, guid(3), guid(8), &keep(9, 2)).expect("roll back");
    send(replica, master, Some(guid(7)));
    copy(replica, master, 9, &branch("tail-9")).expect("copy");
    assert_eq!([8, 9].map(|number| content(master, number)), ["3", "7"]);
    let tips = |backend: &dyn Backend| -> Vec<(String, Option<Guid>)> {
        let all = backend.branches(V).expect("branches").into_iter();
        let mut tips = Vec::from_iter(all.map(|it| (it.name, it.snapshots.last().map(|s| s.guid))));
        tips.sort();
        tips
    };
    assert_eq!(tips(master), tips(replica));

    replica.drop_branch(V, "tail-5").expect("drop");
    assert_eq!(tips(replica).len(), 1);
    let only =
        |numbers: &[u8]| Destroy::OnlyIfHeldElsewhere(numbers.iter().map(|n| guid(*n)).collect());
    assert!(matches!(master.destroy(V, &only(&[8, 9])), Err(BackendError::Unique { .. })));
    master.destroy(V, &only(&[5, 8, 9])).expect("its branches are held elsewhere");
}

/// Runs something when it is read, and has no content.
struct Meanwhile<F>(Option<F>);

impl<F: FnOnce()> Read for Meanwhile<F> {
    fn read(&mut self, _buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(work) = self.0.take() {
            work();
        }
        Ok(0)
    }
}

fn current_data_overtakes(master: &dyn Backend, replica: &dyn Backend) {
    later_replica(master, replica);
    for (earlier, current) in [(1, 5), (2, 6)] {
        let (header, bytes) = stream(master, replica, earlier);
        let (first, second) = bytes.split_at(bytes.len() / 2);
        let overtake = Meanwhile(Some(|| {
            write(master, 1, current..=current);
            send(master, replica, Some(guid(current - 1)));
        }));
        let mut input = first.chain(overtake).chain(second);
        replica.receive_history(&header, &Destination::Line, &mut input).expect("copy");
    }
    assert_eq!(line(replica), [1, 2, 4, 5, 6]);
    assert_eq!([1, 2, 6].map(|number| content(replica, number)), ["1", "2", "6"]);
}

fn bad_copies(master: &dyn Backend, replica: &dyn Backend) {
    later_replica(master, replica);
    write(master, 1, 5..=5);
    for (number, place) in [(5, Destination::Line), (4, branch("twice")), (2, branch(""))] {
        let refused = copy(master, replica, number, &place);
        assert!(matches!(refused, Err(BackendError::BadStream { .. })), "{number}: {refused:?}");
    }
    let (header, bytes) = stream(master, replica, 2);
    for place in [Destination::Line, branch("cut")] {
        let cut = replica.receive_history(&header, &place, &mut &bytes[..bytes.len() - 1]);
        cut.expect_err("it is incomplete");
    }
    assert_eq!(line(replica), [4]);
    assert!(replica.branches(V).expect("branches").is_empty());
    copy(master, replica, 2, &Destination::Line).expect("copy");
    assert_eq!(line(replica), [2, 4]);
}
