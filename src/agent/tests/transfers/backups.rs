//! Backups into a directory, with the real restic. They need root for FUSE.

use std::process::Command;

use flocker_backup::definitions::capture;
use flocker_protocol::backup::*;
use flocker_restic::{Access, Credentials, Key};
use tempfile::TempDir;

use super::*;
use crate::agent::wiring::testing::Profile;
use crate::api::{SecretRequest, ServiceState};
use crate::manifest::SecretValue;

mod points;

const KEY: &str = "a-recovery-key-only-for-tests";
const SHOP: &str = "\
x-flocker: {placement: spread}
services:
  db:
    image: db
    expose: [5432]
    volumes: ['data:/data', 'logs:/logs']
    secrets: [password]
  web:
    image: web
    expose: [80]
    depends_on: [db]
    volumes: ['uploads:/uploads']
    x-flocker: {routes: ['http://shop.test']}
volumes: {data: , logs: , uploads: }
secrets: {password: {external: true}}
";

/// Nodes without scheduled backups, which would race with the tests' changes to the repositories.
async fn start(regions: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::in_real_time(regions, Profile::Containers).await;
    // Each restore waits for this long.
    cluster.monitor = Some(Duration::from_millis(100));
    cluster.stop_task("backups");
    cluster
}

async fn ask<T: DeserializeOwned>(
    cluster: &TestCluster,
    asked: impl FnOnce(Reply<T>) -> BackupRequest,
) -> Result<T, ApiError> {
    Box::pin(request(cluster, |reply| Request::Backup(asked(reply)), Grant::default(), ""))
        .await
        .outcome
}

async fn restore(cluster: &TestCluster, asked: &Restore) -> Result<Restored, ApiError> {
    ask(cluster, |reply| BackupRequest::Restore(asked.clone(), reply)).await
}

async fn back_up(cluster: &TestCluster, selection: Selection) -> Vec<Backup> {
    ask(cluster, |reply| BackupRequest::Create(selection, reply)).await.unwrap().backups
}

fn access(location: &Path, key: &str) -> Access {
    let location = location.display().to_string().try_into().unwrap();
    Access {
        location,
        key: Key::parse(key.as_bytes()).unwrap(),
        credentials: Credentials::default(),
        upload_limit: None,
    }
}

fn everything_from(location: &Path, key: &str) -> Restore {
    Restore { source: Source { from: Some(access(location, key)), at: None }, ..Restore::default() }
}

fn volume(text: &str) -> Selection {
    Selection { volume: Some(name(text)), project: None }
}

fn project() -> Selection {
    Selection { volume: None, project: Some(name("test")) }
}

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .env("RESTIC_PASSWORD", KEY)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn set_password(cluster: &TestCluster, value: &str) {
    let (name, value) = ("password".parse().unwrap(), SecretValue::new(value.into()));
    cluster.nodes[0].api.secret(SecretRequest::Set { name, value }).await.unwrap();
}

fn secret(cluster: &TestCluster, name: &str) -> Vec<u8> {
    capture(&cluster.nodes[0].cx, None).secrets[&name.parse().unwrap()].bytes().to_vec()
}

const MOUNTS: [(&str, &str); 3] = [("db", "/data"), ("db", "/logs"), ("web", "/uploads")];

fn fill(cluster: &TestCluster, text: &str) {
    for (service, target) in MOUNTS {
        write(&cluster.mounts(service)[target].join("-[a]*"), text);
    }
}

/// What the services with this prefix see.
async fn contents(cluster: &TestCluster, prefix: &str) -> [String; 3] {
    cluster.settle().await;
    MOUNTS.map(|(service, target)| {
        fs::read_to_string(cluster.mounts(&format!("{prefix}{service}"))[target].join("-[a]*"))
            .unwrap()
    })
}

