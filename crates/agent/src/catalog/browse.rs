//! Lists, reads and compares the files in snapshots, local or remote. It never changes a volume.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_api::{
    ApiError, DiffReport, EntryKind, FileChange, FileEntry, FilePath, FileRequest, Listing, Totals,
    VolumeChanged,
};
use flocker_base::{Name, StoreId, VolumeId, WallTime};
use flocker_gossip::map::Listed;
use flocker_gossip::model::VolumeSpec;
use flocker_records::groups;
use flocker_replicate::{BackendError, FileInfo, FileKind, Guid, RemoteTree, Tree, tree};
use flocker_tasks::spawn_blocking;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::selector::{Known, Timing, choose};
use super::{grouped, inventory};
use crate::context::Context;
use crate::context::error::of_backend;
use crate::context::lookup::find_volume;

/// Most entries of a folder, and most differences, in one answer.
const MAX_ENTRIES: usize = 10_000;
/// Pieces of a file that wait for a slow reader.
const PIECES: usize = 8;
/// Bytes of a piece.
const PIECE: usize = 128 * 1024;
/// How often the nodes are asked for a snapshot while the answer of one is missing.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A snapshot of a volume, and who has it.
#[derive(Clone)]
pub struct Found {
    pub volume: Arc<Listed<VolumeSpec>>,
    pub snapshot: Known,
    pub timing: Timing,
    /// The master, if it is live and has not said whether it has the snapshot.
    pub unheard: Option<Name>,
}

impl Found {
    /// The snapshot with its time and zone, for a plan or a result.
    pub fn describe(&self) -> String {
        let taken = self.timing.zone.show(self.snapshot.info.taken_at);
        format!("{} from {taken}", self.snapshot.name())
    }

    /// Adds what the user must know about the choice of the snapshot to a plan or a result.
    pub fn annotate(&self, mut done: VolumeChanged) -> VolumeChanged {
        done.warnings.extend(self.timing.warning.clone());
        done
    }
}

