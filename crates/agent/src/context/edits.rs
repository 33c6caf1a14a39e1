//! Changes of the map that several features make.

use flocker_api::ApiError;
use flocker_gossip::map::Annotation;
use flocker_protocol::link::on_thread;

use crate::context::Context;
use crate::context::error::of_map;

pub async fn store(cx: &Context, changes: Vec<Annotation>) -> Result<(), ApiError> {
    if changes.is_empty() {
        return Ok(());
    }
    let map = cx.map.clone();
    on_thread(move || map.edit_annotated(&[], &changes)).await?.map_err(|error| of_map(&error))
}
