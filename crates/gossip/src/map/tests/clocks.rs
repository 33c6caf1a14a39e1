//! Edits under wrong clocks and on slow disks.

use super::record::{Intent, IntentState};
use super::register::Register;
use super::*;

const YEAR: Duration = Duration::from_secs(365 * 86_400);

fn newest(map: &Map, edit: &Edit) -> WallTime {
    let found = copy(map).into_iter().find(|(key, _)| *key == edit.key());
    found.expect("the record").1.newest().wall()
}

#[test]
fn edits_during_and_after_a_jump_reach_peers_and_the_last_one_wins() {
    let db = memory_db();
    let (peer, _) = map(2);
    let open = |ahead| {
        let clock = clock();
        clock.advance(ahead);
        Map::open(Arc::clone(&db), store_id(1), clock).expect("opens")
    };
    let rename = |from: &Map, to: &Map, called| {
        from.edit([Edit::PutVolume(volume(1, called))]).expect("edits");
        assert_eq!(carry(from, to).refused, []);
        assert!(to.view().volume_named(&name(called)).is_some(), "{called}");
        assert_eq!(from.root(), to.root());
    };
    rename(&open(YEAR * 10), &peer, "during");
    let corrected = open(Duration::ZERO);
    rename(&corrected, &peer, "after");
    corrected.trust_clock();
    rename(&corrected, &peer, "rewound");
    rename(&peer, &corrected, "by-the-peer");
    rename(&corrected, &peer, "again");
    drop(corrected);
    for map in [open(Duration::ZERO), peer] {
        let other = Edit::PutVolume(volume(2, "other"));
        map.edit([other.clone()]).expect("edits");
        assert_eq!(newest(&map, &other), NOON, "the jump has left no mark");
    }
}

#[test]
fn a_clock_that_falls_behind_does_not_backdate_records() {
    let db = memory_db();
    let right = clock();
    right.advance(YEAR);
    Map::open(Arc::clone(&db), store_id(1), right)
        .expect("opens")
        .note_contact_now()
        .expect("notes");
    let behind = Map::open(db, store_id(1), clock()).expect("opens");
    let edit = Edit::PutVolume(volume(1, "pg"));
    behind.edit([edit.clone()]).expect("edits");
    assert!((NOON + YEAR).saturating_since(newest(&behind, &edit)) < Duration::from_secs(1));
}

#[test]
fn a_stamp_that_could_not_be_superseded_is_refused() {
    let mut register = Register::default();
    register.write(store_id(1), Stamp::from_u64(u64::MAX), vec![1]);
    let record =
        Record::Intent(Intent { life: 0, state: IntentState::Live([(1, register)].into()) });
    let merged = map(1).0.merge(store_id(2), vec![(RecordKey::new(Kind(77), b"x"), record)]);
    assert_eq!(merged.expect("merges").refused.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_change_waits() {
    let (map, _) = map(1);
    let (begin, begun) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::sync_channel(1);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move {
        let waited = map.change(0, |_| {
            begin.send(()).expect("is awaited");
            Ok(released.recv_timeout(Duration::from_secs(60)))
        });
        waited.expect("changes").expect("the other task has run");
    });
    tasks.spawn(async move {
        begun.await.expect("begins");
        release.send(()).expect("is awaited");
    });
    tasks.join_all().await;
}
