//! Replaces the ids of nodes, volumes and services with their names in text that an operator reads.
//! The library crates know only ids, so their errors and log lines pass through here.
//!
//! An id stays if the placement map has no name for it, if it is part of a path, if it is quoted as
//! input, or if it follows the word "store", which refers to the id itself.

use std::sync::{Arc, OnceLock};

use flocker_base::private::HIDDEN;
use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::{Map, MapView};
use tokio::sync::watch;

/// The number of hexadecimal digits in an id.
const ID_DIGITS: usize = 32;

/// The names for this process's log. They are set once the agent has opened its map.
pub static LOG_NAMES: OnceLock<Names> = OnceLock::new();

/// The current names in the placement map. The default knows none.
#[derive(Clone, Debug, Default)]
pub struct Names(Option<watch::Receiver<Arc<MapView>>>);

impl Names {
    pub fn of(map: &Map) -> Self {
        Self(Some(map.watch()))
    }

    /// The text with names in place of ids.
    pub fn resolve(&self, text: &str) -> String {
        let view = self.view();
        replace_ids(text, |id| name_in(view.as_deref()?, id))
    }

    pub(crate) fn view(&self) -> Option<Arc<MapView>> {
        self.0.as_ref().map(|map| Arc::clone(&map.borrow()))
    }
}

/// The text without the ids of the services that its reader may not see.
pub fn hide_services(view: &MapView, text: &str, may_see: impl Fn(&Name) -> bool) -> String {
    replace_ids(text, |id| {
        let service = view.service(&ServiceId::from_bytes(bytes_of(id)?))?;
        (!may_see(&service.spec.name)).then_some(HIDDEN)
    })
}

fn bytes_of(id: &str) -> Option<[u8; 16]> {
    u128::from_str_radix(id, 16).ok().map(u128::to_be_bytes)
}

fn name_in(view: &MapView, id: &str) -> Option<Name> {
    let bytes = bytes_of(id)?;
    let node = view.node(&StoreId::from_bytes(bytes)).map(|it| &it.spec.name);
    node.or_else(|| view.volume(&VolumeId::from_bytes(bytes)).map(|it| &it.spec.name))
        .or_else(|| view.service(&ServiceId::from_bytes(bytes)).map(|it| &it.spec.name))
        .cloned()
}

fn replace_ids<T: ToString>(text: &str, name_of: impl Fn(&str) -> Option<T>) -> String {
    let is_digit = |c: char| matches!(c, '0'..='9' | 'a'..='f');
    let mut resolved = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(is_digit) {
        let (before, from) = rest.split_at(start);
        let (digits, after) = from.split_at(from.find(|c| !is_digit(c)).unwrap_or(from.len()));
        resolved.push_str(before);
        let is_id = digits.len() == ID_DIGITS && !is_literal(&resolved, after);
        let name = if is_id { name_of(digits).as_ref().map(T::to_string) } else { None };
        resolved.push_str(name.as_deref().unwrap_or(digits));
        rest = after;
    }
    resolved.push_str(rest);
    resolved
}

/// Whether the id between these two texts must be shown as it is.
fn is_literal(before: &str, after: &str) -> bool {
    let has_extension =
        after.strip_prefix('.').is_some_and(|it| it.starts_with(char::is_alphanumeric));
    before.ends_with(['/', '-', '_', '.', '\''])
        || before.ends_with("store ")
        || after.starts_with(['/', '-', '_'])
        || has_extension
}

#[cfg(test)]
mod tests {
    use flocker_gossip::lease::LeaseError;

    use super::*;

    const VOLUME: VolumeId = VolumeId::from_bytes([0xab; 16]);
    const NODE: StoreId = StoreId::from_bytes([1; 16]);
    const UNKNOWN: StoreId = StoreId::from_bytes([2; 16]);

    fn resolve(text: &str) -> String {
        let known = [(VOLUME.to_string(), "data"), (NODE.to_string(), "eu-1")];
        replace_ids(text, |id| Name::new(known.iter().find(|(it, _)| it == id)?.1).ok())
    }

    #[test]
    fn a_quorum_error_names_the_volume_and_the_known_voters() {
        let error = LeaseError::NoQuorum { volume: VOLUME, missing: vec![NODE, UNKNOWN] };
        assert_eq!(
            resolve(&error.to_string()),
            format!("volume data: no quorum of voters responded in time; missing: eu-1, {UNKNOWN}")
        );
    }

    #[test]
    fn log_fields_are_resolved_with_and_without_colour() {
        for line in ["volume=ID é", "\x1b[2m=\x1b[0mID\n", "lost ID."] {
            let logged = line.replace("ID", &VOLUME.to_string());
            assert_eq!(resolve(&logged), line.replace("ID", "data"));
        }
    }

    #[test]
    fn paths_quoted_input_stores_and_longer_numbers_stay() {
        for text in ["/logs/ID", "ID/live", "ID.log", "flocker-ID", "'ID'", "store ID", "IDID"] {
            let text = text.replace("ID", &NODE.to_string());
            assert_eq!(resolve(&text), text);
        }
    }
}
