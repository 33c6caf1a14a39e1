//! What deployments and commands do to a project's data, on nodes whose containers are fakes.

use flocker_agent::service::secrets;
use flocker_base::Name;
use flocker_records::{lifecycle, projects};
use flocker_releases::deployment::projects::write;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    ApiError, BundleRequest, DownRequest, ErrorCode, FileRequest, Operations as _, ProjectOutcome,
    ProjectReply, ProjectRequest, RollbackRequest, SecretRequest, ServiceRequest, VolumeChanged,
    VolumeEdit, VolumeReply, VolumeRequest,
};
use crate::engine::bundle;
use crate::engine::fake::NO_SUCH_PROGRAM;
use crate::manifest::{SecretSource, SecretValue};

/// A file with the service `app`, which has these keys and mounts.
fn file(keys: &str, mounts: &str, volumes: &str) -> String {
    let update =
        if keys.contains("deploy:") { "" } else { "deploy: {update_config: {monitor: 0s}}," };
    let image = if keys.contains("image:") { "" } else { "image: 'app:1'," };
    format!(
        "services: {{app: {{{image} {update} {keys} expose: [1], volumes: [{mounts}]}}}}\nvolumes: {{{volumes}}}\n"
    )
}

async fn deployed(size: u8, file: &str) -> TestCluster {
    let mut cluster = TestCluster::with_containers(size).await;
    cluster.declare_image_volumes();
    up(&cluster, file).await;
    cluster
}

/// Deploys, waits for the services, and returns the warnings.
async fn up(cluster: &TestCluster, file: &str) -> String {
    warnings(cluster, cluster.try_up(file).await).await
}

async fn warnings(cluster: &TestCluster, reply: Result<ProjectReply, ApiError>) -> String {
    cluster.settle().await;
    let ProjectOutcome::Deployed(reply) = reply.expect("deploys").outcome else {
        panic!("no deployment")
    };
    reply.warnings.join("\n")
}

async fn wait(cluster: &TestCluster) -> Result<(), ApiError> {
    let request = ServiceRequest::Await { services: vec![name("app")], within_ms: 60_000 };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.map(drop)
}

async fn change(cluster: &TestCluster, request: VolumeRequest) -> Result<VolumeChanged, ApiError> {
    match cluster.nodes[0].api.volume(request, mpsc::channel(1).0).await? {
        VolumeReply::Changed(done) => Ok(done),
        other => panic!("{other:?}"),
    }
}

async fn edit(cluster: &TestCluster, request: VolumeEdit) -> Result<VolumeChanged, ApiError> {
    cluster.nodes[0].api.edit_volume(request, mpsc::channel(1).0).await
}

async fn snapshot(cluster: &TestCluster, volume: &str) -> String {
    let taken = change(cluster, VolumeRequest::Snapshot { volume: name(volume) }).await;
    taken.expect("takes a snapshot").snapshot.expect("a snapshot")
}

async fn has_file(cluster: &TestCluster, volume: &str, snapshot: &str, path: &str) -> bool {
    let (volume, snapshot, path) =
        (name(volume), snapshot.to_owned(), path.as_bytes().to_vec().into());
    cluster.nodes[0].api.file(FileRequest { volume, snapshot, path }).await.is_ok()
}

async fn restore(
    cluster: &TestCluster,
    volume: &str,
    snapshot: String,
    path: &str,
) -> VolumeChanged {
    let (volume, path) = (name(volume), path.as_bytes().to_vec().into());
    let done = change(
        cluster,
        VolumeRequest::Restore { volume, snapshot, path, into: None, dry_run: false },
    )
    .await;
    cluster.settle().await;
    done.expect("restores")
}

async fn roll_back(cluster: &TestCluster, data: bool) -> Result<(), ApiError> {
    let request = RollbackRequest { service: name("app"), to: None, data };
    cluster.nodes[0].api.rollback(request, mpsc::channel(1).0).await.map(drop)
}

