//! Replaces a stopped primary's files with those in a snapshot of its read replica. Its own are kept as a branch.

use std::collections::BTreeMap;
use std::sync::Arc;

use flocker_agent::catalog::browse;
use flocker_agent::context::Context;
use flocker_agent::service::pairs::volume_of;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::model::{InitialContent, ServiceSpec, VolumePart};
use flocker_protocol::messages::{Import, Mode};
use flocker_replicate::{BackendError, Guid, Tree, tree};
use tokio::runtime::Handle;

mod data_directory;

use crate::import::{Session, on_disk, writable};
use crate::operations::blocking;

const ENTRIES_PER_PAGE: usize = 4096;

/// A snapshot of the replica's volume, and a node that has it.
#[derive(Clone, Copy)]
pub struct Source {
    pub volume: VolumeId,
    pub snapshot: Guid,
    pub node: StoreId,
}

/// By the path in the container.
fn writable_parts(service: &ServiceSpec) -> BTreeMap<&str, VolumePart> {
    let whole = service.volume.iter().filter(|mount| !mount.path.is_empty());
    let whole = whole.map(|mount| (mount.path.as_str(), VolumePart::default()));
    let mounts = service.options().mounts.iter().filter(|mount| !mount.read_only);
    let parts = mounts.filter_map(|mount| Some((mount.target.as_str(), mount.part()?.clone())));
    whole.chain(parts).map(|(path, part)| (path.trim_end_matches('/'), part)).collect()
}

fn mismatch(primary: &ServiceSpec, replica: &ServiceSpec) -> ApiError {
    let text = format!("{} and {} keep their data at different paths", primary.name, replica.name);
    ApiError::new(ErrorCode::Usage, text)
        .hint("use --from-snapshot, which keeps the replica's data for 'flocker volume export'")
}

/// The parts of the replica's volume and of the primary's that are mounted at the same path.
pub fn counterparts(
    primary: &ServiceSpec,
    replica: &ServiceSpec,
) -> Result<Vec<(VolumePart, VolumePart)>, ApiError> {
    let mut own = writable_parts(primary);
    let both = writable_parts(replica).into_iter().filter_map(|(path, from)| {
        let to = own.remove(path).filter(|to| to.subpath == from.subpath)?;
        Some((from, to))
    });
    let both = Vec::from_iter(both);
    if both.is_empty() { Err(mismatch(primary, replica)) } else { Ok(both) }
}

fn path_of(part: &VolumePart) -> String {
    part.member.as_ref().map(Name::to_string).unwrap_or_default()
}

/// A directory's size, and whether it has a known database. `None` if there is no such directory.
fn survey(tree: &dyn Tree, top: &[u8]) -> Result<Option<(u64, bool)>, BackendError> {
    if !tree.look(top)?.is_some_and(|found| found.is_folder()) {
        return Ok(None);
    }
    let mut bytes = 0_u64;
    let mut has_database = false;
    let mut pages = vec![(top.to_vec(), None::<Vec<u8>>)];
    while let Some((directory, after)) = pages.pop() {
        let entries = tree.list(&directory, after.as_deref(), ENTRIES_PER_PAGE)?;
        let separator: &[u8] = if directory.is_empty() { b"" } else { b"/" };
        for entry in &entries {
            bytes = bytes.saturating_add(entry.bytes);
            has_database |= data_directory::Database::with_file(&entry.name).is_some();
            if entry.is_folder() {
                pages.push(([&directory[..], separator, &entry.name[..]].concat(), None));
            }
        }
        pages.extend(entries.last().map(|last| (directory, Some(last.name.clone()))));
    }
    Ok(Some((bytes, has_database)))
}

async fn read<T: Send + 'static>(
    cx: &Arc<Context>,
    source: Source,
    work: impl FnOnce(&dyn Tree) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, ApiError> {
    let shared = Arc::clone(cx);
    let runtime = Handle::current();
    let Source { volume, snapshot, node } = source;
    blocking(cx, move |_| work(&*browse::open(&shared, &runtime, volume, snapshot, &[node])?)).await
}

/// Runs on the primary's node. Returns the branch with its previous files.
pub async fn run(
    cx: &Arc<Context>,
    primary: &ServiceSpec,
    replica: &ServiceSpec,
    source: Source,
) -> Result<Option<String>, ApiError> {
    let parts = counterparts(primary, replica)?;
    let mut covers_data = parts.len() == writable_parts(replica).len();
    let mut copies = Vec::new();
    for (from, to) in parts {
        let path = path_of(&from);
        let found = read(cx, source, move |tree| survey(tree, path.as_bytes())).await?;
        let Some((bytes, has_database)) = found else { continue };
        covers_data |= has_database;
        // Other deployed directories are each server's own configuration.
        if has_database || !matches!(to.initial, InitialContent::Bundle(_)) {
            copies.push((from, to, bytes));
        }
    }
    if !covers_data || copies.is_empty() {
        return Err(mismatch(primary, replica));
    }
    let volume = volume_of(primary)?;
    let mut kept = None;
    for (from, to, bytes) in copies {
        let mode = Mode::Replace { member: to.member.clone(), restart: true };
        let import = Import { volume, mode, bytes, pool_bytes: bytes, takes_turn: false };
        let mut session = Box::pin(Session::open(cx, import)).await?;
        if let Err(error) = stage(cx, &mut session, source, path_of(&from), path_of(&to)).await {
            session.abort().await;
            return Err(error);
        }
        kept = kept.or(Box::pin(session.commit()).await?);
    }
    Ok(kept)
}

async fn stage(
    cx: &Arc<Context>,
    session: &mut Session,
    source: Source,
    from: String,
    to: String,
) -> Result<(), ApiError> {
    let copy = session.staging_directory().join("replica");
    let into = copy.clone();
    read(cx, source, move |tree| tree::write_out(tree, from.as_bytes(), &into)).await?;
    let (_, root) = writable(cx, session.volume_id()).await?;
    on_disk(&copy, move |copy| data_directory::make_primary(copy, &root.join(to))).await?;
    session.accept_restored(copy).await
}
