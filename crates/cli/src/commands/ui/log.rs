//! The end of a service's log, for the page.

use std::time::Duration;

use flocker_api::attach::{Said, hear};
use flocker_api::client::Client;
use flocker_api::{ApiError, AttachRequest, AttachTo, ErrorCode, Schema};
use flocker_base::Name;
use flocker_engine::LogQuery;
use serde::Serialize;

use crate::commands::services::{broken, gone};
use crate::render::Harmless;

const MAX_LINES: u64 = 1000;
const MAX_BYTES: usize = 256 * 1024;
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
pub(super) struct Log {
    text: String,
}

impl Schema for Log {
    const SCHEMA: &'static str = "flocker.ui-log/1";
}

pub(super) async fn tail(
    client: &Client,
    service: Name,
    node: Option<Name>,
) -> Result<Log, ApiError> {
    let query = LogQuery { tail: Some(MAX_LINES), since: None, follow: false };
    let request = AttachRequest { service, node, to: AttachTo::Log(query) };
    let reading = async {
        let (mut stream, mut bytes) = (client.attach(&request).await?, Vec::new());
        loop {
            match hear::<Said>(&mut stream).await.map_err(|error| broken(&error))? {
                Some(Said::Out(more) | Said::Err(more)) => bytes.extend_from_slice(&more),
                Some(Said::Note(_)) => {}
                Some(Said::Ended(_)) => return Ok(bytes),
                Some(Said::Failed(text)) => return Err(Said::error_of(&text)),
                None => return Err(gone()),
            }
            bytes.drain(..bytes.len().saturating_sub(MAX_BYTES));
        }
    };
    let late = |_| ApiError::new(ErrorCode::TimedOut, "the service's node did not send its log");
    let bytes = tokio::time::timeout(TIMEOUT, reading).await.map_err(late)??;
    Ok(Log { text: String::from_utf8_lossy(&Harmless::default().pass(&bytes)).into_owned() })
}
