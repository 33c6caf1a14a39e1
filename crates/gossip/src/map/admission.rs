//! What a peer's record must satisfy before it is merged. The merge itself takes anything; here
//! a poisoned clock or epoch is stopped while it can be. It must never change a record.

use std::time::Duration;

use super::key::{Kind, RecordKey};
use super::record::{Intent, Placed, Record};
use super::stamp::Stamp;

/// How far one write may raise a record's life. A node that joins receives all lives in one step, so this
/// allows for a record that is deleted and created every minute for 15 years.
pub const MAX_LIFE_JUMP: u32 = 1 << 24;

/// Why a peer's record is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Its clock.
    #[error(
        "its timestamp is {ahead:?} ahead of this node's clock: synchronize the clocks of both \
         nodes"
    )]
    FromTheFuture {
        /// By how much.
        ahead: Duration,
    },
    /// Its epoch.
    #[error("it jumps from epoch {from} to {to}, more than elections can account for")]
    EpochJump {
        /// What is here.
        from: flocker_base::Epoch,
        /// What came.
        to: flocker_base::Epoch,
    },
    /// Its life.
    #[error("it jumps from generation {from} to {to}")]
    LifeJump {
        /// What is here.
        from: u32,
        /// What came.
        to: u32,
    },
    /// A placement under an intent's key, or the reverse.
    #[error("its format does not match its record type")]
    Shape,
}

/// Checks a peer's record against what is here and the highest stamp acceptable now.
///
/// # Errors
/// [`Refusal`] says why it may not be merged.
pub fn admit(
    key: &RecordKey,
    present: Option<&Record>,
    incoming: &Record,
    limit: Stamp,
) -> Result<(), Refusal> {
    let newest = incoming.newest();
    if newest > limit {
        let ahead = newest.wall().saturating_since(limit.wall()) + super::stamp::MAX_AHEAD;
        return Err(Refusal::FromTheFuture { ahead });
    }
    match incoming {
        Record::Placed(placed) if !is_intent(key.kind()) => {
            admit_epoch(present.and_then(placed_of), placed)
        }
        Record::Intent(intent) if key.kind() != Kind::PLACEMENT => {
            admit_life(present.and_then(intent_of), intent)
        }
        Record::Placed(_) | Record::Intent(_) => Err(Refusal::Shape),
    }
}

const fn is_intent(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::VOLUME
            | Kind::SERVICE
            | Kind::ROUTE
            | Kind::TOKEN
            | Kind::NODE
            | Kind::SECRET
            | Kind::PROJECT
            | Kind::PROGRESS
            | Kind::ANNOTATION
    )
}

fn admit_epoch(present: Option<&Placed>, incoming: &Placed) -> Result<(), Refusal> {
    let from = present.map(|placed| placed.epoch).unwrap_or_default();
    let to = incoming.epoch;
    if !to.is_within_reach_of(from) {
        return Err(Refusal::EpochJump { from, to });
    }
    Ok(())
}

fn admit_life(present: Option<&Intent>, incoming: &Intent) -> Result<(), Refusal> {
    let from = present.map_or(0, |intent| intent.life);
    if incoming.life.saturating_sub(from) > MAX_LIFE_JUMP {
        return Err(Refusal::LifeJump { from, to: incoming.life });
    }
    Ok(())
}

const fn placed_of(record: &Record) -> Option<&Placed> {
    match record {
        Record::Placed(placed) => Some(placed),
        Record::Intent(_) => None,
    }
}

const fn intent_of(record: &Record) -> Option<&Intent> {
    match record {
        Record::Intent(intent) => Some(intent),
        Record::Placed(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::IntentState;
    use super::*;

    #[test]
    fn a_new_node_accepts_an_often_recreated_record_but_not_the_last_life() {
        let intent = |life| Intent { life, state: IntentState::Live([].into()) };
        assert_eq!(admit_life(None, &intent(2 * 60 * 24 * 365 * 15)), Ok(()));
        assert!(admit_life(None, &intent(u32::MAX - 1)).is_err());
    }
}
