//! Shows a service's environment and Docker options without the values that may be secrets.

use std::collections::BTreeMap;

use crate::model::ContainerOptions;

/// What is shown in place of a secret.
pub const HIDDEN: &str = "(hidden)";
/// Variables with one of these in their names hold secrets.
const SECRET_WORDS: [&str; 8] =
    ["PASS", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "AUTH", "PWD", "PRIVATE"];
/// The most characters that are shown of one field.
const MAX_CHARACTERS: usize = 2_000;

/// Whether a variable holds a secret, by its name or because it is a URL with credentials.
#[must_use]
pub fn is_secret_variable(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let address = value.split_once("://").map(|(_, rest)| rest);
    SECRET_WORDS.iter().any(|word| name.contains(word))
        || address.is_some_and(|it| it.contains('@'))
}

/// Whether a Docker option may hold a secret. Labels and logging options often have credentials.
#[must_use]
pub fn is_secret_option(field: &str) -> bool {
    matches!(field, "Labels" | "LogConfig")
}

/// Lists variables as `NAME=value`.
pub(super) fn environment<'a>(variables: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    list(variables.map(|(name, value)| {
        format!("{name}={}", if is_secret_variable(name, value) { HIDDEN } else { value })
    }))
}

/// Lists, of each environment, the variables that are not the same in all of them.
pub(super) fn differences(all: &[BTreeMap<String, String>]) -> Vec<String> {
    let differs =
        |(name, value): &(&String, &String)| all.iter().any(|it| it.get(*name) != Some(*value));
    all.iter().map(|own| environment(own.iter().filter(differs))).collect()
}

/// Lists Docker options as `Field=value`.
pub(super) fn options(options: &ContainerOptions) -> String {
    let fields = options.config.iter().chain(&options.host_config).map(|(field, value)| {
        if is_secret_option(field) {
            format!("{field}={HIDDEN}")
        } else {
            format!("{field}={value}")
        }
    });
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
