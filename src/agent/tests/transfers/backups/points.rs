//! Projects are backed up and restored whole. These run in virtual time, with repositories in memory.

use flocker_agent::context::operation;
use flocker_agent::network::range;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_backup::schedule::Job;
use flocker_backup::{job, point};
use flocker_documents::isolation::Restrictions;
use flocker_records::view::sites_of;

use super::*;
use crate::agent::wiring::testing::DUAL_STORAGE;
use crate::api::{Destination, MoveRequest, NotifyRequest, ServiceRequest};

mod choices;

async fn unscheduled(regions: &[&str], file: &str) -> TestCluster {
    let cluster = TestCluster::in_regions(regions).await;
    cluster.stop_task("backups");
    shop_on(cluster, file).await.0
}

fn replace() -> Restore {
    Restore { selection: project(), may_replace: true, ..Restore::default() }
}

async fn plan(cluster: &TestCluster) -> Seen<Restored> {
    let planned = Restore { is_plan: true, ..replace() };
    let asked = |reply| Request::Backup(BackupRequest::Restore(planned, reply));
    Box::pin(request(cluster, asked, Grant::default(), "")).await
}

async fn remove_project(cluster: &TestCluster) {
    cluster.nodes[0]
        .api
        .down(DownRequest { project: name("test"), volumes: true, purge: false })
        .await
        .unwrap();
}

fn with(services: &str) -> String {
    SHOP.replace("volumes: {", &format!("{services}\nvolumes: {{"))
}

#[tokio::test]
async fn the_schedule_backs_a_project_up_from_one_point() {
    let (cluster, _) = shop_on(TestCluster::with_containers(2).await, SHOP).await;
    let policy = Policy { every: Some(Duration::from_secs(20)), ..Policy::default() };
    ask(&cluster, |reply| BackupRequest::Enable(Enable { policy, ..Enable::default() }, reply))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(70)).await;
    let listed: BackupList =
        ask(&cluster, |reply| BackupRequest::List(project(), Source::default(), reply))
            .await
            .unwrap();
    assert!((6..=8).contains(&listed.backups.len()), "{listed:?}");
    let seen = plan(&cluster).await;
    let planned = seen.outcome.unwrap();
    assert!(planned.points[0].consistent && planned.points[0].name.is_some(), "{}", seen.text);
    let [first, second] = [0, 1].map(|index| planned.items[index].backup.as_ref().unwrap().taken);
    assert_eq!(first, second);
}

#[tokio::test]
async fn the_next_master_uploads_the_same_point_or_says_that_it_could_not() {
    let cluster = unscheduled(&["test"; 3], SHOP).await;
    back_up(&cluster, project()).await;
    let cx = &cluster.nodes[0].cx;
    let settings = flocker_backup::settings(cx).unwrap();
    let volumes = point::covered(&cx.map_view()).remove(&name("test")).unwrap();
    fill(&cluster, "point");
    let uploads = point::take(cx, &settings, &name("test"), &volumes, "me").await.unwrap();
    fill(&cluster, "later");
    let moved = cluster.nodes[0].volume("uploads").id;
    let from = cluster.master_of(moved).await.cx.me;
    let to = cx.placement(moved).unwrap().replicas.into_iter().find(|node| *node != from).unwrap();
    let asked = MoveRequest { service: name("web"), to: Destination::Node(cx.name_of(to)) };
    cluster.nodes[0].api.move_service(asked, mpsc::channel(1).0).await.unwrap();
    for (id, mut upload) in uploads {
        if id != moved {
            upload.snapshot = Some(cx.guid());
        }
        let master = &cluster.master_of(id).await.cx;
        Box::pin(job::upload_now(master, id, upload, flocker_backup::unobserved())).await.unwrap();
    }
    assert!(plan(&cluster).await.text.contains("not from one instant: volume db-volumes"));
    let problems = format!("{:?}", cluster.nodes[0].api.status().await.unwrap().attention);
    assert!(problems.contains("is not from one instant"), "{problems}");
    restore(&cluster, &replace()).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["later", "later", "point"]);
}