#[tokio::test]
async fn a_volumes_name_selects_its_data_alone_and_in_a_group() {
    for (mounts, others) in [("'rows:/rows'", ""), ("'rows:/rows', 'logs:/logs'", "logs: ,")] {
        let named =
            |dataset: &str| file("", mounts, &format!("{others} rows: {{name: rows-{dataset}}}"));
        let cluster = deployed(1, &named("live")).await;
        cluster.touch("app", "/rows", "live");

        let plan = cluster.try_up_as("test", &named("test"), |request| request.plan = true).await;
        let ProjectOutcome::Planned(plan) = plan.expect("plans").outcome else { panic!("no plan") };
        let mut lines = plan.changes.iter().flat_map(|change| &change.fields);
        let line = lines.find(|line| line.field == "data at /rows").expect("a line for the mount");
        assert_eq!(line.before.as_deref(), Some("volume rows-live"));
        assert_eq!(line.after.as_deref(), Some("volume rows, new and empty"));

        let warnings = up(&cluster, &named("test")).await;
        assert!(
            warnings.contains("the data at /rows is left behind in volume rows-live"),
            "{warnings}"
        );
        assert!(cluster.files("app", "/rows").is_empty());
        cluster.touch("app", "/rows", "test");
        let names = cluster.nodes[0].api.names().await.expect("names").projects.remove(0).volumes;
        assert_ne!(names[&name("rows")], names[&name("rows-live")], "both can be reached");

        up(&cluster, &named("live")).await;
        assert_eq!(cluster.files("app", "/rows"), ["live"]);
        roll_back(&cluster, false).await.expect("rolls back");
        assert_eq!(cluster.files("app", "/rows"), ["test"]);
    }
}

#[tokio::test]
async fn down_with_volumes_keeps_the_data_of_bind_mounts() {
    let alone = "services: {app: {image: a, expose: [1], volumes: ['./data:/data']}, other: {image: b, expose: [1], volumes: ['cache:/cache']}}\nvolumes: {cache: }";
    for (text, user) in [
        (alone.to_owned(), "other"),
        (file("", "'./data:/data', 'cache:/cache'", "cache: "), "app"),
    ] {
        let cluster = deployed(1, &text).await;
        cluster.touch("app", "/data", "today");
        cluster.touch(user, "/cache", "stale");
        let request = DownRequest { project: name("test"), volumes: true, purge: false };
        let reply = cluster.nodes[0].api.down(request).await.expect("removes the project");
        assert!(reply.warnings[..].join("\n").contains("the data of ./data is kept"), "{reply:?}");
        up(&cluster, &text).await;
        assert_eq!(cluster.files("app", "/data"), ["today"]);
        assert!(cluster.files(user, "/cache").is_empty());
    }
}

#[tokio::test]
async fn a_restored_member_reaches_its_service_and_leaves_the_others() {
    let cluster = deployed(2, &file("", "'pics:/pics', 'index:/index'", "pics: , index: ")).await;
    cluster.touch("app", "/pics", "good");
    let taken = snapshot(&cluster, "app-volumes").await;
    cluster.touch("app", "/pics", "damaged");
    cluster.touch("app", "/index", "later");
    let before = cluster.running("app").await.1.pid;

    let done = restore(&cluster, "app-volumes", taken, "pics").await;
    assert_ne!(cluster.running("app").await.1.pid, before, "it mounts the restored directory");
    assert_eq!(
        [cluster.files("app", "/pics"), cluster.files("app", "/index")],
        [["good"], ["later"]]
    );
    assert!(has_file(&cluster, "app-volumes", &done.kept.expect("a branch"), "pics/damaged").await);

    let (volume, member) = (name("app-volumes"), name("pics"));
    let removal = edit(&cluster, VolumeEdit::RemoveMember { volume, member, dry_run: false }).await;
    assert_eq!(removal.expect_err("it is mounted").code, ErrorCode::Busy);
}

#[tokio::test]
async fn a_restore_restarts_a_service_only_if_it_replaces_what_that_has_mounted() {
    let subpath = "{type: volume, source: data, target: /inner, volume: {subpath: a/b}}";
    let cluster = deployed(1, &file("", &format!("'data:/data', {subpath}"), "data: ")).await;
    cluster.touch("app", "/inner", "file");
    let taken = snapshot(&cluster, "data").await;
    for (path, restarts) in [("a/b/file", false), ("a", true)] {
        let before = cluster.running("app").await.1.pid;
        restore(&cluster, "data", taken.clone(), path).await;
        assert_eq!(cluster.running("app").await.1.pid != before, restarts, "{path}");
    }
}

