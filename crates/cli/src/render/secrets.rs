//! Secrets as text, without their values.

use flocker_api::SecretList;
use flocker_protocol::style::Style;

use super::tables::{finish, plain};
use super::values::span;

/// The secrets as a table.
#[must_use]
pub fn secrets(list: &SecretList, style: &Style) -> String {
    if list.secrets.is_empty() {
        return "no secrets; create one with 'flocker secret set NAME'\n".to_owned();
    }
    let mut table = plain();
    table.set_header(vec!["SECRET", "SET", "USED BY"]);
    for secret in &list.secrets {
        let readers = secret.services.join(", ");
        table.add_row(vec![
            secret.name.to_string(),
            format!("{} ago", span(secret.changed_ms_ago)),
            if readers.is_empty() { "none".to_owned() } else { readers },
        ]);
    }
    finish(&table, style)
}
