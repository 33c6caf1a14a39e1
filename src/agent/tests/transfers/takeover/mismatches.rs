//! Docker has the project otherwise than its file suggests.

use super::*;

const PINNED: &str = "services: {db: {image: db, volumes: ['/srv/books:/data']}}";

#[tokio::test]
async fn a_volume_whose_name_is_its_key_is_found_without_the_projects_label() {
    let world = World::new(1).await;
    world.volume(0, "db_data", None);
    let unnamed = world.deploy(FILE, "--plan").await.outcome.unwrap();
    assert!(!unnamed.notes.concat().contains("filled"), "{unnamed:?}");
    let file = FILE.replace("db_data: ", "db_data: {name: db_data}");
    world.deploy(&file, "").await.outcome.unwrap();
    assert_eq!(world.read("db-data", "name").await.as_deref(), Some("db_data"));
    assert_eq!(world.deploy(&file, "").await.text, "");
}

#[tokio::test]
async fn the_application_under_another_project_name_is_pointed_out() {
    let (world, file) = (World::new(1).await, format!("name: new\n{FILE}"));
    world.run_compose(0);
    let error = world.deploy(&file, "--take-over").await.outcome.unwrap_err();
    assert!(error.hint.contains("-p my_shop"), "{error:?}");
    // With containers, and then with only the volume.
    for _ in 0..2 {
        assert!(world.deploy(&file, "--plan").await.text.contains("-p my_shop"));
        assert_eq!(world.deploy(&file, "--plan --no-take-over").await.text, "");
        assert_eq!(world.deploy(&file.replace("db", "web"), "--plan").await.text, "");
        locked(&world.dockers[0]).containers.clear();
    }
}

#[tokio::test]
async fn another_application_of_the_same_name_is_taken_over_only_with_adopt() {
    let world = World::new(1).await;
    world.run_compose(0);
    for same in ["db:15", "mirror:5000/library/db", "sha256:1f", "my_shop_db", "my_shop-db"] {
        world.set_image(0, same);
        world.deploy(FILE, "--plan").await.outcome.expect(same);
    }
    world.set_image(0, "wiki:2");
    let error = world.deploy(FILE, "--take-over").await.outcome.unwrap_err();
    assert!(error.message.contains("another application"), "{error:?}");
    assert!(world.is_empty() && world.changes(0).is_empty());
    world.deploy(FILE, "--take-over --adopt").await.outcome.unwrap();
}

#[tokio::test]
async fn host_paths_and_services_that_the_deployment_lacks_are_named() {
    let world = World::new(1).await;
    let mounts = [("/home/me/books", "/data"), ("/var/run/docker.sock", "/docker.sock")];
    world.container(0, "my_shop", "db-1", &mounts);
    let same = PINNED.replace("/srv", "/home/me");
    assert_eq!(world.deploy(&same, "--take-over --plan").await.text, "");
    world.container(0, "my_shop", "backup-1", &[]);
    let text = world.deploy(PINNED, "--take-over --plan").await.text;
    assert!(text.contains("/home/me/books on node-1, which my_shop-db-1 has at /data"), "{text}");
    assert!(text.contains("my_shop-backup-1 on node-1 is stopped and not replaced"), "{text}");
}

#[tokio::test]
async fn a_volume_under_another_key_or_without_a_directory_is_named() {
    let world = World::new(1).await;
    world.volume(0, "my_shop_db_data", Some("db_data"));
    let text = world.deploy(&FILE.replace("db_data", "renamed"), "--plan").await.text;
    assert!(text.contains("my_shop_db_data on node-1 is left behind"), "{text}");
    locked(&world.dockers[0]).volumes[0]["Options"] = json!({"type": "nfs", "device": ":/db"});
    let text = world.deploy(FILE, "--plan").await.text;
    assert!(text.contains("my_shop_db_data on node-1 is left behind"), "{text}");
}

#[tokio::test]
async fn a_takeover_fails_if_something_starts_compose_again() {
    let world = World::new(1).await;
    world.run_compose(0);
    locked(&world.dockers[0]).is_supervised = true;
    let error = world.deploy(FILE, "--take-over").await.outcome.unwrap_err();
    assert!(error.message.contains("was started again") && world.is_empty(), "{error:?}");
}

#[tokio::test]
async fn a_writer_with_another_tag_or_in_a_subdirectory_is_a_second_writer() {
    let world = World::new(1).await;
    for (image, path) in [("db:15", "/srv/books"), ("db", "/srv/books/15")] {
        world.container(0, "renamed", "db-1", &[(path, "/data")]);
        world.set_image(0, image);
        let error = world.deploy(PINNED, "").await.outcome.unwrap_err();
        assert!(error.message.contains("second writer"), "{error:?}");
        locked(&world.dockers[0]).containers.clear();
    }
}

#[tokio::test]
async fn a_second_project_does_not_start_on_the_host_path_of_the_first() {
    let (world, staging) = (World::new(1).await, format!("name: staging\n{PINNED}"));
    world.deploy(PINNED, "").await.outcome.unwrap();
    world.cluster.settle().await;
    assert_eq!(world.deploy(PINNED, "").await.text, "");
    let error = world.deploy(&staging, "").await.outcome.unwrap_err();
    assert!(error.message.contains("of project my-shop writes to /srv/books"), "{error:?}");
    for flags in ["--no-take-over", ""] {
        let Seen { outcome, text } = world.deploy(&staging, flags).await;
        assert!(outcome.is_ok() && text.contains("/srv/books too"), "{outcome:?} {text}");
        world.cluster.settle().await;
    }
}