#[tokio::test]
async fn an_update_that_forms_a_group_is_rolled_back() {
    let cluster = deployed(1, &file("", "'data:/auto/data'", "data: ")).await;
    cluster.touch("app", "/auto/data", "rows");
    let early = snapshot(&cluster, "data").await;
    let keys = format!("image: 'app:volume', command: [{NO_SUCH_PROGRAM}],");
    cluster.up(&file(&keys, "'data:/auto/data'", "data: ")).await;
    let error = wait(&cluster).await.expect_err("it failed");
    assert!(error.message.contains("rolled back"), "{error}");
    cluster.settle().await;
    assert!(cluster.nodes[0].service("app").command.is_empty());
    assert_eq!(cluster.files("app", "/auto/data"), ["rows"]);
    assert!(
        has_file(&cluster, "data", &early, "data/rows").await,
        "old snapshots have the new layout"
    );

    cluster.touch("app", "/auto/data", "later");
    roll_back(&cluster, true).await.expect("returns to the snapshot from before the group");
    assert_eq!(cluster.files("app", "/auto/data"), ["rows"]);
}

#[tokio::test]
async fn a_rollback_returns_the_secret_that_a_deployment_changed() {
    for mounts in ["'data:/data'", ""] {
        let cluster = TestCluster::with_containers(2).await;
        let deploy = async |value: &str, monitor: &str| {
            let keys = format!(
                "secrets: [key], restart: always, deploy: {{update_config: {{monitor: {monitor}}}}},"
            );
            let text = file(&keys, mounts, "data: ") + "secrets: {key: {environment: KEY}}";
            let source = SecretSource::Value(SecretValue::new(value.into()));
            let set = |request: &mut ProjectRequest| {
                request.project.deployment.secrets[0].source = source;
            };
            cluster.try_up_as("test", &text, set).await.expect("deploys");
        };
        let value = || {
            let (cx, service) = (&cluster.nodes[0].cx, cluster.nodes[0].service("app"));
            secrets::files(cx, &cx.map_view(), &service).expect("opens")[0].value.to_vec()
        };
        deploy("valid", "0s").await;
        wait(&cluster).await.expect("it runs");
        let (first, old) = cluster.running("app").await;
        deploy("typo", "1h").await;
        let (node, new) = eventually("an instance has the new value", async || {
            let mut all = cluster.instances("app").await.into_iter();
            all.find(|(node, instance)| (node.cx.me, instance.pid) != (first.cx.me, old.pid))
        })
        .await;
        node.engine.exit(new.service, 1);
        assert!(wait(&cluster).await.expect_err("it failed").message.contains("rolled back"));
        assert_eq!(value(), b"valid");

        deploy("rotated", "0s").await;
        wait(&cluster).await.expect("it is updated");
        for expected in [&b"valid"[..], b"rotated"] {
            roll_back(&cluster, false).await.expect("rolls back");
            assert_eq!(value(), expected);
        }
        let set = SecretRequest::Set {
            name: "key".parse().expect("a name"),
            value: SecretValue::new("manual".into()),
        };
        cluster.nodes[0].api.secret(set).await.expect("sets");
        roll_back(&cluster, false).await.expect_err("no revision differs");
        assert_eq!(value(), b"manual");
    }
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "it writes a user's files")]
async fn another_checkout_does_not_erase_the_files_of_a_bind_mount() {
    let cluster = TestCluster::with_containers(1).await;
    let deploy = async |directory: &str, files: &[&str], adopt| {
        let (local, mut data) = (tempfile::tempdir().expect("a directory"), Vec::new());
        for file in files {
            let content = if file.starts_with('.') { "" } else { file };
            std::fs::write(local.path().join(file), content).expect("writes");
        }
        bundle::pack(local.path(), bundle::Ownership::default(), &mut data).expect("packs");
        let id = bundle::identify(&data[..]).expect("a bundle");
        for request in [
            BundleRequest::Append { id: id.clone(), offset: 0, data },
            BundleRequest::Commit(id.clone()),
        ] {
            cluster.nodes[0].api.bundle(request).await.expect("uploads");
        }
        let attach = |request: &mut ProjectRequest| {
            request.adopt = adopt;
            request.project.storage.local_files().for_each(|files| files.bundle = Some(id.clone()));
        };
        let reply =
            cluster.try_up_from("test", directory, &file("", "'./media:/media'", ""), attach).await;
        (
            warnings(&cluster, reply).await.contains("its volume keeps them"),
            cluster.files("app", "/media").join(" "),
        )
    };
    for (directory, files, adopt, warns, expected) in [
        ("/first", &[".gitkeep", "draft", "photo"][..], None, false, ".gitkeep draft photo"),
        ("/first", &[".gitkeep", "photo"], None, false, ".gitkeep photo"),
        ("/first", &[".gitkeep"], None, true, ".gitkeep photo"),
        ("/second", &[".gitkeep"], None, true, ".gitkeep photo"),
        ("/second", &["logo"], None, true, ".gitkeep logo photo"),
        ("/second", &["logo"], Some(false), false, "logo"),
    ] {
        assert_eq!(
            deploy(directory, files, adopt).await,
            (warns, expected.to_owned()),
            "{directory} {files:?}"
        );
    }
}

