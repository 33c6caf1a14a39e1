//! The registry logins that come with a deployment. They are stored only if the user asks for that.

use std::collections::BTreeMap;

use flocker_agent::context::Context;
use flocker_agent::secrets;
use flocker_agent::service::logins::secret_name;
use flocker_api::{ApiError, Change, ChangedRecord, ErrorCode, SecretReply, SecretRequest};
use flocker_engine::docker::registry::{self, Login};
use flocker_manifest::SecretValue;

const MAX_LOGINS: usize = 64;
const MAX_LOGIN_BYTES: usize = 16 * 1024;

pub type Logins = BTreeMap<String, SecretValue>;

fn parse(value: &SecretValue) -> Option<Login> {
    serde_json::from_slice(value.bytes()).ok().filter(|_| value.bytes().len() <= MAX_LOGIN_BYTES)
}

pub fn check(logins: &Logins) -> Result<(), ApiError> {
    let text = match logins.iter().find(|(_, value)| parse(value).is_none()) {
        _ if logins.len() > MAX_LOGINS => format!("a deployment has at most {MAX_LOGINS} logins"),
        Some((registry, _)) => format!(
            "the login for {} is malformed, or larger than {MAX_LOGIN_BYTES} bytes",
            registry.escape_debug()
        ),
        None => return Ok(()),
    };
    Err(ApiError::new(ErrorCode::Usage, text))
}

pub fn for_image(logins: &Logins, image: &str) -> Option<Login> {
    logins.get(registry::of(image)).and_then(parse)
}

/// Stores the logins as secrets, for the pulls of all nodes.
pub(super) fn keep(cx: &Context, logins: &Logins) -> Result<Vec<Change>, ApiError> {
    let mut changes = Vec::new();
    for (name, value) in logins.iter().filter_map(|(it, value)| Some((secret_name(it)?, value))) {
        let request = SecretRequest::Set { name, value: value.clone() };
        if let SecretReply::Changed(it) = secrets::handle(cx, request)? {
            let (record, name) = (ChangedRecord::Secret, it.secret.to_string());
            changes.push(Change { record, name, change: it.change });
        }
    }
    Ok(changes)
}
