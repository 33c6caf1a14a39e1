//! This node's bundles (deployed files), and the protocol that copies one between peers.
//!
//! ```text
//!   client ── bundle id ─▶ peer          one stream on the data port
//!          ◀─ the archive's length, if the peer has it; then the archive
//! ```
//!
//! A bundle is `ID.tar` once it is checked against its id, and `ID/` once a container needs it unpacked.
//! Projects with the same files share a bundle, so whoever writes a file that is named after one needs its [`Turn`].

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::sync::locked;
use flocker_base::{StoreId, WallTime};
use flocker_engine::bundle;
use flocker_gossip::model::BundleId;
use flocker_replicate::Transport;
use flocker_tasks::spawn_blocking;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::image_store::{read, write};

/// Time for a peer to answer, and for each piece of an archive.
const PIECE_DEADLINE: Duration = Duration::from_secs(10);
const PIECE: usize = 256 << 10;
/// A bundle that nothing refers to is kept for this long: its deployment may still be on its way.
const KEEP_UNUSED: Duration = Duration::from_secs(3600);

/// The right to write a bundle's files. Blocking work keeps it, because that goes on when its caller is cancelled.
pub type Turn = Arc<OwnedMutexGuard<()>>;

pub struct BundleStore {
    directory: PathBuf,
    peers: Arc<dyn Transport>,
    turns: Mutex<HashMap<BundleId, Arc<tokio::sync::Mutex<()>>>>,
}

impl BundleStore {
    pub fn open(state_dir: &Path, peers: Arc<dyn Transport>) -> anyhow::Result<Arc<Self>> {
        let (engine, mut builder) = (state_dir.join("engine"), fs::DirBuilder::new());
        let directory = bundle::directory(&engine);
        // Deployed files may hold credentials and set-user-ID programs.
        let created = fs::create_dir_all(engine)
            .and_then(|()| builder.recursive(true).mode(0o700).create(&directory));
        created.with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(Arc::new(Self { directory, peers, turns: Mutex::default() }))
    }

    pub fn archive(&self, id: &BundleId) -> PathBuf {
        bundle::archive(&self.directory, id)
    }

    pub fn has(&self, id: &BundleId) -> bool {
        self.archive(id).exists()
    }

    pub fn unpacked(&self, id: &BundleId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    pub(crate) fn is_unpacked(&self, id: &BundleId) -> bool {
        self.unpacked(id).exists()
    }

    pub async fn turn(&self, id: &BundleId) -> Turn {
        let mutex = {
            let mut turns = locked(&self.turns);
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(id.clone()).or_default())
        };
        Arc::new(mutex.lock_owned().await)
    }

    /// Adds to an upload, which all clients with this bundle share: their archives differ at most in
    /// modification times. So it never shortens the file. The caller has its turn. Blocks.
    pub fn append(&self, id: &BundleId, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset.saturating_add(data.len() as u64) > bundle::MAX_ARCHIVE_BYTES {
            return Err(too_large());
        }
        let path = self.directory.join(format!("{id}.upload"));
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() < offset {
            return Err(io::Error::other("the upload offset is beyond the data received so far"));
        }
        file.write_all_at(data, offset)
    }

    /// Ends an upload. The caller has its turn. Blocks.
    pub fn commit(&self, id: &BundleId) -> io::Result<()> {
        keep(&self.directory.join(format!("{id}.upload")), id, &self.archive(id))
    }

    /// Moves the archive `ID.tar` into the store. Blocks.
    pub fn adopt(&self, path: &Path) -> io::Result<()> {
        let id = path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .parse()
            .map_err(io::Error::other)?;
        keep(path, &id, &self.archive(&id))
    }

    /// Stores the archive that `write` derives from the bundle `from`, and returns its id. No other task may
    /// derive one from it meanwhile. Blocks.
    pub fn create(
        &self,
        from: &BundleId,
        write: impl FnOnce(io::BufWriter<&File>) -> io::Result<()>,
    ) -> io::Result<BundleId> {
        let path = self.directory.join(format!("{from}.derived"));
        let file = File::options().write(true).create(true).truncate(true).open(&path)?;
        write(io::BufWriter::new(&file))?;
        let id = bundle::identify(io::BufReader::new(File::open(&path)?))?;
        keep(&path, &id, &self.archive(&id)).map(|()| id)
    }