#[tokio::test]
async fn a_restore_waits_until_its_services_have_stayed_up_as_root() {
    const MONITOR: Duration = Duration::from_secs(3);
    let mut cluster = start(&["test"]).await;
    cluster.monitor = Some(MONITOR);
    let (cluster, _location) = shop_on(cluster, SHOP).await;
    back_up(&cluster, project()).await;
    let asked = Restore { selection: project(), may_replace: true, ..Restore::default() };
    restore(&cluster, &asked).await.unwrap();
    for service in ["db", "web"] {
        let (node, instance) = cluster.running(service).await;
        assert!(node.cx.now().saturating_since(instance.started) >= MONITOR, "{service}");
    }
}

/// A cluster with backups enabled, whose volumes say "one".
async fn shop(file: &str) -> (TestCluster, TempDir) {
    shop_on(start(&["test"; 2]).await, file).await
}

async fn shop_on(cluster: TestCluster, file: &str) -> (TestCluster, TempDir) {
    let location = tempfile::tempdir().unwrap();
    set_password(&cluster, "first").await;
    cluster.up(file).await;
    cluster.settle().await;
    fill(&cluster, "one");
    let access = access(location.path(), KEY);
    let enable =
        Enable { location: Some(access.location), key: Some(access.key), ..Enable::default() };
    assert_eq!(
        ask(&cluster, |reply| BackupRequest::Enable(enable, reply)).await.unwrap().nodes.len(),
        cluster.nodes.len()
    );
    (cluster, location)
}

/// A backup of [`SHOP`] in format 1. It must never be made again.
fn fixture() -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    shell(
        copy.path(),
        concat!("tar -xf '", env!("CARGO_MANIFEST_DIR"), "/tests/backup-format-1.tar.gz'"),
    );
    copy
}

#[tokio::test]
async fn a_backup_of_format_1_is_restored_without_a_write_to_it_as_root() {
    let mut cluster = start(&["test"; 3]).await;
    // The file is deployed as it was before the backup.
    cluster.monitor = None;
    let location = fixture();
    let listing = || shell(location.path(), "find . -printf '%p %T@\\n' | sort");
    let (before, all) = (listing(), everything_from(location.path(), KEY));
    let plan = restore(&cluster, &Restore { is_plan: true, ..all.clone() }).await.unwrap();
    assert!(
        plan.items.iter().all(|item| item.action == Action::Create) && plan.items.len() == 8,
        "{plan:?}"
    );
    assert_eq!(cluster.nodes[0].cx.map_view().volumes().count(), 0);

    restore(&cluster, &all).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    assert_eq!(secret(&cluster, "password"), b"first");
    let routed = cluster.nodes[0].cx.map_view().routes().next().unwrap().service;
    assert_eq!(routed, cluster.nodes[0].service("web").id);
    let ProjectOutcome::Deployed(again) = cluster.try_up(SHOP).await.unwrap().outcome else {
        panic!()
    };
    assert!(
        again.changes.iter().all(|change| change.change == crate::api::ChangeKind::Unchanged),
        "{again:?}"
    );
    let verified: BackupList =
        ask(&cluster, |reply| BackupRequest::Verify(Selection::default(), all.source, reply))
            .await
            .unwrap();
    assert_eq!(verified.backups.iter().filter(|backup| backup.content_digest.is_some()).count(), 2);
    assert_eq!(listing(), before);
}

