//! A volume is backed up by the schedule, verified and restored on each backend. It is large enough for
//! its second backup to skip unchanged files, and one changes without a change of its size or time.

use super::*;

const FILL: &str = "mkdir in; cd in; echo old >note; touch -d 2020-01-01 note; ln note same; ln -s note link; \
     printf 'SQLite format 3\\0old' >app.db; echo old log >app.db-wal; \
     truncate -s 260M sparse; mkfifo pipe; chown -R 70:71 .; chmod 710 .";
const CHANGE: &str = "echo new >note; touch -d 2020-01-01 note";
const DESCRIBE: &str = "stat -c '%u:%g %a' .; stat -c '%n %F %u:%g %a %h %s' *; cat note";

async fn round_trip(mut mesh: Mesh) -> Result<()> {
    let (node, work) = (&mesh.nodes()[0], tempfile::tempdir()?);
    let path = |name| work.path().join(name).display().to_string();
    let inside = async |script: &str| {
        node.run(&[
            "service",
            "exec",
            "tally",
            "--",
            "sh",
            "-ec",
            &format!("cd $FLOCKER_VOLUME; {script}"),
        ])
        .await
    };
    mesh.deploy(SNAPSHOT_EVERY).await?;
    mesh.until(0, PATIENCE, "the service runs", |status| running_on(status).is_some()).await?;
    inside(FILL).await?;
    node.run(&["backup", "enable", &path("backups"), "--every", "10s"]).await?;
    let began = SystemClock.boot();
    while node.client().backups().await?.repositories[1].age_ms.is_none() {
        ensure!(
            since(began) < 180_000,
            "no scheduled backup: {:?}",
            node.client().backups().await?
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    node.run(&["backup", "disable"]).await?;
    let expected = inside(&format!("cd in; {CHANGE}; {DESCRIBE}")).await?;
    let created = node.run(&["backup", "create", VOLUME]).await?;
    ensure!(created.contains("metadata"), "the second backup has read every file: {created}");
    node.run(&["backup", "verify"]).await?;
    inside("rm -r in").await?;
    node.run(&["backup", "restore", VOLUME, "--replace"]).await?;
    let found = inside(&format!("cd in; {DESCRIBE}")).await?;
    ensure!(found == expected, "it has\n{found}\nand not\n{expected}");
    inside("rm in/note").await?;
    node.run(&["backup", "restore", VOLUME, "--path", "in/note"]).await?;
    ensure!(inside("cat in/note").await?.trim() == "new");
    inside("cd in; echo new log >app.db-wal; echo index >app.db-shm").await?;
    node.run(&["backup", "restore", VOLUME, "--path", "in/app.db"]).await?;
    let journals = inside("cat in/app.db-*").await?;
    ensure!(journals.trim() == "old log", "the SQLite database has the journals {journals}");
    mesh.judge_logs()?;
    mesh.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_dir() -> Result<()> {
    round_trip(Mesh::start_with(&NODES[..1], &["--storage", "dir"]).await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_btrfs() -> Result<()> {
    let mesh = Mesh::start_with(&NODES[..1], &STORAGE).await?;
    let _mounted = Mounted(vec![mesh.nodes()[0].state_dir().join("pool")]);
    round_trip(mesh).await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_zfs_fuse() -> Result<()> {
    let network = Network::claim(1)?;
    let (mesh, _zfs) = on_zfs(&network, 1).await?;
    round_trip(mesh).await
}