#[tokio::test]
async fn members_that_were_added_since_a_backup_keep_their_data() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    back_up(&cluster, project()).await;
    let later = SHOP
        .replace("'logs:/logs'", "'logs:/logs', 'index:/index'")
        .replace("'uploads:/uploads'", "'uploads:/uploads', 'photos:/photos'")
        .replace("uploads: }", "uploads: , index: , photos: }");
    cluster.up(&later).await;
    cluster.settle().await;
    fill(&cluster, "later");
    let added = [("db", "/index"), ("web", "/photos")];
    added.iter().for_each(|(service, target)| cluster.touch(service, target, "new"));
    let done = restore(&cluster, &replace()).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    cluster.up(&later).await;
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    assert_eq!(added.map(|(service, target)| cluster.files(service, target)), [["new"]; 2]);
    let undo = serde_json::to_value(done).unwrap()["undo"][0].take();
    assert!(undo.as_str().unwrap().starts_with("flocker rollback --all -p test --point"), "{undo}");
}

#[tokio::test]
async fn a_restore_fails_if_no_live_replica_receives_its_data() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    let first = &cluster.nodes[0];
    if cluster.running("web").await.0.cx.me != first.cx.me {
        let request =
            MoveRequest { service: name("web"), to: Destination::Node(first.cx.name.clone()) };
        first.api.move_service(request, mpsc::channel(64).0).await.unwrap();
    }
    back_up(&cluster, project()).await;
    fill(&cluster, "later");
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.set_liveness(1, flocker_gossip::membership::Liveness::Live);
    cluster.cut_off(1);
    let asked = Restore { selection: volume("uploads"), ..replace() };
    let error = restore(&cluster, &asked).await.unwrap_err();
    assert!(error.message.contains("no replica has received"), "{error}");
}

#[tokio::test]
async fn the_code_goes_back_with_the_data_of_a_project() {
    Box::pin(restore_after_a_migration(project())).await;
}

#[tokio::test]
async fn the_code_goes_back_with_the_data_of_a_cluster() {
    Box::pin(restore_after_a_migration(Selection::default())).await;
}

async fn restore_after_a_migration(selection: Selection) {
    let cluster = unscheduled(&["test"; 2], &with("  app: {image: 'app:1'}")).await;
    back_up(&cluster, project()).await;
    cluster.up(&with("  app: {image: 'app:2'}\n  added: {image: app}")).await;
    cluster.settle().await;
    fill(&cluster, "migrated");
    back_up(&cluster, volume("uploads")).await;
    assert!(plan(&cluster).await.text.contains("has a newer backup"));
    restore(&cluster, &Restore { selection, ..replace() }).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    assert_eq!(cluster.nodes[0].service("app").engine.container().unwrap().image, "app:1");
    assert!(cluster.nodes[0].cx.map_view().service_named(&name("added")).is_none());
}

#[tokio::test]
async fn a_project_that_was_removed_and_deployed_again_finds_its_data() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    back_up(&cluster, volume("uploads")).await;
    assert_eq!(restore(&cluster, &replace()).await.unwrap_err().code, ErrorCode::NotFound);
    let first = back_up(&cluster, project()).await.into_iter().find_map(|it| it.origin.point);
    fill(&cluster, "two");
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    cluster.up(SHOP).await;
    cluster.settle().await;
    back_up(&cluster, volume("uploads")).await;
    restore(&cluster, &replace()).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["two"; 3]);

    let at = |at| Restore { source: Source { from: None, at }, leaves_stopped: true, ..replace() };
    assert_eq!(
        restore(&cluster, &at(Some("none".into()))).await.unwrap_err().code,
        ErrorCode::Usage
    );
    assert!(restore(&cluster, &at(first)).await.unwrap().stopped.is_empty());
    assert!(cluster.nodes[0].cx.map_view().services().all(|service| service.stopped));
    assert_eq!(read(&cluster, "uploads", "-[a]*").await.unwrap(), "one");
}

