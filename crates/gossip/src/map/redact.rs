//! Shows a service's environment and Docker options by name only, because their values are private.

use std::collections::BTreeMap;

use flocker_base::private::HIDDEN;

use crate::model::ContainerOptions;

/// The most characters that are shown of one field.
const MAX_CHARACTERS: usize = 2_000;

/// Lists variables as `NAME=(hidden)`.
pub(super) fn environment<'a>(variables: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    list(variables.map(|(name, _)| format!("{name}={HIDDEN}")))
}

/// Lists, of each environment, the variables that are not the same in all of them.
pub(super) fn differences(all: &[BTreeMap<String, String>]) -> Vec<String> {
    let differs =
        |(name, value): &(&String, &String)| all.iter().any(|it| it.get(*name) != Some(*value));
    all.iter().map(|own| environment(own.iter().filter(differs))).collect()
}

/// Lists Docker options as `Field=(hidden)`.
pub(super) fn options(options: &ContainerOptions) -> String {
    let fields = options.config.keys().chain(options.host_config.keys());
    let fields = fields.map(|field| format!("{field}={HIDDEN}"));
    list(fields.chain(options.peers.keys().map(|host| format!("peer {host}"))))
}

/// Joins items, up to the limit.
pub(super) fn list(items: impl Iterator<Item = String>) -> String {
    let text = items.collect::<Vec<_>>().join(" ");
    match text.char_indices().nth(MAX_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None if text.is_empty() => "none".to_owned(),
        None => text,
    }
}
