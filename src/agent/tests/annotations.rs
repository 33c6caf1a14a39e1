//! The stored form of annotations, and what unreadable ones do.

use flocker_backup::annotations::BACKUP_UNSHOWN_KEY;
use flocker_backup::records;
use flocker_base::{Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::Annotation;
use flocker_placement::images::ImageState;
use flocker_records::annotations::{BACKUP_RESTORE, HANDOVER, IMAGE, SECRET, START_EMPTY};
use flocker_records::images::ImageReport;
use flocker_records::lifecycle::schedule;
use flocker_records::restores;
use flocker_restic::Keep;

use crate::agent::diagnosis::unreadable;
use crate::agent::wiring::testing::TestCluster;
use crate::api::Operations as _;

#[test]
fn keys_and_values_keep_their_stored_form() {
    let service = ServiceId::from_bytes([1; 16]);
    let volume = VolumeId::from_bytes([2; 16]);
    let node = StoreId::from_bytes([3; 16]);
    let check = |change: Annotation, key: &str, value: &[u8]| {
        assert_eq!(change, Annotation::set(key.to_owned(), value.to_vec()));
    };
    let image = ImageReport { state: ImageState::Held, image: "app:1".to_owned() };
    check(IMAGE.set(&(service, node), &image), &format!("image/{service}/{node}"), b"held app:1");
    check(BACKUP_RESTORE.set(&volume, &None), &format!("backup/restore/{volume}"), b"null");
    check(BACKUP_UNSHOWN_KEY.set(&(), &"key".to_owned()), "backup/unshown-key", b"\"key\"");
    check(START_EMPTY.set(&service, node.as_bytes()), &format!("start-empty/{service}"), &[3; 16]);
    let key = (service, (7, "token".parse().unwrap()));
    check(SECRET.set(&key, &vec![0, 255]), &format!("secret/{service}/7/token"), &[0, 255]);
    assert_eq!(SECRET.key_of(&SECRET.path(&key)), Some(key));
    let held = flocker_records::annotations::HELD_SECRET
        .set(&(service, "token".parse().unwrap()), &(7, vec![255]));
    check(held, &format!("held-secret/{service}/token"), &[7, 1, 255]);
    let handover = (Epoch::ZERO, node);
    let bytes = postcard::to_stdvec(&handover).unwrap();
    check(HANDOVER.set(&(volume, node), &handover), &format!("handover/{volume}/{node}"), &bytes);
}

#[tokio::test]
async fn each_state_of_the_map_gives_its_own_decoded_values() {
    let cluster = TestCluster::without_controllers(1).await;
    let map = &cluster.nodes[0].cx.map;
    let volumes = [1, 2].map(|byte| VolumeId::from_bytes([byte; 16]));
    let store = |volume, backup: &str| {
        map.edit_annotated(&[], &[BACKUP_RESTORE.set(&volume, &Some(backup.to_owned()))]).unwrap();
        map.view()
    };
    let read = |view| volumes.map(|volume| BACKUP_RESTORE.readable(view, &volume).flatten());
    let text = |backup: &str| Some(backup.to_owned());

    store(volumes[1], "other");
    let first = store(volumes[0], "first");
    assert_eq!(read(&first), [text("first"), text("other")]);
    let second = store(volumes[0], "second");
    let listed = Vec::from_iter(BACKUP_RESTORE.all(&second).map(|(_, backup)| backup));
    assert_eq!(listed, [text("second"), text("other")]);
    assert_eq!(read(&second), [text("second"), text("other")]);
    assert_eq!(read(&first), [text("first"), text("other")]);
}

#[tokio::test]
async fn unreadable_values_are_problems_and_do_not_become_defaults() {
    const FILE: &str = "services: {app: {image: app, volumes: [/data]}}";
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    let (node, instance) = cluster.running("app").await;
    let volume = instance.volume;
    assert_eq!(unreadable(&node.cx.map_view()), []);
    let keys = [
        "backup/settings".to_owned(),
        "network/range".to_owned(),
        "project/test".to_owned(),
        format!("backup/policy/{volume}"),
        format!("backup/restore/{volume}"),
        format!("schedule/{}/{}", instance.service, StoreId::from_bytes([9; 16])),
        format!("snapshot/{volume}/before"),
    ];
    let damage = keys.clone().map(|key| Annotation::set(key, b"{secret".to_vec()));
    node.cx.map.edit_annotated(&[], &damage).unwrap();

    let view = node.cx.map_view();
    assert_eq!(unreadable(&view).len(), keys.len());
    assert!(restores::awaits_restore(&view, volume));
    assert_eq!(records::own_policy(&view, volume).keep(), Keep::ALL);
    assert!(!schedule::History::is_readable(&view, instance.service));
    assert!(flocker_backup::settings(&node.cx).unwrap_err().message.contains("backup/settings"));
    assert!(cluster.try_up(FILE).await.unwrap_err().message.contains("project/test"));
    let shown = format!("{:?}", node.api.status().await.unwrap().attention);
    assert_eq!(shown.matches("is damaged").count(), keys.len(), "{shown}");
    assert!(!shown.contains("{secret"), "{shown}");
}