#[tokio::test]
async fn a_wrong_key_a_newer_format_and_a_damaged_pack_start_nothing_as_root() {
    let (cluster, location) = (start(&["test"]).await, fixture());
    let (all, root) = (everything_from(location.path(), KEY), cluster.nodes[0].cx.map.root());
    let error =
        restore(&cluster, &everything_from(location.path(), &KEY.repeat(2))).await.unwrap_err();
    assert!(
        error.code == ErrorCode::NotPermitted && error.message.contains("recovery key"),
        "{error:?}"
    );
    let newer = fixture();
    shell(
        newer.path(),
        "echo | restic --no-cache -r cluster backup --stdin --host flocker --tag flocker-format=2",
    );
    let error = restore(&cluster, &everything_from(newer.path(), KEY)).await.unwrap_err();
    assert!(error.message.contains("format 2"), "{error:?}");
    let unreadable = fixture();
    shell(unreadable.path(), "for file in volume-*/snapshots/*; do echo >>$file; done");
    let error = restore(&cluster, &everything_from(unreadable.path(), KEY)).await.unwrap_err();
    assert!(error.message.contains("failed to load snapshot"), "{error:?}");
    assert_eq!(cluster.nodes[0].cx.map.root(), root);

    // The smallest pack of the volume that comes last has its file's content.
    let damaged = fixture();
    let damage = "pack=$(ls -S $(ls -d volume-* | tail -n 1)/data/*/* | tail -n 1); printf XXXX | dd of=$pack bs=1 seek=17 conv=notrunc";
    shell(damaged.path(), damage);
    let bad = Restore { may_replace: true, ..everything_from(damaged.path(), KEY) };
    let error = restore(&cluster, &bad).await.unwrap_err();
    assert!(error.message.contains("is damaged"), "{error:?}");
    let status = cluster.nodes[0].api.status().await.unwrap();
    assert!(
        status.services.is_empty()
            && format!("{:?}", status.attention).contains("is not restored yet")
    );

    let done = restore(&cluster, &all).await.unwrap();
    assert_eq!([0, 1].map(|index| done.items[index].action), [Action::Keep, Action::Create]);
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    fill(&cluster, "two");
    assert!(restore(&cluster, &bad).await.unwrap_err().message.contains("is damaged"));
    assert_eq!(contents(&cluster, "").await, ["two"; 3], "neither volume has changed");
}

#[tokio::test]
async fn the_restore_of_a_path_names_the_containers_that_it_restarts_as_root() {
    const DATABASE: &str = "SQLite format 3\0";
    let (cluster, _location) = shop(SHOP).await;
    let database = cluster.mounts("web")["/uploads"].join("app.db");
    write(&database, DATABASE);
    back_up(&cluster, Selection::default()).await;
    // Only the backup shows that it is a database.
    fs::remove_file(&database).unwrap();
    for (path, restarts) in [("-[a]*", false), ("app.db", true)] {
        let asked =
            Restore { selection: volume("uploads"), path: Some(path.into()), ..Restore::default() };
        let before = cluster.running("web").await.1.started;
        let plan = restore(&cluster, &Restore { is_plan: true, ..asked.clone() }).await.unwrap();
        assert!(!database.exists());
        assert_eq!(cluster.running("web").await.1.started, before);

        let done = restore(&cluster, &asked).await.unwrap();
        cluster.settle().await;
        assert_eq!(cluster.running("web").await.1.started != before, restarts, "{path}");
        let named = done.containers.iter().map(|it| (it.service.as_str(), it.stops, it.starts));
        assert_eq!(Vec::from_iter(named), Vec::from_iter(restarts.then_some(("web", 1, 1))));
        assert_eq!(plan.containers, done.containers, "{path}");
    }
    assert_eq!(read(&cluster, "uploads", "app.db").await.unwrap(), DATABASE);
}

#[tokio::test]
async fn a_file_a_member_and_a_project_go_back_and_what_they_replace_is_kept_as_root() {
    let (cluster, _location) = shop(SHOP).await;
    back_up(&cluster, Selection::default()).await;
    fill(&cluster, "two");
    let file =
        Restore { selection: volume("uploads"), path: Some("/-[a]*".into()), ..Restore::default() };
    let kept = restore(&cluster, &file).await.unwrap().items.remove(0).kept.unwrap();
    assert_eq!(read(&cluster, "uploads", &kept).await.unwrap(), "two");
    for (path, code) in [("../x", ErrorCode::Usage), ("*", ErrorCode::NotFound)] {
        assert_eq!(
            restore(&cluster, &Restore { path: Some(path.into()), ..file.clone() })
                .await
                .unwrap_err()
                .code,
            code
        );
    }
    let member = Restore {
        selection: volume("db-volumes"),
        member: Some(name("logs")),
        ..Restore::default()
    };
    assert!(restore(&cluster, &member).await.unwrap_err().hint.contains("--replace"));
    restore(&cluster, &Restore { may_replace: true, ..member }).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["two", "one", "one"]);

    set_password(&cluster, "second").await;
    cluster
        .up(&SHOP.replace("image: db", "image: db:2\n    deploy: {update_config: {monitor: 0s}}"))
        .await;
    cluster.settle().await;
    let whole = Restore { selection: project(), may_replace: true, ..Restore::default() };
    let done = restore(&cluster, &whole).await.unwrap();
    assert!(done.items[..2].iter().all(|item| item.kept.is_some()), "{done:?}");
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    assert_eq!(cluster.nodes[0].service("db").engine.container().unwrap().image, "db");
    assert_eq!(secret(&cluster, "password"), b"first");
    let progress =
        cluster.nodes[0].cx.map_view().progress(&cluster.nodes[0].service("db").id).cloned();
    assert!(!progress.unwrap().update.unwrap().reversible);
    let early = Source { from: None, at: Some("1h ago".into()) };
    assert_eq!(
        restore(&cluster, &Restore { source: early, ..whole }).await.unwrap_err().code,
        ErrorCode::NotFound
    );
}

