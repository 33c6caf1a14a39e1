//! A way back survives the loss of a node, and a node that misses a request.

use flocker_agent::catalog::browse;
use flocker_base::VolumeId;
use tokio::time::Instant;

use super::*;

/// The lease of a test cluster, the failover, and the start of the service.
const FAILOVER_LIMIT: Duration = Duration::from_secs(60);

/// `db` runs its second version on the last of three nodes, and has written a file since the first.
async fn start_on_last_node() -> (TestCluster, VolumeId) {
    let cluster = start(3, &["db:data"]).await;
    move_to(&cluster, "db", 2).await;
    take_point(&cluster, "first").await.unwrap();
    deploy(&cluster, "2", &["db:data"]).await;
    cluster.touch("db", "/data", "migrated");
    sleep(Duration::from_secs(10)).await;
    let data = cluster.nodes[0].volume("data").id;
    (cluster, data)
}

/// Cuts the last node off while its storage is held at this step.
async fn lose_master_at(
    cluster: &TestCluster,
    step: Operation,
    is_due: impl Fn() -> bool,
) -> Instant {
    let _held = cluster.nodes[2].hold_at(step, is_due).await;
    cluster.cut_off(2);
    Instant::now()
}

/// Cuts the last node off as it begins to replace the files.
async fn lose_master(cluster: &TestCluster) -> Instant {
    lose_master_at(cluster, Operation::Rollback, || true).await
}

async fn interruption_advice(node: &TestNode) -> Vec<String> {
    let problems = node.api.status_report().await.unwrap().problems.into_iter();
    let own = problems.filter(|problem| problem.kind == ProblemKind::OperationInterrupted);
    own.filter_map(|problem| problem.entry.command).collect()
}

#[tokio::test]
async fn the_rollback_of_a_project_goes_on_at_the_new_master() {
    let (cluster, _) = start_on_last_node().await;
    let node = &cluster.nodes[0];
    let (done, lost) = tokio::join!(roll_back(node, to(None)), lose_master(&cluster));
    let undo = done.unwrap().kept;
    assert!(lost.elapsed() < FAILOVER_LIMIT, "{:?}", lost.elapsed());
    assert_eq!((version(&cluster, "db"), cluster.files("db", "/data")), ("1".into(), vec![]));
    roll_back(node, to(undo.as_deref())).await.unwrap();
    assert_eq!(cluster.files("db", "/data"), ["migrated"]);
}

#[tokio::test]
async fn the_rollback_of_a_service_goes_on_at_the_new_master() {
    let (cluster, _) = start_on_last_node().await;
    let request = RollbackRequest { service: name("db"), to: None, data: true };
    let returning = cluster.nodes[0].api.rollback(request, mpsc::channel(1).0);
    let (done, lost) = tokio::join!(returning, lose_master(&cluster));
    done.unwrap();
    assert!(lost.elapsed() < FAILOVER_LIMIT, "{:?}", lost.elapsed());
    assert_eq!((version(&cluster, "db"), cluster.files("db", "/data")), ("1".into(), vec![]));
}

#[tokio::test]
async fn a_master_that_was_cut_off_does_not_repeat_the_rollback_that_others_have_finished() {
    let (cluster, data) = start_on_last_node().await;
    let others = async {
        lose_master(&cluster).await;
        let node = &cluster.nodes[0];
        while version(&cluster, "db") != "1" || node.service("db").stopped {
            sleep(Duration::from_millis(100)).await;
        }
        cluster.master_of(data).await;
        cluster.touch("db", "/data", "paid");
        cluster.heal().await;
    };
    tokio::join!(roll_back(&cluster.nodes[2], to(None)), others).0.unwrap_err();
    cluster.settle().await;
    assert_eq!(cluster.files("db", "/data"), ["paid"]);
}

#[tokio::test]
async fn the_rollback_of_a_volume_ends_with_a_command_that_works_at_the_new_master() {
    let (cluster, _) = start_on_last_node().await;
    let node = &cluster.nodes[0];
    let return_to = |snapshot: &str| {
        let snapshot = snapshot.to_owned();
        let request = VolumeRequest::Rollback { volume: name("data"), snapshot, dry_run: false };
        node.api.volume(request, mpsc::channel(1).0)
    };
    let (done, lost) = tokio::join!(return_to("first"), lose_master(&cluster));
    assert!(lost.elapsed() < FAILOVER_LIMIT, "{:?}", lost.elapsed());
    let hint = done.unwrap_err().hint;
    let id = hint.strip_prefix("to continue: flocker snapshot rollback /data ").expect(&hint);
    return_to(id).await.unwrap();
    assert_eq!(cluster.files("db", "/data"), [""; 0]);
}

