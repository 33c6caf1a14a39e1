//! A restore asks where it cannot know which data is meant, and a deletion is checked.

use flocker_gossip::map::Edit;
use flocker_protocol::moment::Moment;

use super::*;

fn at(time: &str, asked: Restore) -> Restore {
    Restore { source: Source { from: None, at: Some(time.to_owned()) }, ..asked }
}

async fn pause(minutes: u64) {
    tokio::time::sleep(Duration::from_secs(60 * minutes)).await;
}

/// Loses the data, and deploys the project with new volumes that say "empty".
async fn lose_and_deploy(cluster: &TestCluster) {
    remove_project(cluster).await;
    cluster.up(SHOP).await;
    cluster.settle().await;
    fill(cluster, "empty");
}

async fn back_up_point(cluster: &TestCluster) -> String {
    back_up(cluster, project()).await.into_iter().find_map(|backup| backup.origin.point).unwrap()
}

#[tokio::test]
async fn a_restore_asks_which_volume_of_a_name_is_meant_until_one_has_been_restored() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let good = back_up_point(&cluster).await;
    lose_and_deploy(&cluster).await;
    let empty = back_up_point(&cluster).await;
    let file = Restore { selection: volume("uploads"), path: Some("x".into()), ..replace() };
    for asked in [
        replace(),
        Restore { is_plan: true, ..replace() },
        Restore { selection: volume("uploads"), ..replace() },
        Restore { selection: Selection::default(), ..replace() },
        Restore { rename: Some(name("drill")), ..replace() },
        file,
    ] {
        let error = restore(&cluster, &asked).await.unwrap_err();
        assert!(error.hint.contains(&good) && error.hint.contains(&empty), "{error:?}");
    }
    ask(&cluster, |reply| BackupRequest::Verify(project(), Source::default(), reply))
        .await
        .unwrap();

    restore(&cluster, &at(&good, replace())).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
    let error = restore(&cluster, &replace()).await.unwrap_err();
    assert!(error.hint.contains(&empty), "the latest backup is still the empty one: {error:?}");

    // Both a replaced volume and one that a restore creates continue the earlier data.
    for text in ["two", "three"] {
        fill(&cluster, text);
        back_up_point(&cluster).await;
        remove_project(&cluster).await;
        restore(&cluster, &replace()).await.unwrap();
        assert_eq!(contents(&cluster, "").await, [text; 3]);
    }
}

#[tokio::test]
async fn a_time_before_a_volumes_oldest_backup_is_refused() {
    let cluster = unscheduled(&["test"], SHOP).await;
    back_up_point(&cluster).await;
    pause(2).await;
    lose_and_deploy(&cluster).await;
    pause(2).await;
    back_up_point(&cluster).await;
    for selection in [project(), volume("uploads")] {
        let asked = at("1m ago", Restore { selection, ..replace() });
        let error = restore(&cluster, &asked).await.unwrap_err();
        assert!(error.hint.starts_with("its oldest is from"), "{error:?}");
    }
    restore(&cluster, &at("3m ago", replace())).await.unwrap();
    assert_eq!(contents(&cluster, "").await, ["one"; 3]);
}

#[tokio::test]
async fn backups_that_the_location_keeps_are_not_reported_as_deleted() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let policy = Policy { keep: "1".parse().ok(), ..Policy::default() };
    ask(&cluster, |reply| BackupRequest::Enable(Enable { policy, ..Enable::default() }, reply))
        .await
        .unwrap();
    back_up_point(&cluster).await;
    pause(1).await;
    back_up_point(&cluster).await;
    cluster.set_append_only(true);
    let prune = |reply| BackupRequest::Prune(volume("uploads"), reply);
    let error = ask(&cluster, prune).await.unwrap_err();
    assert!(error.message.contains("still has 1 of 1"), "{error:?}");

    remove_project(&cluster).await;
    let remove = |reply| BackupRequest::Remove { volume: name("uploads"), project: None, reply };
    let error = ask(&cluster, remove).await.unwrap_err();
    assert!(error.message.contains("still has 2 of 2"), "{error:?}");
    cluster.set_append_only(false);
    assert_eq!(ask(&cluster, remove).await.unwrap().backups.len(), 2);
}

#[tokio::test]
async fn a_plan_shows_the_time_in_its_zone_and_the_future_is_refused() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let made = back_up(&cluster, project()).await;
    let taken = made.iter().find(|backup| backup.volume.is_some()).unwrap().taken;
    pause(2).await;
    let now = cluster.nodes[0].cx.clock.wall();
    let tokyo = Moment::parse("2027-01-01T00:00+09:00", now).unwrap().zone;
    let time = tokyo.show(taken + Duration::from_secs(60));
    let planned = at(&time, Restore { is_plan: true, ..replace() });
    let asked = |reply| Request::Backup(BackupRequest::Restore(planned, reply));
    let Seen { outcome, text } = Box::pin(request(&cluster, asked, Grant::default(), "")).await;
    outcome.unwrap();
    let note = format!("for {time}, the data is from {}", tokyo.show(taken));
    assert!(text.contains(&note), "{text}");

    let local_time = time.replace(" +09:00", "");
    let error = restore(&cluster, &at(&local_time, replace())).await.unwrap_err();
    assert!(error.message.contains("is in the future"), "{error:?}");
}

#[tokio::test]
async fn a_restore_of_a_volume_asks_although_the_project_has_another_name_now() {
    let cluster = unscheduled(&["test"], SHOP).await;
    let good = back_up_point(&cluster).await;
    let old = cluster.nodes[0].volume("uploads").id;
    remove_project(&cluster).await;
    // A project keeps its volumes' names after `down`, so another would get `main-uploads`.
    let gone = [Edit::DeleteVolume(old), Edit::DeleteProject(name("test"))];
    cluster.nodes[0].cx.map.edit(gone).unwrap();
    cluster.converge().await;
    cluster.try_up_as("main", SHOP, |_| {}).await.unwrap();
    cluster.settle().await;
    back_up(&cluster, volume("uploads")).await;
    let asked = Restore { selection: volume("uploads"), ..replace() };
    let error = restore(&cluster, &asked).await.unwrap_err();
    assert!(error.hint.contains(&format!("-p test --at {good}")), "{error:?}");
}
