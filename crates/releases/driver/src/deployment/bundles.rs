//! Takes the files of a deployment from the command line.

use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::context::lookup::require_member;
use flocker_api::{ApiError, BundleReply, BundleRequest, ErrorCode};
use flocker_manifest::project::Storage;
use flocker_tasks::spawn_blocking;

pub async fn handle(cx: &Context, request: BundleRequest) -> Result<BundleReply, ApiError> {
    require_member(cx)?;
    let store = Arc::clone(&cx.bundles);
    let turn = match &request {
        BundleRequest::Find(_) => None,
        BundleRequest::Append { id, .. } | BundleRequest::Commit(id) => Some(store.turn(id).await),
    };
    let done = spawn_blocking(move || {
        let _turn = turn;
        match request {
            BundleRequest::Find(id) => Ok(store.touch(&id)),
            // Another client has completed it.
            BundleRequest::Append { id, .. } | BundleRequest::Commit(id) if store.touch(&id) => {
                Ok(true)
            }
            BundleRequest::Append { id, offset, data } => {
                store.append(&id, offset, &data).map(|()| false)
            }
            BundleRequest::Commit(id) => store.commit(&id).map(|()| true),
        }
    });
    let present = done.await.map_err(std::io::Error::other).flatten();
    present.map(|present| BundleReply { present }).map_err(|error| {
        ApiError::internal(format!("{} cannot store the deployment's files: {error}", cx.name))
            .hint("nothing was deployed")
    })
}

/// Refuses a project that refers to files which were not uploaded. The others are kept while it waits.
pub fn check(cx: &Context, storage: &mut Storage) -> Result<(), ApiError> {
    match storage.local_files().filter_map(|it| it.bundle.clone()).find(|id| !cx.bundles.touch(id))
    {
        Some(id) => {
            Err(ApiError::new(ErrorCode::BadManifest, format!("bundle {id} was not uploaded"))
                .hint("upload it to /v1/bundles first"))
        }
        None => Ok(()),
    }
}