#[tokio::test]
async fn the_restore_of_a_file_ends_with_advice_that_works_at_the_new_master() {
    // The restore of a database stops its service, and so takes a while.
    const SAVED: &str = "SQLite format 3\0old";
    let (cluster, data) = start_on_last_node().await;
    let master = &cluster.nodes[2];
    master.write(data, "app.db", SAVED);
    take_point(&cluster, "good").await.unwrap();
    master.write(data, "app.db", "new");
    sleep(Duration::from_secs(10)).await;
    let restore = |snapshot: &str| {
        let request = VolumeRequest::Restore {
            volume: name("data"),
            snapshot: snapshot.to_owned(),
            path: b"app.db".to_vec().into(),
            into: None,
            dry_run: false,
        };
        cluster.nodes[0].api.volume(request, mpsc::channel(1).0)
    };
    let file = master.live(data).unwrap().join("app.db");
    let is_restored = || std::fs::read_to_string(&file).is_ok_and(|content| content == SAVED);
    let cut = lose_master_at(&cluster, Operation::Snapshot, is_restored);
    let (done, lost) = tokio::join!(restore("good"), cut);
    assert!(lost.elapsed() < FAILOVER_LIMIT, "{:?}", lost.elapsed());
    let hint = done.unwrap_err().hint;
    restore(hint.strip_prefix("repeat the command with snapshot ").expect(&hint)).await.unwrap();
    assert_eq!(cluster.master_of(data).await.read(data, "app.db"), SAVED);
}

#[tokio::test]
async fn a_move_whose_master_is_lost_ends_after_the_failover() {
    let (cluster, data) = start_on_last_node().await;
    let target = &cluster.nodes[1];
    let move_db = || {
        let to = Destination::Node(target.cx.name.clone());
        let request = MoveRequest { service: name("db"), to };
        cluster.nodes[0].api.move_service(request, mpsc::channel(64).0)
    };
    let is_moving = || cluster.nodes[2].cx.volumes.locks.holder(data).is_some();
    let cut = lose_master_at(&cluster, Operation::Snapshot, is_moving);
    let (done, lost) = tokio::join!(move_db(), cut);
    assert!(lost.elapsed() < FAILOVER_LIMIT, "{:?}", lost.elapsed());
    let hint = done.unwrap_err().hint;
    if target.cx.holds(data).is_some() {
        assert!(hint.contains("nothing is left to move"), "{hint}");
    } else {
        assert_eq!(hint, "to continue: flocker move /db --to node-2");
        move_db().await.unwrap();
    }
}

#[tokio::test]
async fn the_only_holder_of_a_snapshot_is_asked_again_and_never_taken_to_lack_it() {
    let cluster = TestCluster::with_containers(2).await;
    let mut alone = file("1", &["db:data"]);
    alone["volumes"]["data"]["x-flocker"] = json!({"replicas": 0, "remote-replicas": 0});
    release(&cluster, &alone).await;
    cluster.settle().await;
    take_point(&cluster, "first").await.unwrap();
    let holder = cluster.master_of(cluster.nodes[0].volume("data").id).await.cx.me;
    let index = cluster.nodes.iter().position(|node| node.cx.me == holder).unwrap();
    let asker = &cluster.nodes[1 - index];
    let volume = name("data");

    cluster.set_liveness(index, Liveness::Live);
    cluster.cut_off(index);
    let unanswered = browse::find(&asker.cx, &volume, "first").await;
    assert_eq!(unanswered.err().map(|error| error.code), Some(ErrorCode::Busy));
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        cluster.heal().await;
    };
    let (found, ()) = tokio::join!(browse::find(&asker.cx, &volume, "first"), heal);
    assert_eq!(found.unwrap().snapshot.nodes, [holder]);
}

#[tokio::test]
async fn status_advises_no_rollback_whose_snapshots_are_gone() {
    for has_replaced_data in [true, false] {
        let cluster = start_with_old_point().await;
        let node = &cluster.nodes[0];
        let project = name("test");
        let subject = Subject::Project(project.clone());
        let command = to(Some("first")).command();
        let op = operation::begin(&node.cx, subject, Kind::Rollback, &command).await.unwrap();
        op.step("stop").await.unwrap();
        replacement::stop(&node.cx, &project, &mpsc::channel(1).0).await.unwrap();
        let mut undo = None;
        if has_replaced_data {
            undo = Some(replacement::keep_undo_point(&node.cx, &op, &project).await.unwrap().name);
        }
        op.end_or_stand::<()>(Err(ApiError::internal("it has failed"))).await.unwrap_err();
        assert_eq!(interruption_advice(node).await, [command]);

        remove_old_snapshots(node);
        if has_replaced_data {
            assert_eq!(interruption_advice(node).await, [to(undo.as_deref()).command()]);
            roll_back(node, to(undo.as_deref())).await.unwrap();
        } else {
            assert_eq!(interruption_advice(node).await, ["flocker start -p test /db"]);
            let request = ServiceRequest::Start { service: name("db") };
            node.api.service(request, mpsc::channel(1).0).await.unwrap();
        }
        assert_eq!(interruption_advice(node).await, [""; 0]);
        assert_eq!(cluster.files("db", "/data"), ["later"]);
    }
}