#[tokio::test]
async fn a_plain_directory_is_restored_outside_the_pool() {
    let file = SHOP.replace("uploads: }", "uploads: {x-flocker: {storage: dir}}}");
    let cluster = unscheduled(&[DUAL_STORAGE; 2], &file).await;
    assert_eq!(
        back_up(&cluster, project()).await.iter().filter(|backup| backup.is_outside_pool).count(),
        1
    );
    ask(&cluster, |reply| BackupRequest::Verify(project(), Source::default(), reply))
        .await
        .unwrap();
    remove_project(&cluster).await;
    // A start would convert the volume.
    restore(&cluster, &Restore { leaves_stopped: true, ..replace() }).await.unwrap();
    let id = cluster.nodes[0].volume("uploads").id;
    assert!(cluster.master_of(id).await.cx.backend.outside_pool(id).is_some());
    assert_eq!(read(&cluster, "uploads", "-[a]*").await.unwrap(), "one");
}

#[tokio::test]
async fn a_job_that_has_never_run_lacks_no_data() {
    let cluster = unscheduled(&["test"], SHOP).await;
    cluster
        .up(&with("  job: {image: app, volumes: [/a, /b], x-flocker: {schedule: '0 0 29 2 *'}}"))
        .await;
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    let done = restore(&cluster, &replace()).await.unwrap();
    assert!(done.stopped.is_empty() && done.missing.is_empty(), "{done:?}");
}

/// The members `a`, `b` and so on with these settings, backed up one by one in this order.
async fn members_backed_up_in_turn(settings: &[&str]) -> TestCluster {
    let mut file = SHOP.to_owned();
    for (member, own) in ('a'..='z').zip(settings) {
        let service = format!(
            "  {member}: {{image: db, expose: [1], volumes: ['of-{member}:/d'], x-flocker: {{member-of: store, {own}}}}}"
        );
        file = file.replace("volumes: {", &format!("{service}\nvolumes: {{of-{member}: , "));
    }
    let cluster = unscheduled(&["test"; 3], &file).await;
    for single in
        ["uploads", "db-volumes", "of-a", "of-b", "of-c"].into_iter().take(2 + settings.len())
    {
        tokio::time::sleep(Duration::from_secs(1)).await;
        back_up(&cluster, volume(single)).await;
    }
    cluster
}

#[tokio::test]
async fn members_with_older_backups_start_one_by_one_after_the_newest() {
    let cluster = members_backed_up_in_turn(&[""; 3]).await;
    let text = plan(&cluster).await.text;
    assert!(text.contains("member a ") && !text.contains("member c "), "{text}");
    // As if none were ready without a quorum.
    let set_starting =
        |is_starting| cluster.nodes.iter().for_each(|node| node.engine.set_starting(is_starting));
    set_starting(true);
    let watching = async {
        for expected in ["c", "ac"] {
            tokio::time::sleep(Duration::from_secs(40)).await;
            for member in ["a", "b", "c"] {
                assert_eq!(
                    cluster.instances(member).await.len(),
                    usize::from(expected.contains(member)),
                    "{member} of {expected}"
                );
            }
        }
        set_starting(false);
    };
    let asked = replace();
    assert!(!tokio::join!(restore(&cluster, &asked), watching).0.unwrap().points[0].consistent);
    cluster.settle().await;
}

#[tokio::test]
async fn a_replica_starts_only_if_its_fixed_primary_has_the_newer_backup() {
    let cluster = members_backed_up_in_turn(&["fixed-primary: true", ""]).await;
    let asked = |reply| Request::Backup(BackupRequest::Restore(replace(), reply));
    let seen = Box::pin(request(&cluster, asked, Grant::default(), "")).await;
    seen.outcome.unwrap();
    assert!(seen.text.contains("replica b stays stopped"), "{}", seen.text);
    cluster.running("a").await;
    assert!(cluster.nodes[0].service("b").stopped && cluster.instances("b").await.is_empty());

    back_up(&cluster, volume("of-a")).await;
    restore(&cluster, &replace()).await.unwrap();
    assert!(cluster.running("a").await.1.started < cluster.running("b").await.1.started);
}

