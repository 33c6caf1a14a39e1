//! Another program fills the disk of a node's state directory.

use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};

use super::*;

/// A node with a running service, on a disk of its own.
struct Server {
    mesh: Mesh,
    live: PathBuf,
    _mounted: Mounted,
    disk: tempfile::TempDir,
}

fn shell(directory: &Path, script: &str) -> Result<()> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output()?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(())
}

/// Whether a pool's file owns all its blocks. The pool's size is rounded down to a mebibyte.
fn is_allocated(file: &Path) -> bool {
    file.metadata().is_ok_and(|file| file.blocks() * 512 + (1 << 20) > file.len())
}

impl Server {
    async fn start(storage: &str) -> Result<Self> {
        let disk = tempfile::tempdir()?;
        shell(disk.path(), "mount -t tmpfs -o size=1g disk $PWD")?;
        let mounted = Mounted(vec![disk.path().to_owned()]);
        let options = ["--storage", storage];
        let mesh = Mesh::start_in(disk.path(), &NODES[..1], &options, &binary::flocker()?).await?;
        mesh.deploy_at(0, SNAPSHOT_EVERY).await?;
        let status = mesh.until(0, PATIENCE, "the service runs", |s| settled(s, 1)).await?;
        if storage == "btrfs" {
            // If the disk fills while the pool grows, the pool gives that step's blocks back, and the disk has room again.
            let file = mesh.nodes()[0].state_dir().join("pool.btrfs");
            mesh.until(0, PATIENCE, "the pool has its largest size", |_| is_allocated(&file))
                .await?;
        }
        let pool = if storage == "dir" { "volumes" } else { "pool/flocker" };
        let live = format!("{pool}/volumes/{}/live", status.volumes[0].id);
        let live = mesh.nodes()[0].state_dir().join(live);
        Ok(Self { mesh, live, _mounted: mounted, disk })
    }

    fn fill(&self) -> Result<()> {
        shell(self.disk.path(), "! cat /dev/zero >>big")
    }

    fn free(&self) -> Result<()> {
        shell(self.disk.path(), "rm big")
    }

    /// Takes the pool's blocks away, as a thinly provisioned disk could, until btrfs aborts.
    fn break_pool(&mut self) -> Result<()> {
        self.mesh.node_mut(0)?.pause()?;
        let state = self.mesh.nodes()[0].state_dir();
        let frozen = Frozen::new(state.join("pool"))?;
        // Blocks that were never written count as holes.
        let file = File::options().write(true).open(state.join("pool.btrfs"))?;
        let length = file.metadata()?.len();
        let mut end = 0;
        while end < length {
            let start = seek(&file, SeekFrom::Hole(end))?;
            end = seek(&file, SeekFrom::Data(start)).unwrap_or(length + 1);
            fallocate(
                &file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                start,
                end - start,
            )?;
        }
        drop(frozen);
        self.fill()?;
        shell(
            &state,
            "seq 1500000 | split -a 4 -b 1500 - pool/small || true; ! btrfs filesystem sync pool",
        )?;
        self.mesh.node_mut(0)?.resume()
    }

    async fn await_critical(&self, text: &str) -> Result<()> {
        let is_reported = |status: &Status| {
            let mut all = status.attention.iter();
            all.any(|entry| {
                entry.severity == flocker::api::Severity::Critical && entry.text.contains(text)
            })
        };
        self.mesh.until(0, PATIENCE * 2, text, is_reported).await.map(drop)
    }

    async fn await_recovery(&self) -> Result<()> {
        let writes = |status: &Status| {
            settled(status, 1) && shell(&self.live, "echo again >again; sync again").is_ok()
        };
        self.mesh.until(0, PATIENCE * 2, "the volume takes writes", writes).await?;
        self.mesh.nodes()[0].run(&["snapshot", "create", VOLUME]).await.map(drop)
    }

    async fn start_agent(&mut self) -> Result<()> {
        let node = self.mesh.node_mut(0)?;
        node.start(None)?;
        node.wait_until_up().await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_full_disk_the_agent_lives_and_starts_and_a_copy_fails_or_is_kept() -> Result<()> {
    for (storage, is_reserved) in [("btrfs", true), ("dir", false)] {
        let mut server = Server::start(storage).await?;
        server.fill()?;
        let is_copied = shell(&server.live, "seq 1000000 >upload").is_ok();
        ensure!(is_copied == is_reserved, "on {storage}, copied: {is_copied}");
        server.await_critical("is full").await?;
        server.mesh.node_mut(0)?.kill().await?;
        server.fill()?;
        server.start_agent().await?;
        server.free()?;
        server.await_recovery().await?;
        if is_copied {
            shell(
                &server.live,
                "test \"$(dd if=upload iflag=direct bs=1M | cksum)\" = \"$(seq 1000000 | cksum)\"",
            )?;
        }
        server.mesh.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_pool_is_critical_and_returns_by_itself() -> Result<()> {
    let mut server = Server::start("btrfs").await?;
    shell(&server.live, "echo kept >file; sync file")?;
    server.break_pool()?;
    server.await_critical("not writable").await?;
    server.free()?;
    server.await_recovery().await?;
    shell(&server.live, "grep kept file")?;
    server.mesh.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_crashed_on_a_failed_pool_starts_again() -> Result<()> {
    let mut server = Server::start("btrfs").await?;
    server.break_pool()?;
    server.mesh.node_mut(0)?.kill().await?;
    server.free()?;
    server.start_agent().await?;
    server.await_recovery().await?;
    server.mesh.stop().await
}
