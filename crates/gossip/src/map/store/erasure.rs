//! Copies the part of the map that a removed node keeps: what names its volumes, and nothing that defines a service.
//! A kind of record is left out unless it is listed here, so those of later releases are left out too.

use std::sync::Arc;

use redb::Database;

use super::MapStore;
use crate::map::change::{stored, unreadable};
use crate::map::key::{Kind, RecordKey};
use crate::map::record::{FieldId, Intent, IntentState, Record};
use crate::map::{MapError, encoding};

/// The fields of a volume that hold the commands of its snapshot hooks.
const HOOKS: [FieldId; 2] = [25, 26];

/// Copies the kept records into an empty database. Quarantined records and pending edits are left out.
pub(crate) fn copy_kept(
    from: Arc<Database>,
    to: Arc<Database>,
    keeps_annotation: &dyn Fn(&str) -> bool,
) -> Result<(), MapError> {
    let target = MapStore::new(to);
    target.load(|_, _| Ok(()))?;
    let transaction = target.begin()?;
    let mut tables = transaction.tables()?;
    let read = MapStore::new(from).load(|key, bytes| {
        let Some(record) = kept(&key, stored(&key, bytes)?, keeps_annotation) else {
            return Ok(());
        };
        let bytes = encoding::encode(&record).map_err(|why| unreadable(&key, &why))?;
        tables.put(&key, &bytes)
    })?;
    let totals = tables.totals();
    drop(tables);
    transaction.commit(totals, read.mark)
}

fn kept(
    key: &RecordKey,
    mut record: Record,
    keeps_annotation: &dyn Fn(&str) -> bool,
) -> Option<Record> {
    match key.kind() {
        Kind::NODE | Kind::PLACEMENT | Kind::PROJECT => Some(record),
        Kind::VOLUME => {
            if let Record::Intent(Intent { state: IntentState::Live(fields), .. }) = &mut record {
                fields.retain(|field, _| !HOOKS.contains(field));
            }
            Some(record)
        }
        Kind::ANNOTATION => str::from_utf8(key.id()).is_ok_and(keeps_annotation).then_some(record),
        _ => None,
    }
}