#[tokio::test]
async fn receivers_and_the_range_come_back_with_everything_but_not_in_a_drill() {
    let cluster = unscheduled(&["test"], SHOP).await;
    cluster.stop_task("notifications");
    let cx = &cluster.nodes[0].cx;
    let url = SecretValue::new("https://alerts.invalid/hook".into());
    let add = NotifyRequest::Add { name: name("pager"), kind: None, url: url.clone() };
    flocker_notifications::handle(cx, add).await.unwrap();
    range::set(cx, "100.72.0.0/14", true).unwrap();
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    flocker_notifications::handle(cx, NotifyRequest::Remove { name: name("pager") }).await.unwrap();
    range::set(cx, "100.76.0.0/14", true).unwrap();
    let drill = restore(&cluster, &Restore { is_drill: true, is_plan: true, ..Restore::default() })
        .await
        .unwrap();
    assert!(drill.items.iter().all(|item| item.kind != "receiver" && item.kind != "network"));
    restore(&cluster, &Restore::default()).await.unwrap();
    let now = capture(cx, None);
    assert_eq!(now.receivers[0].url, url);
    assert_eq!(now.network_range.unwrap(), "100.72.0.0/14");
}

fn with_migration(tag: u8) -> String {
    with(&format!(
        "  migrate: {{image: 'app:{tag}', depends_on: [db]}}\n  \
         app: {{image: 'app:{tag}', depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
    ))
}

/// Ends the migration, and returns how many instances of the application ran beside it.
async fn migrate(cluster: &TestCluster, code: i32) -> usize {
    let (node, job) = cluster.running("migrate").await;
    let others = cluster.instances("app").await.len();
    node.engine.exit(job.service, code);
    tokio::time::sleep(Duration::from_secs(5)).await;
    others
}

const MIGRATION_RUNS: &str = "job migrate will run again";

#[tokio::test]
async fn a_restore_repeats_no_migration_that_its_data_has() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    cluster.up(&with_migration(1)).await;
    migrate(&cluster, 0).await;
    back_up(&cluster, project()).await;
    cluster.up(&with_migration(2)).await;
    migrate(&cluster, 0).await;
    // The second time, the definitions are the same.
    for is_removed in [false, false, true] {
        if is_removed {
            remove_project(&cluster).await;
        }
        assert!(!plan(&cluster).await.text.contains(MIGRATION_RUNS));
        restore(&cluster, &replace()).await.unwrap();
        cluster.until_state("migrate", ServiceState::Completed).await;
        cluster.running("app").await;
        assert_eq!(cluster.nodes[0].service("app").engine.container().unwrap().image, "app:1");
    }
}

#[tokio::test]
async fn the_dependant_of_a_restored_migration_waits_for_the_database() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let node = &cluster.nodes[0];
    let ask = async |request| node.api.service(request, mpsc::channel(1).0).await.unwrap();
    cluster.up(&with_migration(1)).await;
    migrate(&cluster, 0).await;
    ask(ServiceRequest::Stop { service: name("db") }).await;
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    // It waits in vain for the services that need the database.
    drop(restore(&cluster, &replace()).await);
    cluster.until_state("migrate", ServiceState::Completed).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cluster.instances("app").await.is_empty());
    ask(ServiceRequest::Start { service: name("db") }).await;
    cluster.running("app").await;
}

#[tokio::test]
async fn a_restore_of_data_from_a_failed_migration_names_the_earlier_one_and_runs_it_first() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    cluster.up(&with_migration(1)).await;
    migrate(&cluster, 0).await;
    cluster.up(&with_migration(2)).await;
    migrate(&cluster, 1).await;
    back_up(&cluster, project()).await;
    assert!(plan(&cluster).await.text.contains(MIGRATION_RUNS));
    let asked = replace();
    let (done, others) = tokio::join!(restore(&cluster, &asked), migrate(&cluster, 0));
    done.unwrap();
    assert_eq!(others, 0);
    assert_eq!(cluster.instances("app").await.len(), 1);
}