#[tokio::test]
async fn a_refusal_does_not_name_the_program_of_a_process() {
    let process =
        "services: {app: {command: [hunter2], volumes: ['data:/data']}}\nvolumes: {data: }";
    let cluster = TestCluster::with_containers(1).await;
    cluster.try_up_as("test", process, |_| {}).await.expect("deploys");
    let container = file("image: shop,", "'data:/data'", "data: ");
    let error =
        cluster.try_up_from("test", "/shop", &container, |_| {}).await.expect_err("refused");
    assert!(error.message.ends_with("would run another program on its data"), "{error:?}");
}

#[tokio::test]
async fn another_application_does_not_get_a_projects_data_unless_it_is_adopted() {
    let application = |image: &str| file(&format!("image: '{image}',"), "'data:/data'", "data: ");
    let cluster = deployed(1, &application("wiki:1")).await;
    cluster.touch("app", "/data", "pages");
    for is_down in [false, true] {
        if is_down {
            cluster.nodes[0]
                .api
                .down(DownRequest { project: name("test"), volumes: false, purge: false })
                .await
                .expect("removes it");
        }
        let error = cluster
            .try_up_from("test", "/shop", &application("shop:1"), |_| {})
            .await
            .expect_err("refused");
        assert!(
            error.message.contains("would run shop on the data of wiki")
                && error.hint.contains("--adopt"),
            "{error:?}"
        );
    }
    cluster
        .try_up_from("test", "/ci", &application("wiki:2"), |_| {})
        .await
        .expect("a new version");
    let adopt = |request: &mut ProjectRequest| request.adopt = Some(true);
    warnings(&cluster, cluster.try_up_from("test", "/shop", &application("shop:1"), adopt).await)
        .await;
    assert_eq!(cluster.files("app", "/data"), ["pages"]);
}

#[tokio::test]
async fn a_named_snapshot_reaches_a_new_replica_and_stays_until_it_is_removed() {
    let policy =
        |replicas: u8| format!("data: {{x-flocker: {{replicas: {replicas}, remote-replicas: 0}}}}");
    let cluster = deployed(2, &file("", "'data:/data'", &policy(0))).await;
    let give = async |text: &str| {
        edit(
            &cluster,
            VolumeEdit::NameSnapshot {
                volume: name("data"),
                snapshot: None,
                name: text.to_owned(),
            },
        )
        .await
    };
    cluster.touch("app", "/data", "first");
    give("v1.0").await.expect("names a snapshot");
    for text in ["v1.0", "", "a/b", "-a", "newest", "2026-12-30", "app-revision-1", &"n".repeat(65)]
    {
        assert_eq!(give(text).await.expect_err(text).code, ErrorCode::Usage, "{text}");
    }
    cluster.touch("app", "/data", "second");
    snapshot(&cluster, "data").await;
    cluster.converge().await;
    up(&cluster, &file("", "'data:/data'", &policy(1))).await;
    let holders = async || {
        let request = VolumeRequest::Snapshots { volume: name("data"), most: 100 };
        let reply = cluster.nodes[0].api.volume(request, mpsc::channel(1).0).await;
        let Ok(VolumeReply::Snapshots(list)) = reply else { panic!("{reply:?}") };
        list.snapshots
            .iter()
            .find(|snapshot| snapshot.labels == ["v1.0"])
            .map(|named| named.nodes.len())
    };
    eventually("the new replica has it", async || holders().await.filter(|count| *count == 2))
        .await;
    assert!(has_file(&cluster, "data", "v1.0", "first").await);
    assert!(!has_file(&cluster, "data", "v1.0", "second").await);

    let remove = VolumeRequest::RemoveSnapshot {
        volume: name("data"),
        snapshot: "v1.0".to_owned(),
        dry_run: false,
    };
    change(&cluster, remove).await.expect("removes it");
    assert_eq!(holders().await, None);
}

#[tokio::test]
async fn what_an_older_node_would_get_wrong_is_refused() {
    let cluster = deployed(2, &file("", "'data:/data'", "data: ")).await;
    cluster.change_member(1, |member| member.facts.version = "0.2.0".to_owned());
    let renamed = cluster.try_up(&file("", "'rows:/data'", "rows: ")).await.map(drop);
    let named = edit(
        &cluster,
        VolumeEdit::NameSnapshot { volume: name("data"), snapshot: None, name: "v1".to_owned() },
    )
    .await;
    for refused in [renamed, named.map(drop)] {
        assert!(refused.expect_err("refused").message.contains("node-2 runs release 0.2.0"));
    }
}

