//! Bases on which a peer can't build. A stream that is refused once was damaged on its way; one that is refused again and
//! again does not fit what the peer has, and every later one on that base would fare alike. A whole copy needs no base.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use crate::model::Guid;
use crate::session::Ending;

/// Streams on one base that are refused in a row before it is done without.
pub(super) const REFUSALS: u32 = 5;
/// The least time between two whole copies for that reason: each shares no room with what the peer has.
const REST: Duration = Duration::from_secs(6 * 3600);

/// What peers refused of late, by volume and peer.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeMap<(VolumeId, StoreId), Refused>);

#[derive(Debug)]
struct Refused {
    base: Guid,
    times: u32,
    /// No whole copy is tried before.
    rests_until: BootTime,
}

impl Refusals {
    /// Notes how a stream on this base, or a whole one, ended.
    pub(super) fn note(
        &mut self,
        now: BootTime,
        of: (VolumeId, StoreId),
        base: Option<Guid>,
        ending: Ending,
    ) {
        match (base, ending, self.0.get_mut(&of)) {
            (Some(base), Ending::NotSound, None) => {
                self.0.insert(of, Refused { base, times: 1, rests_until: now });
            }
            (Some(base), Ending::NotSound, Some(known)) => {
                known.times = if known.base == base { known.times.saturating_add(1) } else { 1 };
                known.base = base;
            }
            // Whatever came of it, changes are tried again: the cause may be gone, and there may be no room for a copy.
            (None, _, Some(known)) if known.times >= REFUSALS => {
                (known.times, known.rests_until) = (0, now + REST);
            }
            (_, Ending::Taken, Some(known)) if now < known.rests_until => known.times = 0,
            (_, Ending::Taken, Some(_)) => drop(self.0.remove(&of)),
            _ => {}
        }
    }

    /// Whether the next stream is to build on this base.
    pub(super) fn is_usable(&self, now: BootTime, of: (VolumeId, StoreId), base: Guid) -> bool {
        let given_up =
            |it: &Refused| it.base == base && it.times >= REFUSALS && now >= it.rests_until;
        !self.0.get(&of).is_some_and(given_up)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_copy_is_tried_once_in_a_long_while_whatever_comes_of_it() {
        let (of, base) = ((VolumeId::from_bytes([1; 16]), StoreId::from_bytes([2; 16])), [3; 16]);
        let now = BootTime::from_millis(1_000);
        for ending in [Ending::Taken, Ending::NotSound, Ending::NoRoom] {
            let mut refusals = Refusals::default();
            let refuse = |refusals: &mut Refusals| {
                for _ in 0..REFUSALS {
                    assert!(refusals.is_usable(now, of, base));
                    refusals.note(now, of, Some(base), Ending::NotSound);
                }
            };
            refuse(&mut refusals);
            assert!(!refusals.is_usable(now, of, base));
            assert!(refusals.is_usable(now, of, [4; 16]), "another base may do");
            refusals.note(now, of, None, ending);
            refusals.note(now, of, Some(base), Ending::Taken);
            refuse(&mut refusals);
            assert!(refusals.is_usable(now, of, base), "not so soon again");
            assert!(!refusals.is_usable(now + REST, of, base));
            refusals.note(now + REST, of, Some(base), Ending::Taken);
            assert!(refusals.0.is_empty());
        }
    }
}