    /// Unpacks a bundle that is here.
    pub(crate) async fn unpack(&self, id: &BundleId, turn: Turn) -> io::Result<()> {
        let (archive, directory) = (self.archive(id), self.directory.join(id.to_string()));
        let staging = directory.with_extension("staging");
        spawn_blocking(move || {
            let _turn = turn;
            if staging.exists() {
                fs::remove_dir_all(&staging)?;
            }
            bundle::unpack(&archive, &staging)?;
            fs::rename(staging, directory)
        })
        .await?
    }

    /// Answers a peer that wants a bundle.
    pub async fn serve(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let id: BundleId = timeout(PIECE_DEADLINE, read(stream)).await??;
        let Ok(mut file) = tokio::fs::File::open(self.archive(&id)).await else {
            return write(stream, &None::<u64>).await;
        };
        let length = file.metadata().await?.len();
        write(stream, &Some(length)).await?;
        copy(&mut file, stream, length).await?;
        stream.shutdown().await
    }

    /// Gets a bundle from a peer; says whether the peer had it.
    pub async fn fetch(&self, from: StoreId, id: &BundleId, turn: Turn) -> io::Result<bool> {
        let asked = async {
            let mut stream = self.peers.open(from).await?;
            write(&mut stream, id).await?;
            Ok::<_, io::Error>((read::<Option<u64>>(&mut stream).await?, stream))
        };
        let (Some(length), mut stream) = timeout(PIECE_DEADLINE, asked).await?? else {
            return Ok(false);
        };
        if length > bundle::MAX_ARCHIVE_BYTES {
            return Err(too_large());
        }
        let (path, archive, id) =
            (self.directory.join(format!("{id}.fetch")), self.archive(id), id.clone());
        copy(&mut stream, &mut tokio::fs::File::create(&path).await?, length).await?;
        let kept = spawn_blocking(move || {
            let _turn = turn;
            keep(&path, &id, &archive)
        });
        kept.await?.map(|()| true)
    }

    /// Marks a bundle as wanted by a deployment that is about to be written.
    pub fn touch(&self, id: &BundleId) -> bool {
        let archive = self.archive(id);
        let mode = fs::metadata(&archive).map(|found| found.permissions());
        // This renews the time of its last change, without a look at the clock.
        mode.and_then(|mode| fs::set_permissions(archive, mode)).is_ok()
    }

    /// Removes the bundles and unfinished transfers that are old and not in use. A directory takes long
    /// enough for `used` to change, so after one it returns `true`, to be called again. Blocks.
    pub fn collect(&self, used: &BTreeSet<BundleId>, now: WallTime) -> io::Result<bool> {
        for entry in fs::read_dir(&self.directory)? {
            let (path, found) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
            let id = path.file_stem().and_then(|stem| stem.to_str()?.parse::<BundleId>().ok());
            let changed = WallTime::from_millis(
                u64::try_from(found.ctime()).unwrap_or(0).saturating_mul(1000),
            );
            if id.is_none_or(|id| used.contains(&id)) || now.saturating_since(changed) < KEEP_UNUSED
            {
                continue;
            }
            if found.is_dir() {
                // Half of it must never pass for the whole.
                let doomed = path.with_extension("removed");
                fs::rename(&path, &doomed).and_then(|()| fs::remove_dir_all(doomed))?;
                return Ok(true);
            }
            fs::remove_file(path)?;
        }
        Ok(false)
    }
}

fn too_large() -> io::Error {
    io::Error::other("the archive exceeds the maximum bundle size")
}

/// Keeps a received archive durably if it is the bundle that it is said to be.
fn keep(received: &Path, id: &BundleId, archive: &Path) -> io::Result<()> {
    let file = File::open(received)?;
    let found = bundle::identify(io::BufReader::new(&file));
    if !found.as_ref().is_ok_and(|found| found == id) {
        fs::remove_file(received)?;
        return Err(found
            .err()
            .unwrap_or_else(|| io::Error::other("the archive does not match its id")));
    }
    file.sync_all()?;
    fs::rename(received, archive)?;
    flocker_base::durable::sync_parent(archive).map_err(io::Error::other)
}

async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut left: u64,
) -> io::Result<()> {
    let mut buffer = vec![0; PIECE];
    while left > 0 {
        let piece = &mut buffer[..usize::try_from(left).map_or(PIECE, |left| left.min(PIECE))];
        timeout(PIECE_DEADLINE, from.read_exact(piece)).await??;
        timeout(PIECE_DEADLINE, to.write_all(piece)).await??;
        left -= piece.len() as u64;
    }
    to.flush().await
}