#[tokio::test]
async fn a_restore_takes_nothing_of_another_project_as_root() {
    let (cluster, location) = (start(&["test"]).await, fixture());
    set_password(&cluster, "theirs").await;
    cluster.try_up_as("other", SHOP, |_| {}).await.unwrap();
    cluster.settle().await;
    fill(&cluster, "theirs");
    let same = Restore {
        selection: project(),
        may_replace: true,
        ..everything_from(location.path(), KEY)
    };
    assert!(
        restore(&cluster, &same).await.unwrap_err().message.contains("belongs to project other")
    );
    let over = Restore { rename: Some(name("other")), ..same.clone() };
    assert!(restore(&cluster, &over).await.unwrap_err().message.contains("project other exists"));
    restore(&cluster, &Restore { rename: Some(name("drill")), ..same }).await.unwrap();
    assert_eq!(
        [contents(&cluster, "").await, contents(&cluster, "drill-").await],
        [["theirs"; 3], ["one"; 3]]
    );
    assert_eq!(
        [secret(&cluster, "password"), secret(&cluster, "drill-password")],
        [&b"theirs"[..], b"first"]
    );
    let (view, service) = (cluster.nodes[0].cx.map_view(), |name| cluster.nodes[0].service(name));
    assert_eq!(view.routes().next().unwrap().service, service("web").id);
    let all = flocker_records::directory::services(
        view.projects().map(|it| &it.spec),
        view.services().map(|it| &it.spec),
    );
    let web = service("drill-web");
    let called_db = all
        .iter()
        .filter(|(_, it)| it.name == "db" && it.shared_networks(&all[&web.id]).next().is_some());
    assert_eq!(Vec::from_iter(called_db.map(|(id, _)| *id)), [service("drill-db").id]);
    assert_eq!(web.options().depends_on[0].service.as_str(), "drill-db");
}

#[tokio::test]
async fn a_service_without_its_data_stays_stopped_and_a_set_stays_apart_as_root() {
    let set = "  node: {image: db, volumes: ['state:/state'], deploy: {replicas: 2, placement: {constraints: [node.region != eu]}}}\nvolumes: {state: ,";
    let (cluster, location) = shop(&SHOP.replace("volumes: {", set)).await;
    cluster.touch("node-2", "/state", "second");
    let policy = Policy { off: true, ..Policy::default() };
    ask(&cluster, |reply| BackupRequest::Set {
        volume: name("uploads"),
        policy,
        reset: false,
        reply,
    })
    .await
    .unwrap();
    assert_eq!(back_up(&cluster, Selection::default()).await.len(), 4);
    assert_eq!(
        cluster.nodes[1].api.backups().await.unwrap().not_covered,
        ["volume uploads has opted out"]
    );

    let (new, all) = (start(&["eu", "eu"]).await, everything_from(location.path(), KEY));
    assert!(restore(&new, &all).await.unwrap_err().hint.contains("--ignore-placement"));
    assert_eq!(
        restore(&new, &Restore { ignores_placement: true, ..all }).await.unwrap().stopped,
        [name("web")]
    );
    new.until_state("web", ServiceState::Stopped).await;
    assert_ne!(new.running("node-1").await.0.cx.me, new.running("node-2").await.0.cx.me);
    assert_eq!([new.files("node-1", "/state").len(), new.files("node-2", "/state").len()], [0, 1]);
}

