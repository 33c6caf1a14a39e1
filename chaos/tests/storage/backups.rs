//! A volume is backed up by the schedule, verified and restored on each backend. It is large enough for
//! its second backup to skip unchanged files, and one changes without a change of its size or time.

use flocker_base::durable;

use super::*;

const FILL: &str = "mkdir in; cd in; echo old >note; touch -d 2020-01-01 note; ln note same; ln -s note link; \
     printf 'SQLite format 3\\0old' >app.db; echo old log >app.db-wal; \
     truncate -s 260M sparse; mkfifo pipe; chown -R 70:71 .; chmod 710 .";
const CHANGE: &str = "echo new >note; touch -d 2020-01-01 note";
const DESCRIBE: &str = "stat -c '%u:%g %a' .; stat -c '%n %F %u:%g %a %h %s' *; cat note";

/// Runs a script in the service's volume.
async fn in_volume(node: &Node, script: &str) -> Result<String> {
    let script = format!("cd $FLOCKER_VOLUME; {script}");
    node.run(&["service", "exec", "tally", "--", "sh", "-ec", &script]).await
}

async fn round_trip(mut mesh: Mesh) -> Result<()> {
    let (node, work) = (&mesh.nodes()[0], tempfile::tempdir()?);
    let path = |name| work.path().join(name).display().to_string();
    let inside = async |script: &str| in_volume(node, script).await;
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

/// A restore that finds the file `hold` beside this script renames it to `held`, and waits until that is gone.
const GATED_RESTIC: &str = r#"#!/bin/sh
gate=${0%/*}
if [ "$1" = restore ] && mv "$gate/hold" "$gate/held" 2>/dev/null; then
  while [ -e "$gate/held" ]; do sleep 0.05; done
  exit 1
fi
PATH=${PATH#*:}
exec restic "$@"
"#;

/// Each node runs [`GATED_RESTIC`], from the directory with its name in `gates`.
async fn with_gated_restic(network: &Network, gates: &Path) -> Result<Mesh> {
    let folder = tempfile::Builder::new().prefix("flocker-chaos-").tempdir()?;
    let binary = binary::flocker()?;
    let mut nodes = Vec::new();
    for ((name, region), host) in NODES.into_iter().zip(1..) {
        let gate = gates.join(name);
        fs::create_dir(&gate)?;
        durable::write_plain(&gate.join("restic"), GATED_RESTIC.as_bytes(), 0o700)?;
        let search = format!("{}:{}", gate.display(), std::env::var("PATH")?);
        let mut node = Node::new(name, region, network.address(host), folder.path(), &binary);
        node.set_environment(vec![("PATH".to_owned(), search.into())]);
        nodes.push(node);
    }
    Mesh::of_nodes(nodes, folder, binary).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_loses_its_master_names_a_command_that_works_as_root() -> Result<()> {
    let network = Network::claim(3)?;
    let work = tempfile::tempdir()?;
    let mut mesh = with_gated_restic(&network, work.path()).await?;
    let location = work.path().join("backups").display().to_string();
    mesh.deploy(SNAPSHOT_EVERY).await?;
    let master = mesh.master(0).await?;
    let asker = usize::from(master == 0);
    let node = &mesh.nodes()[asker];
    in_volume(node, "echo saved >note").await?;
    node.run(&["backup", "enable", &location]).await?;
    node.run(&["backup", "disable"]).await?;
    node.run(&["backup", "create", VOLUME]).await?;
    in_volume(node, "echo damaged >note").await?;

    let gate = work.path().join(NODES[master].0);
    File::create_new(gate.join("hold"))?;
    let restoring = tokio::process::Command::new(mesh.binary())
        .args(["backup", "restore", VOLUME, "--replace"])
        .env("FLOCKER_SOCKET", node.client().socket())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let held = gate.join("held");
    mesh.until(master, PATIENCE, "the master restores the files", |_| held.exists()).await?;
    mesh.node_mut(master)?.kill().await?;
    fs::remove_file(held)?;
    let ended = tokio::time::timeout(PATIENCE, restoring.wait_with_output()).await??;
    let said = String::from_utf8_lossy(&ended.stderr);
    let advice = said.split_once("run: flocker ").and_then(|(_, rest)| rest.split_once(';'));
    let (command, _) = advice.with_context(|| format!("it names no command: {said}"))?;

    let node = &mesh.nodes()[asker];
    node.run(&Vec::from_iter(command.split_whitespace())).await?;
    ensure!(in_volume(node, "cat note").await?.trim() == "saved");
    mesh.judge_logs()?;
    mesh.stop().await
}
