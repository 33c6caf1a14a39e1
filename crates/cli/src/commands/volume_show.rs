//! Prints `flocker volume show`. The state of a log directory comes from the status.

use flocker_api::{LogDirectory, Schema, VolumeDetails};
use serde::Serialize;

use super::{Context, NOTHING_CHANGED, READING, unless_interrupted};
use crate::output::{self, Ended};
use crate::render;

#[derive(Serialize)]
struct Document {
    #[serde(flatten)]
    details: VolumeDetails,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_directory: Option<LogDirectory>,
}

impl Schema for Document {
    const SCHEMA: &'static str = VolumeDetails::SCHEMA;
}

pub(super) async fn run(context: &Context, details: VolumeDetails) -> Result<(), Ended> {
    let client = context.client(READING);
    let status = unless_interrupted(client.status_report(), NOTHING_CHANGED).await?;
    let log_directory = status.log_directories.into_iter().find(|log| log.volume == details.name);
    if context.json() {
        return output::document(Document { details, log_directory });
    }
    output::result(&render::volume_with(&details, log_directory.as_ref(), &context.style()))
}
