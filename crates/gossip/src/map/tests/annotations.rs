//! Annotations are stored, listed by prefix and merged without conflicts.

use super::*;

fn set(map: &Map, key: &str, value: &[u8]) {
    map.edit_annotated(&[], &[Annotation::set(key.to_owned(), value.to_vec())]).expect("sets");
}

fn remove(map: &Map, key: &str) {
    map.edit_annotated(&[], &[Annotation::remove(key.to_owned())]).expect("removes");
}

#[test]
fn annotations_are_set_listed_removed_and_set_again() {
    let (map, _) = map(1);
    remove(&map, "a/1");
    assert_eq!(map.view().records(), 0, "removing an unknown key writes nothing");
    for key in ["a", "a/1", "a/2", "b/1"] {
        set(&map, key, key.as_bytes());
    }
    let root = map.root();
    set(&map, "a/1", b"a/1");
    assert_eq!(map.root(), root, "the same value writes nothing");
    remove(&map, "a/1");
    let view = map.view();
    assert_eq!(view.annotations("a/".to_owned()).collect::<Vec<_>>(), [("2", &b"a/2"[..])]);
    set(&map, "a/1", b"again");
    assert_eq!(map.view().annotation("a/1"), Some(&b"again"[..]));
}

#[test]
fn concurrent_annotations_converge_without_a_conflict() {
    let ((one, _), (two, _)) = (map(1), map(2));
    set(&one, "key", b"one");
    set(&two, "key", b"two");
    carry(&one, &two);
    carry(&two, &one);
    assert!(one.view().annotation("key").is_some());
    assert_eq!(one.view().annotation("key"), two.view().annotation("key"));
    assert_eq!(one.view().conflicts().count(), 0);
}

#[test]
fn an_annotation_that_is_too_large_changes_nothing() {
    let (map, _) = map(1);
    let both = [
        Annotation::set("small".to_owned(), vec![0]),
        Annotation::set("large".to_owned(), vec![0; MAX_EDITED]),
    ];
    assert!(matches!(map.edit_annotated(&[], &both), Err(MapError::TooLarge { .. })));
    assert_eq!(map.view().records(), 0);
}