pub async fn find(cx: &Arc<Context>, volume: &Name, snapshot: &str) -> Result<Found, ApiError> {
    let volume = find_volume(cx, volume)?;
    let mut attempts = 1;
    loop {
        let (catalog, _) = inventory::gather(cx, volume.spec.id).await;
        let chosen = choose(snapshot, &volume.spec.name, &catalog, cx.clock.wall());
        let is_certain = catalog.unheard.is_none() && (chosen.is_ok() || catalog.late.is_empty());
        if is_certain || attempts == MAX_ATTEMPTS {
            let (snapshot, timing) = chosen?;
            return Ok(Found { volume, snapshot, timing, unheard: catalog.unheard });
        }
        attempts += 1;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Opens a snapshot in the layout that its volume has now. Blocks.
pub fn open(
    cx: &Context,
    runtime: &Handle,
    volume: VolumeId,
    snapshot: Guid,
    holders: &[StoreId],
) -> Result<Box<dyn Tree>, BackendError> {
    let tree = open_as_taken(cx, runtime, volume, snapshot, holders)?;
    match groups::root_member(&cx.map_view(), volume) {
        Some(member) => grouped::as_group(tree, &member),
        None => Ok(tree),
    }
}

/// Opens a snapshot as it was taken, on this node if it is here. Blocks.
pub fn open_as_taken(
    cx: &Context,
    runtime: &Handle,
    volume: VolumeId,
    snapshot: Guid,
    holders: &[StoreId],
) -> Result<Box<dyn Tree>, BackendError> {
    let mut last = BackendError::NoSnapshot { volume, guid: snapshot };
    if holders.contains(&cx.me) {
        match cx.backend.open(volume, snapshot) {
            Ok(tree) => return Ok(tree),
            Err(error) => last = error,
        }
    }
    for peer in holders.iter().filter(|peer| **peer != cx.me && cx.is_live(**peer)) {
        match RemoteTree::open(runtime, &*cx.dialer.looks(), *peer, volume, snapshot) {
            Ok(tree) => return Ok(Box::new(tree)),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Looks into a snapshot where blocking is allowed.
pub async fn with_tree<T: Send + 'static>(
    cx: &Arc<Context>,
    found: &Found,
    work: impl FnOnce(&dyn Tree) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, ApiError> {
    let (all, runtime, volume) = (Arc::clone(cx), Handle::current(), found.volume.spec.id);
    let Known { info, nodes, .. } = found.snapshot.clone();
    let task = spawn_blocking(move || work(&*open(&all, &runtime, volume, info.guid, &nodes)?));
    let done = task
        .await
        .map_err(|e| ApiError::internal(format!("the operation was interrupted: {e}")))?;
    done.map_err(|e| of_backend(&e))
}

pub async fn diff(
    cx: &Arc<Context>,
    volume: Name,
    from: String,
    to: Option<String>,
    most: u32,
) -> Result<DiffReport, ApiError> {
    let spec = find_volume(cx, &volume)?;
    let (catalog, _) = inventory::gather(cx, spec.spec.id).await;
    let now = cx.clock.wall();
    let (old, timing) = choose(&from, &volume, &catalog, now)?;
    let (new, new_timing) = choose(to.as_deref().unwrap_or("newest"), &volume, &catalog, now)?;
    let most = usize::try_from(most).unwrap_or(usize::MAX).min(MAX_ENTRIES);
    let mut report = DiffReport {
        volume,
        from: old.name(),
        to: new.name(),
        changes: Vec::new(),
        added: Totals::default(),
        removed: Totals::default(),
        changed: Totals::default(),
        warnings: timing.warning.iter().cloned().chain(new_timing.warning).collect(),
    };
    let found = Found { volume: spec, snapshot: old, timing, unheard: catalog.unheard };
    let (all, runtime, id) = (Arc::clone(cx), Handle::current(), found.volume.spec.id);
    with_tree(cx, &found, move |old| {
        let new = open(&all, &runtime, id, new.info.guid, &new.nodes)?;
        tree::diff(old, &*new, &mut |it| {
            count(&mut report, &it, most);
            ControlFlow::Continue(())
        })?;
        Ok(report)
    })
    .await
}

fn count(report: &mut DiffReport, it: &tree::Difference<'_>, most: usize) {
    let (totals, info) = match (it.old, it.new) {
        (Some(old), None) => (&mut report.removed, old),
        (None, Some(new)) => (&mut report.added, new),
        (_, Some(new)) => (&mut report.changed, new),
        (None, None) => return,
    };
    totals.files += 1;
    totals.bytes = totals.bytes.saturating_add(info.bytes);
    if report.changes.len() < most {
        report.changes.push(FileChange {
            path: it.path.to_vec().into(),
            folder: info.is_folder(),
            old_bytes: it.old.map(|old| old.bytes),
            new_bytes: it.new.map(|new| new.bytes),
        });
    }
}

pub async fn browse(
    cx: &Arc<Context>,
    found: Found,
    path: FilePath,
    after: Option<FilePath>,
    most: u32,
) -> Result<Listing, ApiError> {
    let snapshot = found.snapshot.name();
    let warnings = Vec::from_iter(found.timing.warning.clone());
    let most = usize::try_from(most).unwrap_or(MAX_ENTRIES).clamp(1, MAX_ENTRIES);
    with_tree(cx, &found, move |look| {
        let path = path.as_bytes();
        match look.look(path)? {
            Some(info) if !info.is_folder() => {
                Ok(Listing { snapshot, folder: false, entries: vec![file_entry(info)], warnings })
            }
            None => {
                Err(BackendError::NotThere { what: "file or directory", path: tree::shown(path) })
            }
            Some(_) => {
                let listed = look.list(path, after.as_ref().map(FilePath::as_bytes), most)?;
                let entries = listed.into_iter().map(file_entry).collect();
                Ok(Listing { snapshot, folder: true, entries, warnings })
            }
        }
    })
    .await
}

fn file_entry(info: FileInfo) -> FileEntry {
    let (kind, target) = match info.kind {
        FileKind::File => (EntryKind::File, None),
        FileKind::Folder => (EntryKind::Folder, None),
        FileKind::Symlink(target) => (EntryKind::Link, Some(target.into())),
        FileKind::Fifo | FileKind::Special => (EntryKind::Other, None),
    };
    let (seconds, nanos) = info.modified;
    let millis = u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    FileEntry {
        name: info.name.into(),
        kind,
        target,
        bytes: info.bytes,
        mode: info.mode,
        uid: info.uid,
        gid: info.gid,
        modified: WallTime::from_millis(millis.saturating_add(u64::from(nanos / 1_000_000))),
    }
}

/// Opens a file of a snapshot; its bytes come piece by piece.
pub async fn file(
    cx: &Arc<Context>,
    request: FileRequest,
) -> Result<mpsc::Receiver<io::Result<Bytes>>, ApiError> {
    let found = find(cx, &request.volume, &request.snapshot).await?;
    let (path, there) = (request.path.as_bytes().to_vec(), request.path.as_bytes().to_vec());
    let info = with_tree(cx, &found, move |tree| tree.look(&there)).await?;
    if info.is_none_or(|info| info.kind != FileKind::File) {
        let text = format!("there is no file at '{}' in that snapshot", tree::shown(&path));
        return Err(ApiError::not_found(text).hint("list its parent directory"));
    }
    let (sender, receiver) = mpsc::channel(PIECES);
    let cx = Arc::clone(cx);
    cx.tasks.clone().spawn(async move {
        let pieces = sender.clone();
        let read = with_tree(&cx, &found, move |tree| {
            let mut pieces = io::BufWriter::with_capacity(PIECE, Pieces(pieces));
            tree.read(&path, 0, &mut pieces)?;
            io::Write::flush(&mut pieces).map_err(|e| BackendError::io("send", "a file", e))
        });
        if let Err(error) = read.await {
            // A reader that is gone needs no error.
            drop(sender.send(Err(io::Error::other(error.message))).await);
        }
    });
    Ok(receiver)
}

/// Sends what is written as pieces. Blocks.
struct Pieces(mpsc::Sender<io::Result<Bytes>>);

impl io::Write for Pieces {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let piece = Bytes::copy_from_slice(data);
        self.0.blocking_send(Ok(piece)).map_err(|_gone| io::ErrorKind::BrokenPipe)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