#[tokio::test]
async fn retention_ignores_partial_backups_and_failures_reach_the_status_as_root() {
    let (cluster, location) = shop(SHOP).await;
    let policy = Policy { keep: "1".parse().ok(), ..Policy::default() };
    ask(&cluster, |reply| BackupRequest::Set {
        volume: name("uploads"),
        policy,
        reset: false,
        reply,
    })
    .await
    .unwrap();
    back_up(&cluster, volume("uploads")).await;
    fill(&cluster, "two");
    let last = back_up(&cluster, volume("uploads")).await;
    shell(
        location.path(),
        "echo | restic --no-cache -r volume-* backup --stdin --host flocker --tag flocker-format=1,files=2,bytes=9",
    );
    ask(&cluster, |reply| BackupRequest::Prune(Selection::default(), reply)).await.unwrap();
    let listed: BackupList =
        ask(&cluster, |reply| BackupRequest::List(project(), Source::default(), reply))
            .await
            .unwrap();
    assert_eq!(listed.backups, last);
    let remove = |reply| BackupRequest::Remove { volume: name("uploads"), project: None, reply };
    assert_eq!(ask(&cluster, remove).await.unwrap_err().code, ErrorCode::Busy);

    // As if the shared directory were not mounted.
    shell(location.path(), "mkdir .away; mv * .away");
    ask(&cluster, |reply| BackupRequest::Create(Selection::default(), reply)).await.unwrap_err();
    assert_eq!(shell(location.path(), "ls; mv .away/* ."), "");
    let problems = format!("{:?}", cluster.nodes[0].api.status().await.unwrap().attention);
    assert!(
        problems.contains("the last backup failed for the definitions, db-volumes, uploads"),
        "{problems}"
    );

    cluster.nodes[0]
        .api
        .down(DownRequest { project: name("test"), volumes: true, purge: false })
        .await
        .unwrap();
    restore(
        &cluster,
        &Restore {
            selection: volume("uploads"),
            rename: Some(name("found")),
            ..Restore::default()
        },
    )
    .await
    .unwrap();
    assert_eq!(read(&cluster, "found", "-[a]*").await.unwrap(), "two");
    assert_eq!(ask(&cluster, remove).await.unwrap().backups, last);
    assert_eq!(shell(location.path(), "find volume-*/data -type f"), "");
}

#[tokio::test]
async fn a_generated_key_is_returned_until_it_has_been_shown_as_root() {
    let (cluster, location) = (start(&["test"]).await, tempfile::tempdir().unwrap());
    let enable = async || {
        let asked =
            Enable { location: Some(access(location.path(), KEY).location), ..Enable::default() };
        let key =
            ask(&cluster, |reply| BackupRequest::Enable(asked, reply)).await.unwrap().recovery_key;
        (key, cluster.nodes[0].api.status().await.unwrap().attention.len())
    };
    let (key, problems) = enable().await;
    assert!(key.is_some() && enable().await.0 == key);
    ask(&cluster, BackupRequest::KeyShown).await.unwrap();
    assert_eq!(enable().await, (None, problems - 1));
}

#[tokio::test]
async fn a_member_that_is_newer_than_the_backup_goes_with_its_release_as_root() {
    let (cluster, _location) = shop(SHOP).await;
    back_up(&cluster, Selection::default()).await;
    cluster.up(&SHOP.replace("'logs:/logs'", "'logs:/logs', /new")).await;
    back_up(&cluster, volume("uploads")).await;
    let plan = Restore { selection: project(), is_plan: true, ..Restore::default() };
    let plan = restore(&cluster, &plan).await.unwrap();
    assert!(plan.stopped.is_empty() && plan.points[0].consistent, "{plan:?}");
    assert!(plan.items.iter().any(|item| item.name == "db" && item.action == Action::Replace));
}

