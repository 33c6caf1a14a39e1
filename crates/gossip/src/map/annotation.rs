//! Annotations: values under text keys, whose meaning the map does not know. They hold what the
//! typed records have no field for. Of concurrent writes to one key, the last wins.

use super::MapError;
use super::edit::Author;
use super::key::{Kind, RecordKey};
use super::record::{FieldId, Intent, IntentState, Record, Tombstone};
use super::typed;

/// The field that holds the value.
const VALUE: FieldId = 2;

/// A change of one annotation. Its size is limited by [`super::MAX_EDITED`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Annotation {
    pub(super) key: String,
    pub(super) value: Option<Vec<u8>>,
}

impl Annotation {
    /// Sets the value of a key.
    #[must_use]
    pub const fn set(key: String, value: Vec<u8>) -> Self {
        Self { key, value: Some(value) }
    }

    /// Removes a key, if it is set.
    #[must_use]
    pub const fn remove(key: String) -> Self {
        Self { key, value: None }
    }

    pub(super) fn record_key(&self) -> RecordKey {
        RecordKey::new(Kind::ANNOTATION, self.key.as_bytes())
    }

    /// The record after the change, or `None` if nothing changes.
    pub(super) fn apply(
        &self,
        present: Option<Record>,
        author: &Author<'_>,
    ) -> Result<Option<Record>, MapError> {
        let mut intent = match present {
            None => Intent::empty(),
            Some(Record::Intent(intent)) => intent,
            Some(Record::Placed(_)) => {
                return Err(MapError::NotEditable { key: self.record_key() });
            }
        };
        if value_of(&intent) == self.value {
            return Ok(None);
        }
        let (stamp, actor) = (author.stamp, author.actor);
        match &self.value {
            None => intent.delete(Tombstone { stamp, actor, label: String::new() }),
            Some(value) => {
                intent.revive();
                if let IntentState::Live(fields) = &mut intent.state {
                    fields.entry(VALUE).or_default().write(actor, stamp, value.clone());
                }
            }
        }
        Ok(Some(Record::Intent(intent)))
    }
}

/// The value that an annotation's record shows.
pub(super) fn value_of(intent: &Intent) -> Option<Vec<u8>> {
    typed::shown(Kind::ANNOTATION, intent).remove(&VALUE)
}
