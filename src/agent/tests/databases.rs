//! Tests of `flocker_plan::deploy::project::databases` on whole agents.

use crate::agent::wiring::testing::TestCluster;
use crate::api::ProjectOutcome;

const REDIS: &str = r#"{"Architecture":"any","Config":{"Entrypoint":["docker-entrypoint.sh"],
        "Cmd":["redis-server"],"WorkingDir":"/data"}}"#;
const POSTGRES: &str = r#"{"Architecture":"any","Config":{"Cmd":["postgres"],
        "Env":["PGDATA=/var/lib/postgresql/18/docker"],"Volumes":{"/var/lib/postgresql":{}}}}"#;

fn serve(cluster: &mut TestCluster, image: &'static str) {
    cluster.override_docker(0, move |head| head.contains("/images/").then_some((200, image)));
}

#[tokio::test]
async fn a_known_server_gets_a_volume_for_data_that_the_file_does_not_mount() {
    let mut cluster = TestCluster::with_containers(1).await;
    let cases = [
        (REDIS, "", "/data"),
        (REDIS, "command: --appendonly yes", "/data"),
        (REDIS, "command: [sh, -c, 'cd . && exec valkey-server --dir /srv/kv/']", "/srv/kv"),
        (REDIS, "command: mongod --dbpath=/db", "/db"),
        (REDIS, "command: redis-cli -h redis-server ping", ""),
        (REDIS, "entrypoint: sleep 1", ""),
        (REDIS, "working_dir: /app", ""),
        (REDIS, "tmpfs: /data", ""),
        (REDIS, "deploy: {replicas: 2}", ""),
        (POSTGRES, "", "/var/lib/postgresql"),
        (POSTGRES, "volumes: [/var/lib/postgresql/data]", "/var/lib/postgresql"),
        (
            POSTGRES,
            "volumes: [/var/lib/postgresql/data], environment: [PGDATA=/var/lib/postgresql/data]",
            "",
        ),
        (POSTGRES, "environment: [PGDATA=/pg]", "/var/lib/postgresql /pg"),
    ];
    for (index, (image, settings, expected)) in cases.into_iter().enumerate() {
        serve(&mut cluster, image);
        let project = format!("p{index}");
        let file = format!("services: {{db{index}: {{image: own, {settings}}}}}");
        cluster.try_up_as(&project, &file, |_| {}).await.expect(settings);
        let view = cluster.nodes[0].cx.map_view();
        let record = &view.project(&project.parse().expect("a name")).expect("a project").spec;
        let kept: Vec<_> = record.image_volumes.values().flatten().cloned().collect();
        assert_eq!(kept.join(" "), expected, "{settings}");
    }
}

#[tokio::test]
async fn no_empty_volume_hides_the_data_of_a_database_that_runs_without_one() {
    let mut cluster = TestCluster::with_containers(1).await;
    let file = "services: {db: {image: own}}";
    cluster.up(file).await;
    let before = cluster.nodes[0].service("db");
    serve(&mut cluster, REDIS);
    let outcome = cluster.try_up(file).await.expect("deploys").outcome;
    let ProjectOutcome::Deployed(reply) = outcome else { panic!("{outcome:?}") };
    assert!(reply.warnings.concat().contains("data at /data"), "{reply:?}");
    assert_eq!(cluster.nodes[0].service("db"), before);
}

#[tokio::test]
async fn a_database_keeps_its_volume_when_a_script_starts_it() {
    let mut cluster = TestCluster::with_containers(1).await;
    serve(&mut cluster, REDIS);
    cluster.up("services: {db: {image: own}}").await;
    cluster.settle().await;
    let volume = cluster.nodes[0].service("db").volume_id().expect("a volume");
    cluster.up("services: {db: {image: own, command: /start.sh}}").await;
    assert_eq!(cluster.nodes[0].service("db").volume_id(), Some(volume));
}