#[tokio::test]
async fn while_a_member_is_down_only_the_whole_project_is_restored_as_root() {
    let member = |name| {
        format!(
            "  {name}: {{image: db, expose: [1], volumes: ['{name}:/data'], x-flocker: {{member-of: db}}}}\n"
        )
    };
    let members = ["a", "b", "c"].map(member).concat();
    let (cluster, _location) =
        shop(&SHOP.replace("volumes: {", &format!("{members}volumes: {{a: , b: , c: , "))).await;
    for member in ["a", "b", "c"] {
        cluster.touch(member, "/data", "saved");
    }
    back_up(&cluster, project()).await;
    cluster.touch("a", "/data", "later");
    let stop = crate::api::ServiceRequest::Stop { service: name("b") };
    cluster.nodes[0].api.service(stop, mpsc::channel(1).0).await.unwrap();
    cluster.converge().await;
    let pid = cluster.running("a").await.1.pid;

    let replace = |selection| Restore { selection, may_replace: true, ..Restore::default() };
    let source = tempfile::tempdir().unwrap();
    let place = Place::Path(source.path().to_owned());
    let grant = Grant { readable: vec![place.clone()], ..Grant::default() };
    let from = flocker_protocol::messages::Location { place, node: None };
    let import =
        |reply| Request::Import { volume: name("a"), member: None, from, restart: true, reply };
    for refusal in [
        restore(&cluster, &replace(volume("a"))).await.unwrap_err(),
        Box::pin(request(&cluster, import, grant, "")).await.outcome.unwrap_err(),
    ] {
        assert!(refusal.message.ends_with("while b is down"), "{refusal:?}");
    }
    assert_eq!(cluster.running("a").await.1.pid, pid);
    assert_eq!(cluster.files("a", "/data"), ["later", "saved"]);

    restore(&cluster, &replace(project())).await.unwrap();
    assert_eq!(cluster.files("a", "/data"), ["saved"]);
}

#[tokio::test]
async fn an_emptied_location_is_noticed_although_nothing_has_changed_as_root() {
    let (cluster, location) = shop(SHOP).await;
    back_up(&cluster, project()).await;
    shell(location.path(), "rm */snapshots/*");
    assert_eq!(back_up(&cluster, volume("uploads")).await.len(), 2, "with the definitions");
    shell(location.path(), "rm -r ./*");
    let error =
        ask(&cluster, |reply| BackupRequest::Create(volume("uploads"), reply)).await.unwrap_err();
    assert!(error.hint.contains("backup enable"), "{error:?}");
    let status = cluster.nodes[0].api.backups().await.unwrap();
    assert!(status.repositories.iter().all(|row| row.age_ms.is_none()), "{status:?}");
    ask(&cluster, |reply| BackupRequest::Enable(Enable::default(), reply)).await.unwrap();
    assert_eq!(back_up(&cluster, project()).await.len(), 3);
}

#[tokio::test]
async fn a_backup_of_a_small_change_uploads_little_as_root() {
    let (cluster, location) = shop(SHOP).await;
    let uploads = &cluster.mounts("web")["/uploads"];
    shell(uploads, "for d in $(seq 100); do mkdir $d; echo $d >$d/file; done");
    let stored = || shell(location.path(), "cat volume-*/data/*/* | wc -c").trim().parse::<u64>();
    back_up(&cluster, volume("uploads")).await;
    let first = stored().unwrap();
    write(&uploads.join("new"), "new");
    // The kernel reuses the device number of the previous mount, unless another has taken it.
    let other = tempfile::tempdir().unwrap();
    shell(other.path(), "mount -t tmpfs tmpfs .");
    let second = ask(&cluster, |reply| BackupRequest::Create(volume("uploads"), reply)).await;
    shell(other.path(), "umount --lazy .");
    second.unwrap();
    let added = stored().unwrap() - first;
    assert!(added * 4 < first, "{added} bytes after {first}");
}