#[tokio::test]
async fn a_migration_that_a_restore_repeats_waits_for_the_restored_database() {
    let file = |tag| {
        with_migration(tag)
            .replace("    image: db\n", "    image: db\n    healthcheck: {test: probe}\n")
            .replace("depends_on: [db]}", "depends_on: {db: {condition: service_healthy}}}")
    };
    let cluster = unscheduled(&["test"], SHOP).await;
    for (tag, code) in [(1, 0), (2, 1)] {
        cluster.up(&file(tag)).await;
        migrate(&cluster, code).await;
    }
    back_up(&cluster, project()).await;
    let engine = &cluster.nodes[0].engine;
    let before = cluster.running("db").await.1.pid;
    let start_slowly = async {
        let is_stopped = async || cluster.instances("db").await.is_empty().then_some(());
        eventually("the database is stopped", is_stopped).await;
        engine.set_starting(true);
        assert_ne!(cluster.running("db").await.1.pid, before);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(cluster.instances("migrate").await.is_empty());
        engine.set_starting(false);
        migrate(&cluster, 0).await;
    };
    let asked = replace();
    tokio::join!(restore(&cluster, &asked), start_slowly).0.unwrap();
}

#[tokio::test]
async fn definitions_that_are_newer_than_the_data_do_not_vouch_for_a_migration() {
    let cluster = unscheduled(&["test"], SHOP).await;
    cluster.up(&with_migration(1)).await;
    migrate(&cluster, 0).await;
    let cx = &cluster.nodes[0].cx;
    let settings = flocker_backup::settings(cx).unwrap();
    let volumes = point::covered(&cx.map_view()).remove(&name("test")).unwrap();
    let uploads = point::take(cx, &settings, &name("test"), &volumes, "me").await.unwrap();
    for (id, upload) in uploads {
        Box::pin(job::upload_now(cx, id, upload, flocker_backup::unobserved())).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    Box::pin(job::run_now(cx, None, Job::Backup, flocker_backup::unobserved())).await.unwrap();
    assert!(plan(&cluster).await.text.contains(MIGRATION_RUNS));
}

#[tokio::test]
async fn a_restore_does_not_run_the_earlier_version_of_a_failed_task() {
    let cluster = unscheduled(&["test"], SHOP).await;
    for (tag, code, state) in [(1, 0, ServiceState::Completed), (2, 1, ServiceState::Failed)] {
        let job = format!("  migrate: {{image: 'app:{tag}', deploy: {{mode: replicated-job}}}}");
        cluster.up(&with(&job)).await;
        let (node, task) = cluster.running("migrate").await;
        node.engine.exit(task.service, code);
        cluster.until_state("migrate", state).await;
    }
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    restore(&cluster, &replace()).await.unwrap();
    cluster.until_state("migrate", ServiceState::Failed).await;
}

#[tokio::test]
async fn a_restore_runs_no_task_again() {
    let cluster = unscheduled(&["test"; 2], SHOP).await;
    cluster
        .up(&with(
            "  seed: {image: app, command: [seed], depends_on: [db]}\n  \
             import: {image: app, command: [import], restart: 'no'}",
        ))
        .await;
    let ends = [("seed", 0, ServiceState::Completed), ("import", 1, ServiceState::Failed)];
    for (task, code, state) in ends {
        let (node, instance) = cluster.running(task).await;
        node.engine.exit(instance.service, code);
        cluster.until_state(task, state).await;
    }
    back_up(&cluster, project()).await;
    for is_removed in [false, true] {
        if is_removed {
            remove_project(&cluster).await;
        }
        restore(&cluster, &replace()).await.unwrap();
        cluster.running("web").await;
        for (task, _, state) in ends {
            cluster.until_state(task, state).await;
            assert!(cluster.instances(task).await.is_empty(), "{task}");
        }
    }
}

#[tokio::test]
async fn a_backup_leaves_an_interrupted_restore_to_be_resumed() {
    let cluster = TestCluster::without_controllers(1).await;
    let cx = &cluster.nodes[0].cx;
    let subject = Subject::Project(name("test"));
    let op = operation::begin(cx, subject.clone(), Kind::Restore, "").await.unwrap();
    op.step("download").await.unwrap();
    drop(op);
    assert_eq!(point::admit(cx, &name("test")).await.unwrap_err().code, ErrorCode::Busy);
    assert!(operation::is_replacing_data(cx, &subject));
}

#[tokio::test]
async fn a_project_whose_volumes_have_opted_out_gets_its_latest_release() {
    let cluster = unscheduled(&["test"], SHOP).await;
    back_up(&cluster, project()).await;
    for volume in ["uploads", "db-volumes"].map(name) {
        let policy = Policy { off: true, ..Policy::default() };
        ask(&cluster, |reply| BackupRequest::Set { volume, policy, reset: false, reply })
            .await
            .unwrap();
    }
    cluster.up(&with("  added: {image: app}")).await;
    back_up(&cluster, project()).await;
    assert!(plan(&cluster).await.outcome.unwrap().items.iter().any(|item| item.name == "added"));
}

#[tokio::test]
async fn a_named_backup_is_restored_although_its_volume_is_newer_than_the_other_backups() {
    let cluster = unscheduled(&["test"], SHOP).await;
    back_up(&cluster, project()).await;
    add_extra(&cluster).await;
    let made = back_up(&cluster, volume("extra")).await;
    let at = made.iter().find(|own| own.volume.is_some()).map(|own| own.name().to_owned());
    let asked = Restore { source: Source { from: None, at }, is_plan: true, ..replace() };
    let planned = restore(&cluster, &asked).await.unwrap();
    assert_eq!(planned.items.iter().filter(|item| item.backup.is_some()).count(), 3);
}

#[tokio::test]
async fn a_drill_takes_no_route_of_an_original_that_is_down() {
    let cluster = unscheduled(&["test"], SHOP).await;
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    let drill = Restore { rename: Some(name("drill")), isolation: Restrictions::ALL, ..replace() };
    restore(&cluster, &drill).await.unwrap();
    assert_eq!(cluster.nodes[0].cx.map_view().routes().count(), 0);

    let file = SHOP.replace("expose: [5432]", "ports: ['15432:5432']");
    let reply = cluster.try_up_as("drill", &file, |_| {}).await.unwrap();
    assert!(format!("{reply:?}").contains("does not take"), "{reply:?}");
    let view = cluster.nodes[0].cx.map_view();
    assert_eq!(view.routes().count(), 0);
    assert!(view.project(&name("drill")).unwrap().endpoints[&name("db")].ports.is_empty());
}

#[tokio::test]
async fn a_restore_keeps_later_access_rules_and_brings_saved_ones_back() {
    let file = |route: &str| {
        with(&format!("  added: {{image: app, expose: [1], x-flocker: {{routes: [{route}]}}}}"))
    };
    let cluster = unscheduled(&["test"], &file("http://a.x")).await;
    let assert_restricted = || {
        let view = cluster.nodes[0].cx.map_view();
        let sites = sites_of(&view);
        assert_eq!(sites.on("a.x").len(), 1);
        assert!(sites.rules()["http://a.x"].restricts());
    };
    back_up(&cluster, project()).await;
    cluster.up(&file("{url: http://a.x, allow: 10.0.0.1}")).await;
    restore(&cluster, &replace()).await.unwrap();
    assert_restricted();
    cluster.settle().await;
    back_up(&cluster, project()).await;
    remove_project(&cluster).await;
    restore(&cluster, &replace()).await.unwrap();
    assert_restricted();
}

#[tokio::test]
async fn a_restore_returns_to_the_routes_of_its_file_and_knows_where_each_came_from() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let node = &cluster.nodes[0];
    let routes = || Vec::from_iter(node.cx.map_view().routes().map(|route| route.key.to_string()));
    node.run("flocker route add http://added.test web").await.unwrap();
    back_up(&cluster, project()).await;
    let moved = SHOP.replace("http://shop.test", "http://later.test");
    cluster.up(&moved).await;
    restore(&cluster, &replace()).await.unwrap();
    assert_eq!(routes(), ["http://added.test", "http://shop.test"]);
    cluster.settle().await;
    cluster.up(&moved).await;
    assert_eq!(routes(), ["http://added.test", "http://later.test"]);
}

