//! Images that are missing, pruned or incomplete, on nodes whose Docker is a fake.

use super::*;

#[test]
fn the_backoff_grows_with_a_failed_transfer_but_not_with_a_docker_timeout() {
    let seconds = |error| {
        [0, 3, 60, 1800].map(|took| pause_after(&error, Duration::from_secs(took)).as_secs())
    };
    assert_eq!(seconds(ImageError::Unavailable(String::new())), [15, 15, 240, 600]);
    assert_eq!(seconds(ImageError::Docker(String::new())), [4; 4]);
}

#[test]
fn an_image_that_a_rollback_wants_again_is_checked_at_once() {
    let (mut schedule, now) = (Schedule::default(), BootTime::ZERO);
    let begins = |schedule: &mut Schedule, image: &str| {
        !schedule.begin(now, [(image.to_owned(), ())].into()).is_empty()
    };
    assert!(begins(&mut schedule, "app:1"));
    assert!(!begins(&mut schedule, "app:1"), "its check is running");
    schedule.end("app:1".to_owned(), now + KNOWN_FOR);
    assert!(!begins(&mut schedule, "app:1"), "it was just checked");
    assert!(begins(&mut schedule, "app:2"));
    assert!(begins(&mut schedule, "app:1"));
}

#[test]
fn a_long_backoff_is_shortened_only_for_an_image_that_a_service_waits_for() {
    let (mut schedule, now) = (Schedule::default(), BootTime::ZERO);
    let wanted = BTreeMap::from(["replica", "master"].map(|image| (image.to_owned(), ())));
    for image in schedule.begin(now, wanted.clone()).into_keys() {
        schedule.end(image, now + RETRY[1]);
    }
    let mut due_at = |now| {
        schedule.expedite(now + LONGEST_URGENT_RETRY, |image| image == "master");
        Vec::from_iter(schedule.begin(now, wanted.clone()).into_keys())
    };
    assert!(due_at(now).is_empty());
    assert!(due_at(now + LOOK_EVERY).is_empty());
    assert_eq!(due_at(now + LONGEST_URGENT_RETRY), ["master"]);
    assert_eq!(due_at(now + RETRY[1]), ["replica"]);
}
