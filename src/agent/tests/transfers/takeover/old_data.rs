//! After a takeover, nothing reads Docker Compose's outdated data by its old name.

use super::*;

#[tokio::test]
async fn volumes_and_data_directories_are_set_aside_once_the_takeover_has_succeeded() {
    let world = World::new(1).await;
    let file = FILE.replace("'db_data:/data'", "'db_data:/data', './uploads:/up', './src:/src'");
    world.volume(0, "my_shop_db_data", Some("db_data"));
    let paths = ["My_Shop/uploads", "My_Shop/src"].map(|path| world.path(path));
    paths.iter().for_each(|path| write(&path.join("name"), "old"));
    let [uploads, src] = paths.each_ref().map(|path| path.to_str().unwrap());
    let mounts = [("my_shop_db_data", "/data"), (uploads, "/up"), (src, "/src")];
    world.container(0, "my_shop", "db-1", &mounts);
    let in_place = || {
        ["my_shop_db_data", "My_Shop/uploads", "My_Shop/src"].map(|path| world.path(path).exists())
    };

    let planned = world.deploy(&file, "--plan --source=src").await.outcome.unwrap().notes.concat();
    assert!(planned.contains("uploads on node-1 is set aside"), "{planned}");
    assert!(planned.contains("src on node-1 stays"), "{planned}");
    let engine = &world.cluster.nodes[0].engine;
    engine.set_starting(true);
    world.deploy(&file, "--take-over --interrupt=start").await.outcome.unwrap_err();
    assert_eq!(in_place(), [true; 3]);

    engine.set_starting(false);
    world.deploy(&file, "--take-over --source=src").await.outcome.unwrap();
    assert_eq!(in_place(), [false, false, true]);
    for kept in ["my_shop_db_data-before-flocker/name", "My_Shop-before-flocker/uploads/name"] {
        assert!(world.path(kept).exists(), "{kept}");
    }
    world.deploy(&file, "").await.outcome.unwrap();
    assert_eq!(world.read("local-uploads", "name").await.as_deref(), Some("old"));
}

#[tokio::test]
async fn a_second_takeover_does_not_start_on_the_data_from_before_the_first() {
    let world = World::new(1).await;
    world.run_compose(0);
    world.deploy(FILE, "--take-over").await.outcome.unwrap();
    let down = DownRequest { project: name("my-shop"), volumes: true, purge: false };
    world.cluster.nodes[0].api.down(down).await.unwrap();
    let error = world.deploy(FILE, "").await.outcome.unwrap_err();
    assert!(error.message.contains("an earlier takeover has set"), "{error:?}");
}

#[tokio::test]
async fn a_running_reader_of_the_old_data_prevents_the_takeover() {
    let world = World::new(1).await;
    world.run_compose(0);
    world.container(0, "tools", "backup-1", &[("my_shop_db_data", "/source")]);
    locked(&world.dockers[0]).containers[1]["Mounts"][0]["RW"] = json!(false);
    let error = world.deploy(FILE, "--take-over").await.outcome.unwrap_err();
    assert!(error.hint.contains("docker stop tools-backup-1"), "{error:?}");
    assert!(world.is_empty() && world.changes(0).is_empty());
}
