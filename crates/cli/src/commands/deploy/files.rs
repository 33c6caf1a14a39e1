//! Packs the local files that a project mounts, and uploads those that the agent lacks.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _};

use flocker_api::bundles::MAX_CHUNK;
use flocker_api::client::Client;
use flocker_api::{ApiError, BundleRequest, ErrorCode};
use flocker_base::Name;
use flocker_engine::bundle::{self, Ownership};
use flocker_manifest::project::{LocalFiles, Origin, Storage, VolumeSource};
use flocker_model::BundleId;
use flocker_protocol::messages::Inspection;

use crate::commands::Context;
use crate::output;
use crate::progress::Bar;
use crate::render::values::clean;

/// Gives the project's local files their bundle ids. With a client, the agent gets the bundles. Returns the
/// keys of the writable paths that are to be copied into their volumes instead: all of them in a takeover,
/// and in any first deployment those that are too large for a bundle.
pub(super) async fn send(
    context: &Context,
    storage: &mut Storage,
    client: Option<&Client>,
    found: &Inspection,
) -> Result<BTreeSet<Name>, ApiError> {
    let volumes =
        storage.volumes.iter().filter(|(_, source)| matches!(source, VolumeSource::Local(_)));
    let keys: Vec<Name> = volumes.map(|(key, _)| key.clone()).collect();
    let (bar, mut packed, mut streamed) =
        (context.bar(), Vec::<LocalFiles>::new(), BTreeSet::new());
    for (index, files) in storage.local_files().enumerate() {
        match (keys.get(index), &files.origin) {
            (Some(_), origin) if is_missing(origin) => continue,
            (Some(key), Origin::Path(path)) if found.filled.contains(key) => {
                if !context.quiet() {
                    let path = clean(&path.display().to_string());
                    output::note(&format!(
                        "note: {path} is not sent: volume {key} has its own data; see 'flocker sync'"
                    ));
                }
                continue;
            }
            (Some(key), _) if found.is_found => {
                streamed.insert(key.clone());
                continue;
            }
            _ => {}
        }
        if let Some(same) =
            packed.iter().find(|it| (&it.origin, it.ownership) == (&files.origin, files.ownership))
        {
            files.bundle.clone_from(&same.bundle);
            continue;
        }
        let wanted = files.clone();
        let done = tokio::task::spawn_blocking(move || pack(&wanted))
            .await
            .map_err(io::Error::other)
            .flatten();
        if let (Err(error), Some(key), true) = (&done, keys.get(index), found.is_first)
            && error.kind() == io::ErrorKind::FileTooLarge
        {
            streamed.insert(key.clone());
            continue;
        }
        let (id, archive) = done.map_err(|error| refusal(&error))?;
        if let Some(client) = client {
            upload(client, &id, archive, &bar).await?;
        }
        files.bundle = Some(id);
        packed.push(files.clone());
    }
    Ok(streamed)
}

fn is_missing(origin: &Origin) -> bool {
    matches!(origin, Origin::Path(path) if matches!(path.try_exists(), Ok(false)))
}

fn pack(files: &LocalFiles) -> io::Result<(BundleId, File)> {
    let (mut archive, [uid, gid, mode]) = (tempfile::tempfile()?, files.ownership);
    let (ownership, to) = (Ownership { uid, gid, mode }, BufWriter::new(&archive));
    match &files.origin {
        Origin::Path(_) if is_missing(&files.origin) => bundle::pack_bytes(None, ownership, to),
        Origin::Path(path) => bundle::pack(path, ownership, to),
        Origin::Content(text) => bundle::pack_bytes(Some(text.as_bytes()), ownership, to),
    }?;
    archive.rewind()?;
    let id = bundle::identify(BufReader::new(&archive))?;
    archive.rewind()?;
    Ok((id, archive))
}

async fn upload(client: &Client, id: &BundleId, archive: File, bar: &Bar) -> Result<(), ApiError> {
    if client.bundle(&BundleRequest::Find(id.clone())).await?.present {
        return Ok(());
    }
    let (mut offset, total) = (0, archive.metadata().map_err(|error| refusal(&error))?.len());
    loop {
        bar.show_bytes("sending mounted files", offset, total);
        let mut data = Vec::new();
        let read = (&archive)
            .take(MAX_CHUNK as u64)
            .read_to_end(&mut data)
            .map_err(|error| refusal(&error))?;
        if read == 0 {
            return client.bundle(&BundleRequest::Commit(id.clone())).await.map(drop);
        }
        if client.bundle(&BundleRequest::Append { id: id.clone(), offset, data }).await?.present {
            return Ok(());
        }
        offset += read as u64;
    }
}

fn refusal(error: &io::Error) -> ApiError {
    let hint = match error.kind() {
        io::ErrorKind::FileTooLarge => {
            "mount a smaller directory or use a named volume; if it was deployed before, move it \
             away"
        }
        io::ErrorKind::PermissionDenied => "run this command as a user with read access",
        _ => "nothing was deployed",
    };
    ApiError::new(ErrorCode::BadManifest, format!("cannot deploy the mounted files: {error}"))
        .hint(hint)
}