#[tokio::test]
async fn the_plan_names_the_services_that_will_differ_from_docker_compose() {
    let file = "services:
  same: {image: a, restart: always, volumes: [/data]}
  unset: {image: a, volumes: [/data]}
  pair: {image: a, restart: on-failure, expose: [1], deploy: {replicas: 2}}
  retried: {image: a, restart: on-failure, deploy: {replicas: 2}}
  batch: {image: a, restart: 'no', deploy: {replicas: 2}}
  checked: {image: a, restart: always, volumes: [/data], healthcheck: {test: 'true'}}
  worker: {image: a, restart: always}";
    let cluster = TestCluster::with_containers(1).await;
    let plan = cluster.try_up_as("test", file, |request| request.plan = true).await.unwrap();
    let named = plan
        .notes
        .iter()
        .filter_map(|note| note.strip_prefix("unlike under Docker Compose")?.rsplit(' ').next());
    assert_eq!(Vec::from_iter(named), ["(pair)", "(checked)"]);
}

#[tokio::test]
async fn a_deployment_of_some_services_keeps_the_history_of_the_others() {
    let cluster = TestCluster::with_containers(1).await;
    let file = "services: {a: {image: old, volumes: [/a]}, b: {image: b, volumes: [/b]}}";
    cluster.up(file).await;
    cluster.settle().await;
    cluster.up(&file.replace("old", "new").replace("image: b", "image: b, profiles: [b]")).await;
    let history = projects::history(&cluster.nodes[0].cx.map_view(), &name("test")).unwrap();
    assert_eq!((history.services.len(), history.mounts.len()), (2, 2));
}

#[tokio::test]
async fn a_project_of_release_0_3_keeps_its_container_names_until_it_is_down() {
    let cluster = TestCluster::with_containers(1).await;
    let (node, project) = (&cluster.nodes[0], Name::new("test").unwrap());
    let is_named_after = async |image: &str| {
        cluster.try_up(&format!("services: {{web: {{image: {image}}}}}")).await.unwrap();
        cluster.settle().await;
        let container = lifecycle::container(&node.cx.map_view(), &node.service("web"));
        container
            .unwrap()
            .unwrap()
            .options
            .label(crate::engine::docker::label::WANTED_NAME)
            .is_some()
    };
    assert!(is_named_after("first").await);
    let record = node.cx.map_view().project(&project).unwrap().spec.clone();
    let mut old = projects::history(&node.cx.map_view(), &project).unwrap();
    old.has_compose_names = false;
    write(&node.cx, &record, Some(&old)).await.unwrap();
    node.cx.until_map(|view| !projects::has_compose_names(view, &project)).await;
    assert!(!is_named_after("second").await);
    node.api.down(DownRequest { project, volumes: false, purge: false }).await.unwrap();
    assert!(is_named_after("second").await);
}

#[tokio::test]
async fn a_blank_value_does_not_erase_a_stored_secret() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let text = file("secrets: [key],", "", "") + "secrets: {key: {environment: KEY}}";
    let deploy = async |value: &str, plan: bool| {
        let source = SecretSource::Value(SecretValue::new(value.into()));
        let set = |request: &mut ProjectRequest| {
            request.project.deployment.secrets[0].source = source;
            request.plan = plan;
        };
        cluster.try_up_as("test", &text, set).await
    };
    let stored = || {
        let files = secrets::files(&node.cx, &node.cx.map_view(), &node.service("app"));
        files.expect("opens")[0].value.to_vec()
    };
    deploy("", false).await.expect("an optional secret can begin empty");
    deploy("valid", false).await.expect("deploys");
    let name = || "key".parse().expect("a name");
    for blank in ["", "\n", "username=anna,password=,vers=3"] {
        let set = SecretRequest::Set { name: name(), value: SecretValue::new(blank.into()) };
        for error in [
            deploy(blank, true).await.expect_err("the plan is refused"),
            deploy(blank, false).await.expect_err("it is refused"),
            node.api.secret(set).await.expect_err("it is refused"),
        ] {
            assert!(error.hint.contains("flocker secret set key --empty"), "{error:?}");
        }
        assert_eq!(stored(), b"valid");
    }
    node.api.secret(SecretRequest::Clear { name: name() }).await.expect("clears");
    deploy("", false).await.expect("the value is the same");
    assert_eq!(stored(), b"");
}