/// Deploys the service `added` with the volume `extra`.
async fn add_extra(cluster: &TestCluster) {
    let file = with("  added: {image: app, volumes: ['extra:/extra']}");
    cluster.up(&file.replace("{data:", "{extra: , data:")).await;
    cluster.settle().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn a_volume_that_is_newer_than_the_point_keeps_its_data_or_gets_it_back() {
    let cluster = unscheduled(&["test"], SHOP).await;
    back_up(&cluster, project()).await;
    add_extra(&cluster).await;
    cluster.touch("added", "/extra", "saved");
    back_up(&cluster, volume("extra")).await;
    cluster.touch("added", "/extra", "later");
    restore(&cluster, &replace()).await.unwrap();
    assert!(read(&cluster, "extra", "later").await.is_some());
    for selection in [project(), Selection::default()] {
        remove_project(&cluster).await;
        let done = restore(&cluster, &Restore { selection, ..replace() }).await.unwrap();
        assert!(done.points[0].consistent && done.items.iter().all(|item| item.name != "added"));
        add_extra(&cluster).await;
        assert_eq!(cluster.files("added", "/extra"), ["saved"]);
    }
}

/// Makes a backup without the tags that release 0.3.0 lacks.
async fn back_up_as_before(cluster: &TestCluster, volume: &str) {
    let cx = &cluster.nodes[0].cx;
    let id = cluster.nodes[0].volume(volume).id;
    let definitions = job::run_now(cx, None, Job::Backup, flocker_backup::unobserved());
    Box::pin(definitions).await.unwrap();
    let settings = flocker_backup::settings(cx).unwrap();
    let mut uploads = point::take(cx, &settings, &name("test"), &[id], "me").await.unwrap();
    let upload = Upload { origin: Origin::default(), ..uploads.remove(&id).unwrap() };
    Box::pin(job::run(cx, Some(id), Job::Backup, Some(upload), flocker_backup::unobserved()))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[tokio::test]
async fn backups_of_the_previous_release_give_the_latest_data_of_every_volume() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let back_up_shop = async || {
        back_up_as_before(&cluster, "db-volumes").await;
        back_up_as_before(&cluster, "uploads").await;
    };
    back_up_shop().await;
    add_extra(&cluster).await;
    cluster.touch("added", "/extra", "saved");
    back_up_as_before(&cluster, "extra").await;
    remove_project(&cluster).await;
    restore(&cluster, &replace()).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    assert_eq!(cluster.files("added", "/extra"), ["saved"]);

    // The new `extra` has no backup, which is no reason to take older data for the others.
    fill(&cluster, "two");
    back_up_shop().await;
    remove_project(&cluster).await;
    assert_eq!(restore(&cluster, &replace()).await.unwrap().missing, [name("extra")]);
    assert_eq!(read(&cluster, "uploads", "-[a]*").await.unwrap(), "two");
}

#[tokio::test]
async fn an_unreadable_repository_keeps_its_points_whole_and_lets_the_others_be_pruned() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let policy = Policy { keep: "1".parse().ok(), ..Policy::default() };
    ask(&cluster, |reply| BackupRequest::Enable(Enable { policy, ..Enable::default() }, reply))
        .await
        .unwrap();
    let made = back_up(&cluster, project()).await;
    let broken = made.into_iter().find(|own| own.volume == Some(name("db-volumes"))).unwrap();
    cluster.set_unreadable(Some(broken.repository));
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        ask(&cluster, |reply| BackupRequest::Create(project(), reply)).await.unwrap_err();
    }
    let node = &cluster.nodes[0];
    for subject in [Some(node.volume("uploads").id), None] {
        Box::pin(job::run_now(&node.cx, subject, Job::Upkeep, flocker_backup::unobserved()))
            .await
            .unwrap();
    }
    cluster.set_unreadable(None);
    let listed: BackupList =
        ask(&cluster, |reply| BackupRequest::List(volume("uploads"), Source::default(), reply))
            .await
            .unwrap();
    assert_eq!(listed.backups.len(), 2);
    assert_eq!(plan(&cluster).await.outcome.unwrap().points[0].name, broken.origin.point);
}
