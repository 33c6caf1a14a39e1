//! Prepared statements that a change of the schema has broken. They cannot be prepared again as they were, so the node
//! makes each use fail as it would have: it sends a `Parse` that fails ahead of it, and the server skips the rest up to
//! the next `Sync`. Pure.

use std::collections::HashMap;

use super::wire::{self, significant};
use crate::protocol::session::relay::Step;

/// Names of columns that do not exist. An error that has one is the node's.
const CHANGED: &str = "flocker_result_type_changed";
const REPAIRED: &str = "flocker_statement_repaired";
/// What stands under a stale statement's name, so that its client can deallocate it.
pub(super) const PLACEHOLDER: &[u8] = b"SELECT 1/0";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stale {
    /// Its result has other columns now.
    Changed,
    /// It no longer parses, as after `DROP TABLE`.
    Invalid { text: Vec<u8>, types: Vec<u32> },
    /// It was too long to keep.
    Lost,
}

/// By the significant part of their names.
pub(super) type StaleStatements = HashMap<Vec<u8>, Stale>;

/// What has to precede a client's message, of whose body this is the start. An error ends the session.
pub(super) fn guard(
    all: &mut StaleStatements,
    kind: u8,
    body: &[u8],
) -> Result<Vec<u8>, &'static str> {
    let field = |index| body.split(|byte| *byte == 0).nth(index);
    let name = match kind {
        b'Q' => Some(&b""[..]),
        b'P' => field(0),
        b'B' => field(1),
        b'D' | b'C' => field(0).and_then(|target| target.strip_prefix(b"S")),
        _ => None,
    };
    let Some(name) = name.map(significant) else { return Ok(Vec::new()) };
    if matches!(kind, b'Q' | b'P' | b'C') {
        all.remove(name);
    }
    let failing =
        |column| wire::parse(b"flocker stale", format!("SELECT {column}").as_bytes(), &[]);
    match all.get(name) {
        None => Ok(Vec::new()),
        Some(Stale::Changed) => Ok(failing(CHANGED)),
        Some(Stale::Invalid { text, types }) => {
            Ok([wire::parse(b"flocker check", text, types), failing(REPAIRED)].concat())
        }
        Some(Stale::Lost) => Err("it uses a statement that was too long to keep"),
    }
}

/// What becomes of an `ErrorResponse` after a move, unless it passes.
pub(super) fn translate(error: &[u8]) -> Option<Step> {
    let field = |kind| wire::error_field(&error[5..], kind);
    let names =
        |column: &str| field(b'M').windows(column.len()).any(|part| part == column.as_bytes());
    match field(b'C') {
        b"42703" if names(CHANGED) => {
            // Drivers recognize it by its code and its routine, and prepare the statement again.
            let fields = b"SERROR\0VERROR\0C0A000\0Mcached plan must not change result type\0RRevalidateCachedQuery\0\0";
            Some(Step::Replace(error.len(), wire::message(b'E', &[fields])))
        }
        b"42703" if names(REPAIRED) => {
            Some(Step::End("it uses a statement whose result may have changed"))
        }
        b"55000" if matches!(field(b'R'), b"lastval" | b"currval_oid") => {
            Some(Step::End("it requested a sequence's value from the old server"))
        }
        _ => None,
    }
}
