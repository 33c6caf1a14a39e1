//! An agent thins snapshots before they fill its pool, and reports it.

use super::*;

/// Rewrites a file until more was written than the pool holds, then writes the exit code to the file `$1`.
const WRITER: &str = r#"
    (set -e; for _ in $(seq 40); do
        dd if=/dev/urandom of="$FLOCKER_VOLUME/dump" bs=1M count=6 conv=fsync status=none; sleep 1
    done)
    echo $? >"$1.new" && mv "$1.new" "$1""#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_on_zfs_give_way_before_a_write_fails() -> Result<()> {
    let network = Network::claim(1)?;
    let (mut mesh, Zfs(daemons)) = on_zfs(&network, 1).await?;
    ensure!(daemons[0].says("zfs set quota=160M tank/flocker"), "cannot limit the pool");
    let [script, result] = ["writer", "result"].map(|name| mesh.folder().join(name));
    File::create_new(&script)?.write_all(WRITER.as_bytes())?;
    let [script, output, binary] = [&script, &result, mesh.binary()].map(Path::display);
    let command = format!("sh {script} {output} & exec {binary} tally");
    mesh.deploy_command(&["sh", "-c", &command], &[], SNAPSHOT_EVERY).await?;
    mesh.until(0, Duration::from_secs(300), "the writer ends", |_| result.exists()).await?;
    ensure!(fs::read_to_string(&result)? == "0\n", "a write failed");
    has_told(&mesh.nodes()[0], "pool.low").await?;
    has_told(&mesh.nodes()[0], "snapshots.thinned").await?;
    mesh.stop().await
}
